//! Tracks how long a thread waits for its disk. A histogram records a write only when it completes,
//! so it cannot show a hung disk.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Tracks how long one thread blocks on disk I/O. All times must come from the same monotonic
/// clock.
#[derive(Debug, Default)]
pub struct Waits(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    began: Option<Duration>,
    longest: Duration,
}

impl Waits {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `work`, which blocks on disk I/O, and records how long it takes.
    pub fn during<T>(&self, clock: impl Fn() -> Duration, work: impl FnOnce() -> T) -> T {
        let began = clock();
        self.lock().began = Some(began);
        let result = work();
        let took = clock().saturating_sub(began);
        let mut state = self.lock();
        *state = State { began: None, longest: state.longest.max(took) };
        result
    }

    /// Returns how long the current wait has lasted, or zero if there is none.
    pub fn current(&self, now: Duration) -> Duration {
        self.lock().began.map_or(Duration::ZERO, |began| now.saturating_sub(began))
    }

    /// Returns the longest wait that has ended since the last call.
    pub fn take_longest(&self) -> Duration {
        std::mem::take(&mut self.lock().longest)
    }
}
