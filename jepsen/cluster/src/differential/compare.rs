//! Compares two responses, masks the allowed differences, and formats what remains as a diff.
//!
//! We never compare IDs and terms, because each cluster has its own. The protocol also leaves
//! unspecified the order of a lease's keys, the exact remaining TTL of a lease, and the order of
//! keys that tie on the sort field. [`KNOWN`] lists the allowed differences with their reasons.

use std::collections::{BTreeMap, BTreeSet};

use mainstay_proto::etcdserverpb::{self as pb, request_op, response_op};
use mainstay_proto::mvccpb::event::EventType;
use mainstay_proto::mvccpb::{Event, KeyValue};

use super::request::{Request, Response};

/// A difference that is intentional, or that is due to an old version of the reference.
pub(crate) struct Known {
    /// The difference is allowed only if the reference is older than this version.
    pub before: (u32, u32, u32),
    pub reason: &'static str,
    /// Erases the difference from the responses. The arguments are `(request, ours, theirs)`.
    pub mask: fn(&Request, &mut Response, &mut Response),
}

/// A version that is newer than any reference.
const ALL_VERSIONS: (u32, u32, u32) = (u32::MAX, 0, 0);

pub(crate) const KNOWN: &[Known] = &[
    Known {
        before: ALL_VERSIONS,
        reason: "3.7 leaves the lease out of a response with keys_only (etcd#22209)",
        mask: |request, ours, theirs| {
            let mask = |range: &pb::RangeRequest,
                        ours: &mut pb::RangeResponse,
                        theirs: &mut pb::RangeResponse| {
                let bare: BTreeSet<_> = theirs
                    .kvs
                    .iter()
                    .filter(|kv| range.keys_only && kv.lease == 0)
                    .map(|kv| kv.key.clone())
                    .collect();
                ours.kvs.iter_mut().filter(|kv| bare.contains(&kv.key)).for_each(|kv| kv.lease = 0);
            };
            match (request, ours, theirs) {
                (
                    Request::Range(range) | Request::RangeStream(range),
                    Response::Range(ours),
                    Response::Range(theirs),
                ) => mask(range, ours, theirs),
                (Request::Txn(txn), Response::Txn(ours), Response::Txn(theirs)) => {
                    each_inner_range(txn, ours, theirs, &mut |range, ours, theirs| {
                        mask(range, ours, theirs)
                    });
                }
                _ => {}
            }
        },
    },
    Known {
        before: ALL_VERSIONS,
        reason: "keys that compare equal have no order, and a limit may fall between any of them",
        mask: |request, ours, theirs| match (request, ours, theirs) {
            (Request::Range(range), Response::Range(ours), Response::Range(theirs)) => {
                mask_ties(range, ours, theirs)
            }
            (Request::Txn(txn), Response::Txn(ours), Response::Txn(theirs)) => {
                each_inner_range(txn, ours, theirs, &mut |range, ours, theirs| {
                    mask_ties(range, ours, theirs)
                });
            }
            _ => {}
        },
    },
    Known {
        before: (3, 5, 8),
        reason: "older versions send a progress notification before the events that it covers",
        mask: |_, _, theirs| {
            if let Response::Synced(streams) = theirs {
                streams.iter_mut().for_each(|synced| {
                    synced.broken.retain(|rule| !rule.contains("after progress"))
                });
            }
        },
    },
    Known {
        before: (3, 4, 34),
        reason: "older versions remove a tombstone at the compacted revision, so a watch from \
                 there misses the delete",
        mask: |request, ours, theirs| {
            if let (
                Request::WatchSync { compacted, .. },
                Response::Synced(ours),
                Response::Synced(theirs),
            ) = (request, ours, theirs)
            {
                ours.iter_mut().zip(theirs).for_each(|(ours, theirs)| {
                    mask_tombstones(*compacted, &mut ours.events, &theirs.events);
                });
            }
        },
    },
    Known {
        before: (3, 5, 0),
        reason: "older versions send alarm responses without a header",
        mask: |_, ours, theirs| {
            if let (Response::Alarms(ours), Response::Alarms(theirs)) = (ours, theirs)
                && theirs.header.is_none()
            {
                theirs.header = ours.header;
            }
        },
    },
    Known {
        before: (3, 6, 0),
        reason: "older versions check all puts of a txn before its ranges, so they report a \
                 different error if both are invalid",
        mask: |request, ours, theirs| {
            if let (Request::Txn(_), Response::Error(range), Response::Error(put)) =
                (request, &*ours, &*theirs)
                && ["compacted", "future revision"].iter().any(|end| range.message.ends_with(end))
                && ["lease not found", "key not found"].iter().any(|end| put.message.ends_with(end))
            {
                *theirs = ours.clone();
            }
        },
    },
    Known {
        before: (3, 5, 0),
        reason: "older versions refuse to hash the compacted revision itself",
        mask: |request, ours, theirs| {
            if let (Request::HashKv(asked), Response::HashKv(_), Response::Error(error)) =
                (request, &*ours, &*theirs)
                && asked.revision > 0
                && error.message.ends_with("required revision has been compacted")
            {
                *theirs = ours.clone();
            }
        },
    },
    Known {
        before: (3, 6, 0),
        reason: "HashKV names the revision it hashed only since 3.6",
        mask: |_, ours, theirs| {
            if let (Response::HashKv(ours), Response::HashKv(theirs)) = (ours, theirs)
                && theirs.hash_revision == 0
            {
                theirs.hash_revision = ours.hash_revision;
            }
        },
    },
];

