//! Writes log lines like etcd: one JSON object per line, by default on standard error.
//!
//! A tracing layer turns each event into a [`LogLine`]. The message is a constant string, and the
//! fields follow in the order of the statement. Errors that are printed with `%error` are strings.
//!
//! No thread of the server waits for an output, because any output can hang (`output.rs`). The
//! messages of panics take the same way to standard error. At its end, the process waits a short
//! time for the last lines.

pub(crate) mod audit;
mod file;
mod journal;
mod output;
mod sampler;

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::sync::{Arc, OnceLock};

use file::LogFile;
use journal::Journal;
use mainstay_config::{LogFormat, LogLevel, LogLine, LogOutput, LogRotation};
use mainstay_runtime::tokio::wall;
use output::{Line, Output};
use sampler::Sampler;
use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;

/// The outputs and the format of log lines.
pub(crate) struct Sink {
    format: LogFormat,
    level: LogLevel,
    outputs: Vec<Output>,
    /// Standard error. It gets the messages of panics, and log lines only if it is one of the
    /// chosen outputs.
    stderr: Output,
    logs_to_stderr: bool,
}

impl Sink {
    /// Makes the outputs according to the flags.
    ///
    /// # Errors
    /// When a file cannot be opened, or when there is no journal. The error names the output.
    pub(crate) fn new(
        format: LogFormat,
        level: LogLevel,
        chosen: &[LogOutput],
        rotation: Option<&LogRotation>,
    ) -> Result<Self, String> {
        let report = move |lost: u64| {
            let fields = vec![("lines", Value::from(lost))];
            let text = "log lines were lost because an output did not take them";
            line(&LogLine::new(LogLevel::Warn, text, fields), format)
        };
        let failed = |error: io::Error| format!("start the log: {error}");
        let logs_to_stderr = chosen.contains(&LogOutput::Stderr);
        let mut outputs = Vec::new();
        for output in chosen {
            let started = match output {
                LogOutput::File(path) => {
                    let file = LogFile::open(path, rotation.cloned());
                    let mut file = file.map_err(|error| format!("open {path}: {error}"))?;
                    let write = move |line: &Line| file.write(line.text.as_bytes(), wall());
                    Output::start(write, report)
                }
                LogOutput::Journal => {
                    let open = Journal::open();
                    let journal = open.map_err(|error| format!("can't find journal ({error})"))?;
                    // A line that the journal rejects goes to standard error.
                    let mut spare =
                        if logs_to_stderr { None } else { Some(stderr().map_err(failed)?) };
                    let write = move |line: &Line| {
                        let written = journal.write(line.level, &line.caller, line.text.trim_end());
                        written.or_else(|error| match &mut spare {
                            Some(stderr) => stderr.write_all(line.text.as_bytes()),
                            None => Err(error),
                        })
                    };
                    Output::start(write, report)
                }
                LogOutput::Stdout => descriptor(io::stdout())
                    .and_then(|stdout| Output::start(writes_to(stdout), report)),
                LogOutput::Stderr => continue,
            };
            outputs.push(started.map_err(failed)?);
        }
        let started = stderr().and_then(|stderr| Output::start(writes_to(stderr), report));
        Ok(Self { format, level, outputs, stderr: started.map_err(failed)?, logs_to_stderr })
    }

    /// Prints a line without checking its level.
    pub(crate) fn print(&self, printed: &LogLine) {
        let line = Arc::new(line(printed, self.format));
        for output in &self.outputs {
            output.push(line.clone());
        }
        if self.logs_to_stderr {
            self.stderr.push(line);
        }
    }

    /// Prints the message of a panic, like the standard library.
    fn print_panic(&self, panic: &std::panic::PanicHookInfo<'_>) {
        let thread = std::thread::current();
        let mut text = format!("\nthread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
        let backtrace = std::backtrace::Backtrace::capture();
        if backtrace.status() == std::backtrace::BacktraceStatus::Captured {
            text += &format!("stack backtrace:\n{backtrace}");
        }
        self.stderr.push(Arc::new(Line { level: LogLevel::Panic, caller: String::new(), text }));
    }
}

/// Renders a log line in `format`, with the current time and a trailing newline.
fn line(line: &LogLine, format: LogFormat) -> Line {
    let text = line.render(format, &timestamp()) + "\n";
    Line { level: line.level, caller: line.caller.clone(), text }
}

/// Duplicates the descriptor of standard error. Writing to the duplicate avoids the lock of
/// [`io::stderr`], so a hanging write does not block other threads.
fn stderr() -> io::Result<File> {
    descriptor(io::stderr())
}

fn descriptor(stream: impl AsFd) -> io::Result<File> {
    stream.as_fd().try_clone_to_owned().map(File::from)
}

fn writes_to(mut file: File) -> impl FnMut(&Line) -> io::Result<()> {
    move |line| file.write_all(line.text.as_bytes())
}

/// The log of this process.
static INSTALLED: OnceLock<Arc<Sink>> = OnceLock::new();

/// A guard that flushes the log when it is dropped, with a short time limit.
#[must_use]
pub(crate) struct Installed(());

impl Drop for Installed {
    fn drop(&mut self) {
        finish();
    }
}

/// Sends the events of the program and the messages of panics to the outputs.
pub(crate) fn install(sink: Arc<Sink>) -> Installed {
    let subscriber = tracing_subscriber::registry().with(Lines::new(sink.clone()));
    tracing::subscriber::set_global_default(subscriber).expect("the log is installed once");
    let panics = INSTALLED.get_or_init(|| sink);
    std::panic::set_hook(Box::new(move |panic| panics.print_panic(panic)));
    Installed(())
}

/// Logs why the process must end.
///
/// NB: The level is `error`. Bitnami's start script deletes the data directory after any `fatal`
/// line, and Mainstay also stops to protect data that exists nowhere else.
pub(crate) fn fatal(message: &str, error: &str) {
    if let Some(sink) = INSTALLED.get() {
        sink.print(&LogLine::new(LogLevel::Error, message, vec![("error", error.into())]));
    }
}

/// Prints a banner to standard error, but only if the log has the human-readable text format.
pub(crate) fn announce(text: String) {
    if let Some(sink) = INSTALLED.get().filter(|sink| sink.format == LogFormat::Text) {
        let text = mainstay_types::text::printable_lines(&text);
        sink.stderr.push(Arc::new(Line { level: LogLevel::Info, caller: String::new(), text }));
    }
}

/// Waits until all lines are written, but only for a short time.
pub(crate) fn finish() {
    if let Some(sink) = INSTALLED.get() {
        sink.outputs.iter().chain([&sink.stderr]).for_each(Output::finish);
    }
}

/// Returns the number of log lines that were dropped because a queue was full or a write failed.
pub(crate) fn lost_lines() -> u64 {
    let sink = INSTALLED.get();
    sink.map_or(0, |sink| sink.outputs.iter().chain([&sink.stderr]).map(Output::lost).sum())
}

/// Formats the current time like etcd, in UTC: `2006-01-02T15:04:05.000000Z`.
pub(crate) fn timestamp() -> String {
    mainstay_runtime::timestamp(wall())
}

struct Lines {
    sink: Arc<Sink>,
    sampler: Sampler,
}

impl Lines {
    fn new(sink: Arc<Sink>) -> Self {
        Self { sink, sampler: Sampler::default() }
    }

