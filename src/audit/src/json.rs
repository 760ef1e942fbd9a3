//! Builds the JSON of audit lines. Fields keep their order, and parts can be formatted in advance.

use std::fmt::Display;
use std::io::Write as _;
use std::time::Duration;

use mainstay_command::{KeyRange, RangeEnd};
use mainstay_runtime::timestamp;

/// Longer names and messages are cut, because a client without a login can choose them.
const TEXT_BYTES_MAX: usize = 1024;

/// The limit for the texts and the key in the short form of a line.
const SHORT_BYTES_MAX: usize = 128;

/// Longer keys are cut, because one watch could otherwise fill the queue.
const KEY_BYTES_MAX: usize = 2048;

/// Some fields of a JSON object, each with a comma in front.
#[derive(Clone, Default)]
pub struct Fields(Vec<u8>);

impl Fields {
    pub fn with_capacity(bytes: usize) -> Self {
        Self(Vec::with_capacity(bytes))
    }

    fn raw(mut self, parts: &[&str]) -> Self {
        parts.iter().for_each(|it| self.0.extend_from_slice(it.as_bytes()));
        self
    }

    fn whole_text(self, name: &str, value: &str) -> Self {
        let mut this = self.raw(&[",\"", name, "\":"]);
        serde_json::to_writer(&mut this.0, value).expect("a vector takes all bytes");
        this
    }

    /// Adds a string, unless it is empty.
    #[must_use]
    pub fn text(self, name: &str, value: &str) -> Self {
        self.text_within(name, value, TEXT_BYTES_MAX)
    }

    pub(super) fn short_text(self, name: &str, value: &str) -> Self {
        self.text_within(name, value, SHORT_BYTES_MAX)
    }

    fn text_within(self, name: &str, value: &str, bytes_max: usize) -> Self {
        // Cut at the last character boundary within the limit.
        let mut ends = (1..=value.len().min(bytes_max)).rev();
        match ends.find_map(|end| value.get(..end)) {
            Some(value) => self.whole_text(name, value),
            None => self,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Adds a number or a boolean.
    #[must_use]
    pub fn number(self, name: &str, value: impl Display) -> Self {
        let mut this = self.raw(&[",\"", name, "\":"]);
        write!(this.0, "{value}").expect("it is a vector");
        this
    }

    /// Adds the id of a member or a lease as etcdctl prints it, unless it is 0.
    #[must_use]
    pub fn id(self, name: &str, id: u64) -> Self {
        if id == 0 { self } else { self.text(name, &format!("{id:x}")) }
    }

    pub(super) fn and(mut self, more: &Self) -> Self {
        self.0.extend_from_slice(&more.0);
        self
    }

    /// Adds the array `keys`, unless it is empty.
    pub(super) fn keys(self, keys: &[Access]) -> Self {
        self.keys_within(keys, KEY_BYTES_MAX)
    }

    /// Like [`Fields::keys`], with only the beginning of the first element.
    pub(super) fn first_key(self, keys: &[Access]) -> Self {
        self.keys_within(&keys[..keys.len().min(1)], SHORT_BYTES_MAX)
    }

    fn keys_within(mut self, keys: &[Access], bytes_max: usize) -> Self {
        if keys.is_empty() {
            return self;
        }

        let mut before = ",\"keys\":[";
        for Access { op, range } in keys {
            self = self.raw(&[before, "{\"op\":\"", op, "\""]);
            self = match range {
                KeyRange::One(key) => self.key("key", key, bytes_max),
                KeyRange::Span { start, end: RangeEnd::Open } => {
                    self.key("key", start, bytes_max).key("end", b"", bytes_max)
                }
                KeyRange::Span { start, end: RangeEnd::Before(end) } => {
                    self.key("key", start, bytes_max).key("end", end, bytes_max)
                }
            };
            self = self.raw(&["}"]);
            before = ",";
        }
        self.raw(&["]"])
    }

    /// Unlike base64, Latin-1 keeps the order, so a query can still compare a key with a range.
    fn key(self, name: &str, key: &[u8], bytes_max: usize) -> Self {
        if key.len() > bytes_max {
            let cut = self.key(name, &key[..bytes_max], bytes_max);
            return cut.number(&format!("{name}_bytes"), key.len());
        }
        if let Ok(text) = std::str::from_utf8(key) {
            return self.whole_text(name, text);
        }
        let text = String::from_iter(key.iter().copied().map(char::from));
        self.whole_text(name, &text).number(&format!("{name}_latin1"), true)
    }
}

/// One element of the array `keys`.
pub(super) struct Access {
    /// What the request does with the keys, such as `put` or `compare`.
    pub(super) op: &'static str,
    pub(super) range: KeyRange,
}

impl Access {
    pub(super) fn new(op: &'static str, range: KeyRange) -> Self {
        Self { op, range }
    }
}

/// Formats times, and computes the date only once per second.
#[derive(Default)]
pub(super) struct Clock {
    second: Option<u64>,
    text: Vec<u8>,
}

impl Clock {
    /// Returns the same text as [`timestamp`].
    pub(super) fn show(&mut self, now: Duration) -> &[u8] {
        if self.second != Some(now.as_secs()) {
            self.second = Some(now.as_secs());
            self.text = timestamp(now).into();
        }
        let mut micros = now.subsec_micros();
        for digit in self.text.iter_mut().rev().skip("Z".len()).take(6) {
            *digit = b'0' + (micros % 10) as u8;
            micros /= 10;
        }
        &self.text
    }
}

/// Appends a whole line to `text`.
pub(super) fn line(text: &mut Vec<u8>, time: &[u8], number: u64, common: &Fields, own: &Fields) {
    text.extend_from_slice(b"{\"time\":\"");
    text.extend_from_slice(time);
    write!(text, "\",\"line\":{number}").expect("it is a vector");
    text.extend_from_slice(&common.0);
    text.extend_from_slice(&own.0);
    text.extend_from_slice(b"}\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_shows_each_time_also_after_a_jump_back() {
        let mut clock = Clock::default();
        for now in [0, 999_999, 1_000_000, 1_123_456, 1_000_007, 5].map(Duration::from_micros) {
            assert_eq!(clock.show(now), timestamp(now).as_bytes());
        }
    }
}
