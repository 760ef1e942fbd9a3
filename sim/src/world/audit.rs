//! Collects the members' audit logs, and matches them with the writes that clients saw succeed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use checker::history::{Record, What};
use checker::op::Reply;
use madsim::time::TimeHandle;
use mainstay_audit::Outputs;
use serde_json::Value;

use crate::runtime::trace::lock;

/// Clones share the logs.
#[derive(Clone, Default)]
pub struct AuditLogs(Arc<Mutex<Logs>>);

#[derive(Default)]
struct Logs {
    runs: Vec<Run>,
    writes: Vec<Acknowledged>,
    with_users: Vec<std::ops::Range<i64>>,
}

/// The log of one process.
#[derive(Default)]
struct Run {
    member: String,
    began: Duration,
    text: String,
    /// When the last batch was written.
    written: Duration,
    /// When the batch before it was written. A crash cannot have lost any earlier line.
    complete_until: Duration,
}

/// A write that has created `revision`.
#[derive(Debug)]
pub struct Acknowledged {
    pub member: String,
    /// `None` for clients that use root's token whenever there is one.
    pub user: Option<&'static str>,
    pub revision: i64,
    pub sent: Duration,
    pub received: Duration,
}

impl AuditLogs {
    pub(super) fn outputs(&self, member: &str) -> Outputs {
        let logs = self.clone();
        let time = TimeHandle::current();
        let place = lock(&self.0).runs.len();
        let run = Run { member: member.to_owned(), began: time.elapsed(), ..Run::default() };
        lock(&self.0).runs.push(run);
        let main = Box::new(move |lines: &[u8]| {
            let run = &mut lock(&logs.0).runs[place];
            run.text += std::str::from_utf8(lines).expect("JSON is UTF-8");
            run.complete_until = std::mem::replace(&mut run.written, time.elapsed());
            Ok(())
        });
        Outputs { main, denials: Box::new(|_| Ok(())) }
    }

    pub fn expect(&self, write: Acknowledged) {
        lock(&self.0).writes.push(write);
    }

    /// Notes that authentication was on at these revisions.
    pub fn expect_users(&self, revisions: std::ops::Range<i64>) {
        lock(&self.0).with_users.push(revisions);
    }

    fn expect_history(&self, records: &[Record]) {
        let mut invoked = BTreeMap::new();
        for Record { time, process, node, what } in records {
            let received = Duration::from_nanos(*time);
            match what {
                What::Invoke(_) => drop(invoked.insert(process, received)),
                What::Ok(reply) if has_written(reply) => self.expect(Acknowledged {
                    member: format!("m{node}"),
                    user: None,
                    revision: reply.header().revision,
                    sent: invoked[process],
                    received,
                }),
                _ => {}
            }
        }
    }

    /// Checks that lines are numbered without a gap, and that each acknowledged write has exactly
    /// one, unless its process ended right afterwards.
    pub fn check(&self, records: &[Record]) -> Result<(), String> {
        self.expect_history(records);
        let Logs { runs, writes, with_users } = &*lock(&self.0);
        let mut by_revision = BTreeMap::<_, Vec<Value>>::new();
        for (number, text) in runs.iter().flat_map(|run| (1..).zip(run.text.lines())) {
            let line = serde_json::from_str::<Value>(text).ok().filter(|it| it["line"] == number);
            let line = line.ok_or_else(|| format!("line {number} is {text}"))?;
            if line["outcome"] == "denied" {
                return Err(format!("a denial takes the room of writes: {text}"));
            }
            let puts = line["keys"].as_array().into_iter().flatten().any(|it| it["op"] == "put");
            if line["outcome"] == "ok" && (puts || line["deleted"].is_u64()) {
                by_revision.entry(line["revision"].as_i64()).or_default().push(line);
            }
        }
        for write in writes.iter().filter(|_| !runs.is_empty()) {
            let own = Vec::from_iter(runs.iter().filter(|it| it.member == write.member));
            let was_cut_off = own.iter().enumerate().any(|(at, run)| {
                run.began.max(run.complete_until) <= write.received
                    && own.get(at + 1).is_none_or(|next| next.began >= write.sent)
            });
            let may_lack_user = !with_users.iter().any(|it| it.contains(&write.revision));
            let is_user = |name: &str| name == write.user.unwrap_or("root");
            match by_revision.get(&Some(write.revision)).map(Vec::as_slice) {
                Some([it])
                    if it["member"] == write.member
                        && it["user"].as_str().map_or(may_lack_user, is_user) => {}
                None if was_cut_off => {}
                lines => return Err(format!("{write:?} has the lines {lines:?}")),
            }
        }
        Ok(())
    }
}

fn has_written(reply: &Reply) -> bool {
    match reply {
        Reply::Put(_) => true,
        Reply::DeleteRange(it) => it.deleted > 0,
        Reply::Txn(it) => it.responses.iter().any(has_written),
        _ => false,
    }
}
