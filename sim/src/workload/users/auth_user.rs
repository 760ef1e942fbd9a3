//! A user who sends requests regardless of permissions, and also tries tokens and passwords that
//! should no longer work.

use std::sync::Arc;
use std::time::Duration;

use madsim::time::TimeHandle;
use mainstay_proto::etcdserverpb as pb;
use pb::request_op::Request as Inner;
use pb::watch_request::RequestUnion;
use tonic::Request;
use tonic::metadata::AsciiMetadataValue;

use super::{AREAS, Act, ActionKind, Areas, Book, span};
use crate::invariants::{Found, Violation};
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::workload::ClientContext;
use crate::world::World;
use crate::world::audit::Acknowledged;
use crate::world::endpoint::{Endpoint, Requests};

const TIMEOUT: Duration = Duration::from_secs(1);

/// A member's clock may run slow by up to `1 / DRIFT`, so we wait that much longer than the TTL.
const DRIFT: u32 = 10;

pub struct AuthUser {
    pub user: &'static str,
    pub world: Arc<World>,
    /// Must not share the admin's root token; each request carries its own.
    pub endpoint: Endpoint,
    pub rng: Rng,
    pub shared: ClientContext,
    pub book: Book,
    pub found: Found,
    /// The number of puts sent so far, which makes each key unique.
    pub written: u64,
}

/// A token, and when we received it.
#[derive(Clone)]
struct Session {
    token: AsciiMetadataValue,
    since: Duration,
}

impl Session {
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("token", self.token.clone());
        request
    }
}

impl AuthUser {
    pub async fn run(mut self) {
        let mut session: Option<Session> = None;
        let mut member = String::new();
        while !self.shared.stopped() {
            let pause = self.rng.between(2, 60);
            sleep(Duration::from_millis(pause)).await;
            let names = lock(&self.shared.members).clone();
            if names.is_empty() {
                continue;
            }
            if !names.contains(&member) || self.rng.below(5) == 0 {
                member = self.rng.pick(&names).clone();
            }
            // Keep using a token for a while even if it is rejected, to test revoked tokens.
            if session.is_none() || self.rng.below(25) == 0 {
                session = self.authenticate(&member).await.or(session);
            }
            let Some(session) = &session else { continue };
            let from = self.rng.index(AREAS.len() - 1);
            let to = from + 1 + self.rng.index(AREAS.len() - 1 - from);
            lock(&self.shared.score).sent += 1;
            let completed = match self.rng.below(20) {
                0..9 => self.put(session, &member, from).await,
                9..18 => self.range(session, &member, from, to).await,
                _ => self.watch(session, &member, from, to).await,
            };
            lock(&self.shared.score).completed += u64::from(completed);
        }
    }

    /// An alternative to `run` that only tests token expiry.
    pub async fn run_rarely(mut self) {
        while !self.shared.stopped() {
            let pause = self.rng.between(50, 500);
            sleep(Duration::from_millis(pause)).await;
            let names = lock(&self.shared.members).clone();
            if !names.is_empty() {
                let member = self.rng.pick(&names).clone();
                self.try_expired_token(&member).await;
            }
        }
    }

    fn now(&self) -> Duration {
        TimeHandle::current().elapsed()
    }

    fn note(&self, session: &Session, areas: Areas, kind: ActionKind) {
        let user = self.user;
        let authenticated = session.since;
        let act = Act { user, authenticated, expired: false, areas, kind };
        lock(&self.book).acts.push(act);
    }

    /// Authenticates, waits for the token to expire, and records any read that still succeeds.
    ///
    /// Each member times a token from when it first learned of it or last saw it used, so we ask
    /// the member that issued it. If that member restarts, replaying its log may restart the timer,
    /// so we then discard the result.
    async fn try_expired_token(&mut self, member: &str) {
        let Some(place) = self.world.slot(member) else { return };
        let starts = self.world.starts(place);
        let Some(session) = self.authenticate(member).await else { return };
        let ttl = Duration::from_secs(self.world.plan.rare.token_ttl);
        sleep(ttl + ttl / DRIFT).await;
        // Try every area, because a read that lacks permission would fail anyway.
        for area in 0..AREAS.len() - 1 {
            let response = self.read(&session, member, area, area + 1).await;
            if let Some(revision) = response
                && self.world.starts(place) == starts
            {
                let user = self.user;
                let authenticated = session.since;
                let areas = span(area, area + 1);
                let kind = ActionKind::Read(revision);
                let act = Act { user, authenticated, expired: true, areas, kind };
                lock(&self.book).acts.push(act);
                return;
            }
        }
    }

