//! Hand-written histories that each contain one known error, and the check that must report it.

use crate::checks::check_with_truth;
use crate::history::What;
use crate::op::*;
use crate::tests::history_builder::*;
use crate::verdict::FinalState;

fn stale_kv(builder: &HistoryBuilder, key: &str, revision: i64) -> KeyValue {
    builder.store.timeline().get(key.as_bytes(), revision).expect("it was there").clone()
}

#[test]
fn lost_acknowledged_write_is_found_by_the_next_read() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    s.put(1, "a", "2");
    let read = s.get(2, "a");
    s.assert_valid();
    let old = stale_kv(&s, "a", 2);
    s.edit_range(read, |reply| reply.kvs = vec![old]);
    s.assert_found("lost-write");
    s.assert_found("register");
}

#[test]
fn lost_first_write_is_found_by_a_read_of_nothing() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    let read = s.get(2, "a");
    s.edit_range(read, |reply| {
        reply.kvs.clear();
        reply.count = 0;
    });
    s.assert_found("lost-write");
}

#[test]
fn lost_delete_is_found_by_a_read_of_what_is_gone() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    s.run(1, delete("a", ""));
    let read = s.get(2, "a");
    s.assert_valid();
    let old = stale_kv(&s, "a", 2);
    s.edit_range(read, |reply| {
        reply.kvs = vec![old];
        reply.count = 1;
    });
    s.assert_found("lost-write");
}

#[test]
fn write_lost_with_its_revision_shows_as_the_revision_given_twice() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    let first = s.records.clone();
    let mut after_loss = HistoryBuilder::new();
    after_loss.put(1, "b", "1");
    s.records.extend(after_loss.records.into_iter().map(|mut record| {
        record.time += SECOND;
        record
    }));
    s.assert_found("revision-unique");
    s.assert_found("real-time");
    assert_eq!(first.len(), 2);
}

#[test]
fn stale_linearizable_read_is_found() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    let read = s.get(2, "a");
    s.put(1, "a", "2");
    s.assert_valid();
    // The same response, but requested after the second put was acknowledged.
    let invoke = s.records[read - 1].clone();
    let response = s.records[read].clone();
    s.add(2, invoke.what);
    s.add(2, response.what);
    s.assert_only_with_registers("stale-read");
}

impl HistoryBuilder {
    /// Like `assert_only`, but also allows `register` and `serial`, which detect many of the same
    /// errors independently.
    #[track_caller]
    fn assert_only_with_registers(&self, checker: &str) {
        let verdict = self.verdict();
        let known = |name: &str| name == checker || name == "register" || name == "serial";
        let all = verdict.violations.iter().all(|violation| known(violation.checker));
        assert!(all && verdict.found(checker), "`{checker}` was expected\n{verdict}");
    }
}

#[test]
fn serializable_read_may_be_stale_but_must_equal_some_state() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    s.put(1, "a", "2");
    let read = s.run(
        2,
        Operation::Range(Range { key: "a".into(), serializable: true, ..Range::default() }),
    );
    let old = stale_kv(&s, "a", 2);
    let at_two = old.clone();
    s.edit_range(read, |reply| {
        reply.kvs = vec![at_two];
        reply.header.revision = 2;
    });
    s.assert_valid();
    s.edit_range(read, |reply| reply.header.revision = 3);
    s.assert_only("serializable-state");
}

#[test]
fn dirty_read_of_a_value_nobody_wrote_is_found() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    let read = s.get(2, "a");
    s.edit_range(read, |reply| reply.kvs[0].value = "never".into());
    s.assert_found("dirty-read");
}

#[test]
fn dirty_read_of_a_rejected_write_is_found() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    s.add(1, What::Invoke(put("a", "2")));
    s.add(1, What::Fail("too many requests".into()));
    s.store.step(&put("a", "2")).unwrap();
    s.get(2, "a");
    s.assert_only_with_registers("gap");
}

