//! The history format: what clients sent and received, as one JSON object per line.
//!
//! A [`Record`] is one thing that a *process* (a logical client) did or observed. As in Jepsen, an
//! operation starts with an `invoke` record and completes with one of:
//! - `ok`: the operation took effect, and the record holds the reply.
//! - `fail`: it definitely did not take effect, because the server rejected it.
//! - `info`: the outcome is unknown, as after a timeout. The operation may take effect at any time
//!   after its invocation, even after this record, or never. An invocation that is never completed
//!   means the same.
//!
//! Watch responses don't pair up with requests, so each watch message is a separate `watch` record.
//!
//! A recorder must follow these rules:
//! - Records are in real-time order. Record the `invoke` before sending the request, and the
//!   completion after receiving the reply.
//! - A process has at most one operation in flight. Unlike in Jepsen, it may continue after `info`.
//! - Stream and watch ids are assigned by the recorder and are unique within the history (the
//!   server's watch ids won't do, since they restart at 0 on every stream). Lease ids that the
//!   recorder chooses must be unique too.
//! - A read whose reply was lost may be recorded as either `info` or `fail`, since it has no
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
    /// Nanoseconds on a monotonic clock that is shared by all processes.
    pub time: u64,
    /// The logical client.
    pub process: u64,
    /// The node that the client was connected to.
    pub node: u64,
    pub what: What,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum What {
    /// The client is about to send this request.
    Invoke(Operation),
    /// The operation succeeded with this reply.
    Ok(Reply),
    /// The operation definitely did not take effect. Holds the error message.
    Fail(String),
    /// The operation may or may not take effect. Holds the error message.
    Info(String),
    /// A message sent or received on a watch stream.
    Watch(WatchRecord),
}

/// A message on a watch stream. `stream` and `watch` are ids assigned by the recorder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum WatchRecord {
    /// The client requests a watch.
    Create { stream: u64, watch: u64, request: WatchRequest },
    /// The server confirms the watch.
    Created {
        watch: u64,
        /// Its revision is the store's revision when the watch was created.
        header: Header,
    },
    /// A response with events.
    Events {
        watch: u64,
        header: Header,
        /// Set if the response continues in the watch's next `Events` record.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        fragment: bool,
        /// In the order in which they were received.
        events: Vec<Event>,
    },
    /// A progress notification.
    Progress {
        stream: u64,
        /// `None` if the notification applies to every watch on the stream.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        watch: Option<u64>,
        /// The server promises that it has delivered all events up to this header's revision.
        header: Header,
    },
    /// The client asks to cancel the watch.
    CancelRequested { watch: u64 },
    /// The server canceled the watch, or refused to create it.
    Canceled {
        watch: u64,
        header: Header,
        /// The compact revision if the watch was canceled because of a compaction, otherwise 0.
        #[serde(default)]
        compact_revision: i64,
        #[serde(default)]
        reason: String,
    },
    /// The stream broke or was closed, which ends all of its watches.
    Closed { stream: u64 },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WatchRequest {
    pub key: Blob,
    /// Exclusive end of the range, with the special values described at [`crate::op::in_range`].
    pub range_end: Blob,
    /// The first revision to deliver (inclusive). 0 means the one after the store's current
    /// revision.
    pub start_revision: i64,
    /// Include each key's previous state in its events.
    pub prev_kv: bool,
    pub no_put: bool,
    pub no_delete: bool,
    /// Ask for periodic progress notifications.
    pub progress_notify: bool,
    /// Allow the server to split a large response into fragments.
    pub fragment: bool,
}

/// Why a history could not be read or written. Line numbers start at 1.
#[derive(Debug)]
pub enum HistoryError {
    /// The line is not a valid JSON [`Record`].
    Line {
        line: usize,
        error: serde_json::Error,
    },
    Io {
        line: usize,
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

/// Parses a history from JSON lines, skipping blank lines.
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

/// Writes a history as JSON lines. `output` should be buffered, since we write once per record.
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
