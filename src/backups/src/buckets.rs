//! The real object stores of archives. Credentials and endpoints come from each provider's usual
//! environment variables.

use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use mainstay_archive::{Bucket, Object};
use mainstay_runtime::{Runtime, timeout};
use mainstay_shell::failure::{Failure, Outcome, failed};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, Error, ObjectStore, ObjectStoreExt, PutMode, RetryConfig};

/// A request fails if no data arrives for this long. With a timeout for the whole request instead,
/// a large object could never be transferred over a slow link.
const STALL_LIMIT: Duration = Duration::from_secs(30);

/// The slowest upload rate that is tolerated. An upload's progress cannot be observed, so its
/// timeout is `STALL_LIMIT` plus the time that it would take at this rate.
const UPLOAD_BYTES_PER_SECOND: u64 = 50_000;

/// Opens the bucket or directory at `url`. With `creates`, a missing local directory is created,
/// readable only by its owner.
pub fn open(runtime: &Runtime, url: &str, creates: bool) -> Outcome<Arc<dyn Bucket>> {
    mainstay_tls::cryptography::install();
    // Keep retries short: the archiver has its own, and an interactive user should see errors soon.
    let retry = RetryConfig {
        max_retries: 4,
        retry_timeout: Duration::from_secs(60),
        ..RetryConfig::default()
    };
    let (s3, gs, az) = builders();

    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    let store = match scheme {
        "s3" if !name.is_empty() => {
            below(s3.with_bucket_name(name).with_retry(retry).build(), prefix)
        }
        "gs" if !name.is_empty() => {
            below(gs.with_bucket_name(name).with_retry(retry).build(), prefix)
        }
        "az" if !name.is_empty() => {
            below(az.with_container_name(name).with_retry(retry).build(), prefix)
        }
        "file" if name.is_empty() && !prefix.is_empty() => {
            prepare_directory(rest, creates).map_err(|error| failed(format!("{url}: {error}")))?;
            let files = LocalFileSystem::new_with_prefix(rest);
            below(files.map(|it| it.with_fsync(true).with_automatic_cleanup(true)), "")
        }
        _ => {
            let forms = "s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH or file:///PATH";
            return Err(Failure::bad_args(format!(
                "the URL of an archive is {forms}, not {url:?}"
            )));
        }
    };
    let objects = store.map_err(|error| failed(format!("{url}: {error}")))?;
    Ok(Arc::new(Store { objects, runtime: runtime.clone() }))
}

/// Checks that a local directory is readable, or with `creates`, creates it if it is missing.
fn prepare_directory(path: &str, creates: bool) -> io::Result<()> {
    // `object_store` has no setting for file modes, so keep its files private with the umask.
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    if creates {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
    } else {
        std::fs::read_dir(path).map(drop)
    }
}

/// Reads each provider's settings from the environment, and lifts the library's time limit for a
/// whole request.
fn builders() -> (AmazonS3Builder, GoogleCloudStorageBuilder, MicrosoftAzureBuilder) {
    let limit = ClientConfigKey::Timeout;
    let day = "24h";
    (
        AmazonS3Builder::from_env().with_config(AmazonS3ConfigKey::Client(limit), day),
        GoogleCloudStorageBuilder::from_env().with_config(GoogleConfigKey::Client(limit), day),
        MicrosoftAzureBuilder::from_env().with_config(AzureConfigKey::Client(limit), day),
    )
}

/// Restricts an object store to the objects under `prefix`.
fn below(
    store: Result<impl ObjectStore, Error>,
    prefix: &str,
) -> Result<PrefixStore<Box<dyn ObjectStore>>, Error> {
    Ok(PrefixStore::new(Box::new(store?), Path::parse(prefix)?))
}

/// Implements the archive's `Bucket` trait on the `object_store` crate, and adds timeouts.
struct Store {
    objects: PrefixStore<Box<dyn ObjectStore>>,
    runtime: Runtime,
}

impl Store {
    /// Awaits one step of a request, and fails if it stalls. `bytes` is the size of the upload, if
    /// any, and `name` is for the error message.
    async fn step<T>(
        &self,
        name: &str,
        bytes: usize,
        step: impl Future<Output = T>,
    ) -> io::Result<T> {
        let limit = STALL_LIMIT + Duration::from_secs(bytes as u64 / UPLOAD_BYTES_PER_SECOND);
        timeout(&self.runtime, limit, step)
            .await
            .map_err(|_| io::Error::other(format!("no response for {limit:?} about {name}")))
    }
}

