//! The client workloads. They all run concurrently on separate keys and share one history.
//!
//! A workload runs in *rounds*. A round is abandoned at its first error, and the next one makes no
//! assumptions about how far it got.

mod leases;
pub(crate) mod lists;
mod registers;
mod users;

use std::sync::atomic::Ordering;
use std::time::Duration;

use checker::blob::Blob;
use checker::op::{self, Operation};
use rand::RngExt;

use super::client::Client;
use super::outcome::Finding;

/// The work of one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Workload {
    Registers,
    /// The same registers, through the JSON gateway.
    Gateway,
    Lists,
    Locks,
    Leases,
    Users,
    /// Reads and writes through one fixed member, with a short deadline. This ensures that every
    /// member gets requests during every fault, and that we notice quickly when writes resume.
    Probe(usize),
}

impl Workload {
    /// Returns one workload for each client.
    pub(crate) fn all(places: usize) -> Vec<Self> {
        use Workload::*;
        let general = [Registers, Registers, Lists, Lists, Locks, Locks, Leases].into_iter();
        general.chain((0..places).map(Probe)).chain([Gateway, Users]).collect()
    }

    /// Runs rounds until `client.stop` is set. Returns the violations that the workload detected
    /// itself.
    pub(crate) async fn run(self, mut client: Client) -> Vec<Finding> {
        client.gateway = self == Self::Gateway;
        if let Self::Probe(place) = self {
            client.pin(place);
            client.deadline = Duration::from_millis(500);
        }
        while !client.stop.load(Ordering::Relaxed) {
            match self {
                Self::Registers | Self::Gateway => registers::round(&mut client).await,
                Self::Lists => lists::round(&mut client).await,
                Self::Locks => leases::lock_round(&mut client).await,
                Self::Leases => leases::round(&mut client).await,
                Self::Users => users::round(&mut client).await,
                Self::Probe(place) => probe(&mut client, place).await,
            };
        }
        client.findings
    }
}

async fn probe(client: &mut Client, place: usize) -> Option<()> {
    let operation = match client.random.random_range(0..4) {
        0 => prefix("probe"),
        1 => txn(Vec::new(), vec![prefix("probe")]),
        _ => put(format!("probe/{place}").into(), client.fresh()),
    };
    client.paced(operation).await.map(drop)
}

/// Returns a read of all keys under `{name}/`.
pub(crate) fn prefix(name: &str) -> Operation {
    let key = format!("{name}/").into();
    let range_end = format!("{name}0").into();
    Operation::Range(op::Range { key, range_end, ..Default::default() })
}

/// Returns a compare-and-swap on the key's mod revision, in the form that Kubernetes uses.
pub(crate) fn update(key: &Blob, revision: i64, value: Blob) -> Operation {
    Operation::Txn(op::Txn {
        compare: vec![equal(key, op::Target::Mod(revision))],
        success: vec![put(key.clone(), value)],
        failure: vec![get(key)],
    })
}

fn get(key: &Blob) -> Operation {
    Operation::Range(op::Range { key: key.clone(), ..Default::default() })
}

fn put(key: Blob, value: Blob) -> Operation {
    Operation::Put(op::Put { key, value, ..Default::default() })
}

fn txn(compare: Vec<op::Compare>, success: Vec<Operation>) -> Operation {
    Operation::Txn(op::Txn { compare, success, failure: Vec::new() })
}

fn equal(key: &Blob, target: op::Target) -> op::Compare {
    op::Compare {
        key: key.clone(),
        range_end: Blob::default(),
        result: op::CompareResult::Equal,
        target,
    }
}
