//! Log lines as values, and the settings of the log.
//!
//! The configuration is parsed before logging is set up, so the parser returns its messages as
//! [`LogLine`]s, and the server binary, which owns the clock and the outputs, prints them later.

use std::io::{self, Write};
use std::panic::Location;

use mainstay_types::text::{printable, printable_json};
use serde::Serialize;
use serde_json::{Map, Value};

/// The level of a log line. The server logs all lines from a configured level on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    /// Details for a developer.
    Debug,
    /// Normal events.
    Info,
    /// The server works correctly, but not as well as it should.
    Warn,
    /// A person must act.
    Error,
    /// A level of etcd's logging library. The server logs nothing at this level.
    Dpanic,
    /// The process crashes after this line.
    Panic,
    /// The process exits with code 1 after this line.
    Fatal,
}

impl LogLevel {
    /// Returns the name of the level as it appears in a log line.
    pub const fn as_str(self) -> &'static str {
        match self {
            LogLevel::Debug => "debug",
            LogLevel::Info => "info",
            LogLevel::Warn => "warn",
            LogLevel::Error => "error",
            LogLevel::Dpanic => "dpanic",
            LogLevel::Panic => "panic",
            LogLevel::Fatal => "fatal",
        }
    }

    /// Parses the name of a level and ignores its case. An empty name means `info`.
    pub(super) fn parse(text: &str) -> Option<LogLevel> {
        match text.to_lowercase().as_str() {
            "debug" => Some(LogLevel::Debug),
            "info" | "" => Some(LogLevel::Info),
            "warn" | "warning" => Some(LogLevel::Warn),
            "error" => Some(LogLevel::Error),
            "dpanic" => Some(LogLevel::Dpanic),
            "panic" => Some(LogLevel::Panic),
            "fatal" => Some(LogLevel::Fatal),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    #[default]
    Json,
    /// Each line has columns, separated by tabs.
    Console,
    /// Each line has the time of day, the level, the message, and fields as `name=value`.
    Text,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOutput {
    Stderr,
    Stdout,
    Journal,
    File(String),
}

/// When a log file is rotated, and which old files stay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRotation {
    /// The size in bytes at which the file is rotated.
    pub bytes_max: u64,
    /// The number of old files that stay. `None` keeps all.
    pub files_max: Option<usize>,
    /// The number of days after which an old file is deleted. `None` means never.
    pub days_max: Option<u32>,
}

/// The flags that begin with `--audit-`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditSettings {
    /// A path, `stdout` or `stderr`.
    pub output: String,
    pub rotation: LogRotation,
    /// Key prefixes, where `*` stands for all keys. The same goes for `ignored`.
    pub reads: Vec<String>,
    pub ignored: Vec<String>,
    pub is_strict: bool,
}

/// The settings of the log. They are parsed before all others, because they decide how errors are
/// reported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Logging {
    pub(super) audit: Option<AuditSettings>,
    /// The lowest level that is logged.
    pub(super) level: LogLevel,
    pub(super) format: LogFormat,
    pub(super) outputs: Vec<LogOutput>,
    pub(super) rotation: Option<LogRotation>,
}

impl Default for Logging {
    fn default() -> Logging {
        let outputs = vec![LogOutput::Stderr];
        Logging {
            level: LogLevel::Info,
            format: LogFormat::Json,
            outputs,
            rotation: None,
            audit: None,
        }
    }
}

