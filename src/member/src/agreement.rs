//! The settings that must be equal on all members, and how those of the peers differ.
//! `mainstay_stats::SHARED_SETTINGS` lists them.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use mainstay_runtime::Instant;
use mainstay_types::NodeId;

/// Values by the name of their flag.
pub type Values = BTreeMap<String, String>;

/// Marks a value as a hash, which only peers get to see, because it may be the hash of a secret.
pub const FINGERPRINT: char = '#';

/// The flag for the store's quota. Its value is a number of bytes, or -1 for no limit.
pub const QUOTA: &str = "quota-backend-bytes";

/// What one member has reported.
pub(crate) struct Reported {
    /// Not unique: several members may be called `default`.
    pub name: String,
    pub is_arbiter: bool,
    pub values: Values,
}

/// A member whose quota is large enough.
pub(crate) struct Room {
    pub name: String,
    pub quota: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// Which members have which value, such as `m1 and m2: true; m3: false`. It has no comma or
    /// backslash, because the readers of metrics skip labels with those.
    pub values: String,
    pub since: Instant,
}

#[derive(Default)]
pub struct Agreement(Mutex<State>);

#[derive(Default)]
struct State {
    own: Values,
    /// What the members have reported last.
    members: BTreeMap<NodeId, Reported>,
    /// By the name of the flag.
    differences: BTreeMap<String, Difference>,
    /// Why the member serves no clients, if a setting is the reason.
    obstacle: Option<String>,
}

impl Agreement {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("a panic with this lock held ends the process")
    }

    pub fn set(&self, flag: &str, value: String) {
        self.state().own.insert(flag.to_owned(), value);
    }

    pub fn own(&self) -> Values {
        self.state().own.clone()
    }

    pub fn differences(&self) -> BTreeMap<String, Difference> {
        self.state().differences.clone()
    }

    pub fn obstacle(&self) -> Option<String> {
        self.state().obstacle.clone()
    }

    pub(crate) fn set_obstacle(&self, obstacle: Option<String>) {
        self.state().obstacle = obstacle;
    }

    /// Returns what `member` has reported last.
    pub(crate) fn last_of(&self, member: NodeId) -> Option<Values> {
        self.state().members.get(&member).map(|it| it.values.clone())
    }

    /// Returns `true` if another member has reported its settings.
    pub(crate) fn knows_a_peer(&self) -> bool {
        self.state().members.len() > 1
    }

    /// Returns a member whose quota allows a store of `bytes`. An arbiter does not count, because
    /// clients are not sent to it.
    pub(crate) fn room_for(&self, bytes: u64) -> Option<Room> {
        self.state().members.values().filter(|it| !it.is_arbiter).find_map(|member| {
            let quota = member.values.get(QUOTA)?;
            let fits = quota.parse().ok().is_none_or(|quota: u64| bytes < quota);
            fits.then(|| Room { name: member.name.clone(), quota: quota.clone() })
        })
    }

    /// Compares the settings of `reports`, which include this member's. A member of an older
    /// release does not count for the settings that it does not report.
    pub(crate) fn compare(&self, reports: BTreeMap<NodeId, Reported>, now: Instant) {
        let State { own, members, differences, .. } = &mut *self.state();
        *members = reports;
        for flag in own.keys() {
            let Some(values) = describe(flag, members) else {
                differences.remove(flag);
                continue;
            };
            let since = differences.get(flag).map_or(now, |it| it.since);
            differences.insert(flag.clone(), Difference { values, since });
        }
    }
}

/// Returns [`Difference::values`], or `None` if the members agree on `flag`.
fn describe(flag: &str, members: &BTreeMap<NodeId, Reported>) -> Option<String> {
    let mut by_name = Vec::from_iter(members.values());
    by_name.sort_by_key(|it| &it.name);
    let mut names_by_value: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for member in by_name {
        if let Some(value) = member.values.get(flag) {
            names_by_value.entry(value).or_default().push(&member.name);
        }
    }
    if names_by_value.len() < 2 {
        return None;
    }

    let mut groups = Vec::from_iter(names_by_value);
    groups.sort_by_key(|(_, names)| names[0]);
    let mut parts = Vec::new();
    for (number, (value, names)) in (1..).zip(groups) {
        let shown =
            if value.starts_with(FINGERPRINT) { &format!("variant {number}") } else { value };
        parts.push(format!("{}: {shown}", names.join(" and ")));
    }
    Some(parts.join("; ").replace([',', '\\', '"'], "_"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn members(values: [Option<&str>; 3]) -> BTreeMap<NodeId, Reported> {
        let mut members = BTreeMap::new();
        for (id, value) in (1..).zip(values) {
            let values = Values::from_iter(value.map(|it| (QUOTA.to_owned(), it.to_owned())));
            let reported = Reported { name: format!("m{id}"), is_arbiter: false, values };
            members.insert(NodeId(id), reported);
        }
        members
    }

    #[test]
    fn members_with_the_same_name_are_compared() {
        let mut members = members([Some("8"), Some("2"), None]);
        for member in members.values_mut() {
            member.name = "default".to_owned();
        }
        assert_eq!(describe(QUOTA, &members).as_deref(), Some("default: 2; default: 8"));
    }

    #[test]
    fn the_quota_of_an_arbiter_is_no_room() {
        let room = |is_arbiter| {
            let mut members = members([Some("2"), Some("2"), Some("8")]);
            members.get_mut(&NodeId(3)).expect("there are three").is_arbiter = is_arbiter;
            let agreement = Agreement::default();
            agreement.compare(members, Instant(Duration::ZERO));
            agreement.room_for(5).map(|it| it.name)
        };
        assert_eq!(room(false).as_deref(), Some("m3"));
        assert_eq!(room(true), None);
    }

    #[test]
    fn a_difference_names_the_members_and_hides_fingerprints() {
        let text = |values| describe(QUOTA, &members(values));
        assert_eq!(text([Some("8"), Some("2"), Some("8")]).as_deref(), Some("m1 and m3: 8; m2: 2"));
        assert_eq!(text([Some("8"), None, Some("8")]), None);
        assert_eq!(
            text([Some("#f"), Some("simple"), Some("#a")]).as_deref(),
            Some("m1: variant 1; m2: simple; m3: variant 3")
        );
    }

    #[test]
    fn a_difference_lasts_from_its_beginning_until_all_agree() {
        let agreement = Agreement::default();
        agreement.set(QUOTA, "new".to_owned());
        let since = |second, values| {
            agreement.compare(members(values), Instant(Duration::from_secs(second)));
            agreement.differences().get(QUOTA).map(|it| it.since.0.as_secs())
        };
        assert_eq!(since(1, [Some("new"), Some("old"), Some("old")]), Some(1));
        assert_eq!(since(2, [Some("new"), Some("new"), Some("old")]), Some(1));
        assert_eq!(since(3, [Some("new"), Some("new"), Some("new")]), None);
    }
}
