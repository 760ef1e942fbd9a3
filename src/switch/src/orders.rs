//! Takes the requests of `mainstayctl switch`, and verifies that they come from root.
//!
//! An alarm proves nothing, because etcd 3.5 and 3.6 let any client raise one. A member acts only
//! on the alarm or the fence of the attempt that it was ordered to take part in. It keeps that
//! order in memory: after a restart, it gives the attempt up.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use axum::body::Bytes;
use axum::http::request::Parts;
use axum::routing::post;
use axum::{Extension, Router};
use mainstay_command::Secret;
use mainstay_identity::switch::{Attempt, Login, ORDER_PATH, Reply, Request, Wish, check_order};
use mainstay_member::authentication::{Authentication, Credentials};
use mainstay_net::ConnectionInfo;
use mainstay_runtime::Instant;
use mainstay_server::token_kind;
use mainstay_types::Origin;
use tracing::{info, warn};

use super::board::{Board, Host};
use super::locked;

/// How long after its last request the command counts as waiting, and its order is valid.
const VALIDITY: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct Orders {
    authentication: OnceLock<Authentication>,
    /// When root's last request has arrived.
    last_request: Mutex<Option<Instant>>,
}

struct Caller {
    connection: Arc<ConnectionInfo>,
    origin: Origin,
}

pub(super) fn routes(board: &Arc<Board>) -> Router {
    let board = board.clone();
    let handler = move |Extension(connection), head: Parts, body: Bytes| async move {
        let caller = Caller { connection, origin: mainstay_net::origin(&head.extensions) };
        let reply = match serde_json::from_slice(&body) {
            Ok(request) => board.take(&caller, request).await,
            Err(_) => Err("it cannot read the request. Use its release of mainstayctl".to_owned()),
        };
        serde_json::to_string(&reply).expect("it is a plain record")
    };
    Router::new().route(ORDER_PATH, post(handler))
}

impl Board {
    /// Returns `true` while root's command waits for this member.
    pub(super) fn is_awaited(&self) -> bool {
        locked(&self.orders.last_request).is_some_and(|it| self.runtime.now() < it + VALIDITY)
    }

    /// Publishes the attempt whose alarm or fence is in the member's state. The order is dropped
    /// when its alarm is lifted, or if none has appeared within `VALIDITY`. Otherwise, any client
    /// could start the switch later by raising that alarm.
    pub(super) fn show_attempt(&self, attempt: Option<Attempt>) {
        let is_awaited = self.is_awaited();
        let mut status = self.status();
        let before = std::mem::replace(&mut status.attempt, attempt);
        if before != attempt {
            status.is_frozen = false;
        }
        let Some(order) = status.order.filter(|it| attempt != Some(*it)) else { return };
        if before == Some(order) || !is_awaited {
            status.order = None;
            drop(status);
            self.object(order, "the writes were not stopped for long enough".to_owned());
        }
    }

    async fn take(self: &Arc<Self>, caller: &Caller, request: Request) -> Reply {
        let host = self.host.get().ok_or("it is starting, or in the middle of a switch")?;
        if let Err(error) = self.verify_root(&**host, caller, request.login).await {
            self.log.log("", "order", |_, _| {
                warn!(
                    remote_addr = caller.connection.address,
                    error, "rejected a request to switch"
                );
            });
            return Err(format!("a switch needs the role root: {error}"));
        }
        if request.is_back == self.status().runs_etcd {
            return Err("it runs that program already".to_owned());
        }
        *locked(&self.orders.last_request) = Some(self.runtime.now());

        let named = match request.wish {
            Wish::Prepare => {
                host.open_ports(self).await;
                self.forget_check().await;
                return Ok(None);
            }
            Wish::Begin => None,
            Wish::Join(attempt) => Some(attempt),
        };
        let survey = self.survey(&host.seats()).await;
        check_order(&survey.facts(host.applied(), /* is_late */ false), named)?;
        let attempt = named.unwrap_or(Attempt::new(host.applied(), self.runtime.random_u64()));
        let mut status = self.status();
        if status.attempt.is_some() || status.ballot.is_undecided() {
            return Err("another switch has just begun".to_owned());
        }
        status.order = Some(attempt);
        // No member has an open poll, so it does not matter any more whether we have lost ours.
        status.ballot.abstains = false;
        info!(
            attempt = attempt.0,
            remote_addr = caller.connection.address,
            "root has ordered a switch"
        );
        Ok(Some(attempt))
    }

    /// Checks the login by Mainstay's rules, even while etcd serves, so that root can switch only
    /// if it will still be root afterwards.
    async fn verify_root(
        &self,
        host: &dyn Host,
        caller: &Caller,
        login: Login,
    ) -> Result<(), String> {
        let users = host.users().await?;
        if !users.is_enabled() && self.config.require_auth {
            return Err("authentication is off, and this member has --require-auth. Run \
                        `mainstayctl auth enable --create-root`"
                .to_owned());
        } else if !users.is_enabled() {
            return Ok(());
        }
        let authentication = self.authentication()?;
        let credentials = match login {
            Login::Certificate => match &caller.connection.identity {
                Some(identity) if self.config.client_tls.client_cert_auth => {
                    Credentials::Certificate(identity.common_name().to_owned())
                }
                _ => Credentials::Nothing,
            },
            Login::Token(token) => Credentials::Token(Secret(token.into())),
            Login::Password { user, password } => {
                let password = Secret(password.into());
                let checked = authentication.check_password(caller.origin, user, password, &users);
                checked.await.map_err(|it| it.to_string())?
            }
        };
        authentication.check_root(&credentials, &users, &self.runtime).map_err(|it| it.to_string())
    }

    /// Returns a verifier of its own, which knows no simple token.
    fn authentication(&self) -> Result<&Authentication, String> {
        if let Some(known) = self.orders.authentication.get() {
            return Ok(known);
        }
        let tokens = token_kind(&self.config, &self.runtime).map_err(|it| it.to_string())?;
        let create = || Authentication::new(&self.runtime, tokens, self.config.bcrypt_cost);
        Ok(self.orders.authentication.get_or_init(create))
    }
}
