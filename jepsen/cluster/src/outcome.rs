//! The outcome of one cluster's test. It is stored as JSON, so that tables can combine several
//! runs.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use checker::history::{Record, What};
use serde::{Deserialize, Serialize};

use super::fault::Fault;
use super::store::Store;

#[derive(Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub store: Store,
    /// The name and the version of the server.
    pub server: String,
    #[serde(rename = "planted")]
    pub mutant: Option<String>,
    pub size: usize,
    pub seed: u64,
    pub episodes: Vec<Episode>,
    /// The violations, in chronological order.
    pub findings: Vec<Finding>,
    /// The number of checks that ran out of search budget.
    pub undecided: usize,
    /// The number of watch events checked.
    pub events: usize,
}

impl Outcome {
    const FILE: &str = "outcome.json";

    pub(crate) fn read(directory: &Path) -> Result<Self> {
        let path = directory.join(Self::FILE);
        Ok(serde_json::from_slice(&std::fs::read(&path).context(path.display().to_string())?)?)
    }

    pub(crate) fn write(&self, directory: &Path) -> Result<()> {
        Ok(std::fs::write(directory.join(Self::FILE), serde_json::to_vec(self)?)?)
    }

    /// Mainstay passes if there is no finding and nothing undecided, and a mutant passes if it was
    /// caught. etcd always passes, because we run it only for comparison.
    pub(crate) fn passes(&self) -> bool {
        match self.mutant {
            Some(_) => !self.findings.is_empty(),
            None if self.store != Store::Mainstay => true,
            None => self.findings.is_empty() && self.undecided == 0,
        }
    }
}

/// What the clients experienced from the start of a fault until the cluster had recovered.
#[derive(Serialize, Deserialize)]
pub(crate) struct Episode {
    pub fault: Fault,
    pub time: Range<Duration>,
    pub operations: usize,
    pub errors: usize,
    /// The longest interval without any acknowledged write.
    pub pause: Duration,
}

impl Episode {
    /// Computes the statistics from the records that fall within `time`.
    pub(crate) fn measure(fault: Fault, time: Range<Duration>, records: &[Record]) -> Self {
        let mut operations = 0;
        let mut errors = 0;
        let mut pause = Duration::ZERO;
        let mut written = time.start;
        let timed = records.iter().map(|record| (Duration::from_nanos(record.time), &record.what));
        for (now, what) in timed.filter(|(now, _)| time.contains(now)) {
            match what {
                What::Invoke(_) => operations += 1,
                What::Fail(_) | What::Info(_) => errors += 1,
                What::Ok(reply) if reply.changed() => {
                    pause = pause.max(now - written);
                    written = now;
                }
                What::Ok(_) | What::Watch(_) => {}
            }
        }
        Self { fault, operations, errors, pause: pause.max(time.end - written), time }
    }
}

/// A violated guarantee.
#[derive(Serialize, Deserialize)]
pub(crate) struct Finding {
    pub check: String,
    pub message: String,
    /// The time of the last piece of evidence.
    pub time: Duration,
}

impl Finding {
    pub(crate) fn new(check: &str, message: String, time: Duration) -> Self {
        Self { check: check.to_owned(), message, time }
    }

    /// Converts an error that is marked as [`Broken`]. Returns any other error unchanged.
    pub(crate) fn from_error(error: anyhow::Error, time: Duration) -> Result<Self> {
        match error.downcast_ref() {
            Some(Broken(check)) => Ok(Self::new(check, format!("{error:#}"), time)),
            None => Err(error),
        }
    }
}

/// An `anyhow` context that blames an error on the server and names the failed check. An error
/// without it is a failure of the test itself.
#[derive(Debug)]
pub(crate) struct Broken(pub &'static str);

impl std::fmt::Display for Broken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0)
    }
}

#[cfg(test)]
mod tests {
    use checker::op::Reply;

    use super::*;

    #[test]
    fn only_an_acknowledged_write_ends_a_pause() {
        let write = || What::Ok(Reply::Put(Default::default()));
        let read = What::Ok(Reply::Txn(Default::default()));
        let records = [(1, write()), (3, read), (5, What::Info(String::new())), (8, write())];
        let records = records.map(|(time, what)| Record { time, process: 0, node: 1, what });
        for (end, pause) in [(9, 7), (30, 22)] {
            let time = Duration::ZERO..Duration::from_nanos(end);
            assert_eq!(Episode::measure(Fault::Kill, time, &records).pause.as_nanos(), pause);
        }
    }
}
