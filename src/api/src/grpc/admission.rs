//! Decides who pays for the memory of a request, before its body is read.
//!
//! | request | pool | identity |
//! |---|---|---|
//! | without a valid token or certificate, while authentication is on | `Unauthenticated` | the certificate or the address |
//! | on a metrics port | `Unauthenticated` | the certificate or the address |
//! | all others | `Clients` | the user, the certificate or the address |
//!
//! This is only for accounting. The services check the caller again.

use std::sync::Arc;

use http::request::Parts;
use http::{Extensions, HeaderMap};
use mainstay_budget::{Account, Claim, Pool, RequestKind};
use mainstay_net::grpc::Intake;
use mainstay_net::{ConnectionInfo, Payers};
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use super::{Api, ServedBy, credentials, fail, token};

/// Classifies a gRPC or JSON gateway request by its path, for the memory budget. Streams and lock
/// waits are long-lived. Lease renewals and health probes are vital, so they may use a reserve.
fn kind(path: &str) -> RequestKind {
    let is_probe = ["/health", "/livez", "/readyz", "/grpc.health.v1.Health/Check"]
        .iter()
        .any(|prefix| path.starts_with(prefix));
    let method = path.rsplit('/').next().unwrap_or_default();
    let is = |names: &[&str]| names.iter().any(|name| method.eq_ignore_ascii_case(name));
    let is_renewal = is(&["LeaseKeepAlive", "keepalive"]);
    RequestKind {
        is_long_lived: is_renewal || is(&["Watch", "Lock", "Campaign", "Observe"]),
        is_vital: is_renewal || is_probe,
    }
}

/// Returns the worst-case ratio of a request's memory (encoded plus decoded) to its encoded size.
fn expansion(path: &str) -> usize {
    match path.split('/').nth(1) {
        // Worst case: a list of empty peer URLs. Each takes two bytes on the wire, and decodes to a
        // `String` in a vector that may have twice the capacity it needs.
        Some("etcdserverpb.Cluster") => 1 + size_of::<String>(),
        // Worst case: a list of filters. Each takes one byte on the wire, and decodes to an `i32`
        // in a vector that may have twice the capacity it needs.
        Some("etcdserverpb.Watch") => 1 + 2 * size_of::<i32>(),
        // Decoded keys and values point into the message's buffer, but a write copies them into its
        // command. Transactions are also charged per operation (`txn.rs`).
        _ => 2,
    }
}

impl Api {
    /// Returns the callback that picks the memory account for each request on a client port.
    pub fn payers(&self) -> Payers {
        let api = self.clone();
        Arc::new(move |head, connection| {
            let account = api.account(&head.headers, connection);
            let account = account.or_else(|| connection.memory.account(Pool::Unauthenticated));
            (account, kind(head.uri.path()))
        })
    }

    /// Returns the callback that picks the memory account for each request on a metrics port.
    pub fn payers_for_metrics() -> Payers {
        Arc::new(|head, ConnectionInfo { memory, .. }| {
            (memory.account(Pool::Unauthenticated), kind(head.uri.path()))
        })
    }

    /// Returns the memory account that pays for a client's request. Returns `None` if
    /// authentication is on and the credentials do not identify a user.
    fn account(&self, headers: &HeaderMap, connection: &ConnectionInfo) -> Option<Account> {
        if !self.handle.is_auth_enabled() {
            return connection.memory.account(Pool::Clients);
        }
        let user = || {
            self.handle.user(&credentials(
                headers,
                connection.identity.as_ref(),
                self.certificates_authenticate,
            ))
        };
        match token(headers) {
            Some(token) => connection.memory.account_of(Pool::Clients, token, user),
            None => user().and_then(|_| connection.memory.account(Pool::Clients)),
        }
    }

    /// Moves a request's claim from the unauthenticated pool to its user's account. This is needed
    /// when the request arrived before this member knew its token.
    pub(super) fn recognise(&self, claim: &Claim, headers: &HeaderMap, extensions: &Extensions) {
        if claim.pool() == Some(Pool::Unauthenticated)
            && let Some(connection) = extensions.get::<Arc<ConnectionInfo>>()
            && let Some(account) = self.account(headers, connection)
        {
            claim.transfer(&account);
        }
    }

    /// Tells `net` how to read a request's messages: their size limit, their memory cost, and how
    /// to authenticate a caller who is not identified yet.
    pub fn intake(&self, head: &Parts, bytes_max: usize) -> Intake {
        let pool = head.extensions.get::<Claim>().and_then(Claim::pool);
        let is_unknown = pool == Some(Pool::Unauthenticated);
        let authenticate = is_unknown.then(|| {
            let metadata = MetadataMap::from_headers(head.headers.clone());
            let mut request = Request::from_parts(metadata, head.extensions.clone(), ());
            // The method itself describes the request for the audit log.
            request.extensions_mut().remove::<mainstay_audit::Trail>();
            Box::pin(self.clone().authenticate(request)) as _
        });
        Intake { bytes_max, expansion: expansion(head.uri.path()), authenticate }
    }

    /// Rejects a caller who has not authenticated, with the error that the gRPC method would
    /// return. Otherwise, moves the request's memory to the user's account.
    async fn authenticate(self, request: Request<()>) -> Result<(), Status> {
        let caller = self.admit(&request, ServedBy::Anyone).await?;
        self.handle.authenticated(&caller).await.map_err(fail)?;
        self.recognise(&caller.claim, request.metadata().as_ref(), request.extensions());
        Ok(())
    }
}
