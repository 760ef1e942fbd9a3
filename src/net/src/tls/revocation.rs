//! Applies a certificate revocation list (CRL) to new and to open connections.
//!
//! As in etcd, the signature, the issuer and the dates of the list are not checked, because the
//! file comes from the operator. An unusable file rejects new connections. It closes no open one,
//! because a mistake with one file must not cut off all clients and members.

use std::collections::BTreeSet;
use std::future::pending;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use mainstay_runtime::{BoxFuture, Instant, Runtime, latest};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use x509_parser::num_bigint::BigUint;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

use super::{PeerIdentity, TlsError, load, rejected};

/// How often an open connection checks the CRL, and how long one read of the file is cached.
const INTERVAL: Duration = Duration::from_secs(1);

/// The first byte of a list in DER format.
const SEQUENCE_TAG: u8 = 0x30;

const PLAIN_LIST: &[u8] = b"revoked:";

type Serials = BTreeSet<BigUint>;

/// Reads the CRL at `path`, and fails if it lists any certificate of `chain`.
pub(super) fn check(path: &Path, chain: &[CertificateDer<'_>]) -> io::Result<()> {
    match read(path)?.intersection(&serials(chain)?).next() {
        Some(serial) => Err(rejected(format!("transport: certificate serial {serial:x} revoked"))),
        None => Ok(()),
    }
}

/// Returns the serial numbers in a revocation list, in hexadecimal.
///
/// # Errors
/// If the file cannot be read, or does not consist of complete lists.
pub fn revoked_serials(path: &Path) -> Result<BTreeSet<String>, TlsError> {
    Ok(read(path)?.iter().map(|serial| format!("{serial:x}")).collect())
}

/// Returns `true` if the file has the one format that all releases of etcd read.
pub fn is_der_list(path: &Path) -> bool {
    load::read(path).is_ok_and(|it| it.first() == Some(&SEQUENCE_TAG))
}

/// Returns the serial numbers of all lists in a file. It is in DER format, or in PEM format, which
/// etcd accepts up to 3.5. For Helm, which cannot sign a list, it may also be [`PLAIN_LIST`]
/// followed by hexadecimal numbers.
fn read(path: &Path) -> Result<Serials, TlsError> {
    let malformed = || load::contents(path, "x509: malformed crl");
    let mut der = load::read(path)?;
    if let Some(plain) = der.strip_prefix(PLAIN_LIST) {
        let words = plain.split(u8::is_ascii_whitespace).filter(|it| !it.is_empty());
        return words.map(|it| BigUint::parse_bytes(it, 16).ok_or_else(malformed)).collect();
    }
    if der.first() != Some(&SEQUENCE_TAG) {
        let pem = std::mem::take(&mut der);
        for list in CertificateRevocationListDer::pem_slice_iter(&pem) {
            der.extend_from_slice(&list.map_err(|_| malformed())?);
        }
    }

    let mut unread = &der[..];
    let mut revoked = Serials::new();
    loop {
        let (rest, list) = parse_x509_crl(unread).map_err(|_| malformed())?;
        revoked.extend(list.iter_revoked_certificates().map(|it| it.serial().clone()));
        // Like etcd, ignore trailing bytes such as a newline.
        unread = rest.trim_ascii_start();
        if unread.first() != Some(&SEQUENCE_TAG) {
            return Ok(revoked);
        }
    }
}

fn serials(chain: &[CertificateDer<'_>]) -> io::Result<Serials> {
    let mut serials = Serials::new();
    for der in chain {
        let (_, certificate) =
            parse_x509_certificate(der).map_err(|_| rejected("x509: malformed certificate"))?;
        serials.insert(certificate.tbs_certificate.serial);
    }
    Ok(serials)
}

/// A cached CRL. All open connections share one read of the file per interval.
#[derive(Debug)]
pub(super) struct RevocationList {
    path: PathBuf,
    cached: Mutex<Option<Cached>>,
}

#[derive(Debug)]
struct Cached {
    read_at: Instant,
    revoked: Serials,
}

impl RevocationList {
    pub(super) fn new(path: PathBuf) -> Arc<Self> {
        Arc::new(Self { path, cached: Mutex::default() })
    }

    /// Tells whether any of `serials` is revoked. Reloads the CRL if the cached copy is stale. An
    /// unreadable file counts as empty, so that it closes no connections.
    fn has_any(&self, serials: &Serials, now: Instant) -> bool {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        let is_stale =
            cached.as_ref().is_some_and(|it| now.saturating_since(it.read_at) >= INTERVAL);
        if is_stale {
            *cached = None;
        }
        let cached = cached.get_or_insert_with(|| Cached {
            read_at: now,
            revoked: read(&self.path).unwrap_or_default(),
        });
        !cached.revoked.is_disjoint(serials)
    }
}

/// Completes when the certificate of a connection's remote side is revoked. `None` if there is no
/// certificate, or neither a CRL nor [`RevokedIds`].
pub(crate) type Revocation = Option<BoxFuture<'static, ()>>;

/// The certificates that are revoked in the cluster's replicated state, rather than in a CRL.
pub struct RevokedIds {
    /// Takes the [id](PeerIdentity::id) of a certificate.
    pub contains: Box<dyn Fn(&str) -> bool + Send + Sync>,
    /// Wakes the open connections to call `contains` again, so that idle ones need no timer.
    pub changes: latest::Receiver<()>,
}

/// Returns a future that completes when a certificate of `chain` appears in the CRL `list`, or the
/// first one in `ids`.
pub(super) fn watch(
    list: Option<&Arc<RevocationList>>,
    ids: Option<&Arc<RevokedIds>>,
    runtime: &Runtime,
    chain: Option<&[CertificateDer<'_>]>,
) -> Revocation {
    if list.is_none() && ids.is_none() {
        return None;
    }
    let id = PeerIdentity::read(chain?.first()?).ok()?.id().to_owned();
    let listed = until_listed(list.cloned(), serials(chain?).ok()?, runtime.clone());
    let ids = ids.cloned();
    Some(Box::pin(async move {
        tokio::select! {
            biased;
            () = listed => {}
            () = until_contained(ids, &id) => {}
        }
        tracing::warn!(id, "closing a connection with a revoked certificate");
    }))
}

async fn until_listed(list: Option<Arc<RevocationList>>, serials: Serials, runtime: Runtime) {
    let Some(list) = list else { return pending().await };
    loop {
        runtime.sleep(INTERVAL).await;
        if list.has_any(&serials, runtime.now()) {
            return;
        }
    }
}

async fn until_contained(ids: Option<Arc<RevokedIds>>, id: &str) {
    let Some(ids) = ids else { return pending().await };
    let mut changes = ids.changes.clone();
    while !(ids.contains)(id) {
        if changes.changed().await.is_err() {
            return pending().await;
        }
    }
}

/// A stream whose reads and writes fail once the remote side's certificate is revoked.
pub(crate) struct Revocable<S> {
    stream: S,
    revocation: Revocation,
    is_revoked: bool,
}

impl<S: Unpin> Revocable<S> {
    pub(crate) fn new(revocation: Revocation, stream: S) -> Self {
        Self { stream, revocation, is_revoked: false }
    }

    pub(crate) fn get_ref(&self) -> &S {
        &self.stream
    }

    /// Returns the stream, or an error if the remote certificate was revoked. Also schedules a
    /// wakeup for the next CRL check.
    pub(crate) fn checked(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut S>> {
        if let Some(revocation) = &mut self.revocation
            && revocation.poll_unpin(cx).is_ready()
        {
            self.revocation = None;
            self.is_revoked = true;
        }
        if self.is_revoked {
            return Err(rejected("the certificate of the other side was revoked"));
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Revocable<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.checked(cx)?.poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Revocable<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.checked(cx)?.poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.checked(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
