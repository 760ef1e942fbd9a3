//! The description of a connection that each of its requests carries, with the accounts that pay
//! for the requests.

use std::any::Any;
use std::sync::{Arc, Mutex};

use http::request::Parts;
use http::{Extensions, HeaderValue};
use mainstay_budget::{Account, Budget, Claim, Pool, RequestKind, Shortage};
use mainstay_tls::PeerIdentity;
use mainstay_types::{ConnectionId, Origin};

use crate::connections::Slot;
use crate::http2::pipelining::Pipeline;
use crate::http2::stream_executor::Starter;
use crate::lock;

/// The estimated size of the HTTP and TLS buffers of an idle connection.
const CONNECTION_BYTES: usize = 38 << 10;
/// The estimated size of a stream's state, and of the futures and channels of its handler.
const REQUEST_BYTES: usize = 7 << 10;
/// The memory of a header in addition to its name and value.
const HEADER_BYTES: usize = 128;
/// The maximum number of budget accounts that a connection caches, one for each pool and token.
const ACCOUNTS_MAX: usize = 8;

/// The sender of a request. Every request has an `Arc` of it as an extension. If the client has a
/// certificate, [`PeerIdentity`] is another extension.
#[derive(Debug, Default)]
pub struct ConnectionInfo {
    pub connection: ConnectionId,
    /// The address of the other side as `host:port`. Empty for a Unix socket.
    pub address: String,
    /// Whether the connection uses TLS.
    pub secure: bool,
    /// The verified certificate of the client, if it has one.
    pub identity: Option<PeerIdentity>,
    /// Whether the common name of that certificate must be the name of a member.
    pub names_member: bool,
    /// Spawns futures that are dropped when the connection ends. `None` for HTTP/1.
    pub starter: Option<Starter>,
    /// Limits the pipelined requests within the streams of the connection.
    pub pipeline: Pipeline,
    /// The memory of the connection, and the accounts for its requests.
    pub memory: ConnectionMemory,
    /// Counts the connection as open. After an upgrade, the handler must keep its `ConnectionInfo`
    /// until it closes the connection.
    pub(crate) _open: Option<Arc<dyn Any + Send + Sync>>,
    pub(crate) slot: Option<Arc<Slot>>,
}

impl ConnectionInfo {
    /// Completes when the connection must give its memory or its descriptor to another one. After a
    /// WebSocket upgrade, the handler must wait for this.
    pub fn evicted(&self) -> impl Future<Output = ()> + use<> {
        let claim = self.memory.claim.clone();
        let slot = self.slot.clone();
        async move {
            let Some(slot) = slot else { return claim.shed().await };
            tokio::select! {
                biased;
                () = claim.shed() => {}
                () = slot.displaced() => {}
            }
        }
    }

    /// Notes that the other side has proved its right to be here.
    pub(crate) fn confirm(&self) {
        if let Some(slot) = &self.slot {
            slot.confirm();
        }
    }
}

/// Returns the origin of a request with these extensions.
pub fn origin(extensions: &Extensions) -> Origin {
    let identity = extensions.get().and_then(Claim::identity).unwrap_or_default();
    let connection = extensions.get::<Arc<ConnectionInfo>>();
    connection.map_or(Origin::Internal, |it| Origin::Client(identity, it.connection))
}

/// Charges a connection and its requests to the memory budget. The default has no limit.
#[derive(Default)]
pub struct ConnectionMemory {
    budget: Option<Budget>,
    /// The name in the client's certificate, or else its address.
    identity: String,
    claim: Claim,
    accounts: Mutex<Accounts>,
}

#[derive(Default)]
struct Accounts {
    known: Vec<CachedAccount>,
    /// The account of the last request.
    last: Option<Account>,
}

struct CachedAccount {
    pool: Pool,
    token: Option<HeaderValue>,
    account: Account,
}

impl std::fmt::Debug for ConnectionMemory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.identity)
    }
}

