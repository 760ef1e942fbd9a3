//! Simple tokens, which are random letters that stand for a user.
//!
//! A token has the form `m.letters.index`. One from etcd lacks the `m.`. The index is that of the
//! log entry that created the token. Every member learns the token from that entry, so a client may
//! use it on any member. A member that has not applied the entry yet waits for it.
//!
//! Invariants
//! - Tokens exist only in memory. After a restart, clients authenticate again.
//! - A token expires if it is not used for its time to live, measured by this member's clock.
//! - If memory is short, the user with the most tokens loses those that were unused the longest.
//! - A token identifies a user and contains no permissions. Each use of the token looks up the
//!   current permissions.
//! - The table of users alone decides whether a token is revoked ([`Epoch`]). So no thread can see
//!   a new password together with an old token.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_types::Index;

use super::Requester;
use super::table::{Auth, Change};

/// The letters in the random part of a token.
pub const TOKEN_LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";

/// The time between two searches for expired tokens.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// A generation of one user's tokens. Only tokens of the current generation are valid. A new one
/// begins when the user is added or changes password, and when authentication is turned off. It
/// also begins when the table is loaded, because a snapshot may hide any of these changes.
///
/// Epochs are not replicated state, so `==` treats them all as equal.
#[derive(Clone, Debug, Default)]
pub struct Epoch {
    /// Its address identifies the epoch.
    id: Arc<()>,
    /// The auth revision at which it began. `None` until [`Epoch::date`] is called.
    began: Option<u64>,
}

impl PartialEq for Epoch {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Epoch {}

impl Epoch {
    /// Records the auth revision at which this epoch began, unless it is already set.
    pub(super) fn date(&mut self, revision: u64) {
        self.began.get_or_insert(revision);
    }
}

impl Auth {
    /// Tells whether a JWT is revoked: it was issued before its user's current `Epoch` began (for
    /// example, before a password change), or before the user was deleted.
    pub fn has_revoked(&self, token: &Requester) -> bool {
        let began = self.user(&token.user).and_then(|user| user.epoch.began);
        token.revision < began.unwrap_or(self.revision())
    }

    /// Tells whether `user` exists, and `epoch` is still the current generation of the user's
    /// tokens.
    pub(super) fn has_epoch(&self, user: &str, epoch: &Epoch) -> bool {
        self.user(user).is_some_and(|user| Arc::ptr_eq(&user.epoch.id, &epoch.id))
    }
}

/// The tokens that this member knows. All times come from one monotonic clock.
pub struct Tokens {
    ttl: Duration,
    users: BTreeMap<Bytes, Owner>,
    swept: Duration,
    bytes: usize,
}

struct Owner {
    user: String,
    epoch: Epoch,
    until: Duration,
}

impl Owner {
    fn bytes(&self) -> usize {
        256 + self.user.len()
    }
}

impl Tokens {
    /// Creates an empty table. A token expires if it is not used for `ttl`.
    pub fn new(ttl: Duration) -> Self {
        Self { ttl, users: BTreeMap::new(), swept: Duration::ZERO, bytes: 0 }
    }

    /// Stores the new token if `change` is an authentication. Ignores other changes.
    pub fn on(&mut self, change: &Change, now: Duration) {
        if let Change::SignedIn { user, token, epoch } = change {
            self.sweep(now);
            let owner = Owner { user: user.clone(), epoch: epoch.clone(), until: now + self.ttl };
            self.bytes += owner.bytes();
            self.users.insert(token.0.clone(), owner);
        }
    }

    /// Returns the user of `token`, and restarts the token's TTL. Returns `None` if the token is
    /// unknown, has expired, or is revoked according to `auth`.
    pub fn user(&mut self, token: &[u8], auth: &Auth, now: Duration) -> Option<String> {
        self.sweep(now);
        let owner = self.users.get_mut(token).filter(|owner| now < owner.until)?;
        if !auth.has_epoch(&owner.user, &owner.epoch) {
            return None;
        }
        owner.until = now + self.ttl;
        Some(owner.user.clone())
    }

