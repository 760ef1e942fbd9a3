//! Builds the JSON of audit lines. Fields keep their order, and parts can be formatted in advance.

use std::fmt::{Display, Write as _};

use mainstay_command::{KeyRange, RangeEnd};

/// Longer names and messages are cut, because a client without a login can choose them.
const TEXT_BYTES_MAX: usize = 1024;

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
        match (1..=value.len().min(TEXT_BYTES_MAX)).rev().find_map(|end| value.get(..end)) {
            Some(value) => self.whole_text(name, value),
            None => self,
        }
    }

    /// Adds a number or a boolean.
    #[must_use]
    pub fn number(self, name: &str, value: impl Display) -> Self {
        let mut this = self.raw(&[",\"", name, "\":"]);
        std::io::Write::write_fmt(&mut this.0, format_args!("{value}")).expect("it is a vector");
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
    pub(super) fn keys(mut self, keys: &[(&str, KeyRange)]) -> Self {
        for (count, (op, range)) in keys.iter().enumerate() {
            let (key, end) = match range {
                KeyRange::One(key) => (&key[..], None),
                KeyRange::Span { start, end: RangeEnd::Open } => (&start[..], Some(&[][..])),
                KeyRange::Span { start, end: RangeEnd::Before(end) } => {
                    (&start[..], Some(&end[..]))
                }
            };
            self =
                self.raw(&[if count == 0 { ",\"keys\":[" } else { "," }, "{\"op\":\"", op, "\""]);
            self = self.key("key", key);
            self = end.into_iter().fold(self, |it, end| it.key("end", end)).raw(&["}"]);
        }
        if keys.is_empty() { self } else { self.raw(&["]"]) }
    }

    /// Unlike base64, Latin-1 keeps the order, so a query can still compare a key with a range.
    fn key(self, name: &str, key: &[u8]) -> Self {
        if key.len() > KEY_BYTES_MAX {
            let cut = self.key(name, &key[..KEY_BYTES_MAX]);
            return cut.number(&format!("{name}_bytes"), key.len());
        } else if let Ok(text) = std::str::from_utf8(key) {
            return self.whole_text(name, text);
        }
        let text = String::from_iter(key.iter().copied().map(char::from));
        self.whole_text(name, &text).number(&format!("{name}_latin1"), true)
    }
}

/// Appends a whole line to `text`.
pub(super) fn line(text: &mut String, time: &str, number: u64, parts: [&Fields; 2]) {
    write!(text, "{{\"time\":\"{time}\",\"line\":{number}").expect("a string takes all text");
    text.extend(parts.map(|it| std::str::from_utf8(&it.0).expect("it consists of strings")));
    text.push_str("}\n");
}