pub(crate) enum Verdict {
    /// The responses are equal after masking these entries of [`KNOWN`], given by index.
    Equal(Vec<usize>),
    /// The lines that differ.
    Different(String),
}

/// Compares the two responses to `request`. `reference` is the reference's version, and `seconds`
/// is how long the test has been running.
pub(crate) fn compare(
    request: &Request,
    mut ours: Response,
    mut theirs: Response,
    reference: (u32, u32, u32),
    seconds: i64,
) -> Verdict {
    normalize(&mut ours);
    normalize(&mut theirs);
    if let (Response::LeaseTimeToLive(ours), Response::LeaseTimeToLive(theirs)) =
        (&ours, &mut theirs)
    {
        // Allow for rounding to whole seconds on both sides, and for the reference resetting a
        // lease to its full TTL when it restarts.
        let near = (ours.ttl - theirs.ttl).abs() <= seconds + 2;
        if near && ours.ttl.min(theirs.ttl) > 0 {
            theirs.ttl = ours.ttl;
        }
    }
    let mut used = Vec::new();
    for (place, known) in KNOWN.iter().enumerate() {
        if ours == theirs {
            break;
        }
        if reference < known.before {
            let before = (ours.clone(), theirs.clone());
            (known.mask)(request, &mut ours, &mut theirs);
            if before != (ours.clone(), theirs.clone()) {
                used.push(place);
            }
        }
    }
    if ours == theirs {
        Verdict::Equal(used)
    } else {
        Verdict::Different(difference(&ours, &theirs))
    }
}

/// Zeroes the cluster ID, member ID and term, and sorts the lists whose order is unspecified.
fn normalize(response: &mut Response) {
    let own = |header: &mut pb::ResponseHeader| {
        header.cluster_id = 0;
        header.member_id = 0;
        header.raft_term = 0;
    };
    response.header_mut().map(own);
    match response {
        Response::LeaseTimeToLive(response) => response.keys.sort(),
        Response::LeaseLeases(response) => response.leases.sort_by_key(|lease| lease.id),
        Response::Watch(messages) => messages.iter_mut().for_each(|response| {
            response.header.as_mut().map(own);
        }),
        _ => {}
    }
}

/// Calls `each` for every range in a txn, nested ones too, with both servers' responses to it.
fn each_inner_range(
    txn: &pb::TxnRequest,
    ours: &mut pb::TxnResponse,
    theirs: &mut pb::TxnResponse,
    each: &mut dyn FnMut(&pb::RangeRequest, &mut pb::RangeResponse, &mut pb::RangeResponse),
) {
    if ours.succeeded != theirs.succeeded {
        return;
    }
    let branch = if ours.succeeded { &txn.success } else { &txn.failure };
    for ((operation, ours), theirs) in
        branch.iter().zip(&mut ours.responses).zip(&mut theirs.responses)
    {
        use request_op::Request as RequestOp;
        use response_op::Response as ResponseOp;
        match (&operation.request, &mut ours.response, &mut theirs.response) {
            (
                Some(RequestOp::RequestRange(range)),
                Some(ResponseOp::ResponseRange(ours)),
                Some(ResponseOp::ResponseRange(theirs)),
            ) => {
                each(range, ours, theirs);
            }
            (
                Some(RequestOp::RequestTxn(txn)),
                Some(ResponseOp::ResponseTxn(ours)),
                Some(ResponseOp::ResponseTxn(theirs)),
            ) => {
                each_inner_range(txn, ours, theirs, each);
            }
            _ => {}
        }
    }
}

