//! The simulator's side of `buggify!`: decides which rare code paths a run takes.
//!
//! As in FoundationDB, there are two decisions. The first time a run reaches a *site* (one use of
//! the macro), we decide whether the site is *active* in this run. An active site then *fires* on a
//! random fraction of its passes. Each run thus exercises a few rare paths heavily, rather than all
//! of them hardly ever.
//!
//! Each site has its own random stream, derived from its name and the seed, so adding a site
//! doesn't change the draws of the others. The state is thread-local. Once faults are healed, no
//! site fires ([`quiet`]), because we require liveness only from the normal code paths.

use std::cell::RefCell;
use std::collections::BTreeMap;

use rustc_hash::FxHashMap;

use crate::runtime::rng::Rng;

/// How many times a run reached a site, and how many of those times it fired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SiteCounts {
    pub reached: u64,
    pub fired: u64,
}

/// The counts of each site that a run reached.
pub type Sites = BTreeMap<&'static str, SiteCounts>;

struct Site {
    name: &'static str,
    rng: Rng,
    /// Firings per million passes, or 0 if the site is inactive.
    rate: u32,
    /// The higher rate for the first [`EARLY_PASSES`] passes, without which a rarely reached site
    /// would almost never fire.
    early_rate: u32,
    passes: SiteCounts,
}

struct State {
    seed: u64,
    /// The probability that a site is active, per million.
    density: u32,
    quiet: bool,
    /// Sites forced on by [`want`].
    wanted: Vec<&'static str>,
    sites: Vec<Site>,
    /// Indexes into `sites`. This is the authoritative map, since equal names may have different
    /// addresses.
    by_name: BTreeMap<&'static str, usize>,
    /// A cache in front of `by_name`, keyed by the name's `(address, length)`. The length matters
    /// because the linker may store one string as a prefix of another.
    by_address: FxHashMap<(usize, usize), usize>,
}

thread_local! {
    static STATE: RefCell<Option<State>> = const { RefCell::new(None) };
}

/// The rates that an active site can draw, per million passes. None is 100 %, because some sites
/// cause an immediate retry and would loop forever.
const RATES: [u32; 5] = [1_000, 5_000, 20_000, 100_000, 300_000];

/// The minimum of `Site::early_rate` for an active site.
const EARLY_RATE: u32 = 250_000;
const EARLY_PASSES: u64 = 4;

/// Sites that are active with probability at least [`COMMON_DENSITY`] (unless the run has no active
/// sites at all), because their effects show only in combination with other rare events.
const COMMON: [&str; 4] = [
    "counts_have_small_buckets",
    "counts_have_small_groups",
    "deletion_spills",
    "driver_trims_all",
];
const COMMON_DENSITY: u32 = 500_000;
/// Replaces [`EARLY_RATE`] for the [`COMMON`] sites.
const COMMON_EARLY_RATE: u32 = 500_000;

/// The rate of a site forced on by [`want`].
const WANTED_RATE: u32 = 500_000;

/// Starts a run on this thread, in which `density` sites per million are active.
pub fn begin(seed: u64, density: u32) {
    mainstay_runtime::buggify::install(decide);
    let sites = Vec::new();
    let by_name = BTreeMap::new();
    let by_address = FxHashMap::default();
    STATE.set(Some(State {
        seed,
        density,
        quiet: false,
        wanted: Vec::new(),
        sites,
        by_name,
        by_address,
    }));
}

/// Makes site `name` fire on half of its passes, for a run that tests its effect. Must be called
/// before the site is first reached.
pub fn want(name: &'static str) {
    assert!(SITES.contains(&name), "no site is called {name}");
    STATE.with_borrow_mut(|state| {
        if let Some(state) = state {
            state.wanted.push(name);
        }
    });
}

/// Returns how many times site `name` has fired in this thread's run.
pub fn fired(name: &str) -> u64 {
    assert!(SITES.contains(&name), "no site is called {name}");
    STATE.with_borrow(|state| {
        let mut sites = state.iter().flat_map(|state| &state.sites);
        sites.find(|site| site.name == name).map_or(0, |site| site.passes.fired)
    })
}