/// A log line that is printed later.
#[derive(Clone, Debug, PartialEq)]
pub struct LogLine {
    pub level: LogLevel,
    /// The message. It is the same for every event of one kind.
    pub message: String,
    /// The details of this event, in the order in which they are printed.
    pub fields: Vec<(&'static str, Value)>,
    /// The place in the source that made the line, as `directory/file.rs:line`.
    pub caller: String,
    /// Whether the line is printed at every `--log-level`. etcd prints some lines before it parses
    /// that flag.
    pub early: bool,
}

impl LogLine {
    /// Creates a line that is subject to the `--log-level` filter.
    #[track_caller]
    pub fn new(level: LogLevel, message: &str, fields: Vec<(&'static str, Value)>) -> LogLine {
        let caller = caller(Location::caller().file(), Location::caller().line());
        LogLine { level, message: message.to_owned(), fields, caller, early: false }
    }

    #[track_caller]
    pub(super) fn warn(message: &str, fields: Vec<(&'static str, Value)>) -> LogLine {
        LogLine::new(LogLevel::Warn, message, fields)
    }

    /// Makes the line visible at every configured level.
    #[must_use]
    pub(super) fn early(self) -> LogLine {
        LogLine { early: true, ..self }
    }

    /// Formats the line without a newline at the end. `timestamp` is printed unchanged.
    pub fn render(&self, format: LogFormat, timestamp: &str) -> String {
        let mut object = Map::new();
        if format == LogFormat::Json {
            object.insert("level".to_owned(), self.level.as_str().into());
            object.insert("ts".to_owned(), timestamp.into());
            object.insert("caller".to_owned(), self.caller.as_str().into());
            object.insert("msg".to_owned(), self.message.as_str().into());
        }
        // `tracing` field names use underscores (`local_member_id`). Convert them to etcd's
        // hyphens.
        let fields = self.fields.iter().map(|(key, value)| (key.replace('_', "-"), value.clone()));
        object.extend(fields);
        let empty = object.is_empty();
        let object = Value::Object(object);
        let message = printable(&self.message);
        match format {
            LogFormat::Json => printable_json(&object.to_string()),
            LogFormat::Text => {
                let level = self.level.as_str();
                let mut line = format!("{timestamp} {:5} {message}", level.to_uppercase());
                for (name, value) in object.as_object().into_iter().flatten() {
                    // Print only plain ASCII words unquoted. Anything else is printed as JSON,
                    // which escapes the control characters that a client may have sent.
                    let word = value.as_str().filter(|it| it.chars().all(|c| c.is_ascii_graphic()));
                    line += &format!("  {name}={}", word.map_or(value.to_string(), str::to_owned));
                }
                printable_json(&line)
            }
            LogFormat::Console => {
                let level = self.level.as_str();
                let head = format!("{timestamp}\t{level}\t{}\t{message}", self.caller);
                if empty { head } else { format!("{head}\t{}", printable_json(&spaced(&object))) }
            }
        }
    }
}

/// Formats the fields of a line in the `console` format as JSON. Like etcd, it puts a space after
/// each comma and colon.
pub fn spaced(fields: &Value) -> String {
    let mut text = Vec::new();
    let mut serializer = serde_json::Serializer::with_formatter(&mut text, Spaced);
    fields.serialize(&mut serializer).expect("values and memory do not fail");
    String::from_utf8(text).expect("JSON is text")
}

/// A JSON formatter that puts a space after each comma and colon.
struct Spaced;

impl serde_json::ser::Formatter for Spaced {
    fn begin_array_value<W: Write + ?Sized>(&mut self, to: &mut W, first: bool) -> io::Result<()> {
        to.write_all(if first { b"" } else { b", " })
    }

    fn begin_object_key<W: Write + ?Sized>(&mut self, to: &mut W, first: bool) -> io::Result<()> {
        self.begin_array_value(to, first)
    }

    fn begin_object_value<W: Write + ?Sized>(&mut self, to: &mut W) -> io::Result<()> {
        to.write_all(b": ")
    }
}

/// Formats a source location like etcd, as `folder/file:line`. For a file directly in `src/`, it
/// shows the crate's folder instead.
pub fn caller(file: &str, line: u32) -> String {
    let mut names = file.rsplit('/').filter(|name| *name != "src");
    let file = names.next().unwrap_or_default();
    let folder = names.next().unwrap_or_default();
    format!("{folder}/{file}:{line}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_prints_as_json_and_as_columns() {
        let mut line = LogLine::new(LogLevel::Warn, "careful", vec![("name", "default".into())]);
        assert!(line.caller.starts_with("config/logline.rs:"), "{}", line.caller);
        line.caller = "a/b.rs:1".to_owned();
        assert_eq!(
            line.render(LogFormat::Json, "T"),
            r#"{"level":"warn","ts":"T","caller":"a/b.rs:1","msg":"careful","name":"default"}"#
        );
        assert_eq!(
            line.render(LogFormat::Console, "T"),
            "T\twarn\ta/b.rs:1\tcareful\t{\"name\": \"default\"}"
        );
        assert_eq!(spaced(&serde_json::json!({"a": [1, 2], "b": {}})), r#"{"a": [1, 2], "b": {}}"#);
        assert_eq!(
            line.render(LogFormat::Text, "2026-01-31T03:04:05.000000Z"),
            "2026-01-31T03:04:05.000000Z WARN  careful  name=default"
        );
        line.fields.clear();
        assert_eq!(line.render(LogFormat::Console, "T"), "T\twarn\ta/b.rs:1\tcareful");
    }

    #[test]
    fn fields_have_hyphens_like_etcds() {
        let fields = vec![("local_member_id", "a".into()), ("remote-addr", "b_c".into())];
        let line = LogLine::new(LogLevel::Info, "hello", fields).render(LogFormat::Json, "T");
        assert!(
            line.ends_with(r#""msg":"hello","local-member-id":"a","remote-addr":"b_c"}"#),
            "{line}"
        );
    }

    #[test]
    fn levels_have_etcds_names() {
        for name in ["debug", "info", "warn", "error", "dpanic", "panic", "fatal"] {
            let level = LogLevel::parse(name).expect("the name is a level");
            assert_eq!(level.as_str(), name);
            assert_eq!(LogLevel::parse(&name.to_uppercase()), Some(level));
        }
        assert_eq!(LogLevel::parse(""), Some(LogLevel::Info));
        assert_eq!(LogLevel::parse("trace"), None);
    }

    #[test]
    fn no_format_lets_a_name_act_on_a_terminal() {
        let name = "a\n\u{1b}[2J\u{7f}\u{9b}\u{202e}é";
        let line = LogLine::new(LogLevel::Warn, name, vec![("name", name.into())]);
        for format in [LogFormat::Json, LogFormat::Console, LogFormat::Text] {
            let text = line.render(format, "now").replace('\t', " ");
            assert_eq!(printable(&text), text);
        }
        let json: Value = serde_json::from_str(&line.render(LogFormat::Json, "now")).expect("JSON");
        assert_eq!(json["name"], name);
    }
}
