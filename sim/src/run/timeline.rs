//! Renders a run as an HTML timeline: the members' roles and terms, client operations, faults,
//! logs, messages between members, and the violations.
//!
//! The result is one self-contained file: `timeline.html` with the [`Recorder`]'s events embedded
//! as JSON.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::io;
use std::path::Path;

use checker::history::{Record, WatchRecord, What};
use checker::op::Operation;

use super::Failure;
use crate::runtime::recording::{Band, Line, Packet, Recorder, Recording};
use crate::runtime::trace::lock;

const PAGE: &str = include_str!("timeline.html");

impl Recorder {
    /// Writes the timeline page to `path`.
    pub fn write(
        &self,
        path: &Path,
        plan: &str,
        history: &[Record],
        failure: Option<&Failure>,
    ) -> io::Result<()> {
        let data = json(&lock(&self.0), plan, history, failure);
        // A `</script>` inside a JSON string would close the page's script element.
        let data = data.replace("</", "<\\/");
        std::fs::write(path, PAGE.replacen("/*DATA*/null", &data, 1))
    }
}

/// Quotes a string for JSON.
fn quoted(text: &str) -> String {
    let mut out = String::from("\"");
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            c if u32::from(c) < 0x20 || c == '\u{2028}' || c == '\u{2029}' => {
                let _ = write!(out, "\\u{:04x}", u32::from(c));
            }
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

fn list(items: impl IntoIterator<Item = String>) -> String {
    format!("[{}]", items.into_iter().collect::<Vec<_>>().join(",\n"))
}

fn json(
    recording: &Recording,
    plan: &str,
    history: &[Record],
    failure: Option<&Failure>,
) -> String {
    let seconds = |record: &Record| record.time as f64 / 1e9;
    let times = recording.lines.iter().map(|line| line.at).chain(history.iter().map(seconds));
    let end = times.fold(1.0, f64::max);
    let lines = recording.lines.iter().map(|line| {
        let Line { at, who, level, text, fields } = line;
        let text = quoted(&format!("{text} {fields}"));
        format!("[{at:.6},{},{},{text}]", quoted(who), quoted(level))
    });
    let faults = recording.injections.iter().map(|band| {
        let Band { fault, from, to, fired } = band;
        let to = to.unwrap_or(end);
        format!("[{from:.6},{to:.6},{},{fired}]", quoted(fault))
    });
    let broken = violation_marks(recording, history, failure, end)
        .into_iter()
        .map(|(at, checker, text)| format!("[{at:.6},{},{}]", quoted(&checker), quoted(&text)));
    let packets = recording.packets.iter().map(|packet| {
        let Packet { sent, at, from, to, kind, bytes } = packet;
        format!("[{sent:.6},{at:.6},\"m{from}\",\"m{to}\",\"{kind}\",{bytes}]")
    });
    let verdict = failure.map_or("held".to_owned(), |f| format!("BROKEN; replay: {}", f.replay));
    format!(
        "{{\"end\":{end:.6},\"plan\":{},\"verdict\":{},\"members\":{},\"faults\":{},\"clients\":{},\
         \"lines\":{},\"packets\":{},\"broken\":{}}}",
        quoted(plan),
        quoted(&verdict),
        list(members(recording, end)),
        list(faults),
        list(clients(history, end)),
        list(lines),
        list(packets),
        list(broken),
    )
}

/// Returns `(time, check, message)` for each violation. The time is when the check failed during
/// the run, or else the time of its evidence in the history or the log, or else `end`.
fn violation_marks(
    recording: &Recording,
    history: &[Record],
    failure: Option<&Failure>,
    end: f64,
) -> Vec<(f64, String, String)> {
    let mut seen = recording.broken.iter();
    let mut marks = Vec::new();
    for violation in failure.iter().flat_map(|failure| &failure.violations) {
        // The checker's messages end with a list of "record N: …". Use the last of them.
        let evidence = violation.message.rsplit("record ").next();
        let evidence = evidence.and_then(|rest| rest.split(':').next()?.parse::<usize>().ok());
        let evidence = evidence.and_then(|at| history.get(at)).map(|r| r.time as f64 / 1e9);
        let live = seen.clone().find(|(_, checker)| *checker == violation.checker).map(|b| b.0);
        if live.is_some() {
            seen.next();
        }
        // A `protocol` violation is a log line, which starts with its timestamp.
        let logged = violation.message.split_whitespace().next();
        let logged = logged.filter(|_| violation.checker == "protocol");
        let at = live.or(evidence).or(logged.and_then(|word| word.parse().ok())).unwrap_or(end);
        marks.push((at, violation.checker.clone(), violation.message.clone()));
    }
    marks
}

/// Builds one member's lane: the finished spans as JSON, and the state of the current span.
struct Spans {
    spans: Vec<String>,
    since: f64,
    kind: &'static str,
    term: u64,
    leader: String,
}

impl Spans {
    fn switch_to(&mut self, at: f64, kind: &'static str) {
        if at > self.since {
            let Self { since, kind, term, leader, .. } = self;
            let leader = quoted(leader);
            self.spans.push(format!("[{since:.6},{at:.6},{},{term},{leader}]", quoted(kind)));
        }
        self.since = at;
        self.kind = kind;
    }
}

/// Returns each member's lane as JSON, reconstructed from its process starts, exits and log lines.
fn members(recording: &Recording, end: f64) -> Vec<String> {
    let hosts: BTreeMap<u64, String> =
        recording.processes.iter().map(|p| (p.host, format!("m{}", p.host))).collect();
    // Map member ids to host names. A host has several ids if its member was replaced.
    let mut names: BTreeMap<&str, &str> = BTreeMap::new();
    for line in &recording.lines {
        if let Some(id) = field(&line.fields, "local_member_id") {
            names.insert(id, &line.who);
        }
    }
    let life = |host: u64, name: &str| {
        let mut events: Vec<(f64, usize, bool)> = Vec::new();
        let processes = recording.processes.iter().enumerate();
        events.extend(processes.filter(|(_, p)| p.host == host).map(|(i, p)| (p.at, i, true)));
        let lines = recording.lines.iter().enumerate();
        events.extend(lines.filter(|(_, l)| l.who == name).map(|(i, l)| (l.at, i, false)));
        events.sort_by(|a, b| a.0.total_cmp(&b.0));
        let mut spans =
            Spans { spans: Vec::new(), since: 0.0, kind: "down", term: 0, leader: String::new() };
        let mut own = "";
        for (at, i, is_process) in events {
            if is_process {
                let process = &recording.processes[i];
                let down = if process.power { "no power" } else { "down" };
                spans.switch_to(at, if process.starts { "starting" } else { down });
                continue;
            }
            let line = &recording.lines[i];
            if let Some(id) = field(&line.fields, "local_member_id") {
                own = id;
            }
            match line.text.as_str() {
                "elected leader" => {
                    let leader = field(&line.fields, "leader").unwrap_or_default();
                    spans.switch_to(at, if leader == own { "leader" } else { "follower" });
                    spans.leader = names.get(leader).copied().unwrap_or(leader).to_owned();
                    spans.term = number(&line.fields, "term").unwrap_or(spans.term);
                }
                "lost leader" => {
                    spans.switch_to(at, "no leader");
                    spans.leader.clear();
                    spans.term = number(&line.fields, "term").unwrap_or(spans.term);
                }
                _ => {}
            }
        }
        let last = spans.kind;
        spans.switch_to(end, last);
        format!("{{\"name\":{},\"spans\":{}}}", quoted(name), list(spans.spans))
    };
    hosts.iter().map(|(host, name)| life(*host, name)).collect()
}

/// Finds the value of a field in a line with `name=value` pairs.
fn field<'l>(fields: &'l str, name: &str) -> Option<&'l str> {
    let mut pairs = fields.split(' ').filter_map(|pair| pair.split_once('='));
    pairs.find(|(found, _)| *found == name).map(|(_, value)| value.trim_matches('"'))
}

