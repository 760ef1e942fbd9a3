//! The replicated table of users and roles. Its content depends only on the log.
//!
//! Invariants
//! - The auth revision begins at 1 and never decreases. Switching authentication on does not
//!   increase it, because permissions that were read before are still correct.
//! - While authentication is on, there is a user `root` with the `root` role.
//! - All roles of a user exist, except that `root` needs no row. A role's permissions are sorted by
//!   key.
//! - The [`Permissions`] of each user follow from the users and roles.
//! - Memory and the stored rows have the same content at every applied index, because each change
//!   is also written.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstay_command::{Access, AuthOp, KeyRange, Permission, RangeEnd, Rejection, Secret};
use mainstay_proto::authpb;
use mainstay_storage::{Table, Write};
use mainstay_types::Index;
use prost::Message;

use super::permissions::{Permissions, is_grantable};
use super::tokens::Epoch;

/// The name of the user and of the role with all permissions.
pub const ROOT: &str = "root";

/// The auth revision of a table without any change.
const FIRST_REVISION: u64 = 1;

const ROW_ENABLED: &[u8] = b"authEnabled";
const ROW_REVISION: &[u8] = b"authRevision";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// The bcrypt hash of the password. It is empty for a user without a password.
    pub password: Secret,
    /// Whether the user can authenticate only with a certificate.
    pub no_password: bool,
    pub roles: BTreeSet<String>,
    /// The current generation of the user's tokens. Replacing it revokes them all.
    pub(super) epoch: Epoch,
}

/// An effect of an auth entry that this member's token table and watchers must learn of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A user got a simple token.
    SignedIn {
        user: String,
        /// The whole token.
        token: Secret,
        /// The user's token generation at login. The token is revoked when a new one begins, for
        /// example on a password change.
        epoch: Epoch,
    },
    /// The permissions of some users may have changed.
    Permissions,
}

/// Differs whenever permissions may have changed. The auth revision alone is not enough, because
/// enabling authentication does not increase it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Version {
    is_enabled: bool,
    revision: u64,
}

/// The users, the roles, and whether authentication is on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Auth {
    enabled: bool,
    revision: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Vec<Permission>>,
    /// A cache of each role's merged permissions.
    by_role: BTreeMap<String, Permissions>,
    /// A cache of each user's permissions, combined over the user's roles.
    by_user: BTreeMap<String, Permissions>,
}

impl Default for Auth {
    fn default() -> Self {
        Self {
            enabled: false,
            revision: FIRST_REVISION,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            by_role: BTreeMap::new(),
            by_user: BTreeMap::new(),
        }
    }
}

impl Auth {
    /// Estimates the memory of the table. It iterates over all users and roles.
    pub fn bytes(&self) -> usize {
        const ITEM: usize = 128;
        let mut bytes: usize = self.by_role.values().map(Permissions::bytes).sum();
        for (name, user) in &self.users {
            bytes += 4 * ITEM + 2 * name.len() + user.password.0.len();
            bytes += user.roles.iter().map(|role| ITEM + role.len()).sum::<usize>();
        }
        for (name, permissions) in &self.roles {
            bytes += ITEM + name.len();
            for Permission { range, .. } in permissions {
                bytes += ITEM + range.start().len();
                if let KeyRange::Span { end: RangeEnd::Before(end), .. } = range {
                    bytes += end.len();
                }
            }
        }
        // Count everything twice, because a change is applied to a copy of the table.
        2 * bytes
    }

    /// Reads the table from its stored rows. If a row is not valid, `Err` contains its table and
    /// key.
    pub fn load(rows: impl Iterator<Item = (Table, Bytes, Bytes)>) -> Result<Self, (Table, Bytes)> {
        let mut auth = Self::default();
        for (table, key, value) in rows {
            auth.load_row(table, &key, &value).ok_or((table, key))?;
        }
        auth.refresh_all();
        auth.date_epochs();
        Ok(auth)
    }

