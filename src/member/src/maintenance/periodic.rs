//! Lets a periodic task sleep without keeping the member alive, and ends it when the member stops.

use std::time::Duration;

use mainstay_runtime::{Runtime, latest};

use crate::frontend::{LocalMember, WeakMember};
use crate::status::NodeStatus;

/// A task's access to the member. It keeps no part of the member alive, so a stopped member can
/// close its store.
pub struct Periodic {
    runtime: Runtime,
    member: WeakMember,
    status: latest::Receiver<NodeStatus>,
}

impl Periodic {
    pub fn new(local: &LocalMember) -> Self {
        Self {
            runtime: local.runtime().clone(),
            member: local.downgrade(),
            status: local.watch_status(),
        }
    }

    pub fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    /// Returns the member, unless it is gone.
    pub fn now(&self) -> Option<LocalMember> {
        self.member.upgrade()
    }

    /// Returns the member after a pause, or `None` as soon as the member stops.
    pub async fn after(&mut self, pause: Duration) -> Option<LocalMember> {
        self.unless_stopped(self.runtime.sleep(pause)).await?;
        self.now()
    }

    /// Returns the result of some work, or `None` as soon as the member stops.
    pub async fn unless_stopped<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            // An error means that the driver has ended.
            _ = self.status.wait_for(|status| status.stopped.is_some()) => None,
            done = work => Some(done),
        }
    }
}