#[test]
fn read_of_a_revision_above_its_own_header_is_found() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    let read = s.get(2, "a");
    s.put(1, "a", "2");
    let new = stale_kv(&s, "a", 3);
    s.edit_range(read, |reply| reply.kvs = vec![new]);
    s.assert_found("future-read");
}

#[test]
fn read_of_a_write_not_yet_invoked_is_found() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    let read = s.get(2, "a");
    s.put(1, "a", "2");
    let new = stale_kv(&s, "a", 3);
    s.edit_range(read, |reply| {
        reply.kvs = vec![new];
        reply.header.revision = 3;
    });
    s.assert_found("real-time");
}

#[test]
fn writes_ordered_against_real_time_are_found() {
    let mut s = HistoryBuilder::new();
    let first = s.put(1, "a", "1");
    let second = s.put(2, "b", "2");
    s.edit(first, |reply| reply.header_mut().revision = 3);
    s.edit(second, |reply| reply.header_mut().revision = 2);
    s.assert_found("real-time");
}

#[test]
fn one_write_applied_twice_is_found() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    s.put(1, "b", "2");
    s.store.step(&put("b", "2")).unwrap();
    s.get(2, "b");
    s.assert_found("duplicate-apply");
}

#[test]
fn one_unknown_write_applied_twice_is_found() {
    let mut s = HistoryBuilder::new();
    s.lose(1, put("a", "1"), true);
    s.get(2, "a");
    s.assert_valid();
    s.put(2, "b", "2");
    s.store.step(&put("a", "1")).unwrap();
    s.get(2, "a");
    s.assert_found("duplicate-apply");
}

#[test]
fn revision_that_nobody_can_have_made_is_found() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    s.store.step(&put("z", "?")).unwrap();
    s.put(1, "a", "2");
    s.assert_only("gap");
}

#[test]
fn unknown_write_that_never_happened_leaves_no_gap() {
    let mut s = HistoryBuilder::new();
    s.lose(1, put("a", "1"), false);
    s.put(2, "a", "2");
    s.get(2, "a");
    s.assert_valid();
    // An unknown write can't explain a gap that clients saw before it was invoked.
    let mut s = HistoryBuilder::new();
    s.store.step(&put("a", "1")).unwrap();
    s.put(2, "b", "2");
    s.lose(1, put("a", "1"), false);
    s.assert_found("gap");
}

#[test]
fn unknown_write_is_found_out_by_what_reads_show() {
    let mut s = HistoryBuilder::new();
    s.lose(1, put("a", "never"), false);
    s.lose(2, put("b", "late"), true);
    s.lose(3, put("c", "never"), false);
    s.put(4, "d", "1");
    s.run(4, Operation::Range(everything()));
    s.assert_valid();
    let verdict = s.verdict();
    assert_eq!((verdict.stats.unclaimed, verdict.stats.guessed), (1, 0));
}

#[test]
fn wrong_guess_about_a_gap_is_taken_back() {
    let mut s = HistoryBuilder::new();
    // No read returns the value that was written. Reads only show that the other two puts didn't
    // happen.
    s.lose(1, put("a", "overwritten"), true);
    s.lose(2, put("b", "never"), false);
    s.lose(3, put("c", "never"), false);
    s.put(4, "a", "1");
    s.get(4, "b");
    s.get(4, "c");
    s.assert_valid();
    let read = s.get(4, "a");
    assert_eq!(s.store.get(b"a").unwrap().version, 2);
    s.assert_valid();
    s.edit_range(read, |reply| reply.kvs[0].version = 1);
    s.assert_found("key-metadata");
}

/// Regression test for a simulator run in which only the final state showed which of two leases had
/// expired.
#[test]
fn a_lease_that_must_still_live_is_not_blamed_for_a_gap() {
    let mut s = HistoryBuilder::new();
    s.run(1, grant(7, 2));
    s.run(1, leased("old", "1", 7));
    s.wait(3 * SECOND);
    s.run(1, grant(5, 2));
    s.run(1, leased("young", "1", 5));
    s.store.end_lease(7);
    s.put(1, "young", "2");
    s.put(1, "other", "1");
    s.assert_valid();
    let kvs = ["other", "young"].map(|key| s.store.get(key.as_bytes()).unwrap().clone());
    assert_eq!(kvs[1].version, 2);
    let state = FinalState { node: 1, revision: s.store.revision(), ..FinalState::default() };
    s.options.final_states = vec![FinalState { kvs: Some(kvs.to_vec()), ..state }];
    s.assert_valid();
}

