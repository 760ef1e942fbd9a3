//! The hash of a compaction that skips unchanged spans, against one that reads all rows.

use mainstay_command::{DeleteRange, KeyRange, Op, Put};

use super::{Member, bytes};

#[test]
fn skipping_spans_changes_no_hash() {
    let mut member = Member::new();
    let mut random = 1_u64;
    let mut below = |limit: u64| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (random >> 33) % limit
    };
    for round in 0..40 {
        let mut revision = 0;
        let writes = if round == 0 { 100 } else { 2 + below(6) };
        for write in 0..writes {
            let key = bytes(&format!("k{}", below(60)));
            let value = vec![round; [0, 10, 30_000][below(3) as usize]].into();
            if write > 1 && below(4) == 0 {
                let range = KeyRange::from_wire(key, bytes(""));
                member.apply(Op::DeleteRange(DeleteRange { range, prev_kv: false }));
            } else {
                member.apply(Op::Put(Put { key, value, ..Put::default() }));
            }
            if write == 0 || below(2) == 0 {
                revision = member.store().revision().0;
            }
        }
        member.apply(Op::Compact { revision, physical: false });
        member.flush();

        // Until the compaction has run, a request computes the hash from all rows.
        let expected = member.store().hash_kv(revision).expect("a hash");
        member.physical_compaction(1 + below(20) as usize, usize::MAX);
        assert_eq!(member.store().compaction_hashes()[0], expected, "round {round}");
    }
}
