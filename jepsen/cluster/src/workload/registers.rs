//! Reads, writes and compare-and-swaps on registers, plus insertions into a set.
//!
//! Registers under `reg/` get all kinds of operations, which the checker verifies using their
//! revisions. Those under `plain/` get only read, write, compare-and-set and delete, so that the
//! checker can also search for a linearization without trusting revisions.

use checker::blob::Blob;
use checker::op::{self, Operation, Reply};
use rand::RngExt;

use super::{equal, prefix, put};
use crate::client::Client;

/// Sends up to 100 operations, basing compares on what earlier replies returned.
pub(crate) async fn round(client: &mut Client) -> Option<()> {
    let mut registers = Registers { client, seen: None, seen_plain: None, newest: 0 };
    for _ in 0..100 {
        let operation = registers.operation();
        let reply = registers.client.paced(operation).await?;
        registers.remember(&reply);
    }
    Some(())
}

struct Registers<'a> {
    client: &'a mut Client,
    /// The last `reg/` key that we saw, with its mod revision, so that some compares succeed.
    seen: Option<(Blob, i64)>,
    /// The last `plain/` key that we saw, with its value.
    seen_plain: Option<(Blob, Blob)>,
    newest: i64,
}

impl Registers<'_> {
    fn remember(&mut self, reply: &Reply) {
        self.newest = self.newest.max(reply.header().revision);
        reply.each_kv(&mut |kv| {
            if kv.key.starts_with(b"reg/") {
                self.seen = Some((kv.key.clone(), kv.mod_revision));
            } else if kv.key.starts_with(b"plain/") {
                self.seen_plain = Some((kv.key.clone(), kv.value.clone()));
            }
        });
    }

    fn register(&mut self) -> Blob {
        format!("reg/{}", self.client.random.random_range(0..5)).into()
    }

    fn operation(&mut self) -> Operation {
        if self.client.random.random_range(0..4) == 0 { self.plain() } else { self.rich() }
    }

    /// Returns an operation that a plain register supports.
    fn plain(&mut self) -> Operation {
        let key: Blob = format!("plain/{}", self.client.random.random_range(0..4)).into();
        match self.client.random.random_range(0..20) {
            0..7 => Operation::Range(op::Range { key, ..Default::default() }),
            7..12 => {
                Operation::Put(op::Put { key, value: self.client.fresh(), ..Default::default() })
            }
            12 => Operation::DeleteRange(op::DeleteRange { key, ..Default::default() }),
            _ => {
                let (key, value) = self.seen_plain.clone().unwrap_or((key, "none".into()));
                let compare = equal(&key, op::Target::Value(value));
                let put = op::Put { key, value: self.client.fresh(), ..Default::default() };
                Operation::Txn(op::Txn {
                    compare: vec![compare],
                    success: vec![Operation::Put(put)],
                    failure: Vec::new(),
                })
            }
        }
    }

    fn rich(&mut self) -> Operation {
        let key = self.register();
        let get = |key: Blob| op::Range { key, ..Default::default() };
        match self.client.random.random_range(0..1000) {
            0..230 => {
                let value = self.client.fresh();
                let prev_kv = self.client.random.random();
                Operation::Put(op::Put { key, value, prev_kv, ..Default::default() })
            }
            230..480 => Operation::Range(get(key)),
            480..540 => Operation::Range(op::Range { serializable: true, ..get(key) }),
            540..740 => {
                let (key, revision) = self.seen.clone().unwrap_or((key, 0));
                let compare = equal(&key, op::Target::Mod(revision));
                let success = vec![
                    put(key.clone(), self.client.fresh()),
                    Operation::Range(get("reg/0".into())),
                ];
                Operation::Txn(op::Txn {
                    compare: vec![compare],
                    success,
                    failure: vec![Operation::Range(get(key))],
                })
            }
            740..790 => {
                Operation::DeleteRange(op::DeleteRange { key, prev_kv: true, ..Default::default() })
            }
            790..940 => {
                let member = self.client.fresh();
                put(format!("set/{member}").into(), member)
            }
            940..996 => prefix("reg"),
            996..998 if self.newest > 500 => {
                Operation::Compact(op::Compact { revision: self.newest - 500, physical: false })
            }
            _ => prefix("set"),
        }
    }
}