/// Both leases are past their TTL, and only the final state shows which one expired.
#[test]
fn a_lease_whose_key_is_there_in_the_end_is_not_blamed_for_a_gap() {
    // Try both assignments of ids, since the ids decide which lease the replay tries first.
    for (kept, gone) in [(5, 7), (7, 5)] {
        check_expiry_known_only_from_final_state(kept, gone);
    }
}

fn check_expiry_known_only_from_final_state(kept: i64, gone: i64) {
    let mut s = HistoryBuilder::new();
    s.run(1, grant(kept, 2));
    s.run(1, grant(gone, 2));
    s.run(1, leased("kept", "1", kept));
    s.run(1, leased("gone", "1", gone));
    s.wait(3 * SECOND);
    s.store.end_lease(gone);
    s.put(1, "kept", "2");
    s.put(1, "other", "1");
    s.assert_valid();
    let kvs = ["kept", "other"].map(|key| s.store.get(key.as_bytes()).unwrap().clone());
    let state = FinalState { node: 1, revision: s.store.revision(), ..FinalState::default() };
    s.options.final_states = vec![FinalState { kvs: Some(kvs.to_vec()), ..state }];
    s.assert_valid();
}

#[test]
fn wrong_prev_kv_is_found() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    s.put(1, "a", "2");
    let put = Put { key: "a".into(), value: "3".into(), prev_kv: true, ..Put::default() };
    let third = s.run(1, Operation::Put(put));
    s.assert_valid();
    let old = stale_kv(&s, "a", 2);
    s.edit(third, |reply| {
        let Reply::Put(reply) = reply else { panic!() };
        reply.prev_kv = Some(old);
    });
    s.assert_only("prev-kv");
}

#[test]
fn wrong_prev_kvs_of_a_delete_are_found() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    s.put(1, "b", "1");
    let gone = s.run(1, delete("a", "z"));
    s.edit(gone, |reply| {
        let Reply::DeleteRange(reply) = reply else { panic!() };
        reply.prev_kvs.pop();
    });
    s.assert_only("prev-kv");
}

#[test]
fn wrong_version_create_revision_or_lease_is_found() {
    let edits: [fn(&mut KeyValue); 3] =
        [|kv| kv.version += 1, |kv| kv.create_revision -= 1, |kv| kv.lease = 5];
    for edit in edits {
        let mut s = HistoryBuilder::new();
        s.put(1, "x", "1");
        s.put(1, "a", "1");
        s.put(1, "a", "2");
        let read = s.get(2, "a");
        s.edit_range(read, |reply| edit(&mut reply.kvs[0]));
        s.assert_only("key-metadata");
    }
}

#[test]
fn wrong_count_and_wrong_more_are_found() {
    let edits: [fn(&mut RangeReply); 2] = [|reply| reply.count -= 1, |reply| reply.more = false];
    for edit in edits {
        let mut s = HistoryBuilder::new();
        ["a", "b", "c"].iter().for_each(|key| _ = s.put(1, key, "1"));
        let read = s.run(2, Operation::Range(Range { limit: 2, ..everything() }));
        s.assert_valid();
        s.edit_range(read, edit);
        s.assert_only("count");
    }
}

#[test]
fn wrong_order_of_keys_is_found() {
    let mut s = HistoryBuilder::new();
    ["a", "b", "c"].iter().for_each(|key| _ = s.put(1, key, "1"));
    let read = s.run(2, Operation::Range(everything()));
    s.edit_range(read, |reply| reply.kvs.swap(0, 2));
    s.assert_only("order");
    let by_mod =
        Range { sort_target: SortTarget::Mod, sort_order: SortOrder::Descend, ..everything() };
    let mut s = HistoryBuilder::new();
    ["a", "b", "c"].iter().for_each(|key| _ = s.put(1, key, "1"));
    let read = s.run(2, Operation::Range(by_mod));
    s.assert_valid();
    s.edit_range(read, |reply| reply.kvs.swap(0, 2));
    s.assert_only("order");
}

