//! Keeps the conversion of a running etcd's data up to date, so that the pause of a switch does not
//! grow with the data.

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mainstay_datadir::live_etcd::Preparation;
use mainstay_identity::switch::Status;
use mainstay_runtime::{LogLimit, Worker};
use mainstay_store::machine::backup::Pass;
use tracing::{info, warn};

use super::etcd_view::Viewer;
use super::{Board, POLL, REPEAT, locked};

/// Unless it is urgent (see [`Demand`]), the conversion rests this many times as long as it has
/// worked, to leave etcd its disk and CPU.
const REST_FACTOR: u32 = 9;

/// The rest when all rows are converted, and the conversion is not urgent.
const IDLE: Duration = Duration::from_secs(2);

/// The rest when an urgent conversion has nothing to do. etcd commits at the same rate.
const GLANCE: Duration = Duration::from_millis(100);

const AFTER_ERROR: Duration = Duration::from_secs(10);

/// The conversion during one run of etcd. `None` while etcd is stopped.
pub(super) type Shared = Arc<Mutex<Option<Preparation>>>;

pub(super) async fn keep_up(board: &Board, viewer: &Viewer, preparation: &Shared) -> Infallible {
    let mut converter = Converter {
        board,
        viewer,
        preparation,
        quiet: board.runtime.computer("prepare", true),
        log: LogLimit::new(&board.runtime, REPEAT),
        rest_factor: REST_FACTOR,
        unfinished: None,
        speed: Speed::default(),
    };
    loop {
        let before = Demand::of(board);
        let rest = converter.step(before.is_urgent).await;
        let until = board.runtime.now() + rest.max(POLL / 5);
        while board.runtime.now() < until && Demand::of(board) == before {
            board.runtime.sleep(POLL.min(until - board.runtime.now())).await;
        }
    }
}

/// What is asked of the conversion. Any change ends its rest.
#[derive(PartialEq)]
struct Demand {
    /// Whether the command or the clients are waiting.
    is_urgent: bool,
    has_alarm: bool,
}

impl Demand {
    fn of(board: &Board) -> Self {
        let has_alarm = board.status().attempt.is_some();
        Self { is_urgent: has_alarm || board.is_awaited(), has_alarm }
    }
}

/// How much the current pass has done at full speed.
#[derive(Default)]
struct Speed {
    bytes: u64,
    time: Duration,
}

struct Converter<'a> {
    board: &'a Board,
    viewer: &'a Viewer,
    preparation: &'a Shared,
    /// A step mostly compresses, so it gets a low priority unless it is urgent.
    quiet: Worker,
    log: LogLimit,
    rest_factor: u32,
    /// The progress after the last step, if that has not reached etcd's last row.
    unfinished: Option<Pass>,
    speed: Speed,
}

fn bytes_of(pass: &Pass) -> u64 {
    pass.converted_bytes + pass.reused_bytes
}

impl Converter<'_> {
    /// Converts a few megabytes, and returns how long to rest.
    async fn step(&mut self, is_urgent: bool) -> Duration {
        let before = self.board.status().clone();
        if before.member == 0 {
            return GLANCE;
        }
        let began = self.board.runtime.now();
        let preparation = self.preparation.clone();
        let worker = if is_urgent { &self.viewer.worker } else { &self.quiet };
        let result = worker.ask(move || locked(&preparation).as_mut().map(Preparation::step)).await;
        let Some(result) = result.flatten() else { return GLANCE };
        let worked = self.board.runtime.now() - began;

        locked(&self.viewer.view).obstacle = result.as_ref().err().map(ToString::to_string);
        match result {
            Ok((pass, true)) => {
                let rest = if is_urgent { GLANCE } else { IDLE.max(worked * self.rest_factor) };
                self.show_done(&pass, &before);
                rest
            }
            Ok((pass, false)) => {
                self.show_progress(pass, is_urgent.then_some(worked));
                if is_urgent { Duration::ZERO } else { worked * self.rest_factor }
            }
            Err(error) => {
                self.log.log("", "error", |_, _| warn!(%error, "this member cannot switch yet"));
                AFTER_ERROR
            }
        }
    }

    /// `before` is the status from before the step, which has seen every row up to its alarm.
    fn show_done(&mut self, pass: &Pass, before: &Status) {
        self.unfinished = None;
        self.rest_factor = REST_FACTOR;
        self.speed = Speed::default();
        if !before.preparing.is_empty() {
            self.log.log("", "done", |_, _| info!("prepared for `mainstayctl switch`"));
        }

        let is_fit = locked(&self.viewer.view).inspection.obstacle.is_none();
        let mut status = self.board.status();
        status.is_frozen = is_fit && before.attempt.is_some() && status.attempt == before.attempt;
        status.preparing = String::new();
        // The trial and the real start each need an election, and a pass over the keys' index.
        let election = self.board.config.election_timeout.as_millis() as u64;
        status.pause_millis = 2 * (election + pass.rows / 1000);
    }

    /// `worked` is the time of a step at full speed.
    fn show_progress(&mut self, pass: Pass, worked: Option<Duration>) {
        let done = bytes_of(&pass);
        if let Some(last) = &self.unfinished {
            // Each compaction restarts the pass. If that happens before it has reached any new row,
            // the conversion would never end at this pace.
            if last.converted_bytes == 0 && last.rows > pass.rows {
                self.rest_factor /= 2;
            }
            if let Some(worked) = worked {
                self.speed.bytes += done.saturating_sub(bytes_of(last));
                self.speed.time += worked;
            }
        }
        self.unfinished = Some(pass);

        let megabytes = done / 1_000_000;
        self.log.log("", "", |_, _| info!(megabytes, "converting the data of etcd"));
        let mut status = self.board.status();
        // etcd's file has more than the rows, so these are upper bounds.
        let total = status.etcd_bytes.max(done);
        status.preparing = format!("converting, at {megabytes} of {} MB", total / 1_000_000);
        if self.speed.bytes > 0 {
            let left = self.speed.time.mul_f64((total - done) as f64 / self.speed.bytes as f64);
            status.preparing += &format!(", with about {} s left", left.as_secs() + 1);
        }
    }
}
