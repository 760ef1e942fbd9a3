//! The admin of the authentication workload.
//!
//! It makes one change at a time, and mirrors each acknowledged one in a local `Table`. A change
//! that fails or times out may still take effect later, so after one the admin rereads users and
//! roles from the cluster. Every change increments the auth revision, which lets the admin detect
//! one that it doesn't know about.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use madsim::time::TimeHandle;
use mainstay_proto::{authpb, etcdserverpb as pb};
use pb::auth_client::AuthClient;
use tonic::{Response, Status};

use super::{AREAS, Book, Permissions, USERS, Window, span};
use crate::invariants::{Found, Violation};
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::workload::ClientContext;
use crate::world::endpoint::{Endpoint, Line};

const ROOT: &str = "root";
const ROLES: [&str; 3] = ["r1", "r2", "r3"];

const TIMEOUT: Duration = Duration::from_secs(1);

/// Retries for reads and marker puts.
const READ_RETRIES: u32 = 5;

/// The errors that mean our token is missing or invalid. The last one occurs with mTLS, where the
/// member falls back to the user named in the client certificate.
const UNKNOWN_CALLER: [&str; 3] =
    ["invalid auth token", "user name is empty", "user name not found"];

/// How long disabling authentication may take at the end of the run.
const OFF_LIMIT: Duration = Duration::from_secs(120);

/// In a healed cluster, a timed-out request can't take effect later than this.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// The areas `from..to`, and etcd's permission type (0 read, 1 write, 2 both). If `from == to`, it
/// covers only the single key `AREAS[from]`, which is never written, and so grants no area.
type Permission = (usize, usize, i32);

/// Returns a permission's `range_end`, which is empty for a single key.
fn range_end(from: usize, to: usize) -> &'static str {
    if from == to { "" } else { AREAS[to] }
}

/// Each user's roles and each role's permissions. A role has at most one permission per range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Table {
    users: BTreeMap<String, BTreeSet<String>>,
    roles: BTreeMap<String, BTreeSet<Permission>>,
}

impl Table {
    fn permissions(&self, user: &str) -> Permissions {
        let roles = self.users.get(user).into_iter().flatten();
        let grants = roles.filter_map(|role| self.roles.get(role)).flatten();
        let mut permissions = Permissions::default();
        for (from, to, access) in grants {
            permissions.read |= if *access != 1 { span(*from, *to) } else { 0 };
            permissions.write |= if *access != 0 { span(*from, *to) } else { 0 };
        }
        permissions
    }

    fn grant(&mut self, role: &str, (from, to, access): Permission) {
        self.revoke(role, from, to);
        self.roles.entry(role.to_owned()).or_default().insert((from, to, access));
    }

    fn revoke(&mut self, role: &str, from: usize, to: usize) {
        let permissions = self.roles.entry(role.to_owned()).or_default();
        permissions.retain(|known| (known.0, known.1) != (from, to));
    }
}

pub struct AuthAdmin {
    /// Its root token is shared with every other endpoint in the run, except those of the users.
    pub endpoint: Endpoint,
    pub rng: Rng,
    pub shared: ClientContext,
    pub book: Book,
    pub found: Found,
    state: State,
}

/// What the admin knows about the cluster.
#[derive(Default)]
struct State {
    member: Option<String>,
    /// Users and roles as of the last acknowledged change.
    table: Table,
    /// The auth revision that matches `table`, or `None` after a change with an unknown outcome.
    revision: Option<u64>,
    signed_out: BTreeMap<String, Duration>,
    passwords: u64,
}

impl AuthAdmin {
    pub fn new(
        endpoint: Endpoint,
        rng: Rng,
        shared: ClientContext,
        book: Book,
        found: Found,
    ) -> Self {
        Self { endpoint, rng, shared, book, found, state: State::default() }
    }

    /// Alternates between changes and quiet windows until the run stops, then disables
    /// authentication.
    pub async fn run(mut self) {
        self.set_up().await;
        while !self.shared.stopped() {
            for _ in 0..self.rng.between(1, 3) {
                self.change().await;
            }
            self.restore_users_and_roles().await;
            self.record_window().await;
        }
        self.switch_off().await;
    }

    fn now(&self) -> Duration {
        TimeHandle::current().elapsed()
    }