/// Removes deletes at the compacted revision from our events, if the reference's watcher did not
/// get them.
fn mask_tombstones(
    compacted: i64,
    ours: &mut BTreeMap<i64, Vec<Event>>,
    theirs: &BTreeMap<i64, Vec<Event>>,
) {
    for (watch, events) in ours.iter_mut() {
        let told = theirs.get(watch).map_or(&[][..], |events| events);
        events.retain(|event| {
            let delete = event.r#type == EventType::Delete as i32;
            let there = event.kv.as_ref().is_some_and(|kv| kv.mod_revision == compacted);
            !(delete && there) || told.contains(event)
        });
    }
    ours.retain(|_, events| !events.is_empty());
}

/// Copies `theirs.kvs` to `ours` if both are sorted as requested and differ only among keys that
/// tie on the sort field.
fn mask_ties(
    range: &pb::RangeRequest,
    ours: &mut pb::RangeResponse,
    theirs: &mut pb::RangeResponse,
) {
    let by = |kv: &KeyValue| match range.sort_target {
        1 => kv.version.to_be_bytes().to_vec(),
        2 => kv.create_revision.to_be_bytes().to_vec(),
        3 => kv.mod_revision.to_be_bytes().to_vec(),
        4 => kv.value.to_vec(),
        _ => kv.key.to_vec(),
    };
    let order = |one: &KeyValue, other: &KeyValue| {
        if range.sort_order == 2 { by(other).cmp(&by(one)) } else { by(one).cmp(&by(other)) }
    };
    let sorted = |kvs: &[KeyValue]| kvs.is_sorted_by(|one, other| order(one, other).is_le());
    // With `keys_only`, we can't see the values that the response is sorted by.
    let values_hidden = range.sort_target == 4 && range.keys_only;
    let same_keys = ours.kvs.len() == theirs.kvs.len()
        && (values_hidden || ours.kvs.iter().map(by).eq(theirs.kvs.iter().map(by)));
    if range.sort_target == 0 || !same_keys || !sorted(&ours.kvs) || !sorted(&theirs.kvs) {
        return;
    }
    // A limit may cut through the last group of ties, in which case any members of that group are
    // acceptable. We compare only the groups before it.
    let whole = if values_hidden && theirs.more {
        0
    } else if theirs.more {
        let last = theirs.kvs.last().map(by);
        theirs.kvs.iter().take_while(|kv| Some(by(kv)) != last).count()
    } else {
        theirs.kvs.len()
    };
    let within = |kvs: &[KeyValue]| {
        let mut kvs = kvs[..whole].to_vec();
        kvs.sort_by(|one, other| one.key.cmp(&other.key));
        kvs
    };
    if within(&ours.kvs) == within(&theirs.kvs) {
        ours.kvs.clone_from(&theirs.kvs);
    }
}

/// Returns a diff of the responses' `Debug` output, marking our lines with `+` and the reference's
/// with `-`.
fn difference(ours: &Response, theirs: &Response) -> String {
    let ours = format!("{ours:#?}");
    let theirs = format!("{theirs:#?}");
    let ours: Vec<_> = ours.lines().collect();
    let theirs: Vec<_> = theirs.lines().collect();
    let same = ours.iter().zip(&theirs).take_while(|(one, other)| one == other).count();
    let rest = ours.len().min(theirs.len()) - same;
    let tail = ours
        .iter()
        .rev()
        .zip(theirs.iter().rev())
        .take(rest)
        .take_while(|(one, other)| one == other)
        .count();
    let mut text = String::new();
    let mut show = |sign: &str, lines: &[&str]| {
        for (count, line) in lines.iter().enumerate() {
            if count == 30 {
                text.push_str(&format!("    {sign} … {} more lines\n", lines.len() - count));
                break;
            }
            text.push_str(&format!("    {sign} {}\n", shorten(line, 300)));
        }
    };
    show(" ", &ours[same.saturating_sub(6)..same]);
    show("-", &theirs[same..theirs.len() - tail]);
    show("+", &ours[same..ours.len() - tail]);
    text
}