    /// Returns `true` if a log statement is enabled. It must reach the configured level, and belong
    /// to Mainstay rather than a library.
    fn prints(&self, meta: &Metadata<'_>) -> bool {
        level(*meta.level()) >= self.sink.level && meta.target().starts_with("mainstay")
    }
}

fn level(level: Level) -> LogLevel {
    match level {
        Level::ERROR => LogLevel::Error,
        Level::WARN => LogLevel::Warn,
        Level::INFO => LogLevel::Info,
        Level::DEBUG | Level::TRACE => LogLevel::Debug,
    }
}

// NB: The first three functions make disabled log statements cheap. Without them, every statement
// of the HTTP/2 library is active. These are dozens per request, and they took a quarter of the
// time of a put.
impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Lines {
    fn register_callsite(&self, meta: &'static Metadata<'static>) -> Interest {
        if self.prints(meta) { Interest::always() } else { Interest::never() }
    }

    fn enabled(&self, meta: &Metadata<'_>, _: Context<'_, S>) -> bool {
        self.prints(meta)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        let all = [Level::TRACE, Level::DEBUG, Level::INFO, Level::WARN, Level::ERROR];
        let finest = all.into_iter().find(|finest| level(*finest) >= self.sink.level);
        Some(finest.map_or(LevelFilter::OFF, LevelFilter::from_level))
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let meta = event.metadata();
        let mut fields = Fields::default();
        event.record(&mut fields);
        if !self.sampler.lets_pass(&fields.message, wall()) {
            return;
        }
        let mut line = LogLine::new(level(*meta.level()), &fields.message, fields.rest);
        line.caller =
            mainstay_config::caller(meta.file().unwrap_or_default(), meta.line().unwrap_or(0));
        self.sink.print(&line);
    }
}

#[derive(Default)]
struct Fields {
    message: String,
    rest: Vec<(&'static str, Value)>,
}

impl Fields {
    fn put(&mut self, field: &Field, value: Value) {
        match (field.name(), value) {
            ("message", Value::String(text)) => self.message = text,
            ("message", other) => self.message = other.to_string(),
            (name, value) => self.rest.push((name, value)),
        }
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        let text = format!("{value:?}");
        // Log a list of strings as a JSON array, as etcd does. Its `Debug` form is usually valid
        // JSON.
        if text.starts_with('[')
            && let Ok(list) = serde_json::from_str::<Vec<String>>(&text)
        {
            self.put(field, list.into());
        } else {
            self.put(field, text.into());
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.put(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.put(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.put(field, value.into());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.put(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.put(field, value.into());
    }
}

#[cfg(test)]
mod tests {
    use mainstay_config::{LogFormat, LogLevel};
    use tracing::Level;
    use tracing_subscriber::layer::SubscriberExt;

    use super::{Arc, Lines, Sink};

    #[test]
    fn what_is_not_printed_is_switched_off() {
        let sink =
            Arc::new(Sink::new(LogFormat::Json, LogLevel::Warn, &[], None).expect("no file"));
        let subscriber = tracing_subscriber::registry().with(Lines::new(sink));
        tracing::subscriber::with_default(subscriber, || {
            assert!(tracing::enabled!(target: "mainstay_member::driver", Level::WARN));
            assert!(!tracing::enabled!(target: "mainstay_member::driver", Level::INFO));
            // The HTTP/2 library has dozens of these per request.
            assert!(!tracing::enabled!(target: "h2::proto", Level::TRACE));
            assert!(!tracing::enabled!(target: "h2::proto", Level::ERROR));
            let span = tracing::trace_span!(target: "h2::proto", "poll");
            assert!(span.is_disabled());
        });
    }
}
