//! A simulated object store that is slow and unreliable: a request that reports an error may have
//! taken effect, or may still do so later. Also, scratch files whose directory can be full.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use mainstay_archive::{Bucket, Object, Scratch, Spool, millis};
use mainstay_runtime::{DiskFile, Runtime};

use crate::runtime::rng::Rng;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;

/// Clones share the objects.
#[derive(Clone)]
pub(super) struct SimBucket(pub Arc<Mutex<Content>>);

#[derive(Clone)]
pub(super) struct Content {
    /// Each object's content, and the true time in milliseconds at which it was stored.
    pub objects: BTreeMap<String, (Bytes, u64)>,
    /// The chance of each kind of fault, in millionths.
    pub faults: u32,
    /// Requests complete immediately and never fail.
    is_frozen: bool,
    rng: Rng,
    /// A runtime with a correct clock, for the objects' timestamps.
    clock: Runtime,
}

impl SimBucket {
    pub(crate) fn new(rng: Rng, clock: Runtime) -> Self {
        let content = Content { objects: BTreeMap::new(), faults: 0, is_frozen: false, rng, clock };
        Self(Arc::new(Mutex::new(content)))
    }

    /// Returns a snapshot of the bucket that responds immediately and never fails, so that a status
    /// check and a restore see the same objects.
    pub(crate) fn frozen(&self) -> Self {
        Self(Arc::new(Mutex::new(Content { is_frozen: true, ..lock(&self.0).clone() })))
    }

    /// Lists the objects whose name starts with `folder`, sorted by name, with their timestamps.
    pub(crate) fn stored(&self, folder: &str) -> Vec<(String, u64)> {
        let objects = &lock(&self.0).objects;
        let found = objects.iter().filter(|(name, _)| name.starts_with(folder));
        found.map(|(name, (_, stored_ms))| (name.clone(), *stored_ms)).collect()
    }

    /// Runs `effect` with simulated latency and faults. It runs in its own task, so that it still
    /// happens if the caller is killed in the meantime.
    async fn request<T: Send + 'static>(
        &self,
        effect: impl FnOnce(&mut Content) -> T + Send + 'static,
    ) -> io::Result<T> {
        if lock(&self.0).is_frozen {
            return Ok(effect(&mut lock(&self.0)));
        }
        let (delay, [is_rejected, times_out, loses_response]) = {
            let Content { rng, faults, .. } = &mut *lock(&self.0);
            let most = Duration::from_millis(if rng.chance(*faults) { 5000 } else { 30 });
            (rng.duration(Duration::ZERO, most), [(); 3].map(|()| rng.chance(*faults)))
        };
        if is_rejected {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let content = self.0.clone();
        let done = crate::runtime::spawn(async move {
            sleep(if times_out { delay * 20 } else { delay }).await;
            effect(&mut lock(&content))
        });
        if times_out {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let result = done.await.expect("the task is never aborted");
        sleep(delay / 2).await;
        if loses_response { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(result) }
    }
}

#[tonic::async_trait]
impl Bucket for SimBucket {
    async fn create(&self, name: &str, content: Bytes) -> io::Result<bool> {
        let name = name.to_owned();
        self.request(move |Content { objects, clock, .. }| {
            let object = (content, millis(clock.wall()));
            !objects.contains_key(&name) && objects.insert(name, object).is_none()
        })
        .await
    }

    async fn get(&self, name: &str) -> io::Result<Option<Bytes>> {
        let name = name.to_owned();
        self.request(move |it| Some(it.objects.get(&name)?.0.clone())).await
    }

    async fn list(&self, folder: &str, after: &str) -> io::Result<Vec<Object>> {
        let folder = format!("{folder}/");
        let after = after.to_owned();
        self.request(move |Content { objects, .. }| {
            let found =
                objects.iter().filter(|(name, _)| name.starts_with(&folder) && **name > after);
            found
                .map(|(name, (content, stored_ms))| Object {
                    name: name.clone(),
                    bytes: content.len() as u64,
                    stored_ms: *stored_ms,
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

/// Returns a scratch directory that is never full.
pub(super) fn scratch() -> Scratch {
    scratch_unless(Arc::default())
}

/// Returns a scratch directory in which all writes fail while `is_full` is set.
pub(super) fn scratch_unless(is_full: Arc<AtomicBool>) -> Scratch {
    Arc::new(move || Ok(Spool::new(File { bytes: Mutex::default(), is_full: is_full.clone() })))
}

struct File {
    bytes: Mutex<Vec<u8>>,
    is_full: Arc<AtomicBool>,
}

impl DiskFile for File {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        io::Read::read(&mut lock(&self.bytes).get(offset as usize..).unwrap_or_default(), buf)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        if self.is_full.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut bytes = lock(&self.bytes);
        assert_eq!(offset, bytes.len() as u64, "a spool is written from front to back");
        bytes.extend_from_slice(buf);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(lock(&self.bytes).len() as u64)
    }
}
