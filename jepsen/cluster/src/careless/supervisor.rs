//! Keeps one server running, as systemd or a kubelet would.

use std::fs;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use harness::{Plan, Process};

const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Restarts its process whenever that exits. Dropping the supervisor kills the process.
pub(super) struct Supervisor(Arc<Mutex<State>>);

struct State {
    plan: Plan,
    process: Process,
    /// The length of the log before this supervisor's first start.
    log_offset: usize,
    restarts: usize,
    restart_at: Option<Instant>,
    resume_at: Option<Instant>,
}

impl Supervisor {
    pub(super) fn start(plan: Plan) -> Result<Self> {
        let log_offset = usize::try_from(fs::metadata(&plan.log).map_or(0, |log| log.len()))?;
        let process = plan.start()?;
        let state =
            State { plan, process, log_offset, restarts: 0, restart_at: None, resume_at: None };
        let state = Arc::new(Mutex::new(state));
        let weak = Arc::downgrade(&state);
        tokio::spawn(async move {
            while weak.upgrade().map(|state| lock(&state).poll()).is_some() {
                tokio::time::sleep(RESTART_DELAY / 4).await;
            }
        });
        Ok(Self(state))
    }

    pub(super) fn restarts(&self) -> usize {
        lock(&self.0).restarts
    }

    /// Returns `true` if a process of this supervisor has logged `text`.
    pub(super) fn has_logged(&self, text: &str) -> Result<bool> {
        let state = lock(&self.0);
        Ok(String::from_utf8_lossy(&fs::read(&state.plan.log)?[state.log_offset..]).contains(text))
    }

    /// Sends SIGSTOP now, and SIGCONT after `duration`.
    pub(super) fn suspend(&self, duration: Duration) {
        let mut state = lock(&self.0);
        state.signal(libc::SIGSTOP);
        state.resume_at = Some(Instant::now() + duration);
    }

    /// Runs `work` while the process is suspended and can't be restarted.
    pub(super) fn while_suspended<T>(&self, work: impl FnOnce() -> T) -> T {
        let mut state = lock(&self.0);
        state.signal(libc::SIGSTOP);
        // A thread only stops once its current system call, which may be a write, has returned.
        while state.process.runs() && has_running_thread(state.process.id()) {
            std::thread::sleep(Duration::from_millis(1));
        }
        let result = work();
        if state.resume_at.is_none() {
            state.signal(libc::SIGCONT);
        }
        result
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        // The task may hold the state for a moment longer, and must not restart the process then.
        let mut state = lock(&self.0);
        state.process.kill();
        state.restart_at = None;
    }
}

impl State {
    fn poll(&mut self) {
        let now = Instant::now();
        if self.resume_at.take_if(|at| *at <= now).is_some() {
            self.signal(libc::SIGCONT);
        }
        if !self.process.runs() && *self.restart_at.get_or_insert(now + RESTART_DELAY) <= now {
            match self.plan.start() {
                Ok(process) => self.process = process,
                Err(error) => println!("{error:#}"),
            }
            self.restarts += 1;
            self.restart_at = None;
        }
    }

    fn signal(&mut self, signal: i32) {
        if self.process.runs() {
            self.process.signal(signal);
        }
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn has_running_thread(process: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    let mut states = threads.flat_map(|thread| fs::read_to_string(thread.path().join("status")));
    states.any(|status| !status.contains("State:\tT"))
}
