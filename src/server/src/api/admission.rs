//! Decides who pays for the memory of a request, before its body is read.
//!
//! | request | pool | identity |
//! |---|---|---|
//! | a lease renewal or a health check | `Reserve`, while that has room | as below |
//! | without a valid token or certificate, while authentication is on | `Unauthenticated` | the certificate or the address |
//! | any other one on a metrics port | `Unauthenticated` | the certificate or the address |
//! | all others | `Requests` | the user, the certificate or the address |
//!
//! This is only for accounting. The services check the caller again.

use std::sync::Arc;

use http::request::Parts;
use http::{Extensions, HeaderMap};
use mainstay_budget::{Account, Claim, Pool};
use mainstay_net::grpc::Intake;
use mainstay_net::{ConnectionInfo, Payers};
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use super::{Api, ServedBy, credentials, fail, token};

/// Tells whether a path is for probes, which need no credentials.
fn is_probe(path: &str) -> bool {
    ["/health", "/livez", "/readyz", "/grpc.health.v1.Health/Check"]
        .iter()
        .any(|prefix| path.starts_with(prefix))
}

fn is_renewal(path: &str) -> bool {
    matches!(path, "/etcdserverpb.Lease/LeaseKeepAlive" | "/v3/lease/keepalive")
}

/// Returns the most bytes that one byte of a method's message can need after decoding, including itself.
fn expansion(path: &str) -> usize {
    match path.split('/').nth(1) {
        // An empty URL has two bytes and becomes a `String` in a vector that grows by doubling.
        Some("etcdserverpb.Cluster") => 1 + size_of::<String>(),
        // The same holds for a filter, which has one byte.
        Some("etcdserverpb.Watch") => 1 + 2 * size_of::<i32>(),
        // Keys and values share the message, but a write copies them into its command. Transactions are also charged by their
        // operations (`txn.rs`).
        _ => 2,
    }
}

impl Api {
    /// Returns the choice of accounts for a client port.
    pub fn payers(&self) -> Payers {
        let api = self.clone();
        Arc::new(move |head, connection| {
            let path = head.uri.path();
            let usual = api.account(Pool::Requests, &head.headers, connection);
            let reserve = match &usual {
                Some(_) if is_renewal(path) => {
                    api.account(Pool::Reserve, &head.headers, connection)
                }
                _ if is_probe(path) => connection.memory.account(Pool::Reserve),
                _ => None,
            };
            [reserve, usual.or_else(|| connection.memory.account(Pool::Unauthenticated))]
        })
    }

    /// Returns the choice of accounts for a metrics port.
    pub fn payers_for_metrics() -> Payers {
        Arc::new(|head, ConnectionInfo { memory, .. }| {
            let reserve = is_probe(head.uri.path()).then(|| memory.account(Pool::Reserve));
            [reserve.flatten(), memory.account(Pool::Unauthenticated)]
        })
    }

    /// Returns the account of a client in a pool, or `None` if it should have authenticated and has not.
    fn account(
        &self,
        pool: Pool,
        headers: &HeaderMap,
        connection: &ConnectionInfo,
    ) -> Option<Account> {
        if !self.handle.is_auth_enabled() {
            return connection.memory.account(pool);
        }
        let user = || {
            self.handle.user(&credentials(
                headers,
                connection.identity.as_ref(),
                self.certificates_authenticate,
            ))
        };
        match token(headers) {
            Some(token) => connection.memory.account_of(pool, token, user),
            None => user().and_then(|_| connection.memory.account(pool)),
        }
    }

    /// Lets a user pay for a request that counted as unauthenticated, because this member did not know the token yet.
    pub(super) fn recognise(&self, claim: &Claim, headers: &HeaderMap, extensions: &Extensions) {
        if claim.pool() == Some(Pool::Unauthenticated)
            && let Some(connection) = extensions.get::<Arc<ConnectionInfo>>()
            && let Some(account) = self.account(Pool::Requests, headers, connection)
        {
            claim.transfer(&account);
        }
    }

    /// Returns the rules for the messages of a client's request.
    pub fn intake(&self, head: &Parts, bytes_max: usize) -> Intake {
        let is_known =
            head.extensions.get::<Claim>().and_then(Claim::pool) != Some(Pool::Unauthenticated);
        let vouch = (!is_known).then(|| {
            let metadata = MetadataMap::from_headers(head.headers.clone());
            let request = Request::from_parts(metadata, head.extensions.clone(), ());
            Box::pin(self.clone().vouch(request)) as _
        });
        Intake { bytes_max, expansion: expansion(head.uri.path()), vouch }
    }

    /// Rejects a caller who has not authenticated, with the error that the method would return.
    async fn vouch(self, request: Request<()>) -> Result<(), Status> {
        let caller = self.admit(&request, ServedBy::Anyone).await?;
        self.handle.authenticated(&caller).await.map_err(fail)?;
        self.recognise(&caller.claim, request.metadata().as_ref(), request.extensions());
        Ok(())
    }
}