    /// Returns the member for the next request: usually the previous one, but a random one after a
    /// failure.
    fn member(&mut self) -> Option<String> {
        let names = lock(&self.shared.members).clone();
        let kept = self.state.member.take().filter(|name| names.contains(name));
        let kept = kept.filter(|_| self.rng.below(4) > 0);
        self.state.member =
            kept.or_else(|| (!names.is_empty()).then(|| self.rng.pick(&names).clone()));
        self.state.member.clone()
    }

    /// Like `ask`, but retries on other members. Only for requests that are safe to repeat.
    async fn read<T>(
        &mut self,
        call: impl AsyncFn(AuthClient<Line>) -> Result<Response<T>, Status>,
    ) -> Result<T, String> {
        let mut response = self.ask(&call).await;
        for _ in 0..READ_RETRIES {
            if response.is_ok() {
                break;
            }
            response = self.ask(&call).await;
        }
        response
    }

    /// Sends `call` to one member. If that rejects our token, authenticates and tries once more.
    async fn ask<T>(
        &mut self,
        call: impl AsyncFn(AuthClient<Line>) -> Result<Response<T>, Status>,
    ) -> Result<T, String> {
        let member = self.member().ok_or("there is no member")?;
        let response = self.ask_member(&member, call).await;
        if response.is_err() {
            self.state.member = None;
        }
        response
    }

    async fn ask_member<T>(
        &mut self,
        member: &str,
        call: impl AsyncFn(AuthClient<Line>) -> Result<Response<T>, Status>,
    ) -> Result<T, String> {
        let mut text = String::new();
        for _ in 0..2 {
            let client = self.endpoint.auth(member);
            let status = match within(TIMEOUT, call(client)).await {
                Some(Ok(response)) => return Ok(response.into_inner()),
                Some(Err(status)) => status,
                None => return Err("no response in time".to_owned()),
            };
            status.message().clone_into(&mut text);
            if !UNKNOWN_CALLER.iter().any(|known| text.contains(known)) {
                break;
            }
            let name = ROOT.to_owned();
            let password = ROOT.to_owned();
            let request = pb::AuthenticateRequest { name, password };
            let mut client = self.endpoint.auth(member);
            let authenticated = within(TIMEOUT, client.authenticate(request)).await;
            let Some(Ok(authenticated)) = authenticated else { break };
            self.endpoint.root_token().set(&authenticated.into_inner().token);
        }
        Err(text)
    }

    /// Sends a change that raises the auth revision by `revision_increment`. Returns `true` if it
    /// was acknowledged.
    async fn send_change<T>(
        &mut self,
        revision_increment: u64,
        call: impl AsyncFn(AuthClient<Line>) -> Result<Response<T>, Status>,
    ) -> bool {
        let made = self.ask(call).await.is_ok();
        self.state.revision =
            self.state.revision.filter(|_| made).map(|before| before + revision_increment);
        made
    }

    /// Creates the root user and enables authentication.
    async fn set_up(&mut self) {
        while !self.shared.stopped() {
            let user = pb::AuthUserAddRequest {
                name: ROOT.to_owned(),
                password: ROOT.to_owned(),
                ..Default::default()
            };
            let role =
                pb::AuthUserGrantRoleRequest { user: ROOT.to_owned(), role: ROOT.to_owned() };
            // These fail if an earlier, timed-out attempt succeeded, so we only check `enable`.
            let _ = self.ask(async |mut to| to.user_add(user.clone()).await).await;
            let _ = self.ask(async |mut to| to.user_grant_role(role.clone()).await).await;
            if self.enable().await {
                return;
            }
            sleep(Duration::from_millis(200)).await;
        }
    }

    async fn enable(&mut self) -> bool {
        self.send_change(0, async |mut to| to.auth_enable(pb::AuthEnableRequest {}).await).await
    }

    fn permission(&mut self) -> Permission {
        let from = self.rng.index(AREAS.len() - 1);
        let single = self.rng.below(5) == 0;
        let to = if single { from } else { from + 1 + self.rng.index(AREAS.len() - 1 - from) };
        (from, to, i32::try_from(self.rng.below(3)).unwrap_or(0))
    }

