//! Decides which headers of a request h2 gets to see.
//!
//! h2 checks every header against RFC 9113, whereas etcd's gRPC library ignores most of them. For
//! example, gRPC's C library sends its whole list of addresses as `:authority`, and etcd's Go
//! client 3.5.0 sends `#initially=[…]`. We leave out each header that h2 could object to, unless a
//! handler needs it ([`Kind::judge`]).
//!
//! A client refers to its earlier headers by their index in HPACK's dynamic table. h2's copy of
//! that table lacks the headers that we have left out, so [`Filter`] translates the indexes. It
//! never expands one, and therefore needs neither the names nor the values of old headers.
//!
//! Invariant: h2's table has every entry of the client's table that has a `serial`. h2 evicts none
//! earlier than the client does, because both tables have the same size, and h2 gets a subset of
//! the entries, none of which grows.

use std::collections::VecDeque;

use http::uri::{Authority, PathAndQuery};
use http::{HeaderName, Method};

use super::hpack::{Literal, Name, Representation, STATIC_NAMES};

/// The largest dynamic table in bytes. It is the default, and our settings do not change it.
const TABLE_BYTES_MAX: usize = 4096;

/// What HPACK adds to the lengths of a name and a value to get the size of a header.
const ENTRY_OVERHEAD: usize = 32;

/// The index of the newest entry in the dynamic table.
const FIRST_DYNAMIC: usize = STATIC_NAMES.len() + 1;

/// Indexes in the static table.
const AUTHORITY: usize = 1;
const METHOD: usize = 2;
const PATH: usize = 4;
const SCHEME_HTTP: usize = 6;

/// Why a request or a whole connection is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Problem {
    #[error("a header has an invalid name")]
    InvalidName,
    #[error("a header has an invalid value")]
    InvalidValue,
    #[error("the request has an invalid method")]
    InvalidMethod,
    #[error("the request has an invalid path")]
    InvalidPath,
    #[error("the headers are too large")]
    TooLarge,
    #[error("the headers are not valid HPACK")]
    InvalidBlock,
    #[error("a frame is malformed, too large or out of place")]
    InvalidFrame,
}

/// The name of a header, as far as it matters here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Authority,
    Method,
    Path,
    /// No handler reads it, and h2 rejects some or all of its values.
    Ignored,
    Invalid,
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Keep,
    LeaveOut,
    Reject(Problem),
}

impl Kind {
    fn of(name: &[u8]) -> Self {
        match Self::special(name) {
            Self::Other if HeaderName::from_lowercase(name).is_err() => Self::Invalid,
            kind => kind,
        }
    }

    /// Like `of`, for a name that is known to consist of valid characters.
    fn special(name: &[u8]) -> Self {
        match name {
            b":authority" => Self::Authority,
            b":method" => Self::Method,
            b":path" => Self::Path,
            b":scheme" | b":protocol" | b"content-length" | b"te" | b"keep-alive"
            | b"proxy-connection" | b"transfer-encoding" | b"upgrade" => Self::Ignored,
            [b':', ..] => Self::Invalid,
            _ => Self::Other,
        }
    }

    /// Decides about a header with this name and `value`.
    ///
    /// h2 would close the connection for a header that it cannot parse. Like etcd, we only reject
    /// the request, because the other streams are innocent.
    fn judge(self, value: &[u8]) -> Verdict {
        let is_text = value.iter().all(|byte| !byte.is_ascii_control() || *byte == b'\t');
        match self {
            // Only `--host-whitelist` reads it, and an invalid name is on no list.
            Self::Authority if Authority::try_from(value).is_err() => Verdict::LeaveOut,
            Self::Ignored => Verdict::LeaveOut,
            Self::Invalid => Verdict::Reject(Problem::InvalidName),
            Self::Method if Method::from_bytes(value).is_err() => {
                Verdict::Reject(Problem::InvalidMethod)
            }
            Self::Path if !is_path(value) => Verdict::Reject(Problem::InvalidPath),
            _ if !is_text => Verdict::Reject(Problem::InvalidValue),
            _ => Verdict::Keep,
        }
    }
}

fn is_path(value: &[u8]) -> bool {
    std::str::from_utf8(value).is_ok_and(|text| PathAndQuery::try_from(text).is_ok())
}

/// What we know about a header. It is small, because each connection has up to 128 of them.
#[derive(Clone, Copy, Debug)]
struct Entry {
    kind: Kind,
    verdict: Verdict,
    name_len: u16,
    /// The size that HPACK gives the header, or `u16::MAX` if it is larger.
    size: u16,
    /// Counts the entries that were added to h2's table, modulo 256. `None` if h2 has not got this
    /// one.
    serial: Option<u8>,
}

/// An entry of the client's tables.
struct Found {
    entry: Entry,
    /// The index under which h2 knows it.
    index: Option<usize>,
}

/// Rewrites the header blocks of one connection.
pub(super) struct Filter {
    /// The client's dynamic table, with the newest entry first.
    table: VecDeque<Entry>,
    table_bytes: usize,
    table_bytes_max: usize,
    /// The `serial` of the newest entry in h2's table.
    serial: u8,
    /// The limit for the total size of the headers of a request.
    list_bytes_max: usize,
}

impl Filter {
    pub(super) fn new(list_bytes_max: usize) -> Self {
        Self {
            table: VecDeque::new(),
            table_bytes: 0,
            table_bytes_max: TABLE_BYTES_MAX,
            serial: 0,
            list_bytes_max,
        }
    }

