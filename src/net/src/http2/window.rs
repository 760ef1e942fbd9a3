//! Lets the receive window of a connection's streams follow the bandwidth-delay product.
//!
//! A sender that fills the window within two round trips is probably waiting for it. So the window
//! grows, up to a limit from the budget. It never shrinks, and only data that arrives costs memory.

use std::time::Duration;

use mainstay_runtime::Instant;

/// The factor by which the window grows. It is large because each step costs a round trip.
const GROWTH: u32 = 4;

/// Auto-tunes the HTTP/2 receive window for the streams of one connection.
pub(crate) struct Window {
    bytes: u32,
    /// The beginning of the current measurement, and the bytes that have arrived since then.
    since: Instant,
    arrived: usize,
}

impl Window {
    pub(crate) fn new(bytes: u32) -> Self {
        Self { bytes, since: Instant::default(), arrived: 0 }
    }

    /// Returns the size that the window should have.
    pub(crate) fn bytes(&self) -> u32 {
        self.bytes
    }

    /// Records that `bytes` have arrived. If three quarters of the window arrive within two round
    /// trips, the window probably limits the sender. It then grows, up to `bytes_max`.
    pub(crate) fn on_read(
        &mut self,
        bytes: usize,
        now: Instant,
        round_trip: Duration,
        bytes_max: u32,
    ) {
        if now - self.since > 2 * round_trip {
            self.since = now;
            self.arrived = 0;
        }
        self.arrived += bytes;
        if self.arrived >= self.bytes as usize / 4 * 3 {
            self.bytes = self.bytes.saturating_mul(GROWTH).min(bytes_max).max(self.bytes);
            self.since = now;
            self.arrived = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the window after ten seconds in which the sender uses the link as far as the window
    /// allows.
    fn settled(bytes_per_second: usize, round_trip_ms: usize) -> u32 {
        let mut window = Window::new(256 << 10);
        let round_trip = Duration::from_millis(round_trip_ms as u64);
        for ms in 0..10_000 {
            let bytes = (bytes_per_second / 1000).min(window.bytes() as usize / round_trip_ms);
            window.on_read(bytes, Instant(Duration::from_millis(ms)), round_trip, 16 << 20);
        }
        window.bytes()
    }

    #[test]
    fn the_window_grows_only_on_links_that_are_both_fast_and_long() {
        assert_eq!(settled(100 << 20, 100), 16 << 20);
        assert_eq!(settled(5 << 20, 100), 4 << 20);
        assert_eq!(settled(1 << 20, 20), 256 << 10);
        assert_eq!(settled(50 << 20, 1), 256 << 10);
    }
}
