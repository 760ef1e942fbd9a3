//! The settings that must be equal on all members, and how those of the peers differ.
//! `mainstay_metrics::stats::SHARED_SETTINGS` lists them.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use mainstay_runtime::Instant;

/// Values by the name of their flag.
pub type Values = BTreeMap<String, String>;

/// Begins a value that is a hash. Only peers get to see it, because it may be that of a secret.
pub const FINGERPRINT: char = '#';

/// The flag for the store's quota. Its value is a number of bytes, or -1 for no limit.
pub const QUOTA: &str = "quota-backend-bytes";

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
    /// What the members have reported last, by their names.
    members: BTreeMap<String, Values>,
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

    /// Returns what the member with this `name` has reported last.
    pub(crate) fn last_of(&self, name: &str) -> Option<Values> {
        self.state().members.get(name).cloned()
    }

    /// Returns `true` if another member has reported its settings.
    pub(crate) fn knows_a_peer(&self) -> bool {
        self.state().members.len() > 1
    }

    /// Returns a member whose quota allows a store of `bytes`.
    pub(crate) fn room_for(&self, bytes: u64) -> Option<Room> {
        self.state().members.iter().find_map(|(name, values)| {
            let quota = values.get(QUOTA)?;
            let fits = quota.parse().ok().is_none_or(|quota: u64| bytes < quota);
            fits.then(|| Room { name: name.clone(), quota: quota.clone() })
        })
    }

    /// Compares the settings of `members`, which are listed by name and include this one. A member
    /// of an older release does not count for the settings that it does not report.
    pub(crate) fn compare(&self, members: &BTreeMap<String, Values>, now: Instant) {
        let State { own, members: reported, differences, .. } = &mut *self.state();
        reported.clone_from(members);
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
fn describe(flag: &str, members: &BTreeMap<String, Values>) -> Option<String> {
    let mut names_by_value: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, values) in members {
        if let Some(value) = values.get(flag) {
            names_by_value.entry(value).or_default().push(name);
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

    fn members(values: [Option<&str>; 3]) -> BTreeMap<String, Values> {
        let settings = |value: Option<&str>| value.map(|it| ("flag".to_owned(), it.to_owned()));
        let named = (1..).zip(values);
        named.map(|(n, it)| (format!("m{n}"), settings(it).into_iter().collect())).collect()
    }

    #[test]
    fn a_difference_names_the_members_and_hides_fingerprints() {
        let text = |values| describe("flag", &members(values));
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
        agreement.set("flag", "new".to_owned());
        let since = |second, values| {
            agreement.compare(&members(values), Instant(Duration::from_secs(second)));
            agreement.differences().get("flag").map(|it| it.since.0.as_secs())
        };
        assert_eq!(since(1, [Some("new"), Some("old"), Some("old")]), Some(1));
        assert_eq!(since(2, [Some("new"), Some("new"), Some("old")]), Some(1));
        assert_eq!(since(3, [Some("new"), Some("new"), Some("new")]), None);
    }
}