    /// Loads one stored row. Returns `None` if it is malformed or unknown.
    fn load_row(&mut self, table: Table, key: &Bytes, value: &Bytes) -> Option<()> {
        match table {
            Table::Auth if key == ROW_ENABLED => {
                self.enabled = match value.as_ref() {
                    [0] => false,
                    [1] => true,
                    _ => return None,
                };
            }
            Table::Auth if key == ROW_REVISION => {
                self.revision = u64::from_be_bytes(value.as_ref().try_into().ok()?);
            }
            Table::AuthUsers => {
                let stored = authpb::User::decode(value.clone()).ok()?;
                let user = User {
                    password: Secret(stored.password),
                    no_password: stored.options.is_some_and(|options| options.no_password),
                    roles: stored.roles.into_iter().collect(),
                    ..User::default()
                };
                self.users.insert(name(key)?, user);
            }
            Table::AuthRoles => {
                let stored = authpb::Role::decode(value.clone()).ok()?;
                let permissions = stored.key_permission.into_iter().map(Permission::from_wire);
                self.roles.insert(name(key)?, permissions.collect());
            }
            _ => return None,
        }
        Some(())
    }

    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub fn version(&self) -> Version {
        Version { is_enabled: self.enabled, revision: self.revision }
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    /// Returns the names of all users, in order.
    pub fn users(&self) -> impl Iterator<Item = &String> {
        self.users.keys()
    }

    /// Returns the names of all roles, in order.
    pub fn roles(&self) -> impl Iterator<Item = &String> {
        self.roles.keys()
    }

    /// Returns the permissions of a role. For `root`, that is always full access to all keys.
    pub fn role(&self, name: &str) -> Option<Vec<Permission>> {
        let stored = self.roles.get(name)?;
        let all = Permission { access: Access::ReadWrite, range: KeyRange::all() };
        Some(if name == ROOT { vec![all] } else { stored.clone() })
    }

    /// Returns the combined permissions of a user's roles.
    pub fn permissions_of(&self, user: &str) -> Option<&Permissions> {
        self.by_user.get(user)
    }

    /// Applies the auth command of the entry at `index`. It appends the rows to store to `writes`,
    /// and the effects on tokens and watches to `changes`.
    ///
    /// # Errors
    /// If the command is rejected. Then the table has not changed.
    pub fn apply(
        &mut self,
        index: Index,
        op: &AuthOp,
        writes: &mut Vec<Write>,
        changes: &mut Vec<Change>,
    ) -> Result<(), Rejection> {
        match op {
            AuthOp::Enable => return self.enable(writes, changes),
            AuthOp::Authenticate { user, token } => {
                return self.authenticate(index, user, token, changes);
            }
            AuthOp::Disable if !self.enabled => return Ok(()),
            AuthOp::Disable => self.disable(writes),
            AuthOp::UserAdd { user, password, no_password } => {
                self.add_user(user, password, *no_password)?;
                self.user_changed(user, writes);
            }
            AuthOp::UserDelete { user } => {
                self.keep_root(user == ROOT)?;
                self.users.remove(user).ok_or(Rejection::UserNotFound)?;
                self.user_changed(user, writes);
            }
            AuthOp::UserChangePassword { user, password } => {
                self.change_password(user, password)?;
                self.user_changed(user, writes);
            }
            AuthOp::UserGrantRole { user, role } => {
                let is_new = self.grant_role(user, role)?;
                if !is_new {
                    return Ok(());
                }
                self.user_changed(user, writes);
            }
            AuthOp::UserRevokeRole { user, role } => {
                self.revoke_role(user, role)?;
                self.user_changed(user, writes);
            }
            AuthOp::RoleAdd { role } => {
                self.add_role(role)?;
                self.role_changed(role, Vec::new(), writes);
            }
            AuthOp::RoleDelete { role } => {
                let holders = self.delete_role(role)?;
                self.role_changed(role, holders, writes);
            }
            AuthOp::RoleGrantPermission { role, permission } => {
                self.grant_permission(role, permission.as_ref())?;
                let holders = self.holders(role);
                self.role_changed(role, holders, writes);
            }
            AuthOp::RoleRevokePermission { role, range } => {
                self.revoke_permission(role, range)?;
                let holders = self.holders(role);
                self.role_changed(role, holders, writes);
            }
        }

        self.revision += 1;
        self.date_epochs();
        let revision = Bytes::copy_from_slice(&self.revision.to_be_bytes());
        writes.push(Write::put(Table::Auth, ROW_REVISION, revision));
        changes.push(Change::Permissions);
        Ok(())
    }

    /// Updates the stored row and the cached permissions of a user.
    fn user_changed(&mut self, name: &str, writes: &mut Vec<Write>) {
        writes.push(self.user_row(name));
        self.refresh(name);
    }

    /// Updates the stored rows and the cached permissions of a role and of the users `holders`.
    fn role_changed(&mut self, name: &str, holders: Vec<String>, writes: &mut Vec<Write>) {
        writes.push(self.role_row(name));
        self.refresh_role(name);
        for holder in holders {
            self.user_changed(&holder, writes);
        }
    }

    /// Stamps each new token generation (`Epoch`) with the current auth revision. JWTs from an
    /// earlier revision then count as revoked.
    fn date_epochs(&mut self) {
        for user in self.users.values_mut() {
            user.epoch.date(self.revision);
        }
    }

    /// Returns the users who have `role`.
    fn holders(&self, role: &str) -> Vec<String> {
        let holders = self.users.iter().filter(|(_, user)| user.roles.contains(role));
        holders.map(|(name, _)| name.clone()).collect()
    }

    fn enable(
        &mut self,
        writes: &mut Vec<Write>,
        changes: &mut Vec<Change>,
    ) -> Result<(), Rejection> {
        if self.enabled {
            return Ok(());
        }
        let root = self.users.get(ROOT).ok_or(Rejection::RootUserMissing)?;
        if !root.roles.contains(ROOT) {
            return Err(Rejection::RootRoleMissing);
        }
        self.enabled = true;
        writes.push(self.enabled_row());
        changes.push(Change::Permissions);
        Ok(())
    }

    /// Turns authentication off, and revokes all tokens.
    fn disable(&mut self, writes: &mut Vec<Write>) {
        self.enabled = false;
        writes.push(self.enabled_row());
        self.users.values_mut().for_each(|user| user.epoch = Epoch::default());
    }

    /// Issues a simple token to the user `name`, and reports it in `changes`. `token` is its random
    /// part, and `index` is that of the entry. The proposer has already checked the password.
    ///
    /// # Errors
    /// If authentication is off, or if the user cannot have a token.
    pub fn authenticate(
        &self,
        index: Index,
        name: &str,
        token: &Secret,
        changes: &mut Vec<Change>,
    ) -> Result<(), Rejection> {
        if !self.enabled {
            return Err(Rejection::AuthNotEnabled);
        }
        let user = self.users.get(name).filter(|user| !user.no_password);
        let epoch = user.ok_or(Rejection::AuthFailed)?.epoch.clone();
        // The index makes the token unique. It also tells other members which entry they must apply
        // before they know the token.
        let token = Secret([&token.0[..], b".", index.0.to_string().as_bytes()].concat().into());
        changes.push(Change::SignedIn { user: name.to_owned(), token, epoch });
        Ok(())
    }

    /// Protects `root` while authentication is on. `removes_root` says whether the change would
    /// delete the `root` user or role, or revoke that role from that user.
    fn keep_root(&self, removes_root: bool) -> Result<(), Rejection> {
        if self.enabled && removes_root { Err(Rejection::InvalidAuthManagement) } else { Ok(()) }
    }

    fn add_user(
        &mut self,
        name: &str,
        password: &Secret,
        no_password: bool,
    ) -> Result<(), Rejection> {
        if name.is_empty() {
            return Err(Rejection::UserEmpty);
        }
        if self.users.contains_key(name) {
            return Err(Rejection::UserExists);
        }
        let password = if no_password { Secret::default() } else { password.clone() };
        let user = User { password, no_password, ..User::default() };
        self.users.insert(name.to_owned(), user);
        Ok(())
    }

    /// Sets the password of a user, and revokes the user's tokens.
    fn change_password(&mut self, user: &str, password: &Secret) -> Result<(), Rejection> {
        let known = self.users.get_mut(user).ok_or(Rejection::UserNotFound)?;
        // A user who was created with `no_password` never gets one, so ignore the new password. The
        // API rejects such a request anyway.
        if !known.no_password {
            known.password = password.clone();
        }
        known.epoch = Epoch::default();
        Ok(())
    }

    /// Returns `false` if the user already had the role.
    fn grant_role(&mut self, user: &str, role: &str) -> Result<bool, Rejection> {
        let known = self.users.get_mut(user).ok_or(Rejection::UserNotFound)?;
        if role != ROOT && !self.roles.contains_key(role) {
            return Err(Rejection::RoleNotFound);
        }
        Ok(known.roles.insert(role.to_owned()))
    }

    fn revoke_role(&mut self, user: &str, role: &str) -> Result<(), Rejection> {
        self.keep_root(user == ROOT && role == ROOT)?;
        let known = self.users.get_mut(user).ok_or(Rejection::UserNotFound)?;
        let had_role = known.roles.remove(role);
        if had_role { Ok(()) } else { Err(Rejection::RoleNotGranted) }
    }

    fn add_role(&mut self, name: &str) -> Result<(), Rejection> {
        if name.is_empty() {
            return Err(Rejection::RoleEmpty);
        }
        if self.roles.contains_key(name) {
            return Err(Rejection::RoleExists);
        }
        self.roles.insert(name.to_owned(), Vec::new());
        Ok(())
    }

    /// Deletes a role, and takes it from its users. Returns those users.
    fn delete_role(&mut self, role: &str) -> Result<Vec<String>, Rejection> {
        self.keep_root(role == ROOT)?;
        self.roles.remove(role).ok_or(Rejection::RoleNotFound)?;
        let holders = self.holders(role);
        for holder in &holders {
            self.users.get_mut(holder).expect("it was just listed").roles.remove(role);
        }
        Ok(holders)
    }

    /// Adds a permission to a role, or replaces the access type of one with the same range.
    fn grant_permission(
        &mut self,
        role: &str,
        permission: Option<&Permission>,
    ) -> Result<(), Rejection> {
        let permission = permission.ok_or(Rejection::PermissionNotGiven)?;
        if !is_grantable(&permission.range) {
            return Err(Rejection::InvalidAuthManagement);
        }
        let permissions = self.roles.get_mut(role).ok_or(Rejection::RoleNotFound)?;
        match permissions.iter_mut().find(|known| known.range == permission.range) {
            Some(known) => known.access = permission.access,
            None => {
                let key = permission.range.start();
                let place = permissions.partition_point(|known| known.range.start() <= key);
                permissions.insert(place, permission.clone());
            }
        }
        Ok(())
    }

    fn revoke_permission(&mut self, role: &str, range: &KeyRange) -> Result<(), Rejection> {
        let permissions = self.roles.get_mut(role).ok_or(Rejection::RoleNotFound)?;
        let before = permissions.len();
        permissions.retain(|permission| permission.range != *range);
        if permissions.len() == before { Err(Rejection::PermissionNotGranted) } else { Ok(()) }
    }

    /// Recomputes the cached permissions of the user `name`, or drops them if the user is gone.
    fn refresh(&mut self, name: &str) {
        let Some(user) = self.users.get(name) else {
            self.by_user.remove(name);
            return;
        };
        let roles = user.roles.iter().filter_map(|role| self.by_role.get(role));
        let permissions = Permissions::of_user(user.roles.contains(ROOT), roles);
        self.by_user.insert(name.to_owned(), permissions);
    }

    /// Recomputes the cached permissions of the role `name`. The caller must then call `refresh`
    /// for the role's users.
    fn refresh_role(&mut self, name: &str) {
        match self.roles.get(name) {
            Some(role) => self.by_role.insert(name.to_owned(), Permissions::of_role(role)),
            None => self.by_role.remove(name),
        };
    }

    fn refresh_all(&mut self) {
        let merge = |(name, role): (&String, &Vec<_>)| (name.clone(), Permissions::of_role(role));
        self.by_role = self.roles.iter().map(merge).collect();
        self.by_user.clear();
        for name in self.users.keys().cloned().collect::<Vec<_>>() {
            self.refresh(&name);
        }
    }

    fn enabled_row(&self) -> Write {
        let value = Some(Bytes::from_static(if self.enabled { &[1] } else { &[0] }));
        Write { table: Table::Auth, key: Bytes::from_static(ROW_ENABLED), value }
    }

    /// Returns the write that stores the user `name`, or deletes its row if the user is gone.
    fn user_row(&self, name: &str) -> Write {
        let key = Bytes::copy_from_slice(name.as_bytes());
        let stored = self.users.get(name).map(|user| authpb::User {
            name: key.clone(),
            password: user.password.0.clone(),
            roles: user.roles.iter().cloned().collect(),
            options: Some(authpb::UserAddOptions { no_password: user.no_password }),
        });
        let value = stored.map(|stored| stored.encode_to_vec().into());
        Write { table: Table::AuthUsers, key, value }
    }

    /// Returns the write that stores the role `name`, or deletes its row if the role is gone.
    fn role_row(&self, name: &str) -> Write {
        let key = Bytes::copy_from_slice(name.as_bytes());
        let stored = self.roles.get(name).map(|permissions| authpb::Role {
            name: key.clone(),
            key_permission: permissions.iter().map(Permission::to_wire).collect(),
        });
        let value = stored.map(|stored| stored.encode_to_vec().into());
        Write { table: Table::AuthRoles, key, value }
    }

    /// Asserts the invariants, for tests and simulation.
    pub fn check(&self) {
        assert!(self.revision >= FIRST_REVISION, "auth revision {}", self.revision);
        let root = self.users.get(ROOT).is_some_and(|user| user.roles.contains(ROOT));
        assert!(root || !self.enabled, "authentication is on and nobody is root");
        for (name, user) in &self.users {
            assert!(!name.is_empty(), "a user has no name");
            for role in &user.roles {
                assert!(role == ROOT || self.roles.contains_key(role), "{name} has lost {role}");
            }
        }
        for (name, permissions) in &self.roles {
            let sorted = permissions.is_sorted_by_key(|permission| permission.range.start());
            assert!(sorted, "the permissions of {name} are out of order");
        }
        let mut fresh = self.clone();
        fresh.refresh_all();
        assert_eq!(fresh.by_user, self.by_user, "permissions do not follow from users and roles");
    }
}

fn name(key: &Bytes) -> Option<String> {
    String::from_utf8(key.to_vec()).ok().filter(|name| !name.is_empty())
}