#[tonic::async_trait]
impl Bucket for Store {
    async fn create(&self, name: &str, content: Bytes) -> io::Result<bool> {
        let path = name.into();
        let bytes = content.len();
        let put = self.objects.put_opts(&path, content.into(), PutMode::Create.into());
        match self.step(name, bytes, put).await? {
            Ok(_) => Ok(true),
            Err(Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(explained(error)),
        }
    }

    async fn get(&self, name: &str) -> io::Result<Option<Bytes>> {
        let mut pieces = match self.step(name, 0, self.objects.get(&name.into())).await? {
            Err(Error::NotFound { .. }) => return Ok(None),
            found => found.map_err(explained)?.into_stream(),
        };
        let mut content = Vec::new();
        while let Some(piece) = self.step(name, 0, pieces.next()).await? {
            content.extend_from_slice(&piece.map_err(explained)?);
        }
        Ok(Some(content.into()))
    }

    async fn list(&self, folder: &str, after: &str) -> io::Result<Vec<Object>> {
        let mut listed = match after {
            "" => self.objects.list(Some(&folder.into())),
            after => self.objects.list_with_offset(Some(&folder.into()), &after.into()),
        };
        let mut objects = Vec::new();
        while let Some(found) = self.step(folder, 0, listed.try_next()).await?.map_err(explained)? {
            let stored_ms = found.last_modified.timestamp_millis().try_into().unwrap_or(0);
            objects.push(Object { name: found.location.into(), bytes: found.size, stored_ms });
        }
        objects.sort_unstable();
        Ok(objects)
    }

    async fn delete(&self, names: Vec<String>) -> io::Result<()> {
        let mut deleted =
            self.objects.delete_stream(stream::iter(names).map(|name| Ok(name.into())).boxed());
        while let Some(result) = self.step("a deletion", 0, deleted.next()).await? {
            match result {
                Ok(_) | Err(Error::NotFound { .. }) => {}
                Err(error) => return Err(explained(error)),
            }
        }
        Ok(())
    }
}

/// Appends the root cause to an error's message. Without it, a refused connection and a wrong
/// certificate look the same.
fn explained(error: Error) -> io::Error {
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |it| it.source());
    let text = error.to_string();
    let cause = causes.last().map(|it| it.to_string()).unwrap_or_default();
    let cause =
        cause.replace("scheme is not allowed", "scheme needs AWS_ALLOW_HTTP=true or its like");
    io::Error::other(if text.contains(&cause) { text } else { format!("{text}: {cause}") })
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt;
    use mainstay_runtime as rt;

    use super::*;

    /// Reports each time limit that begins. None of them ends.
    struct Limits(mpsc::Sender<Duration>);

    impl rt::Resolver for Limits {}

    #[rustfmt::skip]
    impl rt::System for Limits {
        fn sleep(&self, limit: Duration) -> rt::BoxFuture<'static, ()> {
            self.0.send(limit).expect("the test listens");
            Box::pin(std::future::pending())
        }
        fn now(&self) -> rt::Instant { unreachable!() }
        fn wall(&self) -> Duration { unreachable!() }
        fn random_u64(&self) -> u64 { unreachable!() }
        fn spawn_boxed(&self, _: rt::Executor, _: &str, _: rt::BoxFuture<'static, ()>)
            -> rt::TaskHandle { unreachable!() }
        fn for_peers(&self) -> Runtime { unreachable!() }
        fn for_clients(&self) -> Vec<Runtime> { unreachable!() }
        fn worker(&self, _: &str) -> rt::Worker { unreachable!() }
        fn computer(&self, _: &str, _: bool) -> rt::Worker { unreachable!() }
        fn listen(&self, _: &rt::Address) -> rt::BoxFuture<'_, io::Result<Box<dyn rt::Listener>>>
            { unreachable!() }
        fn connect(&self, _: &rt::Address) -> rt::BoxFuture<'_, io::Result<Box<dyn rt::Stream>>>
            { unreachable!() }
        fn disk(&self) -> Arc<dyn rt::Disk> { unreachable!() }
        fn crash_point(&self, _: &str) {}
    }

    #[test]
    fn a_large_object_has_time_to_pass_a_slow_link() {
        let dir = tempfile::tempdir().expect("dir");
        let (sender, limits) = mpsc::channel();
        let url = format!("file://{}", dir.path().display());
        let bucket = open(&Runtime::new(Limits(sender)), &url, false).expect("it exists");
        let content = Bytes::from(vec![7; 4_000_000]);
        // Without tokio, the library uses the file on this thread.
        bucket.create("part", content.clone()).now_or_never().expect("done").expect("stored");
        let upload: Duration = limits.try_iter().sum();
        assert!(upload >= Duration::from_secs(80), "4 MB have {upload:?} at 50 KB a second");

        let read = bucket.get("part").now_or_never().expect("done").expect("read");
        assert!(read == Some(content));
        let download = limits.try_iter().count();
        assert!(download > 10, "only {download} limits, so not each piece starts a new one");
    }

    #[test]
    fn no_provider_ends_a_request_that_makes_progress() {
        let (s3, gs, az) = builders();
        let key = ClientConfigKey::Timeout;
        let limits = [
            s3.get_config_value(&AmazonS3ConfigKey::Client(key)),
            gs.get_config_value(&GoogleConfigKey::Client(key)),
            az.get_config_value(&AzureConfigKey::Client(key)),
        ];
        assert_eq!(limits.each_ref().map(Option::as_deref), [Some("24h"); 3]);
    }
}
