//! How long a member waits for a client that reads a large response slowly.
//!
//! While a response is unfinished, the store keeps rows that a compaction would delete, so the wait
//! must be bounded. A timeout per message would not be enough: a client could read one message
//! every few minutes, and block the deletion for days.
//!
//! A client may pause for [`PAUSE_MAX`] in total. Each byte that it reads gives it more time, so no
//! client is cut off if it reads at least [`BYTES_PER_SECOND_MIN`].

use std::time::Duration;

use mainstay_runtime::Runtime;
use tokio::sync::mpsc;
use tonic::Status;

const PAUSE_MAX: Duration = Duration::from_secs(300);

const BYTES_PER_SECOND_MIN: u64 = 16 << 10;

pub(super) fn too_slow() -> Status {
    Status::deadline_exceeded("mainstay: the client reads the response too slowly")
}

/// Why a response was not sent completely.
pub(super) enum Aborted {
    ClientGone,
    /// The client must get this status.
    Failed(Status),
}

impl From<Status> for Aborted {
    fn from(status: Status) -> Self {
        Self::Failed(status)
    }
}

/// The time that one client has left to read one response.
pub(super) struct SendTimeout {
    runtime: Runtime,
    /// The total time spent waiting for the client so far.
    waited: Duration,
    /// The bytes sent so far. They earn the client more time.
    taken: u64,
}

impl SendTimeout {
    pub(super) fn new(runtime: &Runtime) -> Self {
        Self { runtime: runtime.clone(), waited: Duration::ZERO, taken: 0 }
    }

    /// Returns how much longer this member will wait for the client: `PAUSE_MAX`, plus the time
    /// earned by reading, minus the time already waited.
    fn left(&self) -> Duration {
        let earned = Duration::from_secs(self.taken / BYTES_PER_SECOND_MIN);
        (PAUSE_MAX + earned).saturating_sub(self.waited)
    }

    /// Queues a message of `bytes` bytes, waiting for room in the channel. Fails if the client is
    /// gone or too slow.
    pub(super) async fn send<T>(
        &mut self,
        to: &mpsc::Sender<T>,
        bytes: usize,
        message: T,
    ) -> Result<(), Aborted> {
        let message = match to.try_send(message) {
            Ok(()) => {
                self.taken += bytes as u64;
                return Ok(());
            }
            Err(mpsc::error::TrySendError::Closed(_)) => return Err(Aborted::ClientGone),
            Err(mpsc::error::TrySendError::Full(message)) => message,
        };

        let began = self.runtime.now();
        let sent = tokio::select! {
            biased;
            sent = to.send(message) => sent.map_err(|_| Aborted::ClientGone),
            () = self.runtime.sleep(self.left()) => Err(Aborted::Failed(too_slow())),
        };
        self.waited += self.runtime.now() - began;
        self.taken += bytes as u64;
        sent
    }
}

#[cfg(test)]
mod tests {
    use mainstay_runtime::tokio::{Settings, Tokio};

    use super::*;

    #[test]
    fn short_pauses_add_up_and_bytes_give_more_time() {
        let send_timeout =
            Tokio::start(Settings::default(), async |runtime| SendTimeout::new(&runtime));
        let mut send_timeout = send_timeout.expect("a runtime");
        send_timeout.waited = PAUSE_MAX - Duration::from_secs(1);
        assert_eq!(send_timeout.left(), Duration::from_secs(1));
        send_timeout.taken = 10 * BYTES_PER_SECOND_MIN;
        assert_eq!(send_timeout.left(), Duration::from_secs(11));
        send_timeout.waited += Duration::from_secs(60);
        assert_eq!(send_timeout.left(), Duration::ZERO);
    }
}
