//! Runs each hand-written scenario as a test of its own.

use sim::crash_matrix::{self, Effort};
use sim::run::Options;
use sim::scenarios::archive::{self, Theme};
use sim::scenarios::{self, FROM_ETCD};

fn play(name: &str) {
    match scenarios::run(name, &Options::default()) {
        Some(Ok(report)) => println!("{name}: {report}"),
        Some(Err(failure)) => panic!("{failure}"),
        None => panic!("there is no scenario {name:?}"),
    }
}

macro_rules! scenarios {
    ($($test:ident = $name:literal,)*) => {
        const NAMED: &[&str] = &[$($name),*];

        $(
            #[test]
            fn $test() {
                play($name);
            }
        )*
    };
}

scenarios! {
    a_revoked_certificate_works_on_no_member_that_has_caught_up = "revocation",
    writes_resume_soon_after_the_leader_is_killed = "leader-kill",
    a_wiped_voter_is_rejected_and_replaced = "disk-loss",
    a_wiped_leader_is_rejected_and_replaced = "disk-loss-leader",
    every_log_boots_after_a_torn_write = "torn-tail",
    a_single_member_keeps_what_it_acknowledged = "single-member-power-loss",
    a_power_loss_in_any_disk_call_loses_nothing = "power-loss-in-every-call",
    a_follower_catches_up_by_a_snapshot_under_compaction = "snapshot-under-compaction",
    a_full_disk_stops_nobody_else = "full-disk",
    a_filling_disk_rejects_writes_before_one_fails = "filling-disk",
    a_filling_disk_alarms_only_where_it_is_needed = "filling-disk-of-one",
    a_full_member_that_has_not_reached_its_peers_raises_no_alarm = "full-disk-reconnects",
    a_member_that_was_removed_while_it_was_away_ends = "removed-while-away",
    a_majority_that_was_told_of_its_removal_acknowledges_nothing = "removed-by-force",
    a_leader_that_removed_itself_responds_once_it_is_not_needed = "removed-leader-thrown-away",
    a_removed_member_stays_for_the_campaign_of_the_last_voter = "removed-leader-restarts",
    a_removed_member_waits_until_the_last_voter_confirms = "removed-leader-waits",
    a_removed_leader_that_a_learner_tells_still_helps_the_last_voter = "removed-leader-forgets",
    a_follower_that_removes_itself_reports_the_success = "follower-removes-itself",
    a_learner_is_not_in_sync_at_once = "promoted-too-soon",
    a_replaced_id_stands_for_its_successor = "stored-id",
    a_lagging_member_removes_the_successor_of_a_replaced_id = "stored-id-at-lagging-member",
    a_member_with_a_damaged_store_is_rebuilt = "damaged-store",
    damage_in_every_store_stops_no_member = "damaged-stores",
    each_member_of_a_grown_cluster_rejoins_with_its_stale_flags = "repair-grown-cluster",
    a_first_member_that_heard_nobody_stops_at_the_first_contact = "repair-unheard-first-member",
    members_with_join_take_only_the_places_that_an_operator_has_added = "repair-join",
    a_wiped_member_waits_for_a_quorum_of_the_others = "repair-no-quorum",
    a_blank_member_does_not_rejoin_a_cluster_that_lists_it_by_mistake = "repair-foreign-caller",
    a_wiped_member_never_votes_under_its_old_id = "repair-forgotten-vote",
    an_entry_from_before_a_wipe_answers_no_new_client = "repair-old-request",
    a_rolled_back_leader_elects_no_lagging_follower = "repair-rolled-back-leader",
    the_only_copy_of_a_committed_entry_is_never_repaired = "repair-only-copy",
    no_snapshot_replaces_the_only_copy = "repair-only-copy-and-snapshot",
    no_rebuild_replaces_the_only_copy = "repair-only-copy-in-log",
    a_wiped_majority_does_not_erase_the_last_member = "repair-wiped-majority",
    a_write_that_is_only_in_the_log_is_not_erased = "repair-wiped-majority-after-one-write",
    an_old_directory_that_comes_back_rejoins_again = "repair-unmounted-volume",
    a_removed_member_does_not_rejoin = "repair-removed-member",
    the_fourth_repair_in_a_day_is_refused = "repair-faulty-machine",
    a_power_loss_in_any_call_of_a_rebuild_needs_no_operator = "repair-interrupted-rebuild",
    a_power_loss_in_any_call_of_a_rejoin_needs_no_operator = "repair-interrupted-rejoin",
    a_rebuild_ends_although_no_process_lives_long_enough = "repair-slow-rebuild",
    a_rejoin_ends_although_no_process_lives_long_enough = "repair-slow-rejoin",
    a_member_that_an_operator_has_added_keeps_its_id = "repair-manual-replacement",
    a_member_that_lost_what_it_acknowledged_rejoins = "forgotten-write",
    a_follower_catches_up_by_a_snapshot_that_takes_long = "slow-snapshot",
    a_large_write_on_a_slow_link_causes_no_election = "large-write-on-slow-link",
    a_long_snapshot_continues_after_broken_connections = "interrupted-snapshot",
    an_entry_that_takes_long_causes_no_election = "long-entry",
    idle_connections_leave_descriptors_for_the_log = "idle-connections",
    a_rejoining_member_is_unavailable_to_json_clients = "json-client",
    a_hanging_log_delays_no_read_and_holds_back_the_store = "hanging-log",
    a_snapshot_that_never_arrives_does_not_fill_the_leader = "hanging-receiver",
    a_leader_that_applies_nothing_gives_way_to_a_healthy_voter = "hanging-machine",
    a_cluster_that_cannot_write_is_alive_but_not_ready = "hanging-majority",
    a_slow_write_delays_no_renewal = "renewal-behind-slow-write",
    a_watch_begins_after_what_its_client_has_read = "read-then-watch",
    a_read_of_the_current_revision_pushes_progress = "consistent-list",
    a_leader_that_stops_causes_no_rejected_watch = "watch-during-transfer",
    an_old_token_is_rejected_as_soon_as_the_new_password_is_applied = "changed-password",
    a_new_token_waits_for_the_driver_of_a_lagging_member = "new-token",
    time_to_live_checks_the_keys_and_the_lease_after_its_read = "changing-lease",
    a_lagging_member_does_not_authorise_by_its_old_users = "lagging-authority",
    a_member_with_a_wrong_value_is_named_and_rebuilt = "wrong-value",
    a_leader_with_a_wrong_value_is_named_and_rebuilt = "wrong-value-of-the-leader",
    a_compaction_during_a_comparison_raises_no_alarm = "compare-while-compacting",
    two_clusters_that_list_the_same_member_both_serve = "other-cluster",
    cancelling_the_slower_of_two_calls_keeps_the_lock = "hedged-lock",
    a_lock_has_one_owner_while_leaders_change = "locks",
    a_new_member_takes_no_identity_from_a_member_that_lags = "replaced-while-one-lags",
    an_etcd_cluster_switches_to_mainstay = "from-etcd",
    a_cluster_switches_back_to_etcd = "to-etcd",
    a_fenced_cluster_serves_nothing_and_keeps_its_leases = "fence",
    a_follower_reads_and_renews_in_one_round_trip = "one-round-trip",
    a_read_replica_serves_everything_but_nothing_stale = "read-replica",
    an_arbiter_leads_only_as_long_as_it_must = "arbiter",
    an_arbiter_gives_way_only_to_a_voter_that_can_win = "arbiter-in-the-middle",
    an_arbiter_that_is_the_only_voter_gets_clients = "arbiter-alone",
    a_format_level_needs_all_members_and_survives_a_power_cut = "upgrade",
    a_write_outlives_the_leader_that_it_was_sent_to = "lost-writes",
    deleted_keys_end_the_alarm_of_a_full_disk = "disk-full-of-free-pages",
    a_cluster_recovers_from_a_runaway_writer_without_an_operator = "maintenance",
}