fn number(fields: &str, name: &str) -> Option<u64> {
    field(fields, name)?.parse().ok()
}

/// Returns each client's lane as JSON, with one bar from each request to its response.
fn clients(history: &[Record], end: f64) -> Vec<String> {
    let mut open: BTreeMap<u64, (&Record, &Operation)> = BTreeMap::new();
    let mut lanes: BTreeMap<u64, Vec<String>> = BTreeMap::new();
    let mut add = |process, from: f64, to: f64, outcome: &str, node, short: &str, text: &str| {
        lanes.entry(process).or_default().push(format!(
            "[{from:.6},{to:.6},{},{node},{},{}]",
            quoted(outcome),
            quoted(short),
            quoted(text)
        ));
    };
    for record in history {
        let at = record.time as f64 / 1e9;
        let outcome = match &record.what {
            What::Invoke(operation) => {
                open.insert(record.process, (record, operation));
                continue;
            }
            What::Watch(watch) => {
                let short = watch_name(watch);
                let text = shorten(&format!("{watch:?}"));
                add(record.process, at, at, "watch", record.node, short, &text);
                continue;
            }
            What::Ok(_) => "ok",
            What::Fail(_) => "fail",
            What::Info(_) => "unknown",
        };
        let Some((begun, operation)) = open.remove(&record.process) else { continue };
        let text = format!("{operation:?}\n→ {:?}", record.what);
        let from = begun.time as f64 / 1e9;
        add(record.process, from, at, outcome, record.node, name(operation), &shorten(&text));
    }
    for (process, (begun, operation)) in open {
        let text = shorten(&format!("{operation:?}\nno response"));
        let from = begun.time as f64 / 1e9;
        add(process, from, end, "unknown", begun.node, name(operation), &text);
    }
    let lane = |(process, operations): (u64, Vec<String>)| {
        let name = match process {
            9_999 => "judge".to_owned(),
            1_000.. => format!("watcher {}", process - 1_000),
            _ => format!("client {process}"),
        };
        format!("{{\"name\":{},\"ops\":{}}}", quoted(&name), list(operations))
    };
    lanes.into_iter().map(lane).collect()
}