    /// Estimates the memory of the tokens.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// If the tokens take more than `bytes_max`, evicts some until they take at most 7/8 of that,
    /// so that this is rare. In that case, returns the user who had the most tokens.
    pub fn fit(&mut self, bytes_max: usize) -> Option<String> {
        if self.bytes <= bytes_max {
            return None;
        }
        let mut newest_first = Vec::from_iter(&self.users);
        newest_first.sort_by_key(|(_, owner)| Reverse(owner.until));
        // Keep each user's newest token, then each user's second newest, and so on.
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        let mut by_rank: BTreeMap<usize, Vec<Bytes>> = BTreeMap::new();
        for (token, owner) in newest_first {
            let count = counts.entry(&owner.user).or_default();
            by_rank.entry(*count).or_default().push(token.clone());
            *count += 1;
        }
        let (heaviest, _) = counts.into_iter().max_by_key(|(_, count)| *count)?;
        let heaviest = heaviest.to_owned();

        for token in by_rank.into_values().flatten().rev() {
            if self.bytes <= bytes_max - bytes_max / 8 {
                break;
            }
            self.bytes -= self.users.remove(&token).map_or(0, |owner| owner.bytes());
        }
        Some(heaviest)
    }

    /// Deletes expired tokens, so that memory does not grow with every authentication.
    pub fn sweep(&mut self, now: Duration) {
        if now.saturating_sub(self.swept) >= SWEEP_INTERVAL {
            self.swept = now;
            self.users.retain(|_, owner| now < owner.until);
            self.bytes = self.users.values().map(Owner::bytes).sum();
        }
    }
}

/// Returns the index of the entry that created a token, or `None` if the string is not a simple
/// token.
pub fn token_index(token: &[u8]) -> Option<Index> {
    let token = token.strip_prefix(b"m.").unwrap_or(token);
    let (_, index) = std::str::from_utf8(token).ok()?.split_once('.')?;
    let digits = !index.is_empty() && index.bytes().all(|byte| byte.is_ascii_digit());
    if digits { index.parse().ok().map(Index) } else { None }
}

#[cfg(test)]
mod tests {
    use mainstay_command::{AuthOp, Secret};

    use super::*;
    use crate::auth::table::ROOT;

    /// A member with authentication on, and with the users `a` and `b`. Its tokens live for ten
    /// seconds.
    struct Member {
        auth: Auth,
        tokens: Tokens,
    }

    fn add(user: &str) -> AuthOp {
        AuthOp::UserAdd { user: user.into(), password: Secret::default(), no_password: false }
    }

    impl Member {
        fn new() -> Self {
            let tokens = Tokens::new(Duration::from_secs(10));
            let mut member = Self { auth: Auth::default(), tokens };
            let grant = AuthOp::UserGrantRole { user: ROOT.into(), role: ROOT.into() };
            for op in [add("a"), add("b"), add(ROOT), grant, AuthOp::Enable] {
                member.apply(&op);
            }
            member
        }

        /// Changes only the table.
        fn apply(&mut self, op: &AuthOp) -> Vec<Change> {
            let mut changes = Vec::new();
            self.auth.apply(Index(1), op, &mut Vec::new(), &mut changes).expect("it is valid");
            changes
        }

        fn authenticate(&mut self, user: &str, letters: &'static str, seconds: u64) {
            let token = Secret(Bytes::from_static(letters.as_bytes()));
            for change in self.apply(&AuthOp::Authenticate { user: user.into(), token }) {
                self.tokens.on(&change, Duration::from_secs(seconds));
            }
        }

        fn user(&mut self, token: &str, seconds: u64) -> Option<String> {
            self.tokens.user(token.as_bytes(), &self.auth, Duration::from_secs(seconds))
        }
    }

