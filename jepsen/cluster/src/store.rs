//! The stores with etcd's API that can be tested: how each one starts, and what it promises.

use std::path::Path;

use harness::{client_flags, flags};
use serde::{Deserialize, Serialize};

/// A kind of server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Store {
    Mainstay,
    Etcd,
    Kine,
    T4,
}

impl Store {
    /// Recognises a store by the beginning of its program's name.
    pub fn of(binary: &Path) -> Self {
        let name = binary.file_name().unwrap_or_default().to_string_lossy();
        let others = [("etcd", Self::Etcd), ("kine", Self::Kine), ("t4", Self::T4)];
        others
            .iter()
            .find(|other| name.starts_with(other.0))
            .map_or(Self::Mainstay, |other| other.1)
    }

    /// Whether the store has etcd's flags and its whole API. The other stores run as one node, without TLS and users.
    pub fn is_complete(self) -> bool {
        matches!(self, Self::Mainstay | Self::Etcd)
    }

    /// Returns the arguments that name the data directory and the address for clients.
    pub fn arguments(self, data: &str, address: &str) -> Vec<String> {
        match self {
            Self::Mainstay | Self::Etcd => client_flags(data, &format!("https://{address}")),
            Self::Kine => {
                // These are kine's defaults, which it applies only to its default path.
                let settings = "_journal_mode=WAL&_busy_timeout=30000&_synchronous=NORMAL&_txlock=immediate&_stmt_cache_size=20&cache=shared";
                let endpoint = format!("sqlite://{data}.db?{settings}");
                flags(&[
                    ("endpoint", &endpoint),
                    ("listen-address", address),
                    ("metrics-bind-address", "0"),
                ])
            }
            Self::T4 => {
                let flags = flags(&[
                    ("data-dir", data),
                    ("listen", address),
                    ("metrics-addr", "127.0.0.1:0"),
                ]);
                [vec!["run".to_owned()], flags].concat()
            }
        }
    }

    /// Summarises the store's own documentation.
    pub fn promises(self) -> &'static str {
        match self {
            Self::Mainstay => "Everything that etcd promises.",
            Self::Etcd => {
                "Strictly serializable and durable operations. Watches deliver each event once and in order. Leases last for their TTL."
            }
            Self::Kine => {
                "The part of the API that Kubernetes needs, on one node with SQLite. Its default `_synchronous=NORMAL` does not sync each commit."
            }
            Self::T4 => {
                "Linearizable operations and transactions, synced before the answer. Watches are ordered. Tested as one node without object storage."
            }
        }
    }

    /// Whether a check applies to the store. Most checks need a replay that explains every revision. kine and t4 also use
    /// revisions for their own records, so the replay cannot follow them.
    pub fn is_judged_by(self, check: &str) -> bool {
        let general = ["list-append", "register", "watch-sequence", "revision-unique"];
        self.is_complete() || general.contains(&check)
    }
}
