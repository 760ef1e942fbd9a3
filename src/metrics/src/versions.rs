//! Counts client requests by the API version in their header.
//!
//! A client can write anything into the header. So only the first few versions get counters of
//! their own, and all others are counted together. Finding a counter needs no lock, because there
//! are only one or two versions in practice.

use std::sync::OnceLock;

use super::{Counter, Streams};

/// The maximum number of versions with their own counters.
const VERSIONS_MAX: usize = 16;

/// The maximum length of a version that gets its own counters.
const VERSION_BYTES_MAX: usize = 32;

/// The version of clients that send none.
const UNKNOWN: &str = "unknown";

/// The label for all versions without their own counters.
const OTHERS: &str = "other";

#[derive(Debug)]
struct Version {
    text: Box<str>,
    requests: ByCallType,
}

#[derive(Debug, Default)]
struct ByCallType {
    unary: Counter,
    stream: Counter,
}

impl ByCallType {
    fn of(&self, streams: Streams) -> &Counter {
        if streams == Streams::Unary { &self.unary } else { &self.stream }
    }

    fn read<'a>(&self, version: &'a str) -> [VersionCount<'a>; 2] {
        [
            VersionCount { call_type: "unary", version, requests: self.unary.get() },
            VersionCount { call_type: "stream", version, requests: self.stream.get() },
        ]
    }
}

#[derive(Debug)]
pub struct VersionCount<'a> {
    /// `unary` or `stream`.
    pub call_type: &'static str,
    pub version: &'a str,
    pub requests: u64,
}

#[derive(Debug, Default)]
pub struct Versions {
    known: [OnceLock<Version>; VERSIONS_MAX],
    others: ByCallType,
}

impl Versions {
    /// Counts a request. `version` is its API version header, if it has one. A request whose header
    /// is not UTF-8 is not counted, because it is rejected.
    pub fn count(&self, streams: Streams, version: Option<&[u8]>) {
        let Ok(version) = version.map_or(Ok(UNKNOWN), std::str::from_utf8) else { return };
        if version.len() <= VERSION_BYTES_MAX {
            let new = || Version { text: version.into(), requests: Default::default() };
            // Find this version's slot, or claim the first free one. Compare even after
            // `get_or_init`, because another thread may have claimed that slot for a different
            // version.
            let mut known = self.known.iter().map(|place| place.get_or_init(new));
            if let Some(known) = known.find(|known| &*known.text == version) {
                known.requests.of(streams).inc();
                return;
            }
        }
        self.others.of(streams).inc();
    }

    /// Returns the counters that are not zero.
    pub fn read(&self) -> impl Iterator<Item = VersionCount<'_>> {
        let known = self.known.iter().filter_map(OnceLock::get);
        let known = known.flat_map(|version| version.requests.read(&version.text));
        known.chain(self.others.read(OTHERS)).filter(|count| count.requests > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(count: VersionCount<'_>) -> (&str, &str, u64) {
        (count.call_type, count.version, count.requests)
    }

    #[test]
    fn requests_are_counted_by_version_and_kind() {
        let versions = Versions::default();
        versions.count(Streams::Unary, Some(b"3.7"));
        versions.count(Streams::Both, Some(b"3.7"));
        versions.count(Streams::Server, Some(b"3.7"));
        versions.count(Streams::Unary, None);
        versions.count(Streams::Unary, Some(b"\xff"));
        let counted: Vec<_> = versions.read().map(row).collect();
        assert_eq!(counted, [("unary", "3.7", 1), ("stream", "3.7", 2), ("unary", "unknown", 1)]);
    }

    #[test]
    fn a_client_cannot_make_counters_without_end() {
        let versions = Versions::default();
        for n in 0..1000 {
            versions.count(Streams::Unary, Some(format!("v{n}").as_bytes()));
        }
        versions.count(Streams::Unary, Some(&[b'x'; VERSION_BYTES_MAX + 1]));
        assert_eq!(versions.read().count(), VERSIONS_MAX + 1);
        let others = versions.read().find(|count| count.version == OTHERS).map(row);
        assert_eq!(others, Some(("unary", OTHERS, 1001 - VERSIONS_MAX as u64)));
    }
}
