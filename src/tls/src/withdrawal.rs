//! Tells open connections what the operator's files have withdrawn since their handshakes.
//!
//! One task reads the files for all connections of a side, and wakes them only after a change, so
//! idle connections cost nothing. A mistake with one file must not cut off all clients and members:
//! - An unusable file withdraws nothing.
//! - A CA counts as removed only when the file has been without it, unchanged, for [`SETTLE_TIME`].
//!   A file that is being written can end between two certificates, and then looks complete.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mainstay_runtime::{Executor, Instant, Runtime, latest};

use super::bundle::Bundle;
use super::crl::{RevocationList, Serials};
use super::load::Roots;

const INTERVAL: Duration = Duration::from_secs(1);
const SETTLE_TIME: Duration = Duration::from_secs(30);

/// What the files say about open connections.
#[derive(Default)]
pub(super) struct Withdrawn {
    pub(super) serials: Arc<Serials>,
    /// The CAs that remain, or `None` while their file has not settled.
    pub(super) roots: Option<Arc<Roots>>,
}

/// The files with which one side judges the certificates of the other.
pub(super) struct Trust {
    /// `None` if certificates are not verified.
    pub(super) bundle: Option<Arc<Bundle>>,
    pub(super) list: Option<Arc<RevocationList>>,
    withdrawn: OnceLock<latest::Receiver<Withdrawn>>,
}

impl std::fmt::Debug for Trust {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Trust")
    }
}

impl Trust {
    pub(super) fn new(bundle: Option<Arc<Bundle>>, list: Option<Arc<RevocationList>>) -> Arc<Self> {
        Arc::new(Self { bundle, list, withdrawn: OnceLock::new() })
    }

    /// Returns the CAs to trust now.
    pub(super) fn roots(&self) -> Option<Arc<Roots>> {
        self.bundle.as_deref().map(Bundle::roots)
    }

    /// Subscribes to the changes of the files, if there are any files. The first call starts the
    /// task, which returns when this `Trust` is dropped.
    pub(super) fn subscribe(
        self: &Arc<Self>,
        runtime: &Runtime,
    ) -> Option<latest::Receiver<Withdrawn>> {
        if self.list.is_none() && !self.bundle.as_deref().is_some_and(Bundle::has_file) {
            return None;
        }
        Some(self.withdrawn.get_or_init(|| self.follow(runtime)).clone())
    }

    fn follow(self: &Arc<Self>, runtime: &Runtime) -> latest::Receiver<Withdrawn> {
        let (sender, receiver) = latest::channel(Withdrawn::default());
        let trust = Arc::downgrade(self);
        let clock = runtime.clone();
        drop(runtime.spawn(Executor::Serve, "trust", async move {
            let mut settling = Settling::default();
            loop {
                clock.sleep(INTERVAL).await;
                let Some(trust) = trust.upgrade() else { return };
                let new = trust.read(&mut settling, clock.now());
                sender.send_if_modified(|old| old.replace_if_different(new));
            }
        }));
        receiver
    }

    fn read(&self, settling: &mut Settling, now: Instant) -> Withdrawn {
        let serials = self.list.as_ref().and_then(|list| list.serials().ok());
        let content = self.bundle.as_deref().and_then(Bundle::usable_content);
        let is_settled = settling.observe(content.as_ref().map(|it| it.version), now);
        let roots = if is_settled { content.map(|it| it.roots) } else { None };
        Withdrawn { serials: serials.unwrap_or_default(), roots }
    }
}

impl Withdrawn {
    /// Returns `true` if `new` differs. Unchanged files give the same pointers.
    fn replace_if_different(&mut self, new: Self) -> bool {
        let are_both_empty = self.serials.is_empty() && new.serials.is_empty();
        let has_same_serials = are_both_empty || Arc::ptr_eq(&self.serials, &new.serials);
        let has_same_roots = super::are_same(self.roots.as_ref(), new.roots.as_ref());
        *self = new;
        !(has_same_serials && has_same_roots)
    }
}

/// For how long a CA file has been as it is.
#[derive(Default)]
struct Settling {
    /// `None` while the file is unusable.
    version: Option<u64>,
    since: Instant,
}

impl Settling {
    /// Returns `true` if the file has had this usable `version` for long enough.
    fn observe(&mut self, version: Option<u64>, now: Instant) -> bool {
        if version != self.version {
            *self = Self { version, since: now };
        }
        version.is_some() && now.saturating_since(self.since) >= SETTLE_TIME
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_settles_only_if_it_stays_usable_and_unchanged() {
        let mut settling = Settling::default();
        let mut at = |second, version| settling.observe(version, Instant(INTERVAL * second));
        assert!(!at(100, Some(1)) && !at(129, Some(1)) && at(130, Some(1)));
        assert!(!at(131, Some(2)) && !at(150, Some(3)) && !at(179, Some(3)) && at(180, Some(3)));
        assert!(!at(181, None) && !at(300, None));
    }
}
