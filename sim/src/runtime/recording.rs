//! Collects a run's events for the page that `sim run --timeline` writes.
//!
//! The [`Recorder`] is thread-local. Without one, the functions here do nothing, and with one, they
//! don't influence the run. All times are simulated seconds.

use std::cell::RefCell;
use std::sync::{Arc, Mutex};

use madsim::time::TimeHandle;

use super::trace::lock;

/// A handle to a recording. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Recorder(pub(crate) Arc<Mutex<Recording>>);

impl Recorder {
    /// Records what happens on this thread from now on.
    pub(crate) fn install(&self) {
        RECORDER.set(Some(self.clone()));
    }
}

#[derive(Debug, Default)]
pub(crate) struct Recording {
    pub lines: Vec<Line>,
    pub processes: Vec<Process>,
    pub injections: Vec<Band>,
    pub broken: Vec<(f64, String)>,
    pub packets: Vec<Packet>,
}

/// A packet between two members, which left at `sent` and arrived at `at`.
#[derive(Debug)]
pub(crate) struct Packet {
    pub sent: f64,
    pub at: f64,
    pub from: u32,
    pub to: u32,
    pub kind: &'static str,
    pub bytes: usize,
}

/// Hosts with this number or higher are clients, whose packets we don't record.
const CLIENTS_FROM: u32 = 1_000;

/// Later packets are dropped, because the page couldn't display them all.
const PACKETS_MAX: usize = 60_000;

/// A log line.
#[derive(Debug)]
pub(crate) struct Line {
    pub at: f64,
    pub who: String,
    pub level: String,
    pub text: String,
    pub fields: String,
}

/// The start or exit of a process. `power` marks an exit by power cut.
#[derive(Debug)]
pub(crate) struct Process {
    pub at: f64,
    pub host: u64,
    pub starts: bool,
    pub power: bool,
}

/// The interval during which a fault was active.
#[derive(Debug)]
pub(crate) struct Band {
    pub fault: &'static str,
    pub from: f64,
    pub to: Option<f64>,
    pub fired: bool,
}

thread_local! {
    static RECORDER: RefCell<Option<Recorder>> = const { RefCell::new(None) };
}

fn with(act: impl FnOnce(&mut Recording, f64)) {
    RECORDER.with_borrow(|recorder| {
        let Some(recorder) = recorder else { return };
        let at = TimeHandle::try_current().map_or(0.0, |time| time.elapsed().as_secs_f64());
        act(&mut lock(&recorder.0), at);
    });
}

/// Receives every trace event, and keeps the process starts and exits.
pub(crate) fn noted(what: &str, numbers: [u64; 3]) {
    if what == "start" || what == "end" {
        let [host, second, _] = numbers;
        let starts = what == "start";
        with(|recording, at| {
            let power = !starts && second == 1;
            recording.processes.push(Process { at, host, starts, power });
        });
    }
}

/// Records a packet that has just arrived, `took` after it was sent.
pub(crate) fn arrived(
    from: u32,
    to: u32,
    took: std::time::Duration,
    kind: &'static str,
    bytes: usize,
) {
    if from >= CLIENTS_FROM || to >= CLIENTS_FROM {
        return;
    }
    with(|recording, at| {
        if recording.packets.len() < PACKETS_MAX {
            let sent = at - took.as_secs_f64();
            recording.packets.push(Packet { sent, at, from, to, kind, bytes });
        }
    });
}

pub(crate) fn logged(who: &str, level: &str, text: &str, fields: &str) {
    with(|recording, at| {
        recording.lines.push(Line {
            at,
            who: who.to_owned(),
            level: level.to_owned(),
            text: text.to_owned(),
            fields: fields.trim().to_owned(),
        });
    });
}

/// Records the start of a fault, and returns the number to pass to [`injection_over`].
pub(crate) fn injection(fault: &'static str) -> usize {
    let mut number = 0;
    with(|recording, from| {
        number = recording.injections.len();
        recording.injections.push(Band { fault, from, to: None, fired: false });
    });
    number
}

/// Records the end of a fault. `fired` is whether it actually took effect.
pub(crate) fn injection_over(number: usize, fired: bool) {
    with(|recording, at| {
        if let Some(band) = recording.injections.get_mut(number) {
            band.to = Some(at);
            band.fired = fired;
        }
    });
}

/// Records that `checker` has just found a violation.
pub(crate) fn broken(checker: &str) {
    with(|recording, at| recording.broken.push((at, checker.to_owned())));
}
