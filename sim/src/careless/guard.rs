//! The checked client of a cluster that the operator leaves alone (promise A).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;

use super::Operator;
use super::clients::{Client, name};
use super::oracle::{Identity, Oracle};
use crate::runtime::spawn;
use crate::runtime::time::{sleep, within};

/// How long a member may serve no read. It is enough for a start and several elections.
const OUTAGE_MAX: Duration = Duration::from_secs(20);

const ROUND_INTERVAL: Duration = Duration::from_millis(1_500);

/// The cluster that a [`Guard`] watches.
pub(super) struct Ward {
    /// What a violation calls it.
    pub(super) title: &'static str,
    pub(super) slots: Vec<usize>,
    pub(super) cluster_id: u64,
    /// The prefix of the keys that the guard writes, or `None` if it only reads.
    pub(super) prefix: Option<&'static str>,
}

/// Writes and reads through each member of a [`Ward`] in rounds, until it is dropped.
pub(super) struct Guard {
    rounds: Rc<Cell<u64>>,
    task: madsim::task::JoinHandle<()>,
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Patrol {
    ward: Ward,
    client: Client,
    oracle: Rc<RefCell<Oracle>>,
    /// What each slot has said in its first response.
    identities: BTreeMap<usize, Identity>,
    acknowledged: BTreeSet<Bytes>,
}

impl Operator {
    pub(super) fn guard(&self, ward: Ward) -> Guard {
        let patrol = Patrol {
            client: Client::new(&self.world, ward.title, self.oracle.clone()),
            ward,
            oracle: self.oracle.clone(),
            identities: BTreeMap::new(),
            acknowledged: BTreeSet::new(),
        };
        let rounds = Rc::new(Cell::new(0));
        Guard { rounds: rounds.clone(), task: spawn(patrol.run(rounds)) }
    }

    /// Waits until `guard` has begun and finished a round, or a check has failed.
    pub(super) async fn await_round(&mut self, guard: &Guard) {
        let target = guard.rounds.get() + 2;
        while guard.rounds.get() < target && !self.found.any() {
            self.pause(Duration::from_millis(500)).await;
        }
    }
}

impl Patrol {
    async fn run(mut self, rounds: Rc<Cell<u64>>) {
        loop {
            for slot in self.ward.slots.clone() {
                let verdict = within(OUTAGE_MAX, self.visit(slot)).await;
                let verdict = verdict.unwrap_or_else(|| Err("does not serve".to_owned()));
                if let Err(harm) = verdict {
                    let text = format!("{} of {} {harm}", name(slot), self.ward.title);
                    return self.oracle.borrow().report("promise-a", &text);
                }
            }
            rounds.set(rounds.get() + 1);
            sleep(ROUND_INTERVAL).await;
        }
    }

    /// Retries until `slot` has served a read and a write. Returns the harm that the read shows.
    async fn visit(&mut self, slot: usize) -> Result<(), String> {
        // We read first, so that we never write into a cluster that has captured the member.
        let response = loop {
            match self.client.range(slot).await {
                Some(response) => break response,
                None => sleep(Duration::from_millis(500)).await,
            }
        };
        let identity = Identity::of(&response.header.unwrap_or_default());
        if identity.cluster_id != self.ward.cluster_id {
            return Err("serves another cluster".to_owned());
        }
        let first = *self.identities.entry(slot).or_insert(identity);
        if identity != first {
            return Err(format!("has changed from {first:x?} to {identity:x?}"));
        }
        let served: BTreeSet<Bytes> = response.kvs.into_iter().map(|it| it.key).collect();
        if let Some(lost) = self.acknowledged.difference(&served).next() {
            return Err(format!("serves without {lost:?}"));
        }
        if let Some(prefix) = self.ward.prefix {
            let key = format!("{prefix}{}", self.acknowledged.len());
            while self.client.admin.put(&name(slot), &key, "").await.is_err() {
                sleep(Duration::from_millis(500)).await;
            }
            self.acknowledged.insert(key.into());
        }
        Ok(())
    }
}
