//! The simulated etcd as the child of a member's process.

use std::io;
use std::sync::{Arc, Mutex};

use mainstay_runtime::{Address, Executor, Runtime};
use mainstay_server::Launcher;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::oneshot;

use crate::runtime::network::PEER_PORT;
use crate::runtime::trace::lock;

/// What a scenario and the processes of one machine share.
#[derive(Default)]
pub struct Child {
    /// Dropping it closes etcd's peer port. `None` while the parent runs no etcd.
    pub running: Option<oneshot::Sender<()>>,
    /// The HTTP requests that have arrived at that port.
    pub requests: Vec<Vec<u8>>,
}

pub struct SimLauncher {
    pub runtime: Runtime,
    pub child: Arc<Mutex<Child>>,
}

impl Launcher for SimLauncher {
    fn minors(&self) -> Vec<u64> {
        vec![5, 6, 7]
    }

    fn try_settings(&self, _minor: u64) -> io::Result<()> {
        Ok(())
    }

    fn start(&self, _minor: u64, _is_together: bool) -> io::Result<()> {
        let (running, killed) = oneshot::channel();
        assert!(lock(&self.child).running.replace(running).is_none(), "etcd runs twice");
        let served = serve(self.runtime.clone(), self.child.clone());
        drop(self.runtime.spawn(Executor::Serve, "etcd", async move {
            tokio::select! {
                biased;
                _ = killed => {}
                _ = served => {}
            }
        }));
        Ok(())
    }

    fn has_exited(&self) -> bool {
        false
    }

    fn kill(&self) {
        lock(&self.child).running = None;
    }
}

async fn serve(runtime: Runtime, child: Arc<Mutex<Child>>) -> io::Result<()> {
    let mut listener = runtime.listen(&Address::tcp("0.0.0.0", PEER_PORT)).await?;
    loop {
        let mut stream = listener.accept().await?;
        let child = child.clone();
        drop(runtime.spawn(Executor::Serve, "etcd request", async move {
            let mut request = Vec::new();
            let _ = stream.write_all(b"HTTP/1.0 404 Not Found\r\n\r\n").await;
            let _ = stream.read_to_end(&mut request).await;
            lock(&child).requests.push(request);
        }));
    }
}
