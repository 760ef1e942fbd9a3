//! The handle of a running member, and its graceful stop.

use std::sync::Arc;
use std::time::Duration;

use mainstay_config::{Config, texts};
use mainstay_member::driver::Event;
use mainstay_member::frontend::LocalMember;
use mainstay_member::status::{NodeStatus, StopReason};
use mainstay_net::Serving;
use mainstay_net::grpc::traces::Tracer;
use mainstay_runtime::{Address, BoxFuture, Lock, latest, timeout};
use tokio::sync::{mpsc, oneshot};
use tracing::{info, warn};

/// How long running requests get to finish when the member stops.
const DRAIN: Duration = Duration::from_secs(2);

/// How long the remaining requests get to deliver their errors after the driver has stopped.
const LAST_RESPONSES: Duration = Duration::from_millis(200);

/// A running member. Dropping it without [`Server::stop`] is like a crash.
pub struct Server {
    pub(super) local: LocalMember,
    pub(super) name: MemberName,
    pub(super) events: mpsc::UnboundedSender<Event>,
    pub(super) stopped: latest::Receiver<NodeStatus>,
    pub(super) peers: Vec<Serving>,
    pub(super) clients: Vec<Serving>,
    pub(super) tracer: Option<Arc<Tracer>>,
    pub(super) _lock: Arc<Lock>,
}

pub(super) struct MemberName {
    name: String,
    data_dir: String,
    peer_urls: Vec<String>,
    client_urls: Vec<String>,
}

impl MemberName {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            name: config.name.clone(),
            data_dir: config.data_dir.display().to_string(),
            peer_urls: texts(&config.initial_advertise_peer_urls),
            client_urls: texts(&config.advertise_client_urls),
        }
    }
}

impl Server {
    /// Returns the interface that the member's own parts use.
    pub fn local(&self) -> &LocalMember {
        &self.local
    }

    pub fn client_addresses(&self) -> Vec<Address> {
        self.clients.iter().map(|serving| serving.address().clone()).collect()
    }

    /// Waits until the member has stopped by itself, and returns the reason.
    pub fn stopped(&mut self) -> impl Future<Output = StopReason> + Send {
        stop_of(&mut self.stopped)
    }

    /// Sends clients away, finishes their running requests, transfers leadership, and stops. Each
    /// step has a time limit.
    pub fn stop(self) -> BoxFuture<'static, ()> {
        Box::pin(self.end())
    }

    async fn end(mut self) {
        let MemberName { name, data_dir, peer_urls, client_urls } = self.name;
        info!(
            name,
            data_dir,
            advertise_peer_urls = ?peer_urls,
            advertise_client_urls = ?client_urls,
            "closing etcd server"
        );
        // NB: Send GOAWAY before ending the streams. Otherwise, clients would reopen them on the
        // same connection.
        self.clients.iter().for_each(Serving::drain);
        // An error means that the driver has stopped by itself, which ends the streams too.
        let _ = self.events.send(Event::Drain);
        let drained = futures_util::future::join_all(self.clients.iter_mut().map(Serving::drained));
        let drained = timeout(self.local.runtime(), DRAIN, drained).await;
        if drained.is_err() {
            info!("stopping although some clients are still connected");
        }

        let (done, is_done) = oneshot::channel();
        // If the driver has stopped by itself, `done` is dropped, and both calls fail.
        let _ = self.events.send(Event::Stop { done });
        let _ = is_done.await;
        // etcd logs this line when its version monitor stops, and some tools wait for it. Here, the
        // driver does that monitor's work, and has just stopped.
        info!("server has stopped; stopping cluster version's monitor");
        for serving in self.clients {
            serving.shutdown(LAST_RESPONSES).await;
        }
        for serving in self.peers {
            let address = serving.address().to_string();
            info!(address, "stopping serving peer traffic");
            serving.shutdown(Duration::ZERO).await;
            info!(address, "stopped serving peer traffic");
        }
        if let Some(tracer) = &self.tracer {
            tokio::select! {
                biased;
                () = tracer.flush() => {}
                () = self.local.runtime().sleep(DRAIN) => warn!("the last traces are lost"),
            }
        }
        info!(
            name,
            data_dir,
            advertise_peer_urls = ?peer_urls,
            advertise_client_urls = ?client_urls,
            "closed etcd server"
        );
    }
}

/// Waits until the driver has stopped, and returns the reason.
pub(super) async fn stop_of(status: &mut latest::Receiver<NodeStatus>) -> StopReason {
    loop {
        if let Some(reason) = status.borrow_and_update().stopped.clone() {
            return reason;
        }
        if status.changed().await.is_err() {
            return StopReason::Stopped;
        }
    }
}
