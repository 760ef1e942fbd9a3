//! The simulated etcd as the child of a member's process.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};

use mainstay_runtime::{Address, Executor, Runtime};
use mainstay_switch::Launcher;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::oneshot;

use crate::runtime::network::PEER_PORT;
use crate::runtime::trace::lock;
use crate::world::endpoint::CLIENT_PORT;

/// What a scenario and the processes of one machine share.
#[derive(Default)]
pub struct Child {
    /// The name of the machine.
    pub host: String,
    /// Dropping it closes etcd's peer port. `None` while the parent runs no etcd.
    pub running: Option<oneshot::Sender<()>>,
    /// Whether that etcd is on trial.
    pub is_on_trial: bool,
    /// Whether that etcd has exited by itself.
    pub has_exited: bool,
    /// The responses of that etcd, by path. The peer port also stands in for the private socket.
    pub pages: BTreeMap<&'static str, String>,
    /// The HTTP requests that have arrived at that port.
    pub requests: Vec<Vec<u8>>,
    /// Whether another program takes the client port when etcd is killed, so that Mainstay fails.
    pub loses_client_port: bool,
}

pub struct SimLauncher {
    pub runtime: Runtime,
    pub child: Arc<Mutex<Child>>,
}

impl SimLauncher {
    fn run(&self, is_on_trial: bool) {
        let (running, killed) = oneshot::channel();
        let mut child = lock(&self.child);
        assert!(child.running.replace(running).is_none(), "etcd runs twice");
        child.is_on_trial = is_on_trial;
        child.has_exited = false;
        child.pages.clear();
        let served = serve(self.runtime.clone(), self.child.clone());
        drop(self.runtime.spawn(Executor::Serve, "etcd", async move {
            tokio::select! {
                biased;
                _ = killed => {}
                _ = served => {}
            }
        }));
    }
}

impl Launcher for SimLauncher {
    fn minors(&self) -> Vec<u64> {
        vec![5, 6, 7]
    }

    fn try_settings(&self, _minor: u64) -> io::Result<()> {
        Ok(())
    }

    fn start(&self, _minor: u64, _is_together: bool) -> io::Result<()> {
        self.run(/* is_on_trial */ false);
        Ok(())
    }

    fn start_trial(&self, _minor: u64, _data_dir: &Path) -> io::Result<Address> {
        self.run(/* is_on_trial */ true);
        Ok(Address::tcp(&lock(&self.child).host, PEER_PORT))
    }

    fn has_exited(&self) -> bool {
        let child = lock(&self.child);
        child.running.is_some() && child.has_exited
    }

    fn last_error(&self) -> String {
        "a simulated error".to_owned()
    }

    fn kill(&self) {
        let mut child = lock(&self.child);
        let has_run = child.running.take().is_some();
        if has_run && child.loses_client_port {
            let runtime = self.runtime.clone();
            drop(self.runtime.spawn(Executor::Serve, "other program", async move {
                let _port = runtime.listen(&Address::tcp("0.0.0.0", CLIENT_PORT)).await;
                std::future::pending::<()>().await;
            }));
        }
    }
}

async fn serve(runtime: Runtime, child: Arc<Mutex<Child>>) -> io::Result<()> {
    let mut listener = runtime.listen(&Address::tcp("0.0.0.0", PEER_PORT)).await?;
    loop {
        let mut stream = listener.accept().await?;
        let child = child.clone();
        drop(runtime.spawn(Executor::Serve, "etcd request", async move {
            let mut request = Vec::new();
            let _ = stream.read_buf(&mut request).await;
            let response = respond(&lock(&child), &request);
            let _ = stream.write_all(response.as_bytes()).await;
            let _ = stream.shutdown().await;
            let _ = stream.read_to_end(&mut request).await;
            lock(&child).requests.push(request);
        }));
    }
}

fn respond(child: &Child, request: &[u8]) -> String {
    let is_asked = |path: &str| request.starts_with(format!("GET {path}").as_bytes());
    let page = child.pages.iter().find(|(path, _)| is_asked(path));
    page.map_or("HTTP/1.0 404 Not Found\r\n\r\n".to_owned(), |(_, response)| response.clone())
}