/// Truncates `text` to keep the page small.
fn shorten(text: &str) -> String {
    const CHARS_MAX: usize = 600;
    match text.char_indices().nth(CHARS_MAX) {
        Some((at, _)) => format!("{}…", &text[..at]),
        None => text.to_owned(),
    }
}

fn name(operation: &Operation) -> &'static str {
    match operation {
        Operation::Put(_) => "put",
        Operation::Range(_) => "range",
        Operation::DeleteRange(_) => "delete",
        Operation::Txn(_) => "txn",
        Operation::Compact(_) => "compact",
        Operation::LeaseGrant(_) => "grant",
        Operation::LeaseRevoke(_) => "revoke",
        Operation::LeaseKeepAlive(_) => "keep-alive",
        Operation::LeaseTimeToLive(_) => "time-to-live",
    }
}

fn watch_name(watch: &WatchRecord) -> &'static str {
    match watch {
        WatchRecord::Create { .. } => "watch",
        WatchRecord::Created { .. } => "created",
        WatchRecord::Events { .. } => "events",
        WatchRecord::Progress { .. } => "progress",
        _ => "end of watch",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::recording::Process;

    #[test]
    fn texts_are_quoted_so_that_no_script_ends_early() {
        assert_eq!(quoted("a\"b\\c\n</script>\u{2028}"), "\"a\\\"b\\\\c\\u000a</script>\\u2028\"");
    }

    #[test]
    fn a_members_states_are_derived_from_its_log() {
        let line = |at, text: &str, fields: &str| Line {
            at,
            who: "m2".to_owned(),
            level: "INFO".to_owned(),
            text: text.to_owned(),
            fields: fields.to_owned(),
        };
        let recording = Recording {
            processes: vec![
                Process { at: 1.0, host: 2, starts: true, power: false },
                Process { at: 5.0, host: 2, starts: false, power: true },
            ],
            lines: vec![
                line(1.5, "starting etcd server", "local_member_id=\"ab\" commit_index=3"),
                line(2.0, "elected leader", "term=2 leader=\"ab\""),
                line(3.0, "lost leader", "term=3"),
                line(4.0, "elected leader", "term=4 leader=\"cd\""),
            ],
            ..Recording::default()
        };
        let [life] = &members(&recording, 6.0)[..] else { panic!("one member") };
        let spans = [
            "[0.000000,1.000000,\"down\",0,\"\"]",
            "[1.000000,2.000000,\"starting\",0,\"\"]",
            "[2.000000,3.000000,\"leader\",2,\"m2\"]",
            "[3.000000,4.000000,\"no leader\",3,\"\"]",
            "[4.000000,5.000000,\"follower\",4,\"cd\"]",
            "[5.000000,6.000000,\"no power\",4,\"cd\"]",
        ];
        assert_eq!(*life, format!("{{\"name\":\"m2\",\"spans\":[{}]}}", spans.join(",\n")));
    }
}