#[test]
fn keys_with_equal_sort_values_may_come_in_any_order() {
    let by_version =
        Range { sort_target: SortTarget::Version, sort_order: SortOrder::Ascend, ..everything() };
    let mut s = HistoryBuilder::new();
    ["a", "b", "c"].iter().for_each(|key| _ = s.put(1, key, "1"));
    let read = s.run(2, Operation::Range(by_version));
    s.edit_range(read, |reply| reply.kvs.swap(0, 2));
    s.assert_valid();
}

#[test]
fn txn_applied_in_part_is_found() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "0");
    s.put(1, "b", "0");
    s.run(1, txn_of(vec![put("a", "1"), put("b", "1")]));
    let read = s.run(2, Operation::Range(everything()));
    s.assert_valid();
    let old = stale_kv(&s, "b", 3);
    s.edit_range(read, |reply| reply.kvs[1] = old);
    s.assert_found("txn-atomic");
}

#[test]
fn txn_on_the_wrong_branch_is_found() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    let txn = s.run(2, txn_if("a", "1", vec![put("b", "yes")], vec![put("b", "no")]));
    s.assert_valid();
    s.edit(txn, |reply| {
        let Reply::Txn(reply) = reply else { panic!() };
        reply.succeeded = false;
    });
    s.assert_only("txn-branch");
}

#[test]
fn wrong_replies_inside_a_txn_are_found() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    let txn = s.run(2, txn_of(vec![put("b", "1"), get("b"), get("a")]));
    s.assert_valid();
    let clean = s.records.clone();
    s.edit(txn, |reply| {
        let Reply::Txn(reply) = reply else { panic!() };
        reply.responses.pop();
    });
    s.assert_only("txn-results");
    s.records = clean.clone();
    s.edit(txn, |reply| {
        let Reply::Txn(reply) = reply else { panic!() };
        reply.responses[1].header_mut().revision = 2;
    });
    s.assert_only("txn-results");
    s.records = clean;
    s.edit(txn, |reply| {
        // The read inside the txn does not see the put before it.
        let Reply::Txn(reply) = reply else { panic!() };
        let Reply::Range(inner) = &mut reply.responses[1] else { panic!() };
        inner.kvs = Vec::new();
        inner.count = 0;
    });
    s.assert_only("txn-atomic");
}

#[test]
fn wrong_delete_count_is_found() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    s.put(1, "b", "1");
    let gone = s.run(1, delete("a", "z"));
    s.assert_valid();
    s.edit(gone, |reply| {
        let Reply::DeleteRange(reply) = reply else { panic!() };
        reply.deleted = 1;
    });
    s.assert_only("delete-count");
}

#[test]
fn delete_of_something_that_says_nothing_happened_is_found() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    let header = s.header(2);
    s.add(1, What::Invoke(delete("a", "")));
    s.add(1, What::Ok(Reply::DeleteRange(DeleteRangeReply { header, ..Default::default() })));
    s.assert_found("delete-count");
}

#[test]
fn acknowledged_write_that_had_to_be_rejected_is_found() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    let bad = Put { key: "x".into(), ignore_value: true, ..Put::default() };
    let header = s.header(3);
    s.add(1, What::Invoke(Operation::Put(bad)));
    s.add(1, What::Ok(Reply::Put(PutReply { header, prev_kv: None })));
    s.assert_only("rejected");
}