    async fn change(&mut self) {
        let role = (*self.rng.pick(&ROLES)).to_owned();
        let user = *self.rng.pick(&USERS);
        match self.rng.below(20) {
            0..7 => self.grant(&role).await,
            7..11 => {
                let known = self.state.table.roles.get(&role).cloned().unwrap_or_default();
                let known: Vec<Permission> = known.into_iter().collect();
                if known.is_empty() {
                    return;
                }
                let (from, to, _) = *self.rng.pick(&known);
                let key = AREAS[from].into();
                let range_end = range_end(from, to).into();
                let revoke =
                    pb::AuthRoleRevokePermissionRequest { role: role.clone(), key, range_end };
                if self
                    .send_change(1, async |mut it| it.role_revoke_permission(revoke.clone()).await)
                    .await
                {
                    self.state.table.revoke(&role, from, to);
                }
            }
            11..15 => self.toggle_role(user, &role).await,
            15..17 => self.change_password(user).await,
            17 => {
                let asked = self.now();
                let name = user.to_owned();
                let delete = pb::AuthUserDeleteRequest { name };
                if self.send_change(1, async |mut it| it.user_delete(delete.clone()).await).await {
                    self.state.table.users.remove(user);
                    self.state.signed_out.insert(user.to_owned(), asked);
                }
            }
            18 => {
                let delete = pb::AuthRoleDeleteRequest { role: role.clone() };
                if self.send_change(1, async |mut it| it.role_delete(delete.clone()).await).await {
                    self.state.table.roles.remove(&role);
                    for roles in self.state.table.users.values_mut() {
                        roles.remove(&role);
                    }
                }
            }
            _ => {
                let asked = self.now();
                let off = async |mut it: AuthClient<Line>| {
                    it.auth_disable(pb::AuthDisableRequest {}).await
                };
                if self.send_change(1, off).await {
                    for user in USERS {
                        self.state.signed_out.insert(user.to_owned(), asked);
                    }
                }
                let pause = self.rng.between(1, 300);
                sleep(Duration::from_millis(pause)).await;
                self.enable().await;
            }
        }
    }

    async fn grant(&mut self, role: &str) {
        let permission = self.permission();
        let (from, to, access) = permission;
        let perm = authpb::Permission {
            perm_type: access,
            key: AREAS[from].into(),
            range_end: range_end(from, to).into(),
        };
        let grant = pb::AuthRoleGrantPermissionRequest { name: role.to_owned(), perm: Some(perm) };
        if self.send_change(1, async |mut it| it.role_grant_permission(grant.clone()).await).await {
            self.state.table.grant(role, permission);
        }
    }

    async fn toggle_role(&mut self, user: &str, role: &str) {
        let has = self.state.table.users.get(user).is_some_and(|roles| roles.contains(role));
        let name = user.to_owned();
        let role = role.to_owned();
        let made = if has {
            let take = pb::AuthUserRevokeRoleRequest { name, role: role.clone() };
            self.send_change(1, async |mut it| it.user_revoke_role(take.clone()).await).await
        } else {
            let give = pb::AuthUserGrantRoleRequest { user: name, role: role.clone() };
            self.send_change(1, async |mut it| it.user_grant_role(give.clone()).await).await
        };
        let roles = self.state.table.users.entry(user.to_owned()).or_default();
        match (made, has) {
            (true, true) => _ = roles.remove(&role),
            (true, false) => _ = roles.insert(role),
            (false, _) => {}
        }
    }

    fn new_password(&mut self) -> String {
        self.state.passwords += 1;
        format!("p{}", self.state.passwords)
    }

    async fn change_password(&mut self, user: &'static str) {
        let asked = self.now();
        let password = self.new_password();
        let name = user.to_owned();
        let request = pb::AuthUserChangePasswordRequest {
            name: name.clone(),
            password: password.clone(),
            ..Default::default()
        };
        if self.send_change(1, async |mut it| it.user_change_password(request.clone()).await).await
        {
            self.state.signed_out.insert(name, asked);
            let old = self.note_password(user, password);
            self.try_old_password(user, old).await;
        }
    }

    /// Checks that a password that was just replaced is rejected, even by a member that may not
    /// have applied the change yet.
    async fn try_old_password(&mut self, user: &str, password: String) {
        let names = lock(&self.shared.members).clone();
        if names.is_empty() || password.is_empty() {
            return;
        }
        // Pick any member, because the one that acknowledged the change has certainly applied it.
        let member = self.rng.pick(&names).clone();
        let request = pb::AuthenticateRequest { name: user.to_owned(), password };
        let response = within(TIMEOUT, self.endpoint.auth(&member).authenticate(request)).await;
        if matches!(response, Some(Ok(_))) {
            let text = format!("{member} accepts a password of {user} after it was replaced");
            self.found.add(Violation::new("password-ends", text));
        }
    }

