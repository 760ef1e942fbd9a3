//! The hash of a compaction that skips unchanged spans, against one that reads all rows.

use mainstay_command::{DeleteRange, KeyRange, Op, Put, RowId};
use mainstay_types::Revision;

use super::{Member, bytes};
use crate::mvcc::HashKv;
use crate::mvcc::spans::{Span, Spans, Tag};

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
        let expected = checked_hash(&member, revision);
        checked_hash(&member, 0);
        member.physical_compaction(1 + below(20) as usize, usize::MAX);
        assert_eq!(member.store().compaction_hashes()[0], expected, "round {round}");
        checked_hash(&member, 0);
    }
}

/// Returns the hash from all rows. A store beyond the page cache must get it from its spans too.
fn checked_hash(member: &Member, revision: i64) -> HashKv {
    let store = member.store();
    store.storage().fit_read_ahead(0);
    let from_spans = store.hash_kv(revision).expect("a hash");
    store.storage().fit_read_ahead(usize::MAX);
    assert_eq!(store.hash_kv(revision), Ok(from_spans), "at {revision}");
    from_spans
}

#[test]
fn a_file_of_spans_counts_only_intact_and_for_its_own_store() {
    let mut spans = Spans::new(Revision(900));
    for main in 1..=300 {
        spans.push(Span { first: RowId::new(Revision(main), 1), crc: 2, bytes: 1 << 20, keys: 3 });
    }
    let tag = Tag { revision: Revision(900), hash: 7, keyless: Some(Revision(5)), loaded: 0 };
    let mut file = spans.encode(tag).expect("there are enough spans");
    let decoded = Spans::decode(&file, tag).expect("it is intact");
    assert_eq!(format!("{decoded:?}"), format!("{spans:?}"));
    for other in [
        Tag { revision: Revision(901), ..tag },
        Tag { hash: 8, ..tag },
        Tag { keyless: Some(Revision(1000)), ..tag },
        Tag { loaded: 1, ..tag },
    ] {
        assert!(Spans::decode(&file, other).is_none(), "{other:?}");
    }
    assert!(Spans::decode(&file[..file.len() - 28], tag).is_none());
    file[100] ^= 1;
    assert!(Spans::decode(&file, tag).is_none());
}