#[test]
fn read_below_an_acknowledged_compaction_is_found() {
    let mut s = HistoryBuilder::new();
    (0..4).for_each(|n| _ = s.put(1, "a", &n.to_string()));
    let old = Operation::Range(Range { key: "a".into(), revision: 2, ..Range::default() });
    s.run(1, old.clone());
    s.run(1, compact(4));
    s.assert_valid();
    let response = s.records[s.records.len() - 3].what.clone();
    s.add(1, What::Invoke(old.clone()));
    s.add(1, response);
    s.assert_only("compaction");
    let mut s = HistoryBuilder::new();
    (0..4).for_each(|n| _ = s.put(1, "a", &n.to_string()));
    s.add(1, What::Invoke(old));
    s.add(1, What::Fail("etcdserver: mvcc: required revision has been compacted".into()));
    s.assert_only("compaction");
}

#[test]
fn write_skew_is_found_as_a_cycle() {
    let mut s = HistoryBuilder::new();
    s.put(1, "x", "0");
    s.put(1, "y", "0");
    s.run(2, txn_of(vec![get("x"), get("y"), put("x", "1")]));
    let second = s.run(3, txn_of(vec![get("x"), get("y"), put("y", "1")]));
    s.assert_valid();
    let old = stale_kv(&s, "x", 2);
    s.edit(second, |reply| {
        let Reply::Txn(reply) = reply else { panic!() };
        let Reply::Range(inner) = &mut reply.responses[0] else { panic!() };
        inner.kvs = vec![old];
    });
    s.assert_found("serial");
    let verdict = s.verdict();
    let cycle = verdict.violations.iter().find(|v| v.checker == "serial").unwrap();
    assert!(cycle.message.contains("rw"), "{cycle}");
}

#[test]
fn final_state_without_an_acknowledged_write_is_found() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    s.put(1, "b", "2");
    let kvs: Vec<KeyValue> = s.store.all().cloned().collect();
    let state = |kvs: Vec<KeyValue>, revision, hash| FinalState {
        node: 1,
        revision,
        kvs: Some(kvs),
        hash: Some(hash),
        ..FinalState::default()
    };
    s.options.final_states =
        vec![state(kvs.clone(), 3, 7), FinalState { node: 2, ..state(kvs.clone(), 3, 7) }];
    s.assert_valid();
    s.options.final_states = vec![state(kvs[..1].to_vec(), 3, 7)];
    s.assert_only("final-state");
    s.options.final_states = vec![state(kvs[..1].to_vec(), 2, 7)];
    s.assert_only("final-state");
    s.options.final_states =
        vec![state(kvs.clone(), 3, 7), FinalState { node: 2, ..state(kvs, 3, 8) }];
    s.assert_only("final-state");
}

#[test]
fn acknowledged_write_missing_in_the_ground_truth_is_found() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    s.put(1, "b", "2");
    let mut truth = s.truth();
    truth.revisions[1].1[0].kv.value = "other".into();
    assert!(check_with_truth(&s.records, &s.options, Some(&truth)).found("ground-truth"));
    truth.revisions.pop();
    assert!(check_with_truth(&s.records, &s.options, Some(&truth)).found("lost-write"));
}

#[test]
fn lease_that_expires_early_is_found() {
    let history = |early: bool| {
        let mut s = HistoryBuilder::new();
        s.run(1, grant(7, 5));
        s.run(1, leased("a", "1", 7));
        s.wait(3 * SECOND);
        s.run(1, keep_alive(7));
        s.wait(if early { 4 * SECOND } else { 6 * SECOND });
        s.store.end_lease(7);
        s.get(2, "a");
        s
    };
    history(false).assert_valid();
    history(true).assert_only("lease-early");
}

/// A put with an unknown outcome may have moved the key to a lease that was about to expire. Here
/// the replay's first guess is right. The case where it first tries another attribution is covered
/// only by seed 60002950 in the simulator's corpus.
#[test]
fn a_lease_is_not_blamed_for_a_key_that_may_have_left_it() {
    let mut s = HistoryBuilder::new();
    s.run(1, grant(7, 2));
    s.run(1, leased("other", "1", 7));
    s.wait(SECOND);
    s.run(1, grant(5, 2));
    s.run(1, leased("key", "1", 5));
    s.lose(2, leased("key", "2", 7), true);
    s.wait(SECOND);
    s.store.end_lease(7);
    s.get(3, "key");
    s.get(3, "other");
    s.assert_valid();
}