    #[test]
    fn a_user_with_too_many_tokens_loses_only_its_own_unused_ones() {
        let mut member = Member::new();
        member.authenticate("b", "other", 0);
        for letters in ["used", "leaked", "forgotten", "lost"] {
            member.authenticate("a", letters, 1);
        }
        member.user("used.1", 2);
        member.authenticate("a", "new", 3);
        let each = member.tokens.bytes() / 6;
        assert_eq!(member.tokens.fit(6 * each), None);

        assert_eq!(member.tokens.fit(4 * each).as_deref(), Some("a"));
        assert_eq!(member.tokens.bytes(), 3 * each);
        for token in ["other.1", "used.1", "new.1"] {
            assert!(member.user(token, 4).is_some(), "{token}");
        }
    }

    #[test]
    fn a_token_lives_as_long_as_it_is_used() {
        let mut member = Member::new();
        member.authenticate("a", "x", 0);
        assert_eq!(member.user("x.1", 9).as_deref(), Some("a"));
        assert_eq!(member.user("x.1", 18).as_deref(), Some("a"));
        assert_eq!(member.user("x.1", 28), None);
        assert_eq!(member.user("x.1", 18), None, "it is gone for good");
    }

    #[test]
    fn revocation_ends_the_tokens_of_that_user_alone() {
        let change = AuthOp::UserChangePassword { user: "a".into(), password: Secret::default() };
        for ops in [vec![change], vec![AuthOp::UserDelete { user: "a".into() }, add("a")]] {
            let mut member = Member::new();
            member.authenticate("a", "x", 0);
            member.authenticate("a", "y", 0);
            member.authenticate("b", "z", 0);
            for op in &ops {
                member.apply(op);
                assert_eq!(member.user("x.1", 1), None);
                assert_eq!(member.user("y.1", 1), None);
                assert_eq!(member.user("z.1", 1).as_deref(), Some("b"));
            }
            member.apply(&AuthOp::Disable);
            member.apply(&AuthOp::Enable);
            assert_eq!(member.user("z.1", 1), None);
        }
    }

    #[test]
    fn a_signed_token_is_revoked_with_its_epoch() {
        let change = AuthOp::UserChangePassword { user: "a".into(), password: Secret::default() };
        let delete = AuthOp::UserDelete { user: "a".into() };
        for (ops, revoked) in [
            (vec![change], true),
            (vec![delete.clone()], true),
            (vec![delete, add("a")], true),
            (vec![AuthOp::Disable, AuthOp::Enable], true),
            (vec![add("c"), AuthOp::UserDelete { user: "b".into() }], false),
        ] {
            let mut member = Member::new();
            let token = Requester { user: "a".into(), revision: member.auth.revision() };
            assert!(!member.auth.has_revoked(&token));
            for op in &ops {
                member.apply(op);
            }
            assert_eq!(member.auth.has_revoked(&token), revoked, "{ops:?}");
        }
    }

    #[test]
    fn no_token_is_valid_in_the_table_of_a_snapshot() {
        let mut member = Member::new();
        member.authenticate("a", "x", 0);
        member.auth = Member::new().auth;
        assert_eq!(member.user("x.1", 1), None);
    }

    #[test]
    fn an_unused_token_takes_no_memory_for_long() {
        let mut member = Member::new();
        member.authenticate("a", "x", 0);
        member.authenticate("b", "y", 11);
        assert_eq!(member.tokens.users.len(), 1);
    }

    #[test]
    fn a_token_names_its_entry() {
        assert_eq!(token_index(b"abc.17"), Some(Index(17)));
        assert_eq!(token_index(b"m.abc.17"), Some(Index(17)));
        for bad in ["", "abc", "abc.", "abc.x", "abc.+1", "a.1.2", "abc.99999999999999999999"] {
            assert_eq!(token_index(bad.as_bytes()), None, "{bad}");
        }
    }
}