    /// Appends the rewritten `block` to `out`. If that will make h2 reset the stream, returns why.
    ///
    /// # Errors
    /// If the block cannot be decoded. The tables are then unknown, so the connection must end.
    pub(super) fn rewrite(
        &mut self,
        mut block: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<Option<Problem>, Problem> {
        let mut problem = None;
        let mut list_bytes = 0;
        while !block.is_empty() {
            let entry = match Representation::read(&mut block).ok_or(Problem::InvalidBlock)? {
                Representation::Indexed(index) => self.indexed(index, out)?,
                Representation::Literal(literal) => self.literal(literal, out)?,
                Representation::TableSize(bytes) => {
                    self.resize(bytes, out)?;
                    continue;
                }
            };
            match entry.verdict {
                Verdict::Keep => list_bytes += usize::from(entry.size),
                Verdict::LeaveOut => {}
                Verdict::Reject(reason) => problem = Some(reason),
            }
            // h2 demands a scheme in each request, but none in trailers, which have no method.
            if entry.kind == Kind::Method {
                Representation::Indexed(SCHEME_HTTP).write(out);
            }
        }

        if list_bytes >= self.list_bytes_max {
            problem = Some(Problem::TooLarge);
        }
        if problem.is_some() {
            // h2 must still decode the block, to keep its table. This header, which HTTP/2 forbids,
            // makes it reset the stream afterwards.
            let name = Name::Text(b"connection".into());
            Representation::Literal(Literal { name, value: b"".into(), is_added: false })
                .write(out);
        }
        Ok(problem)
    }

    fn indexed(&self, index: usize, out: &mut Vec<u8>) -> Result<Entry, Problem> {
        let Found { entry, index } = self.find(index)?;
        if entry.verdict == Verdict::Keep {
            Representation::Indexed(index.expect("h2 has got each header that we keep")).write(out);
        }
        Ok(entry)
    }

    fn literal(&mut self, literal: Literal<'_>, out: &mut Vec<u8>) -> Result<Entry, Problem> {
        let Literal { name, value, is_added } = literal;
        let (kind, name_len, name) = match name {
            Name::Text(text) => (Kind::of(&text), text.len(), Some(Name::Text(text))),
            Name::Indexed(index) => {
                let Found { entry, index } = self.find(index)?;
                (entry.kind, usize::from(entry.name_len), index.map(Name::Indexed))
            }
        };
        let verdict = kind.judge(&value);
        let mut entry = Entry::new(kind, verdict, name_len, value.len());

        let forwarded = match (kind, verdict) {
            (Kind::Authority, Verdict::Keep) => Some((Name::Indexed(AUTHORITY), value)),
            (Kind::Method, Verdict::Keep) => Some((Name::Indexed(METHOD), value)),
            (Kind::Path, Verdict::Keep) => Some((Name::Indexed(PATH), value)),
            (Kind::Other, _) => {
                // Even without its value, h2 needs the header: a later one may refer to its name.
                let value = if verdict == Verdict::Keep { value } else { b"".into() };
                Some((name.expect("h2 has got each header of this kind"), value))
            }
            _ => None,
        };
        if let Some((name, value)) = forwarded {
            Representation::Literal(Literal { name, value, is_added }).write(out);
            if is_added {
                self.serial = self.serial.wrapping_add(1);
                entry.serial = Some(self.serial);
            }
        }
        if is_added {
            self.table.push_front(entry);
            self.table_bytes += usize::from(entry.size);
            self.evict();
        }
        Ok(entry)
    }

    fn resize(&mut self, bytes: usize, out: &mut Vec<u8>) -> Result<(), Problem> {
        if bytes > TABLE_BYTES_MAX {
            return Err(Problem::InvalidBlock);
        }
        self.table_bytes_max = bytes;
        self.evict();
        Representation::TableSize(bytes).write(out);
        Ok(())
    }

    fn evict(&mut self) {
        while self.table_bytes > self.table_bytes_max {
            let oldest = self.table.pop_back().expect("the bytes belong to entries");
            self.table_bytes -= usize::from(oldest.size);
        }
    }

    fn find(&self, index: usize) -> Result<Found, Problem> {
        let Some(age) = index.checked_sub(FIRST_DYNAMIC) else {
            let name = STATIC_NAMES[index.checked_sub(1).ok_or(Problem::InvalidBlock)?];
            return Ok(Found { entry: Entry::of_static(name), index: Some(index) });
        };
        let entry = *self.table.get(age).ok_or(Problem::InvalidBlock)?;
        let age_in_h2 = entry.serial.map(|serial| self.serial.wrapping_sub(serial));
        Ok(Found { entry, index: age_in_h2.map(|age| FIRST_DYNAMIC + usize::from(age)) })
    }
}

impl Entry {
    fn new(kind: Kind, verdict: Verdict, name_len: usize, value_len: usize) -> Self {
        let capped = |len: usize| u16::try_from(len).unwrap_or(u16::MAX);
        let size = capped(name_len + value_len + ENTRY_OVERHEAD);
        Self { kind, verdict, name_len: capped(name_len), size, serial: None }
    }

    /// Returns the entry of the static table with this name. Its value is short, so we ignore it.
    fn of_static(name: &str) -> Self {
        let kind = Kind::special(name.as_bytes());
        let verdict = match kind {
            Kind::Method | Kind::Path | Kind::Other => Verdict::Keep,
            // The static `:authority` is empty.
            Kind::Authority | Kind::Ignored => Verdict::LeaveOut,
            Kind::Invalid => Verdict::Reject(Problem::InvalidName),
        };
        Self::new(kind, verdict, name.len(), 0)
    }
}