impl ConnectionMemory {
    /// Charges a new connection from `address`. If the pool is full, a connection of the heaviest
    /// identity is closed.
    pub(crate) fn open(budget: Option<&Budget>, pool: Pool, address: &str) -> Self {
        let identity = address.rsplit_once(':').map_or("local", |(host, _)| host).to_owned();
        let claim = budget.map(|budget| budget.account(pool, &identity).connect(CONNECTION_BYTES));
        Self {
            budget: budget.cloned(),
            identity,
            claim: claim.unwrap_or_default(),
            accounts: Mutex::default(),
        }
    }

    /// Identifies the client by the name in its certificate, and moves the connection's claim to
    /// that identity's account in `pool`.
    pub(crate) fn certified(&mut self, name: &str, pool: Pool) {
        if name.is_empty() {
            return;
        }
        self.identity = format!("user:{name}");
        if let Some(account) = self.account(pool) {
            self.claim.transfer(&account);
        }
    }

    /// Returns the memory claim of the connection itself.
    pub fn claim(&self) -> &Claim {
        &self.claim
    }

    /// Returns the connection's account in a pool, or `None` without a budget.
    pub fn account(&self, pool: Pool) -> Option<Account> {
        self.find(pool, None, || Some(self.identity.clone()))
    }

    /// Like [`ConnectionMemory::account`], but returns the account of the user who owns `token`.
    /// `user` looks up that user's name, and is only called if the token is not cached. For an
    /// invalid token, `user` returns `None`, and so does this function.
    pub fn account_of(
        &self,
        pool: Pool,
        token: &HeaderValue,
        user: impl FnOnce() -> Option<String>,
    ) -> Option<Account> {
        self.find(pool, Some(token), || Some(format!("user:{}", user()?)))
    }

    /// Returns the cached account for a pool and token, or opens and caches one for `identity()`.
    fn find(
        &self,
        pool: Pool,
        token: Option<&HeaderValue>,
        identity: impl FnOnce() -> Option<String>,
    ) -> Option<Account> {
        let budget = self.budget.as_ref()?;
        let known = &mut lock(&self.accounts).known;
        let cached = known.iter().find(|it| it.pool == pool && it.token.as_ref() == token);
        if let Some(cached) = cached {
            return Some(cached.account.clone());
        }

        let account = budget.account(pool, &identity()?);
        if known.len() == ACCOUNTS_MAX {
            known.remove(0);
        }
        // Copy the token, because a clone would keep the buffer of all headers alive.
        let token = token.and_then(|token| HeaderValue::from_bytes(token.as_bytes()).ok());
        known.push(CachedAccount { pool, token, account: account.clone() });
        Some(account)
    }

    /// Opens a claim for buffered responses that the client has not read. The account of the
    /// connection's last request pays. Before any request, returns the connection's own claim.
    pub(crate) fn backlog(&self) -> Claim {
        let last = lock(&self.accounts).last.clone();
        last.map_or_else(|| self.claim.clone(), |account| account.claim())
    }

    /// Opens the memory claim of a request on `account`, sized by its path and headers. The first
    /// known client to send a request also starts to pay for the connection's own buffers.
    pub(crate) fn admit(
        &self,
        head: &Parts,
        account: Account,
        kind: RequestKind,
    ) -> Result<Claim, Shortage> {
        account.adopt(&self.claim, kind)?;
        self.claim.note_progress();
        let claim = account.admit(request_bytes(head), kind);
        lock(&self.accounts).last = Some(account);
        claim
    }
}

/// Estimates the memory of a request without its body.
fn request_bytes(head: &Parts) -> usize {
    let path_bytes = head.uri.path_and_query().map_or(0, |it| it.as_str().len());
    let mut bytes = REQUEST_BYTES + path_bytes;
    for (name, value) in &head.headers {
        bytes += HEADER_BYTES + name.as_str().len() + value.len();
    }
    bytes
}
