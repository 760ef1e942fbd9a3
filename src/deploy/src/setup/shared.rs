//! Keeps `settings.yaml`, the one place for the settings that all members share.
//!
//! Operators also edit the members' own files, so this is a three-way merge with the state of the
//! last run. An edit of `settings.yaml` goes to all members. Otherwise, a setting that all members
//! have goes into `settings.yaml`, and from there to each new member.

use std::collections::BTreeMap;

/// The YAML text of each top-level setting, by its key.
pub(super) type Entries = BTreeMap<String, String>;

/// The new text of each setting that has changed, or `None` if it was removed.
pub(super) type Changes = BTreeMap<String, Option<String>>;

pub(super) const HEADER: &str =
    "# The settings of all members. After an edit, run `mainstayctl setup` in this directory.\n";

pub(super) const PLAIN_FORM: &str =
    "each setting must begin a line, once and without quotes, and no `---` or `...` may follow";

/// Returns `true` for a setting that belongs to one member, or that must act only once.
pub(super) fn is_own(key: &str) -> bool {
    const OWN: [&str; 9] = [
        "name",
        "arbiter",
        "at",
        "join",
        "founder",
        "read-replica",
        "failure-domain",
        "force-new-cluster",
        "peer-cert-names-member",
    ];
    OWN.contains(&key)
        || ["initial-cluster", "from-"].iter().any(|it| key.starts_with(it))
        || ["-dir", "-urls", "-transport-security"].iter().any(|it| key.ends_with(it))
}

/// Returns the key of the setting that begins in this line, if one does. It is in lower case,
/// because the server ignores the case.
fn key_of(line: &str) -> Option<String> {
    let (key, _) = line.split_once(':').filter(|_| line.starts_with(char::is_alphabetic))?;
    Some(key.trim_end().to_lowercase())
}

/// Returns each line with the key of its setting. Comments and blank lines have none, and neither
/// have a merge key and a quoted key, which are never edited.
fn lines_with_keys(text: &str) -> Vec<(Option<String>, &str)> {
    let mut key = None;
    let mut lines = Vec::new();
    for line in text.lines() {
        key = if line.starts_with(['<', '"', '\'']) { None } else { key_of(line).or(key) };
        let is_filler = line.trim().is_empty() || line.starts_with('#');
        lines.push((if is_filler { None } else { key.clone() }, line));
    }
    lines
}

pub(super) fn entries(text: &str) -> Entries {
    let mut entries = Entries::new();
    for (key, line) in lines_with_keys(text) {
        if let Some(key) = key {
            *entries.entry(key).or_default() += &format!("{line}\n");
        }
    }
    entries
}

/// Returns `true` if the server sees each of the [`entries`] in `text`, and would see one that is
/// appended. That is not so for JSON, or after a line `---` or `...`.
pub(super) fn is_editable(text: &str) -> bool {
    let longer = format!("{text}\nappended: 1");
    let seen = mainstay_config::top_level_keys(&longer).unwrap_or_default();
    entries(&longer).keys().all(|key| seen.iter().any(|it| it.eq_ignore_ascii_case(key)))
}

pub(super) fn changes(before: &Entries, after: &Entries) -> Changes {
    let keys = before.keys().chain(after.keys());
    let changed = keys.filter(|key| before.get(*key) != after.get(*key));
    changed.map(|key| (key.clone(), after.get(key).cloned())).collect()
}

/// Returns `text` with these changes. All other lines stay as they are.
pub(super) fn edited(text: &str, changes: &Changes) -> String {
    let mut unused = changes.clone();
    let mut result = String::new();
    for (key, line) in lines_with_keys(text) {
        match key.filter(|key| changes.contains_key(key)) {
            Some(key) => result += &unused.remove(&key).flatten().unwrap_or_default(),
            None => result += &format!("{line}\n"),
        }
    }
    result.extend(unused.into_values().flatten());
    result
}

/// Returns `text` with these `entries` added or replaced.
pub(super) fn with(text: &str, entries: &Entries) -> String {
    edited(text, &changes(&Entries::new(), entries))
}

/// Returns `last` with each setting on which the files of all `members` now agree, and without
/// those that none of them has any more.
pub(super) fn adopted(last: &Entries, members: &[Entries]) -> Entries {
    let mut shared = last.clone();
    let Some(first) = members.first() else { return shared };
    shared.retain(|key, _| members.iter().any(|it| it.contains_key(key)));
    for (key, text) in first {
        if !is_own(key) && members.iter().all(|it| it.get(key) == Some(text)) {
            shared.insert(key.clone(), text.clone());
        }
    }
    shared
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_keeps_the_other_lines() {
        let text = "a: 1\nlist:\n- x\n\n# why\nb:\n  c: 2\n";
        let changes = changes(&entries(text), &entries("list: [y]\nb:\n  c: 2\nd: 3"));
        assert_eq!(edited(text, &changes), "list: [y]\n\n# why\nb:\n  c: 2\nd: 3\n");
    }

    #[test]
    fn an_edit_finds_a_key_in_any_case_and_spares_a_merge_key() {
        assert_eq!(with("Ab: 1\n<<: *c\n", &entries("ab: 2")), "ab: 2\n<<: *c\n");
    }

    #[test]
    fn a_file_is_not_edited_if_the_server_would_miss_the_edit() {
        for text in ["", "# why", "---\na: 1\nlist:\n- x\n"] {
            assert!(is_editable(text), "{text}");
        }
        for text in ["a: 1\n---\nb: 2", "a: 1\n...\n", r#"{"a": 1}"#] {
            assert!(!is_editable(text), "{text}");
        }
    }

    #[test]
    fn only_what_all_members_share_is_adopted() {
        let members = [
            entries("all: 2\nsome: 1\nmixed: 1\nforce-new-cluster: true"),
            entries("all: 2\nmixed: 5\nforce-new-cluster: true"),
        ];
        let shared = adopted(&entries("all: 1\nmixed: 1\nremoved: 1"), &members);
        assert_eq!(shared, entries("all: 2\nmixed: 1"));
    }
}
