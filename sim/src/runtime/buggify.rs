//! Decides which rare code paths a run takes. This is the simulator's side of `buggify!`.
//!
//! There are two steps, as in FoundationDB. When a run first reaches a site, the run decides
//! whether the site is *active*. An active site then *fires* now and then, at its own rate. So each
//! run has a few kinds of trouble often, and does not have all kinds hardly ever.
//!
//! Each site draws from its own random stream, which its name and the seed determine. So a new site
//! changes nothing about the others. The state belongs to the thread of the run. When the run
//! heals, no site fires any more ([`quiet`]), because only the ordinary code paths must make
//! progress.

use std::cell::RefCell;
use std::collections::BTreeMap;

use rustc_hash::FxHashMap;

use crate::runtime::rng::Rng;

/// How often a run passed a site, and how often the site fired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SiteCounts {
    /// How often the run reached it.
    pub reached: u64,
    /// How often it fired.
    pub fired: u64,
}

/// The counts of each site that a run reached.
pub type Sites = BTreeMap<&'static str, SiteCounts>;

struct Site {
    name: &'static str,
    rng: Rng,
    /// Of a million passes, how many fire; 0 for a site that is not active.
    rate: u32,
    /// The rate for the first passes. Without it, a site that a run seldom reaches would hardly
    /// ever fire.
    early_rate: u32,
    passes: SiteCounts,
}

struct State {
    seed: u64,
    /// Of a million sites, how many are active.
    density: u32,
    quiet: bool,
    /// The sites that fire at half of their passes, whatever the seed draws for them.
    wanted: Vec<&'static str>,
    sites: Vec<Site>,
    /// The place of each name in `sites`. One name may stand at several addresses, so there are two
    /// maps.
    by_name: BTreeMap<&'static str, usize>,
    /// By address and length, because the linker may store one name as a part of another.
    by_address: FxHashMap<(usize, usize), usize>,
}

thread_local! {
    static STATE: RefCell<Option<State>> = const { RefCell::new(None) };
}

/// How often an active site fires. It never fires always, because some sites are then passed again
/// at once, for ever.
const RATES: [u32; 5] = [1_000, 5_000, 20_000, 100_000, 300_000];

/// The lowest rate at the first passes of an active site.
const EARLY_RATE: u32 = 250_000;
const EARLY_PASSES: u64 = 4;

/// Sites that are active in at least half of the runs that have active sites at all. Their effects
/// only show together with other rare events.
const COMMON: [&str; 4] = [
    "counts_have_small_buckets",
    "counts_have_small_groups",
    "deletion_is_deferred",
    "driver_trims_all",
];
const COMMON_DENSITY: u32 = 500_000;
/// The lowest rate at their first passes.
const COMMON_EARLY_RATE: u32 = 500_000;

/// How often a wanted site fires.
const WANTED_RATE: u32 = 500_000;

/// Starts a run on this thread.
pub fn begin(seed: u64, density: u32) {
    mainstay_runtime::buggify::install(decide);
    let (sites, by_name) = (Vec::new(), BTreeMap::new());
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

/// Lets one site fire at half of its passes, because the run is about its effect.
pub fn want(name: &'static str) {
    assert!(SITES.contains(&name), "no site is called {name}");
    STATE.with_borrow_mut(|state| {
        if let Some(state) = state {
            state.wanted.push(name);
        }
    });
}

/// Returns how often a site has fired in this thread's run.
pub fn fired(name: &str) -> u64 {
    assert!(SITES.contains(&name), "no site is called {name}");
    STATE.with_borrow(|state| {
        let mut sites = state.iter().flat_map(|state| &state.sites);
        sites.find(|site| site.name == name).map_or(0, |site| site.passes.fired)
    })
}

/// Stops all sites in this thread's run.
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

    /// Finds a site by the address of its name, because a run asks this millions of times.
    fn find(&mut self, name: &'static str) -> usize {
        let address = (name.as_ptr().addr(), name.len());
        if let Some(at) = self.by_address.get(&address) {
            return *at;
        }
        let (seed, density, new) = (self.seed, self.density, self.sites.len());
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
    "deletion_is_deferred",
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
    "hash_reads_each_row",
    "history_gives_one_revision",
    "hub_checks_itself",
    "hub_drops_a_report",
    "hub_gives_little",
    "hub_has_many_events",
    "hub_has_small_slices",
    "hub_holds_little_history",
    "hub_lets_fall_behind",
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
    "overlay_adds_runs",
    "overlay_starts_a_layer",
    "pages_are_offloaded",
    "preallocated_file_is_not_kept",
    "preallocated_file_is_not_taken",
    "preallocation_finds_no_room",
    "proposals_go_again_one_by_one",
    "raft_checks_itself",
    "range_is_read_later",
    "read_chunk_is_short",
    "read_counts_by_walking",
    "read_sorts_few_keys",
    "read_takes_few_bytes",
    "read_takes_one_key",
    "reads_share_no_question",
    "recent_forgets_all",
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
    "store_packs_small_blocks",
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

    /// If a site is not listed, nobody knows whether a run ever reaches it.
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
