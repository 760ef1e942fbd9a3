//! Gives a new member the edits that the operator has made in the files of all others, where those
//! name the member and so cannot be in `settings.yaml`.
//!
//! Each edit is translated to the new member's name, host and ports: `wal-dir: /wal/m1` becomes
//! `wal-dir: /wal/m4`. It is inherited if all members give the same result, and otherwise left to
//! the operator.

use std::net::IpAddr;

use mainstay_config::Url;

use super::address::Address;
use super::shared::{self, Changes, Entries};

pub(super) struct Member<'a> {
    pub(super) name: &'a str,
    pub(super) address: &'a Address,
    /// What `setup` would write for it.
    pub(super) fresh: Entries,
    /// What its file has.
    pub(super) actual: Entries,
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct Inheritance {
    pub(super) changes: Changes,
    /// The keys that all others have edited, in a way from which nothing follows for the heir.
    pub(super) unclear: Vec<String>,
}

impl Inheritance {
    /// Considers only the keys for which `is_wanted` holds.
    pub(super) fn of(
        heir: &Member<'_>,
        others: &[Member<'_>],
        is_wanted: impl Fn(&str) -> bool,
    ) -> Self {
        let mut inheritance = Self::default();
        let Some(first) = others.first() else { return inheritance };
        for key in shared::changes(&first.fresh, &first.actual).into_keys() {
            let is_edited = |other: &Member<'_>| other.fresh.get(&key) != other.actual.get(&key);
            if is_role(&key) || !is_wanted(&key) || !others.iter().all(is_edited) {
                continue;
            }
            let literal = |other: &Member<'_>| other.actual.get(&key).cloned();
            let translated = |other: &Member<'_>| other.translated(&key, heir);
            // Equal texts come first, because a member's name may be a word like `data`.
            let equal = if others.len() > 1 { agreed(others, literal) } else { None };
            match equal.or_else(|| agreed(others, translated)) {
                Some(None) => drop(inheritance.changes.insert(key, None)),
                Some(Some(text)) if heir.can_use(&key, &text, others) => {
                    inheritance.changes.insert(key, Some(text));
                }
                _ => inheritance.unclear.push(key),
            }
        }
        inheritance
    }
}

impl Member<'_> {
    /// Returns this member's setting `key` as `heir` would have it.
    fn translated(&self, key: &str, heir: &Member<'_>) -> Option<String> {
        let mut words = vec![
            (self.address.host.clone(), heir.address.host.clone()),
            (self.name.to_owned(), heir.name.to_owned()),
        ];
        for offset in 0..3 {
            let port = |member: &Member<'_>| format!(":{}", member.address.port + offset);
            words.push((port(self), port(heir)));
        }

        let line = |line: &str| {
            let mut fresh = self.fresh_lines(key).zip(heir.fresh_lines(key));
            let unedited = fresh.find(|(own, _)| *own == line).map(|(_, new)| new.to_owned());
            let (key, value) = line.split_at(line.find(": ").unwrap_or(0));
            unedited.unwrap_or_else(|| key.to_owned() + &with_words(value, &words)) + "\n"
        };
        Some(self.actual.get(key)?.lines().map(line).collect())
    }

    fn fresh_lines(&self, key: &str) -> impl Iterator<Item = &str> {
        self.fresh.get(key).into_iter().flat_map(|text| text.lines())
    }

    /// Returns `false` if `text` names something that belongs to one of the `others`.
    fn can_use(&self, key: &str, text: &str, others: &[Member<'_>]) -> bool {
        let is_neighbour = |other: &&Member<'_>| {
            other.name != self.name
                && (other.address.has_host_of(self.address) || self.address.is_loopback())
        };
        let mut neighbours = others.iter().filter(is_neighbour);
        let is_taken = neighbours.any(|it| it.actual.get(key).is_some_and(|it| it == text));
        let (_, value) = text.split_once(':').unwrap_or_default();
        if key.ends_with("-urls") {
            let mut urls = value.trim().trim_matches(['"', '\'']).split(',');
            !is_taken && urls.all(|url| Url::parse(url).is_ok_and(|url| self.has_host(url.host())))
        } else if key.ends_with("-transport-security") {
            // We cannot issue a certificate from the operator's own CA.
            let mut own =
                text.lines().filter(|it| it.contains("cert-file") || it.contains("key-file"));
            own.all(|line| self.fresh_lines(key).any(|fresh| fresh == line))
        } else {
            key != "failure-domain" && !(is_taken && key.ends_with("-dir"))
        }
    }