    /// Records an acknowledged password, and returns the previous one (empty if there was none).
    fn note_password(&self, user: &'static str, password: String) -> String {
        let now = self.now();
        let mut notes = lock(&self.book);
        let passwords = notes.passwords.entry(user).or_default();
        let old = std::mem::replace(&mut passwords.current, password);
        if !old.is_empty() {
            passwords.old.push((old.clone(), now));
        }
        old
    }

    /// Recreates deleted users and roles, after refreshing `table` if it may be stale.
    async fn restore_users_and_roles(&mut self) {
        if self.state.revision.is_none() && !self.refresh_table().await {
            return;
        }
        for role in ROLES {
            if !self.state.table.roles.contains_key(role) {
                let add = pb::AuthRoleAddRequest { name: role.to_owned() };
                if self.send_change(1, async |mut it| it.role_add(add.clone()).await).await {
                    self.state.table.roles.insert(role.to_owned(), BTreeSet::new());
                    self.grant(role).await;
                }
            }
        }
        for user in USERS {
            if !self.state.table.users.contains_key(user) {
                let password = self.new_password();
                let add = pb::AuthUserAddRequest {
                    name: user.to_owned(),
                    password: password.clone(),
                    ..Default::default()
                };
                if self.send_change(1, async |mut it| it.user_add(add.clone()).await).await {
                    self.state.table.users.insert(user.to_owned(), BTreeSet::new());
                    self.note_password(user, password);
                    let role = *self.rng.pick(&ROLES);
                    self.toggle_role(user, role).await;
                }
            }
        }
    }

    /// Returns the auth revision, or `None` if the request fails or authentication is off.
    async fn revision(&mut self) -> Option<u64> {
        let status = self.read(async |mut it| it.auth_status(pb::AuthStatusRequest {}).await).await;
        let status = status.ok()?;
        if !status.enabled {
            // A timed-out `AuthDisable` may have taken effect late.
            self.enable().await;
            return None;
        }
        Some(status.auth_revision)
    }

    /// Reads all users and roles. This takes many requests, which may go to different members.
    async fn read_table(&mut self) -> Result<Table, String> {
        let mut table = Table::default();
        let users =
            self.read(async |mut it| it.user_list(pb::AuthUserListRequest {}).await).await?;
        for name in users.users.into_iter().filter(|name| name != ROOT) {
            let get = pb::AuthUserGetRequest { name: name.clone() };
            let user = self.read(async |mut it| it.user_get(get.clone()).await).await?;
            table.users.insert(name, user.roles.into_iter().collect());
        }
        let roles =
            self.read(async |mut it| it.role_list(pb::AuthRoleListRequest {}).await).await?;
        for role in roles.roles {
            let get = pb::AuthRoleGetRequest { role: role.clone() };
            let permissions = self.read(async |mut it| it.role_get(get.clone()).await).await?;
            let area = |key: &[u8]| AREAS.iter().position(|area| area.as_bytes() == key);
            let permissions = permissions.perm.into_iter().map(|perm| {
                let end = if perm.range_end.is_empty() { &perm.key } else { &perm.range_end };
                let from = area(&perm.key);
                let to = area(end);
                (from.unwrap_or(usize::MAX), to.unwrap_or(usize::MAX), perm.perm_type)
            });
            table.roles.insert(role, permissions.collect());
        }
        Ok(table)
    }

    /// Replaces `table` with a consistent read from the cluster, and reports a violation if they
    /// differ at the same auth revision. Returns `false` if a read failed or the revision moved.
    async fn refresh_table(&mut self) -> bool {
        let Some(before) = self.revision().await else { return false };
        let Ok(table) = self.read_table().await else { return false };
        if self.revision().await != Some(before) {
            return false;
        }
        if self.state.revision == Some(before) && table != self.state.table {
            let known = &self.state.table;
            let shown = &table;
            let text =
                format!("after all changes at {before}: {known:?}, but members show {shown:?}");
            self.found.add(Violation::new("change-visible", text));
        }
        self.state.table = table;
        self.state.revision = Some(before);
        true
    }

    /// Writes the marker key, and returns the revision of that write.
    async fn put_marker(&mut self) -> Option<i64> {
        for _ in 0..READ_RETRIES {
            let member = self.member()?;
            let put = pb::PutRequest { key: "marker".into(), ..Default::default() };
            let response = within(TIMEOUT, self.endpoint.kv(&member).put(put)).await;
            if let Some(Ok(response)) = response {
                return Some(response.into_inner().header?.revision);
            }
            self.state.member = None;
        }
        None
    }