#[test]
fn every_scenario_is_a_test() {
    let all: Vec<&str> = scenarios::ALL.iter().map(|(name, _)| *name).collect();
    assert_eq!(all, NAMED);
}

/// Runs the first three seeds of `theme`. The archive's status must be good at some point, because
/// one that always reports a problem would pass the other checks trivially.
fn play_archive(theme: Theme) {
    let run = |seed| archive::run(seed, &Options::default()).unwrap_or_else(|it| panic!("{it}"));
    let tallies: Vec<_> = theme.seeds().take(3).map(run).collect();
    assert!(tallies.iter().any(|it| it.green_with_cluster > 0), "never green: {tallies:?}");
    assert!(theme == Theme::Kills || tallies.iter().any(|it| it.red > 0), "never red: {tallies:?}");
}

#[test]
fn an_archive_stays_exact_through_kills() {
    play_archive(Theme::Kills);
}

#[test]
fn an_archive_never_joins_two_histories() {
    play_archive(Theme::Restores);
}

#[test]
fn an_archive_outlives_wrong_clocks() {
    play_archive(Theme::Clocks);
}

#[test]
fn an_archive_reports_old_bases_and_old_users() {
    play_archive(Theme::FullDirectories);
}

#[test]
fn an_archive_reports_damage_and_forgery() {
    play_archive(Theme::Damage);
}

#[test]
fn an_archive_tells_the_truth_under_all_faults() {
    play_archive(Theme::Mixed);
}

#[test]
fn a_careless_switch_loses_no_write() {
    for seed in 10..20 {
        if let Err(failure) = FROM_ETCD.run(seed, &Options::default()) {
            panic!("{failure}");
        }
    }
}

#[test]
fn a_power_loss_in_any_call_breaks_no_promise() {
    let rows = crash_matrix::run(Effort::QUICK, &[], |_| ());
    let broken: Vec<&String> = rows.iter().flat_map(|row| &row.broken).collect();
    assert!(broken.is_empty(), "{broken:#?}");
    assert_eq!(rows.len(), crash_matrix::ALL.len() + crash_matrix::MIGRATIONS.len());
    for row in &rows {
        assert_eq!(row.fresh + row.recovered, row.images, "{row:?}");
        assert!(row.calls >= 4 && row.images > row.calls / 2, "it did too little: {row:?}");
    }
    assert!(rows.iter().map(|row| row.deeper_images).sum::<u64>() > 20);
}

/// Once, a bootstrapping member could not start again if its log had its name before its first
/// entries. The store held the bootstrap entries, so the log seemed to have lost them.
#[test]
fn a_power_loss_during_bootstrap_leaves_a_member_or_nothing() {
    let rows = crash_matrix::run(
        Effort { draws: 3, deeper_each: 8, deeper_draws: 1 },
        &["bootstrap".into()],
        |_| (),
    );
    let [row] = &rows[..] else { panic!("one row") };
    assert!(row.broken.is_empty() && row.rejected == 0, "{row:?}");
    assert!(row.fresh > 40 && row.recovered >= 3, "{row:?}");
}