/// Condenses `Debug` output: drops fields that have their default value, and abbreviates long runs
/// of one character (as in `v×50`).
pub(crate) fn terse(text: &str) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let word =
            rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
        let default = rest[word..].strip_prefix(": ").and_then(|value| {
            let ends = ["0", "false", "b\"\"", "None", "[]"];
            ends.iter().find_map(|end| {
                value.strip_prefix(end).filter(|after| after.starts_with([',', ' ']))
            })
        });
        if let (true, Some(after)) = (word > 0, default) {
            rest = after.trim_start_matches(", ");
            continue;
        }
        let run = rest.chars().take_while(|c| *c == first).count();
        if run > 20 {
            out.push_str(&format!("{first}×{run}"));
            rest = &rest[run * first.len_utf8()..];
        } else {
            // Copy the whole word, or the next iteration would mistake its tail for a field name.
            let step = word.max(first.len_utf8());
            out.push_str(&rest[..step]);
            rest = &rest[step..];
        }
    }
    out
}

/// Returns the string, or its beginning and its length if it is long.
pub(crate) fn shorten(text: &str, limit: usize) -> String {
    if text.chars().count() <= limit {
        return text.to_owned();
    }
    format!("{}… ({} bytes)", text.chars().take(limit).collect::<String>(), text.len())
}

#[cfg(test)]
mod tests {
    use super::super::request::Synced;
    use super::*;

    fn kv(key: &'static str, version: i64) -> KeyValue {
        KeyValue { key: key.into(), version, ..Default::default() }
    }

    fn range(kvs: Vec<KeyValue>, more: bool) -> Response {
        Response::Range(pb::RangeResponse { kvs, more, ..Default::default() })
    }

    fn equal(request: &Request, ours: Response, theirs: Response) -> bool {
        matches!(compare(request, ours, theirs, (3, 7, 1), 0), Verdict::Equal(_))
    }

    #[test]
    fn only_ties_may_change_places() {
        let asked = pb::RangeRequest { sort_order: 1, sort_target: 1, ..Default::default() };
        let request = Request::Range(asked.clone());
        let a = kv("a", 1);
        let b = kv("b", 1);
        let c = kv("c", 2);
        let one = range(vec![a.clone(), b.clone(), c.clone()], false);
        assert!(equal(&request, one.clone(), range(vec![b.clone(), a.clone(), c.clone()], false)));
        assert!(!equal(&request, one.clone(), range(vec![c.clone(), a.clone(), b.clone()], false)));
        let by_key = Request::Range(pb::RangeRequest { sort_target: 0, ..asked });
        assert!(!equal(&by_key, one, range(vec![b.clone(), a.clone(), c.clone()], false)));
        // If the limit cuts the last group, any keys of that group may appear, but not those of an
        // earlier group.
        assert!(equal(&request, range(vec![a.clone()], true), range(vec![b.clone()], true)));
        assert!(!equal(&request, range(vec![a, c.clone()], true), range(vec![b, c], true)));
    }

    #[test]
    fn only_deletes_at_the_compacted_revision_may_be_missing_and_only_in_old_ones() {
        let delete = |revision| Event {
            r#type: EventType::Delete as i32,
            kv: Some(KeyValue { mod_revision: revision, ..kv("a", 0) }),
            prev_kv: None,
        };
        let told = |events: Vec<Event>| {
            let events = BTreeMap::from([(7, events)]);
            Response::Synced(vec![Synced { events, ..Synced::default() }])
        };
        let request = Request::WatchSync { streams: vec![0], revision: 9, compacted: 5 };
        let equal = |ours, theirs, version| {
            matches!(compare(&request, told(ours), told(theirs), version, 0), Verdict::Equal(_))
        };
        assert!(equal(vec![delete(5), delete(6)], vec![delete(6)], (3, 4, 23)));
        assert!(!equal(vec![delete(5), delete(6)], vec![delete(6)], (3, 5, 16)));
        assert!(!equal(vec![delete(5), delete(6)], vec![delete(5)], (3, 4, 23)));
        assert!(!equal(vec![delete(6)], vec![delete(5), delete(6)], (3, 4, 23)));
    }

    #[test]
    fn ids_and_terms_do_not_count_but_revisions_do() {
        let put = |member_id, revision| {
            let header = Some(pb::ResponseHeader { member_id, revision, ..Default::default() });
            Response::Put(pb::PutResponse { header, prev_kv: None })
        };
        let request = Request::Put(pb::PutRequest::default());
        assert!(equal(&request, put(1, 5), put(2, 5)));
        assert!(!equal(&request, put(1, 5), put(1, 6)));
    }

    #[test]
    fn terse_text_keeps_what_was_asked() {
        let put = pb::PutRequest {
            key: "k".into(),
            prev_kv: true,
            value: vec![b'v'; 50].into(),
            ..Default::default()
        };
        assert_eq!(
            terse(&format!("{put:?}")),
            "PutRequest { key: b\"k\", value: b\"v×50\", prev_kv: true,  }"
        );
    }
}