    /// Leaves the permissions unchanged for a while, and records that period as a [`Window`].
    async fn record_window(&mut self) {
        // Open the window right after the last change, so that it covers the time in which some
        // members have not applied that change yet.
        let known = self.state.revision;
        let mut begin = self.put_marker().await;
        if !self.refresh_table().await {
            return;
        }
        if known.is_none() || known != self.state.revision {
            begin = self.put_marker().await;
        }
        let length = self.rng.between(50, 900);
        sleep(Duration::from_millis(length)).await;
        let end = self.put_marker().await;
        let revision = self.revision().await;
        let Some(begin) = begin else { return };
        let Some(end) = end else { return };
        if revision.is_none() || revision != self.state.revision {
            return;
        }
        let permissions = |user: &str| (user.to_owned(), self.state.table.permissions(user));
        let window = Window {
            revisions: (begin, end),
            until: self.now(),
            permissions: USERS.into_iter().map(permissions).collect(),
            signed_out: self.state.signed_out.clone(),
        };
        lock(&self.book).windows.push(window);
    }

    /// Disables authentication, and confirms that no delayed `AuthEnable` turns it back on.
    async fn switch_off(&mut self) {
        let until = self.now() + OFF_LIMIT;
        let mut last = String::new();
        while self.now() < until {
            let off =
                async |mut it: AuthClient<Line>| it.auth_disable(pb::AuthDisableRequest {}).await;
            match self.ask(off).await {
                Ok(_) => {
                    sleep(SETTLE_TIME).await;
                    let status = async |mut it: AuthClient<Line>| {
                        it.auth_status(pb::AuthStatusRequest {}).await
                    };
                    if self.ask(status).await.is_ok_and(|status| !status.enabled) {
                        return;
                    }
                }
                Err(text) => last = text,
            }
            sleep(Duration::from_millis(200)).await;
        }
        let text = format!("authentication is not off after {OFF_LIMIT:?}: {last}");
        self.found.add(Violation::new("liveness", text));
    }
}

/// Renders one member's users, roles and auth revision for comparison. Authentication must be off.
pub async fn describe(endpoint: &mut Endpoint, member: &str) -> Result<String, String> {
    let said = |status: Status| status.message().to_owned();
    let mut client = endpoint.auth(member);
    let status = client.auth_status(pb::AuthStatusRequest {}).await.map_err(said)?.into_inner();
    let mut text = format!("enabled {}, revision {}", status.enabled, status.auth_revision);
    let users = client.user_list(pb::AuthUserListRequest {}).await.map_err(said)?.into_inner();
    for name in users.users {
        let user = client.user_get(pb::AuthUserGetRequest { name: name.clone() }).await;
        text.push_str(&format!("; {name} {:?}", user.map_err(said)?.into_inner().roles));
    }
    let roles = client.role_list(pb::AuthRoleListRequest {}).await.map_err(said)?.into_inner();
    for role in roles.roles {
        let permissions = client.role_get(pb::AuthRoleGetRequest { role: role.clone() }).await;
        text.push_str(&format!("; {role} {:?}", permissions.map_err(said)?.into_inner().perm));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::super::Areas;
    use super::*;

    #[test]
    fn the_permissions_of_all_roles_add_up() {
        let mut table = Table::default();
        table.users.insert("ann".into(), ["r1".to_owned(), "r2".to_owned()].into());
        table.grant("r1", (0, 2, 0));
        table.grant("r2", (1, 3, 1));
        table.grant("r3", (0, 4, 2));
        let all: Areas = 0b1111;
        assert_eq!(table.permissions("ann"), Permissions { read: 0b0011, write: 0b0110 });
        assert_eq!(table.permissions("bob"), Permissions::default());
        // A grant replaces the role's permission on the same range, and no other.
        table.grant("r1", (0, 2, 1));
        assert_eq!(table.permissions("ann"), Permissions { read: 0, write: 0b0111 });
        // A single-key permission grants no area.
        table.grant("r1", (3, 3, 2));
        assert_eq!(table.permissions("ann"), Permissions { read: 0, write: 0b0111 });
        table.revoke("r2", 1, 3);
        table.grant("r2", (0, 4, 2));
        assert_eq!(table.permissions("ann"), Permissions { read: all, write: all });
    }
}