    /// Authenticates, sometimes with a replaced password, which must fail.
    async fn authenticate(&mut self, member: &str) -> Option<Session> {
        let passwords = lock(&self.book).passwords.get(self.user).cloned()?;
        let asked = self.now();
        let old = (self.rng.below(3) == 0 && !passwords.old.is_empty())
            .then(|| self.rng.pick(&passwords.old).clone());
        let password = old.as_ref().map_or(&passwords.current, |(password, _)| password).clone();
        let request = pb::AuthenticateRequest { name: self.user.to_owned(), password };
        let response = within(TIMEOUT, self.endpoint.auth(member).authenticate(request)).await;
        let token = response?.ok()?.into_inner().token;
        if let Some((_, replaced)) = old {
            let text = format!(
                "{} authenticated at {asked:?} with a password that was replaced at {replaced:?}",
                self.user
            );
            self.found.add(Violation::new("password-ends", text));
        }
        let token = token.parse().expect("a token is text");
        Some(Session { token, since: self.now() })
    }

    /// Writes a new key in `area`, sometimes in a transaction that also reads the area.
    async fn put(&mut self, session: &Session, member: &str, area: usize) -> bool {
        self.written += 1;
        let key = format!("{}/{}/{}", AREAS[area], self.user, self.written);
        let put = pb::PutRequest { key: key.clone().into(), ..Default::default() };
        // Record it before sending, because a write that times out may still take effect.
        self.note(session, span(area, area + 1), ActionKind::Write(key));
        let mut client = self.endpoint.kv(member);
        let sent = self.now();
        let user = Some(self.user);
        let world = self.world.clone();
        let expect_line = |revision| {
            let member = member.to_owned();
            let received = world.time.elapsed();
            world.audit.expect(Acknowledged { member, user, revision, sent, received });
        };
        if self.rng.below(4) > 0 {
            let response = within(TIMEOUT, client.put(session.request(put))).await;
            let header = response.and_then(|it| it.ok()?.into_inner().header);
            return header.map(|it| expect_line(it.revision)).is_some();
        }
        let op = |request| pb::RequestOp { request: Some(request) };
        let read = range(area, area + 1);
        let success = vec![op(Inner::RequestPut(put)), op(Inner::RequestRange(read))];
        let txn = pb::TxnRequest { success, ..Default::default() };
        let response = within(TIMEOUT, client.txn(session.request(txn))).await;
        let Some(Ok(response)) = response else { return false };
        let revision = response.into_inner().header.map_or(0, |header| header.revision);
        expect_line(revision);
        self.note(session, span(area, area + 1), ActionKind::Read(revision));
        true
    }

    async fn range(&mut self, session: &Session, member: &str, from: usize, to: usize) -> bool {
        let Some(revision) = self.read(session, member, from, to).await else { return false };
        self.note(session, span(from, to), ActionKind::Read(revision));
        true
    }

    /// Reads the areas `from..to`. Returns the response's revision if the read succeeds.
    async fn read(
        &mut self,
        session: &Session,
        member: &str,
        from: usize,
        to: usize,
    ) -> Option<i64> {
        let serializable = self.rng.below(3) == 0;
        let read = pb::RangeRequest { serializable, ..range(from, to) };
        let response = within(TIMEOUT, self.endpoint.kv(member).range(session.request(read))).await;
        Some(response?.ok()?.into_inner().header.map_or(0, |header| header.revision))
    }

    /// Watches the areas `from..to` for up to 4 s, and records the events.
    async fn watch(&mut self, session: &Session, member: &str, from: usize, to: usize) -> bool {
        let (send, requests) = Requests::new();
        let create = pb::WatchCreateRequest {
            key: AREAS[from].into(),
            range_end: AREAS[to].into(),
            ..Default::default()
        };
        let request_union = Some(RequestUnion::CreateRequest(create));
        // Can't fail, because we still hold the receiver.
        let _ = send.send(pb::WatchRequest { request_union });
        let mut client = self.endpoint.watch(member);
        let opened = within(TIMEOUT, client.watch(session.request(requests))).await;
        let Some(Ok(opened)) = opened else { return false };
        let mut responses = opened.into_inner();
        let until = self.now() + Duration::from_millis(self.rng.between(100, 4_000));
        while self.now() < until && !self.shared.stopped() {
            let response = within(until.saturating_sub(self.now()), responses.message()).await;
            let Some(Ok(Some(response))) = response else { break };
            if response.canceled {
                break;
            }
            let last = response.events.last().and_then(|event| event.kv.as_ref());
            if let Some(last) = last {
                self.note(
                    session,
                    span(from, to),
                    ActionKind::Event(last.mod_revision, self.now()),
                );
            }
        }
        true
    }
}

fn range(from: usize, to: usize) -> pb::RangeRequest {
    let key = AREAS[from].into();
    let range_end = AREAS[to].into();
    pb::RangeRequest { key, range_end, limit: 3, ..Default::default() }
}
