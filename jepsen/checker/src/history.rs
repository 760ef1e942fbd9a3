//! The history: what clients did and saw, with one JSON object in each line.
//!
//! A *record* is one thing that one process (a logical client) did or learnt at one moment. An
//! operation begins with an `invoke` and later ends with one of these:
//! - `ok`: it happened, and this is the reply.
//! - `fail`: it certainly did not happen. The server rejected it before it was proposed or applied.
//! - `info`: the outcome is unknown. It may have happened at any time since the invocation, may
//!   still happen, or may never happen. An invocation without an end means the same.
//!
//! A watch sends messages at any time, so each of its messages is a record of its own (`watch`).
//!
//! Rules for recorders:
//! - The order of the records is the order in real time. Write an `invoke` before the request
//!   leaves, and its end after the reply has arrived.
//! - A process has at most one open operation. After `info`, it may continue.
//! - The recorder numbers streams and watches itself, and never uses a number twice in one history.
//!   A server's own watch ids begin at 0 on every stream. Lease ids that the recorder chooses must
//!   also be unique.
//! - If the reply to a read is lost, record `info` or `fail`. Both are right, because a read has no
//!   effect.

use std::fmt;
use std::io::{BufRead, Write};

use serde::{Deserialize, Serialize};

use crate::blob::Blob;
use crate::op::{Event, Header, Operation, Reply};

/// One line of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    /// Monotonic time in nanoseconds, of one clock for the whole history.
    pub time: u64,
    /// The logical client.
    pub process: u64,
    /// The node that it was connected to.
    pub node: u64,
    /// What happened.
    pub what: What,
}

/// The content of a record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum What {
    /// A request leaves.
    Invoke(Operation),
    /// Its reply arrived.
    Ok(Reply),
    /// It surely did not happen; the error message.
    Fail(String),
    /// The outcome is unknown; the error message.
    Info(String),
    /// An event of a watch stream.
    Watch(WatchRecord),
}

/// The events of a watch stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum WatchRecord {
    /// The client requests a watch.
    Create {
        /// The recorder's number of the stream.
        stream: u64,
        /// The recorder's number of the watch.
        watch: u64,
        /// What was asked.
        request: WatchRequest,
    },
    /// The server confirms the watch.
    Created {
        /// The watch.
        watch: u64,
        /// The header. Its revision is the store's revision at that moment.
        header: Header,
    },
    /// A response with events.
    Events {
        /// The watch.
        watch: u64,
        /// The header of the response.
        header: Header,
        /// Whether more of the same response follows.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        fragment: bool,
        /// The events, in the order they came.
        events: Vec<Event>,
    },
    /// A progress notice for one watch, or for the whole stream if `watch` is absent.
    Progress {
        /// The stream.
        stream: u64,
        /// The watch, or nothing if the notice is for the whole stream.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        watch: Option<u64>,
        /// The header. The client has received everything up to its revision.
        header: Header,
    },
    /// The client cancels the watch.
    CancelRequested {
        /// The watch.
        watch: u64,
    },
    /// The server ended the watch, or rejected it.
    Canceled {
        /// The watch.
        watch: u64,
        /// The header of the response.
        header: Header,
        /// The compact revision, if compaction was the reason.
        #[serde(default)]
        compact_revision: i64,
        /// The reason given.
        #[serde(default)]
        reason: String,
    },
    /// The stream broke or was closed; nothing more arrives on it.
    Closed {
        /// The stream.
        stream: u64,
    },
}

/// A request for a watch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WatchRequest {
    /// The first key.
    pub key: Blob,
    /// The end of the range, as in `Range`.
    pub range_end: Blob,
    /// The first revision wanted; 0 means from now on.
    pub start_revision: i64,
    /// Whether events contain the key as it was before them.
    pub prev_kv: bool,
    /// Whether puts are left out.
    pub no_put: bool,
    /// Whether deletes are left out.
    pub no_delete: bool,
    /// Whether the client wants progress notices from time to time.
    pub progress_notify: bool,
    /// Whether the server may split a response into fragments.
    pub fragment: bool,
}

/// Why a history could not be read or written.
#[derive(Debug)]
pub enum HistoryError {
    /// Line `line` (counted from 1) is not a record.
    Line {
        /// The line's number.
        line: usize,
        /// What is wrong with it.
        error: serde_json::Error,
    },
    /// Reading or writing failed at line `line`.
    Io {
        /// The line's number.
        line: usize,
        /// The failure.
        error: std::io::Error,
    },
}

impl fmt::Display for HistoryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HistoryError::Line { line, error } => {
                write!(f, "line {line} of the history is not a record: {error}")
            }
            HistoryError::Io { line, error } => {
                write!(f, "line {line} of the history could not be read or written: {error}")
            }
        }
    }
}

impl std::error::Error for HistoryError {}

/// Reads a history; empty lines are skipped.
pub fn read(mut input: impl BufRead) -> Result<Vec<Record>, HistoryError> {
    let mut records = Vec::new();
    let mut text = Vec::new();
    for line in 1.. {
        text.clear();
        match input.read_until(b'\n', &mut text) {
            Ok(0) => break,
            Ok(_) if text.trim_ascii().is_empty() => {}
            Ok(_) => records.push(
                serde_json::from_slice(text.trim_ascii())
                    .map_err(|error| HistoryError::Line { line, error })?,
            ),
            Err(error) => return Err(HistoryError::Io { line, error }),
        }
    }
    Ok(records)
}

/// Writes a history, one line a record. Give it a buffered writer.
pub fn write<'a>(
    mut output: impl Write,
    records: impl IntoIterator<Item = &'a Record>,
) -> Result<(), HistoryError> {
    let mut text = Vec::new();
    for (index, record) in records.into_iter().enumerate() {
        let line = index + 1;
        text.clear();
        serde_json::to_writer(&mut text, record)
            .map_err(|error| HistoryError::Line { line, error })?;
        text.push(b'\n');
        output.write_all(&text).map_err(|error| HistoryError::Io { line, error })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_line_is_named_by_its_number() {
        let good =
            r#"{"time":1,"process":0,"node":1,"what":{"invoke":{"put":{"key":"a","value":"1"}}}}"#;
        let error = read(format!("{good}\n\n{good}\n{{\"time\":2}}\n").as_bytes()).unwrap_err();
        assert!(error.to_string().starts_with("line 4 of the history"), "{error}");
        let typo = good.replace("value", "valeu");
        let error = read(typo.as_bytes()).unwrap_err();
        assert!(error.to_string().contains("unknown field `valeu`"), "{error}");
        assert_eq!(read(good.as_bytes()).unwrap().len(), 1);
    }
}
