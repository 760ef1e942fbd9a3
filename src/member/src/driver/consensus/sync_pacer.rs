//! Spaces the syncs of the log on a disk that limits its operations, as cloud volumes do.
//!
//! Such a disk is fast until it has spent its allowance, and then it stalls. A log that syncs at
//! once spends the allowance on small batches, and all writers then wait until it is renewed. So
//! the pacer turns the time of the stalls into short pauses between syncs, in which the batches
//! grow.
//!
//! - A disk without stalls causes no pauses, even if it is slow.
//! - A pause ends when all recent writers have an entry in the batch. So a single writer never
//!   waits.

use std::time::Duration;

use mainstay_runtime::Instant;

/// A sync counts as a stall if it takes more than this multiple of the median, and also longer than
/// `PAUSE_MAX`.
const STALL_FACTOR: u32 = 8;

const PAUSE_MAX: Duration = Duration::from_millis(8);

/// Shorter pauses are skipped, because timers are not precise enough for them.
const PAUSE_MIN: Duration = Duration::from_micros(500);

/// Each stalled sync adds `1 / STALL_SHARE` of its duration to the pause between syncs.
const STALL_SHARE: u32 = 32;

/// The time constant of the pause's exponential decay.
const DECAY: Duration = Duration::from_secs(1);

/// Computes the pause between WAL syncs on a throttled disk. See the module docs.
#[derive(Default)]
pub(in crate::driver) struct SyncPacer {
    /// An estimate of the median duration of a sync.
    usual: Option<Duration>,
    pause: Duration,
    synced_at: Instant,
    /// The estimated number of concurrent writers. A writer usually waits for one entry at a time,
    /// so each entry in the last sync, or queued during it, counts as one writer.
    writers: usize,
}

impl SyncPacer {
    /// Updates the pause after a sync that ended at `now`. `writers` is the number of entries that
    /// were in the sync or arrived during it. Each entry stands for one concurrent writer.
    pub(in crate::driver) fn synced(&mut self, now: Instant, took: Duration, writers: usize) {
        let usual = *self.usual.get_or_insert(took);
        // Track the median by moving the estimate a small step towards each sample.
        let step = usual / 16 + Duration::from_micros(1);
        self.usual = Some(if took > usual { usual + step } else { usual.saturating_sub(step) });
        let passed = now.saturating_since(self.synced_at);
        self.pause = self.pause.mul_f64(DECAY.div_duration_f64(DECAY + passed));
        if took > PAUSE_MAX.max(usual * STALL_FACTOR) {
            self.pause = PAUSE_MAX.min(self.pause + took / STALL_SHARE);
        }
        self.synced_at = now;
        self.writers = writers;
    }

    /// Returns how much longer to wait for more entries, or `None` to sync now. `entries` is the
    /// number already queued. Once it reaches one per writer, no more are expected.
    pub(in crate::driver) fn pause(&self, now: Instant, entries: usize) -> Option<Duration> {
        let left = (self.synced_at + self.pause).saturating_since(now);
        (left >= PAUSE_MIN && (1..self.writers).contains(&entries)).then_some(left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLISECOND: Duration = Duration::from_millis(1);

    struct Totals {
        writes: usize,
        paused: Duration,
    }

    /// Runs closed-loop clients for ten seconds. Each client needs 40 µs of a shared CPU between
    /// two writes. `sync` returns the end of a sync that begins at some time.
    fn run(clients: usize, is_paced: bool, mut sync: impl FnMut(Duration) -> Duration) -> Totals {
        const CPU: Duration = Duration::from_micros(40);
        let mut pacer = SyncPacer::default();
        let mut now = Duration::ZERO;
        let mut paused = Duration::ZERO;
        let mut arrivals = vec![now; clients];
        let mut writes = 0;
        while now < Duration::from_secs(10) {
            now = now.max(arrivals[0]);
            let entries = arrivals.partition_point(|at| *at <= now);
            if is_paced && pacer.pause(Instant(now), entries).is_some() {
                now += CPU;
                paused += CPU;
                continue;
            }
            let began = now;
            now = sync(began);
            pacer.synced(Instant(now), now - began, arrivals.partition_point(|at| *at <= now));
            for _ in 0..entries {
                arrivals.push(arrivals[clients - 1].max(now) + CPU);
                arrivals.remove(0);
            }
            writes += entries;
        }
        Totals { writes, paused }
    }

    /// Returns a disk that allows 25 syncs in each tenth of a second.
    fn limited() -> impl FnMut(Duration) -> Duration {
        let mut period = 0;
        let mut syncs = 0;
        move |now| {
            let current = (now.as_millis() / 100) as u32;
            (period, syncs) = match syncs {
                _ if current > period => (current, 1),
                25 => (period + 1, 1),
                _ => (period, syncs + 1),
            };
            now.max(100 * MILLISECOND * period) + MILLISECOND / 3
        }
    }

    #[test]
    fn many_writers_get_more_out_of_a_limited_disk() {
        let [eager, paced] = [false, true].map(|is_paced| run(200, is_paced, limited()).writes);
        assert!(paced > 2 * eager, "{paced} writes instead of {eager}");
    }

    #[test]
    fn a_single_writer_never_waits() {
        assert_eq!(run(1, true, limited()).paused, Duration::ZERO);
    }

    #[test]
    fn a_disk_without_stalls_causes_no_pause() {
        for took in [MILLISECOND / 3, 20 * MILLISECOND] {
            assert_eq!(run(200, true, |now| now + took).paused, Duration::ZERO);
        }
    }
}
