//! An object store that is slow, fails, and reports failures for writes that it has done or will still do.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use mainstay_archive::{Bucket, Object};

use crate::runtime::rng::Rng;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;

/// Clones share the objects.
#[derive(Clone)]
pub(super) struct SimBucket(pub Arc<Mutex<Content>>);

pub(super) struct Content {
    pub objects: BTreeMap<String, Bytes>,
    /// When each object was created, in milliseconds of the simulation.
    stored_ms: BTreeMap<String, u64>,
    /// The chance of each kind of fault, in millionths.
    pub faults: u32,
    rng: Rng,
}

impl SimBucket {
    pub fn new(rng: Rng, faults: u32) -> Self {
        Self(Arc::new(Mutex::new(Content {
            objects: BTreeMap::new(),
            stored_ms: BTreeMap::new(),
            faults,
            rng,
        })))
    }

    /// Sends a request. It takes effect even if its sender dies meanwhile.
    async fn request<T: Send + 'static>(
        &self,
        effect: impl FnOnce(&mut Content) -> T + Send + 'static,
    ) -> io::Result<T> {
        let (delay, [is_rejected, times_out, loses_response]) = {
            let Content { rng, faults, .. } = &mut *lock(&self.0);
            let most = Duration::from_millis(if rng.chance(*faults) { 5000 } else { 30 });
            (rng.duration(Duration::ZERO, most), [(); 3].map(|()| rng.chance(*faults)))
        };
        if is_rejected {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let content = self.0.clone();
        let done = madsim::task::spawn(async move {
            sleep(if times_out { delay * 20 } else { delay }).await;
            effect(&mut lock(&content))
        });
        if times_out {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let result = done.await.expect("nobody ends the task");
        sleep(delay / 2).await;
        if loses_response { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(result) }
    }
}

#[tonic::async_trait]
impl Bucket for SimBucket {
    async fn create(&self, name: &str, content: Bytes) -> io::Result<bool> {
        let name = name.to_owned();
        self.request(move |Content { objects, stored_ms, .. }| {
            let now = madsim::time::TimeHandle::current().elapsed();
            stored_ms.entry(name.clone()).or_insert(mainstay_archive::millis(now));
            !objects.contains_key(&name) && objects.insert(name, content).is_none()
        })
        .await
    }

    async fn get(&self, name: &str) -> io::Result<Option<Bytes>> {
        let name = name.to_owned();
        self.request(move |it| it.objects.get(&name).cloned()).await
    }

    async fn list(&self, folder: &str, after: &str) -> io::Result<Vec<Object>> {
        let (folder, after) = (format!("{folder}/"), after.to_owned());
        self.request(move |Content { objects, stored_ms, .. }| {
            let found =
                objects.iter().filter(|(name, _)| name.starts_with(&folder) && **name > after);
            found
                .map(|(name, content)| Object {
                    name: name.clone(),
                    bytes: content.len() as u64,
                    stored_ms: stored_ms[name],
                })
                .collect()
        })
        .await
    }

    async fn delete(&self, names: Vec<String>) -> io::Result<()> {
        for some in names.chunks(8).map(<[String]>::to_vec) {
            self.request(move |it| it.objects.retain(|name, _| !some.contains(name))).await?;
        }
        Ok(())
    }
}