/// Stops all sites from firing for the rest of this thread's run.
pub fn quiet() {
    STATE.with_borrow_mut(|state| {
        if let Some(state) = state {
            state.quiet = true;
        }
    });
}

/// Ends this thread's run and returns the counts of the sites.
pub fn end() -> Sites {
    let state = STATE.take();
    let sites = state.into_iter().flat_map(|state| state.sites);
    sites.map(|site| (site.name, site.passes)).collect()
}

fn decide(name: &'static str) -> bool {
    STATE.with_borrow_mut(|state| state.as_mut().is_some_and(|state| state.decide(name)))
}

impl State {
    fn decide(&mut self, name: &'static str) -> bool {
        let at = self.find(name);
        let site = &mut self.sites[at];
        site.passes.reached += 1;
        let early = site.passes.reached <= EARLY_PASSES;
        let rate = if early { site.early_rate } else { site.rate };
        let fires = rate > 0 && !self.quiet && site.rng.chance(rate);
        site.passes.fired += u64::from(fires);
        fires
    }

    /// Returns the site's index, creating the site on first use. A run calls this millions of
    /// times, so the fast path looks up the name's address instead of comparing strings.
    fn find(&mut self, name: &'static str) -> usize {
        let address = (name.as_ptr().addr(), name.len());
        if let Some(at) = self.by_address.get(&address) {
            return *at;
        }
        let seed = self.seed;
        let density = self.density;
        let new = self.sites.len();
        let at = *self.by_name.entry(name).or_insert(new);
        if at == new {
            let mut rng = Rng::new(seed, name);
            let (least_density, least_rate) = match density {
                1.. if COMMON.contains(&name) => (COMMON_DENSITY, COMMON_EARLY_RATE),
                _ => (0, EARLY_RATE),
            };
            let active = rng.chance(density.max(least_density));
            let rate = if active { *rng.pick(&RATES) } else { 0 };
            let early_rate = if active { rate.max(least_rate) } else { 0 };
            let (rate, early_rate) = if self.wanted.contains(&name) {
                (WANTED_RATE, WANTED_RATE)
            } else {
                (rate, early_rate)
            };
            self.sites.push(Site { name, rng, rate, early_rate, passes: SiteCounts::default() });
        }
        self.by_address.insert(address, at);
        at
    }
}

