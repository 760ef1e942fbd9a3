//! Closes an open connection when the certificate of its other side loses its access: a CRL or the
//! cluster revokes it, or its CA is removed.

use std::future::pending;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use mainstay_runtime::{BoxFuture, Runtime, latest};
use rustls_pki_types::{CertificateDer, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::chain::Usage;
use super::load::Roots;
use super::withdrawal::{Trust, Withdrawn};
use super::{PeerIdentity, Platform, crl, rejected, verify};

/// Completes when the remote side's certificate has lost its access. `None` if that cannot happen.
pub(crate) type Revocation = Option<BoxFuture<'static, ()>>;

/// The certificates that are revoked in the cluster's replicated state, rather than in a CRL.
pub struct RevokedIds {
    /// Takes the [id](PeerIdentity::id) of a certificate.
    pub contains: Box<dyn Fn(&str) -> bool + Send + Sync>,
    /// Wakes the open connections to call `contains` again, so that idle ones need no timer.
    pub changes: latest::Receiver<()>,
}

/// The certificates that the other side of a connection has shown.
pub(super) struct Shown {
    /// It is not empty, and the leaf comes first.
    chain: Vec<CertificateDer<'static>>,
    usage: Usage,
    platform: Platform,
    accepted_at: UnixTime,
}

impl Shown {
    pub(super) fn new(
        state: &rustls::CommonState,
        usage: Usage,
        platform: &Platform,
    ) -> Option<Self> {
        let chain = state.peer_certificates().filter(|it| !it.is_empty())?.to_vec();
        Some(Self { chain, usage, platform: platform.clone(), accepted_at: platform.unix_time() })
    }

    /// Returns a future that completes when `trust` withdraws the chain, or `ids` has its leaf.
    pub(super) fn watch(
        self,
        trust: &Arc<Trust>,
        ids: Option<&Arc<RevokedIds>>,
        runtime: &Runtime,
    ) -> Revocation {
        let withdrawn = trust.subscribe(runtime);
        if withdrawn.is_none() && ids.is_none() {
            return None;
        }
        let id = PeerIdentity::read(&self.chain[0]).ok()?.id().to_owned();
        let trust = trust.clone();
        let ids = ids.cloned();
        Some(Box::pin(async move {
            let loss = tokio::select! {
                biased;
                loss = self.until_withdrawn(&trust, withdrawn) => loss,
                () = until_contained(ids, &id) => Loss::Revoked,
            };
            match loss {
                Loss::Revoked => {
                    tracing::warn!(id, "closing a connection with a revoked certificate")
                }
                Loss::CaRemoved => tracing::warn!(id, "closing a connection whose CA was removed"),
            }
        }))
    }

    async fn until_withdrawn(
        &self,
        trust: &Trust,
        changes: Option<latest::Receiver<Withdrawn>>,
    ) -> Loss {
        let Some(mut changes) = changes else { return pending().await };
        // The handshake has just used the files. What the task knows of them may be newer or older.
        let is_listed = self.is_in(&changes.borrow_and_update().serials);
        if is_listed && trust.list.as_ref().is_some_and(|it| it.check(&self.chain).is_err()) {
            return Loss::Revoked;
        }
        while changes.changed().await.is_ok() {
            let withdrawn = changes.borrow_and_update();
            if self.is_in(&withdrawn.serials) {
                return Loss::Revoked;
            }
            if withdrawn.roots.as_ref().is_some_and(|roots| !self.leads_to(roots)) {
                return Loss::CaRemoved;
            }
        }
        pending().await
    }

    fn is_in(&self, listed: &crl::Serials) -> bool {
        !listed.is_empty() && crl::serials_of(&self.chain).is_ok_and(|own| !own.is_disjoint(listed))
    }

    /// As in etcd, a connection outlives its certificate, so the time of the handshake counts. A CA
    /// that was renewed since was not valid yet at that time, so the present counts too.
    fn leads_to(&self, roots: &Roots) -> bool {
        let algorithms = &self.platform.cryptography.signature_verification_algorithms;
        let (leaf, between) = self.chain.split_first().expect("the chain is not empty");
        [self.accepted_at, self.platform.unix_time()].into_iter().any(|time| {
            verify::check_chain(leaf, between, roots, time, self.usage, algorithms).is_ok()
        })
    }
}

enum Loss {
    Revoked,
    CaRemoved,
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
pub struct Revocable<S> {
    stream: S,
    revocation: Revocation,
    is_revoked: bool,
}

impl<S: Unpin> Revocable<S> {
    pub fn new(revocation: Revocation, stream: S) -> Self {
        Self { stream, revocation, is_revoked: false }
    }

    pub fn get_ref(&self) -> &S {
        &self.stream
    }

    /// Returns the stream, or an error if the remote certificate was revoked. Also asks for a
    /// wakeup when that happens.
    pub fn checked(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut S>> {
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
