//! Checks the users' recorded requests against the permissions that were in force.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;

use super::{AREAS, Act, ActionKind, Areas, Notes, Window, auth_admin};
use crate::invariants::Violation;
use crate::runtime::time::{sleep, within};
use crate::world::endpoint::Endpoint;

/// The timeout for each attempt.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Attempts per request, 200 ms apart, once all faults have been healed.
const ATTEMPTS: u32 = 5;

/// Returns the first act that should have been denied. `written` maps each key in the final store
/// to its `mod_revision`. Acts outside all windows are not judged.
pub fn judge(notes: &Notes, written: &BTreeMap<String, i64>) -> Option<Violation> {
    notes.acts.iter().find_map(|act| {
        let window = notes.windows.iter().find(|window| takes_effect_in(act, window, written))?;
        judge_act(act, window)
    })
}

/// Returns `true` if `act` definitely took effect under the permissions of `window`.
fn takes_effect_in(act: &Act, window: &Window, written: &BTreeMap<String, i64>) -> bool {
    let (begin, end) = window.revisions;
    match &act.kind {
        ActionKind::Write(key) => written.get(key).is_some_and(|at| (begin..end).contains(at)),
        ActionKind::Read(revision) => (begin..end).contains(revision),
        // The member had applied the opening marker, and the admin had not sent the next change
        // yet.
        ActionKind::Event(revision, arrived) => *revision > begin && *arrived < window.until,
    }
}

fn judge_act(act: &Act, window: &Window) -> Option<Violation> {
    let permissions = window.permissions.get(act.user).copied().unwrap_or_default();
    let signed_out = window.signed_out.get(act.user);
    let broken = |checker: &str| {
        let text =
            format!("{act:?} with {permissions:?}, signed out at {signed_out:?}: {window:?}");
        Some(Violation::new(checker, text))
    };
    let within = |permitted: Areas| act.areas & !permitted == 0;
    match act.kind {
        ActionKind::Event(..) if !within(permissions.read) => broken("permitted-watch"),
        // An open watch outlives its token, so the token checks below don't apply.
        ActionKind::Event(..) => None,
        ActionKind::Write(_) if !within(permissions.write) => broken("permitted-write"),
        ActionKind::Read(_) if !within(permissions.read) => broken("permitted-read"),
        _ if signed_out.is_some_and(|at| act.authenticated < *at) => broken("token-ends"),
        _ if act.expired => broken("token-expires"),
        _ => None,
    }
}

/// Checks that all members agree on users and roles, then reads the users' keys and calls
/// [`judge`]. The cluster must be healed and have authentication disabled.
pub async fn verdict(
    endpoint: &mut Endpoint,
    members: &[String],
    notes: &Notes,
) -> Option<Violation> {
    let mut texts = BTreeMap::new();
    for member in members {
        let text = retry(
            async |endpoint: &mut Endpoint| auth_admin::describe(endpoint, member).await,
            endpoint,
        );
        match text.await {
            Ok(text) => drop(texts.insert(member, text)),
            Err(text) => {
                let text = format!("{member} does not show its users: {text}");
                return Some(Violation::new("liveness", text));
            }
        }
    }
    let first = texts.values().next();
    if texts.values().any(|text| Some(text) != first) {
        return Some(Violation::new("equal-users", format!("{texts:#?}")));
    }
    let member = members.first()?;
    let all = retry(
        async |endpoint: &mut Endpoint| {
            let [first, .., end] = AREAS;
            let range =
                pb::RangeRequest { key: first.into(), range_end: end.into(), ..Default::default() };
            let response = endpoint.kv(member).range(range).await;
            response
                .map(|response| response.into_inner().kvs)
                .map_err(|status| status.message().to_owned())
        },
        endpoint,
    );
    match all.await {
        Ok(kvs) => {
            let written = kvs
                .into_iter()
                .map(|kv| (String::from_utf8_lossy(&kv.key).into_owned(), kv.mod_revision));
            judge(notes, &written.collect())
        }
        Err(text) => Some(Violation::new("liveness", format!("{member} returns no keys: {text}"))),
    }
}

async fn retry<T>(
    ask: impl AsyncFn(&mut Endpoint) -> Result<T, String>,
    endpoint: &mut Endpoint,
) -> Result<T, String> {
    let mut last = String::new();
    for _ in 0..ATTEMPTS {
        match within(TIMEOUT, ask(endpoint)).await {
            Some(Ok(response)) => return Ok(response),
            Some(Err(text)) => last = text,
            None => "no response in time".clone_into(&mut last),
        }
        sleep(Duration::from_millis(200)).await;
    }
    Err(last)
}

#[cfg(test)]
mod tests {
    use super::super::Permissions;
    use super::*;

    const AT: fn(u64) -> Duration = Duration::from_secs;

    fn found(authenticated: u64, areas: u8, kind: ActionKind) -> Option<String> {
        judged(Act { user: "ann", authenticated: AT(authenticated), expired: false, areas, kind })
    }

    fn judged(act: Act) -> Option<String> {
        let window = Window {
            revisions: (10, 20),
            until: AT(9),
            permissions: [("ann".to_owned(), Permissions { read: 0b01, write: 0b10 })].into(),
            signed_out: [("ann".to_owned(), AT(5))].into(),
        };
        let notes = Notes { acts: vec![act], windows: vec![window], ..Notes::default() };
        let written = [("in".to_owned(), 15), ("after".to_owned(), 20)].into();
        judge(&notes, &written).map(|violation| violation.checker)
    }

    #[test]
    fn acts_are_judged_by_the_window_in_which_they_took_effect() {
        let write = |key: &str| ActionKind::Write(key.to_owned());
        let broken = |checker: &str| Some(checker.to_owned());
        assert_eq!(found(6, 0b10, write("in")), None);
        assert_eq!(found(6, 0b01, write("in")), broken("permitted-write"));
        assert_eq!(found(6, 0b01, write("after")), None);
        assert_eq!(found(6, 0b01, write("never")), None);
        assert_eq!(found(4, 0b10, write("in")), broken("token-ends"));
        assert_eq!(found(6, 0b01, ActionKind::Read(10)), None);
        assert_eq!(found(6, 0b11, ActionKind::Read(10)), broken("permitted-read"));
        assert_eq!(found(6, 0b11, ActionKind::Read(9)), None);
        assert_eq!(found(4, 0b01, ActionKind::Read(19)), broken("token-ends"));
        assert_eq!(found(4, 0b01, ActionKind::Event(11, AT(8))), None);
        assert_eq!(found(6, 0b10, ActionKind::Event(11, AT(8))), broken("permitted-watch"));
        assert_eq!(found(6, 0b10, ActionKind::Event(11, AT(9))), None);
        assert_eq!(found(6, 0b10, ActionKind::Event(10, AT(8))), None);
    }

    #[test]
    fn an_expired_token_that_works_is_seen_while_authentication_is_surely_on() {
        let read = |revision| {
            let kind = ActionKind::Read(revision);
            judged(Act { user: "ann", authenticated: AT(6), expired: true, areas: 0b01, kind })
        };
        assert_eq!(read(15), Some("token-expires".to_owned()));
        assert_eq!(read(20), None);
    }
}