/// All sites in the server's code.
pub const SITES: &[&str] = &[
    "accept_hangs_up",
    "auto_compaction_hurries",
    "auto_defrag_hurries",
    "backup_reads_each_row",
    "bulk_writes_each",
    "channel_does_not_connect",
    "channel_small_streams",
    "channel_waits_long",
    "compaction_is_held",
    "compaction_restarts",
    "compaction_takes_one_row",
    "compaction_waits",
    "connection_buffers_little",
    "connection_goes_away",
    "connection_polls_few_streams",
    "connection_small_streams",
    "cork_reads_little",
    "cork_takes_nothing",
    "cork_writes_a_turn_later",
    "cork_writes_little",
    "counts_have_small_buckets",
    "counts_have_small_groups",
    "defragment_copies_little",
    "defragment_waits",
    "deletion_spills",
    "driver_asks_for_reads_again",
    "driver_asks_for_reads_later",
    "driver_gives_up_a_transfer",
    "driver_is_overloaded",
    "driver_loses_the_leader",
    "driver_one_event_a_turn",
    "driver_one_proposal_a_turn",
    "driver_one_request_a_turn",
    "driver_polls_leases_later",
    "driver_pumps_once",
    "driver_responds_early",
    "driver_retains_nothing",
    "driver_sends_first",
    "driver_stops_without_handing_over",
    "driver_ticks_late",
    "driver_trims_all",
    "driver_trims_later",
    "entry_is_offloaded",
    "events_are_published_late",
    "handle_knows_no_leader",
    "hash_has_small_spans",
    "hash_reads_each_row",
    "hash_saves_few_spans",
    "history_gives_one_revision",
    "hub_checks_itself",
    "hub_drops_a_report",
    "hub_gives_little",
    "hub_has_many_events",
    "hub_has_small_slices",
    "hub_holds_little_history",
    "hub_lets_fall_behind",
    "hub_merges_early",
    "hub_serves_another_first",
    "hub_skips_progress",
    "hub_wakes_for_nothing",
    "keep_alive_ends",
    "lease_clock_checks_itself",
    "lease_ends_later",
    "lease_ends_one_by_one",
    "machine_checks_itself",
    "message_comes_twice",
    "message_is_lost",
    "messages_come_in_reverse",
    "messages_go_one_by_one",
    "overlay_starts_a_layer",
    "pages_are_offloaded",
    "preallocated_file_is_not_kept",
    "preallocated_file_is_not_taken",
    "preallocation_finds_no_room",
    "proposals_go_again_one_by_one",
    "raft_checks_itself",
    "range_is_read_later",
    "read_chunk_is_short",
    "read_counts_one_bucket",
    "read_sorts_few_keys",
    "read_takes_few_bytes",
    "read_takes_one_key",
    "reads_share_no_question",
    "remove_little",
    "response_is_read_later",
    "responses_do_not_fit",
    "responses_go_one_by_one",
    "ring_is_small",
    "room_looks_early",
    "snapshot_checkpoints_early",
    "snapshot_counts_each_key",
    "snapshot_ends_a_piece_early",
    "snapshot_is_interrupted",
    "snapshot_is_rejected",
    "snapshot_is_thrown_away",
    "snapshot_loses_a_table_row",
    "snapshot_reads_each_row",
    "snapshot_response_is_lost",
    "snapshot_sends_each_table_row",
    "snapshot_takes_too_long",
    "store_begins_a_reader",
    "store_ends_a_reader",
    "store_flushes_early",
    "store_flushes_late",
    "store_forgets_to_trim",
    "store_merges_before",
    "store_opens_a_run",
    "store_packs_in_parts",
    "store_packs_small_blocks",
    "store_spills_pages",
    "store_spills_small_segments",
    "transport_dials_late",
    "transport_hangs_up",
    "transport_loses_a_batch",
    "transport_probes_early",
    "transport_queue_is_full",
    "transport_sends_one_by_one",
    "transport_stops_listening",
    "transport_waits_for_each_batch",
    "wal_begins_a_segment_early",
    "wal_checks_itself",
    "wal_is_not_sealed",
    "wal_keeps_no_buffer",
    "wal_pauses",
    "wal_prepares_no_segment",
    "wal_reads_each_batch",
    "wal_syncs_each_hand_over",
    "wal_syncs_twice",
    "wal_trims_later",
    "wal_writes_in_two",
    "watch_sends_each_event",
    "watch_takes_little",
    "watchers_catch_up_late",
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// An unlisted site would be missing from the coverage report, so we wouldn't notice if no run
    /// reached it.
    #[test]
    fn the_sites_in_the_sources_are_those_listed_each_with_a_name_of_its_own() {
        let mut found = Vec::new();
        for (_, text) in crate::sources("../src") {
            let names = text.split("buggify!(").skip(1).filter_map(|rest| {
                rest.trim_start().strip_prefix('"')?.split('"').next().map(str::to_owned)
            });
            found.extend(names.filter(|name| name != "site"));
        }
        let names: BTreeSet<&str> = found.iter().map(String::as_str).collect();
        assert_eq!(names.len(), found.len(), "a name stands at two places");
        assert_eq!(names, SITES.iter().copied().collect());
        assert!(SITES.is_sorted(), "the list is in order");
    }

    #[test]
    fn an_active_site_fires_now_and_then_and_never_once_the_run_is_quiet() {
        let fired = |seed: u64, density: u32| {
            begin(seed, density);
            let fired = (0..10_000).filter(|_| decide("here")).count();
            quiet();
            assert!((0..1_000).all(|_| !decide("here")));
            let passes = end()["here"];
            assert_eq!(passes, SiteCounts { reached: 11_000, fired: fired as u64 });
            fired
        };
        assert!((0..20).all(|seed| fired(seed, 0) == 0));
        assert!((0..20).all(|seed| (1..9_000).contains(&fired(seed, 1_000_000))));
        let active = (0..400).filter(|seed| fired(*seed, 250_000) > 0).count();
        assert!((60..140).contains(&active), "{active} of 400");
        assert!(!decide("here"), "no run, no site");
    }
}