#[test]
fn lease_that_a_renewal_or_a_ttl_response_calls_gone_early_is_found() {
    for operation in
        [keep_alive(7), Operation::LeaseTimeToLive(LeaseTimeToLive { id: 7, keys: false })]
    {
        let history = |wait| {
            let mut s = HistoryBuilder::new();
            s.run(1, grant(7, 5));
            s.wait(wait);
            s.store.end_lease(7);
            s.run(1, operation.clone());
            s
        };
        history(6 * SECOND).assert_valid();
        history(4 * SECOND).assert_only("lease-early");
    }
}

#[test]
fn renewal_after_an_acknowledged_revoke_is_found() {
    let mut s = HistoryBuilder::new();
    s.run(1, grant(7, 5));
    s.run(1, leased("a", "1", 7));
    let renewed = s.run(1, keep_alive(7));
    s.run(1, revoke(7));
    s.run(1, keep_alive(7));
    s.assert_valid();
    let response = s.records[renewed].what.clone();
    *s.records.last_mut().map(|record| &mut record.what).unwrap() = response;
    s.assert_only("lease-renew-after-end");
}

#[test]
fn key_attached_to_a_revoked_lease_is_found() {
    let mut s = HistoryBuilder::new();
    s.run(1, grant(7, 5));
    s.run(1, revoke(7));
    s.assert_valid();
    s.store = {
        let mut store = crate::model::Etcd::with_any_lease();
        store.undo_to(1);
        store
    };
    s.run(1, leased("a", "1", 7));
    s.assert_only("lease-renew-after-end");
}

#[test]
fn implausible_ttl_responses_are_found() {
    let ask = Operation::LeaseTimeToLive(LeaseTimeToLive { id: 7, keys: false });
    for (ttl, granted) in [(6, 5), (1, 5), (5, 9)] {
        let mut s = HistoryBuilder::new();
        s.run(1, grant(7, 5));
        let response = s.run(1, ask.clone());
        s.assert_valid();
        s.edit(response, |reply| {
            let Reply::LeaseTimeToLive(reply) = reply else { panic!() };
            reply.ttl = ttl;
            reply.granted_ttl = granted;
        });
        s.assert_only("lease-ttl");
    }
}

#[test]
fn lease_whose_keys_go_in_two_revisions_is_found() {
    let mut s = HistoryBuilder::new();
    s.watch(1, watch_all());
    s.run(1, grant(7, 5));
    s.run(1, leased("a", "1", 7));
    s.run(1, leased("b", "1", 7));
    s.wait(9 * SECOND);
    let mut torn = s.store.clone();
    s.store.step(&delete("a", "")).unwrap();
    s.store.step(&delete("b", "")).unwrap();
    let events = s.events_of(2..=5);
    s.deliver(1, events);
    s.assert_found("lease-atomic");
    // The ground truth leads to the same diagnosis.
    assert!(check_with_truth(&s.records, &s.options, Some(&s.truth())).found("lease-atomic"));
    torn.end_lease(7);
    assert_eq!(torn.revision(), 4);
}

#[test]
fn acknowledged_revoke_that_leaves_keys_is_found() {
    let mut s = HistoryBuilder::new();
    s.run(1, grant(7, 5));
    s.run(1, leased("a", "1", 7));
    s.add(1, What::Invoke(revoke(7)));
    let header = s.header(s.store.revision());
    s.add(1, What::Ok(Reply::LeaseRevoke(PlainReply { header })));
    s.get(1, "a");
    s.assert_only("lease-revoke");
}

#[test]
fn records_that_break_the_rules_of_recording_are_found() {
    let mut s = HistoryBuilder::new();
    s.put(1, "a", "1");
    s.add(1, What::Fail("no open operation".into()));
    s.assert_only("history");
    let mut s = HistoryBuilder::new();
    s.add(1, What::Invoke(get("a")));
    s.add(1, What::Ok(Reply::Put(PutReply::default())));
    s.assert_only("history");
}
