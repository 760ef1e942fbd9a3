//! A rolling hash over the events of a run (packets, disk calls, client operations) and their
//! times, which is how we check determinism.
//!
//! Two runs of the same seed must give the same hash, even in different OS processes. If they
//! don't, set `MAINSTAY_SIM_TRACE` to a file name to get one line per event, and diff the two
//! files.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use madsim::time::TimeHandle;

use crate::runtime::memory::Heap;

/// Locks `mutex`, ignoring poisoning. The panic that poisoned it is the failure to report, and a
/// second panic would only obscure it.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The hash of a run so far. Clones share it.
#[derive(Clone)]
pub struct Trace {
    state: Arc<Mutex<State>>,
    time: TimeHandle,
}

struct State {
    hash: u64,
    events: u64,
    text: Option<BufWriter<File>>,
}

fn mix(hash: u64, value: u64) -> u64 {
    let mut z = (hash ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z ^= z >> 29;
    z.wrapping_mul(0xbf58_476d_1ce4_e5b9)
}

impl Trace {
    /// Must be called inside the run's madsim runtime.
    pub fn new() -> Self {
        let text = std::env::var_os("MAINSTAY_SIM_TRACE")
            .and_then(|path| File::create(path).ok())
            .map(BufWriter::new);
        let state = Arc::new(Mutex::new(State { hash: 0, events: 0, text }));
        Self { state, time: TimeHandle::current() }
    }

    /// Hashes an event of kind `what`, together with the current simulated time.
    pub fn note(&self, what: &str, numbers: [u64; 3]) {
        let _simulator = Heap::NONE.enter();
        crate::runtime::recording::noted(what, numbers);
        let now = u64::try_from(self.time.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let mut state = lock(&self.state);
        let mut hash =
            what.bytes().fold(mix(state.hash, now), |h, b| h.rotate_left(5) ^ u64::from(b));
        for number in numbers {
            hash = mix(hash, number);
        }
        state.hash = hash;
        state.events += 1;
        if let Some(text) = &mut state.text {
            // The text file is only a debugging aid, so a write error must not affect the run.
            let _ = writeln!(text, "{now} {what} {numbers:?} {hash:016x}");
        }
    }

    /// Returns the hash and the number of events.
    pub fn sum(&self) -> (u64, u64) {
        let mut state = lock(&self.state);
        if let Some(text) = &mut state.text {
            let _ = text.flush();
        }
        (state.hash, state.events)
    }
}

impl Default for Trace {
    fn default() -> Self {
        Self::new()
    }
}