    fn has_host(&self, host: &str) -> bool {
        let is_everywhere = |ip: IpAddr| ip.is_unspecified() || ip.is_loopback();
        host == self.address.host || host == "localhost" || host.parse().is_ok_and(is_everywhere)
    }
}

/// Returns `true` for a setting that says what a member is or how it begins.
fn is_role(key: &str) -> bool {
    let is_inheritable =
        ["-dir", "-urls", "-transport-security"].iter().any(|it| key.ends_with(it))
            || ["failure-domain", "initial-cluster-token", "peer-cert-names-member"].contains(&key);
    shared::is_own(key) && !is_inheritable
}

/// Returns the result of `text` if it is the same for all `members`.
fn agreed<T: PartialEq>(members: &[Member<'_>], text: impl Fn(&Member<'_>) -> T) -> Option<T> {
    let first = text(members.first()?);
    members.iter().all(|member| text(member) == first).then_some(first)
}

/// Replaces the first of each pair in `words` with the second, but not within a longer word.
fn with_words(text: &str, words: &[(String, String)]) -> String {
    let mut result = String::new();
    let mut rest = text;
    while let Some(next) = rest.chars().next() {
        let is_within = next.is_alphanumeric() && result.ends_with(char::is_alphanumeric);
        let found = words.iter().find_map(|(old, new)| {
            let after = rest.strip_prefix(old.as_str())?;
            (!is_within && !after.starts_with(char::is_alphanumeric)).then_some((new, after))
        });
        if let Some((new, after)) = found {
            result.push_str(new);
            rest = after;
        } else {
            result.push(next);
            rest = &rest[next.len_utf8()..];
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what m9 inherits from m1, m2 and so on, which have one of the `files` each, or
    /// `None` if that is unclear. `address` is their address, with `N` for the number.
    fn inherited(address: &str, files: &[&str]) -> Option<String> {
        let at = |n: usize| Address::parse(&address.replace('N', &n.to_string())).unwrap();
        let places = Vec::from_iter((1..10).map(|n| (format!("m{n}"), at(n))));
        let member = |n: usize, file| Member {
            name: &places[n - 1].0,
            address: &places[n - 1].1,
            fresh: Entries::new(),
            actual: shared::entries(file),
        };
        let others = Vec::from_iter((1..).zip(files).map(|(n, file)| member(n, file)));
        let Inheritance { changes, unclear } = Inheritance::of(&member(9, ""), &others, |_| true);
        unclear.is_empty().then(|| shared::edited("", &changes).trim_end().to_owned())
    }

    #[test]
    fn an_edit_of_all_members_is_translated() {
        for (address, edit) in [
            ("192.0.2.N", "listen-metrics-urls: http://0.0.0.0:2381"),
            ("192.0.2.N", "listen-metrics-urls: http://192.0.2.N:9000,http://localhost:2381"),
            ("192.0.2.N", "data-dir: /mnt/m10/data"),
            ("192.0.2.N", "client-transport-security:\n  allowed-cn: [a]"),
            ("localhost:N000", "listen-metrics-urls: http://0.0.0.0:N002"),
            ("localhost:N000", "audit-log: /log/mN.audit"),
        ] {
            let of = |n: &str| edit.replace('N', n);
            assert_eq!(inherited(address, &[&of("1"), &of("2")]), Some(of("9")));
            assert_eq!(inherited(address, &[&of("1")]), Some(of("9")));
        }
    }

    #[test]
    fn what_belongs_to_another_member_is_left_to_the_operator() {
        for (address, files) in [
            ("192.0.2.N", &["wal-dir: /a", "wal-dir: /b"][..]),
            ("192.0.2.N", &["listen-client-urls: https://198.51.100.7:2379"]),
            ("192.0.2.N", &["failure-domain: a"]),
            ("192.0.2.N", &["peer-transport-security:\n  cert-file: /own.crt"]),
            ("localhost:N000", &["wal-dir: /wal"]),
            ("localhost:N000", &["listen-metrics-urls: http://0.0.0.0:7777"]),
        ] {
            assert_eq!(inherited(address, files), None, "{files:?}");
        }
    }

    #[test]
    fn a_role_and_an_edit_of_some_members_are_not_inherited() {
        let files = ["force-new-cluster: true\nwal-dir: /a", "force-new-cluster: true"];
        assert_eq!(inherited("192.0.2.N", &files).as_deref(), Some(""));
    }
}
