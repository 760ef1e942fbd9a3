//! A member's revision never decreases, even across a restart.
//!
//! Once a client has received a response at revision r from a member, every request sent to that
//! member afterwards, even a serializable read, must be served at r or later.

use std::collections::BTreeMap;

use checker::history::{Record, What};

use super::Violation;

pub fn check(records: &[Record]) -> Option<Violation> {
    // The highest revision seen from each member. Keyed by member id rather than by host, because a
    // replacement member may start from an older revision.
    let mut highest: BTreeMap<u64, i64> = BTreeMap::new();
    // For each client, a copy of `highest` from when it sent its current request.
    let mut floors: BTreeMap<u64, BTreeMap<u64, i64>> = BTreeMap::new();
    for record in records {
        match &record.what {
            What::Invoke(_) => {
                floors.insert(record.process, highest.clone());
            }
            What::Ok(reply) => {
                let header = reply.header();
                let floor = floors.get(&record.process).and_then(|f| f.get(&header.member));
                if let Some(floor) = floor.filter(|floor| header.revision < **floor) {
                    let text = format!(
                        "member {:x} served a request at r{} after it had already responded at \
                         r{floor} (process {}, {} ns)",
                        header.member, header.revision, record.process, record.time
                    );
                    return Some(Violation::new("member-monotonic", text));
                }
                let newest = highest.entry(header.member).or_default();
                *newest = (*newest).max(header.revision);
            }
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use checker::op::{Header, Operation, Put, PutReply, Reply};

    use super::*;

    fn history(replies: &[(u64, i64)]) -> Vec<Record> {
        let mut records = Vec::new();
        for (i, (member, revision)) in (0..).zip(replies) {
            let header = Header { revision: *revision, member: *member, term: 1 };
            let reply = Reply::Put(PutReply { header, prev_kv: None });
            let record = |what| Record { time: i, process: 1, node: 1, what };
            records.push(record(What::Invoke(Operation::Put(Put::default()))));
            records.push(record(What::Ok(reply)));
        }
        records
    }

    #[test]
    fn a_member_that_goes_back_is_detected() {
        assert_eq!(check(&history(&[(1, 5), (2, 4), (1, 5), (2, 9), (1, 6)])), None);
        assert!(check(&history(&[(1, 5), (2, 6), (1, 4)])).is_some());
    }
}
