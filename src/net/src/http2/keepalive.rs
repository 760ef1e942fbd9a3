//! Closes connections whose clients send pings too often, like grpc-go.
//!
//! The HTTP/2 library responds to pings but does not report them. So this module reads the frame
//! headers in both directions. These are the rules:
//! - A ping is a strike if it comes too soon after the previous one.
//! - Without open requests, the minimum interval is two hours.
//! - A response to any request removes all strikes, so that a client may measure its bandwidth with
//!   pings.
//! - After the third strike, the client gets the error `ENHANCE_YOUR_CALM` with the debug data
//!   `too_many_pings`, and the connection is closed.
//!
//! As in etcd, this only applies to connections without TLS. The library that serves etcd's TLS
//! ports does not count pings.

use std::collections::BTreeSet;
use std::time::Duration;

use mainstay_runtime::Instant;

use super::frames::{ACK, DATA, END_STREAM, Frames, GOAWAY, HEADERS, Head, PING, RST_STREAM};

/// The minimum interval between pings without open requests.
const IDLE_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);

/// The number of strikes (pings that came too soon) that are tolerated. One more closes the
/// connection.
const STRIKES_MAX: u32 = 2;

/// Counts the pings of one connection.
pub(crate) struct Pings {
    now: Box<dyn Fn() -> Instant + Send>,
    interval_min: Duration,
    read: Frames,
    written: Frames,
    /// The stream ids of the requests whose responses have not ended.
    open: BTreeSet<u32>,
    /// The highest id of a stream that the client has opened.
    newest: u32,
    last: Option<Instant>,
    strikes: u32,
    responded: bool,
}

impl Pings {
    pub(crate) fn new(now: impl Fn() -> Instant + Send + 'static, interval_min: Duration) -> Self {
        Self {
            now: Box::new(now),
            interval_min,
            read: Frames::after_preface(),
            written: Frames::default(),
            open: BTreeSet::new(),
            newest: 0,
            last: None,
            strikes: 0,
            responded: false,
        }
    }

    /// Scans incoming bytes for pings, and for streams that the client opens or resets.
    pub(crate) fn on_read(&mut self, mut bytes: &[u8]) {
        while let Some(Head { kind, flags, stream, .. }) = self.read.next(&mut bytes) {
            match kind {
                HEADERS if stream > self.newest => {
                    self.newest = stream;
                    self.open.insert(stream);
                }
                RST_STREAM => {
                    self.open.remove(&stream);
                }
                PING if flags & ACK == 0 => self.on_ping(),
                _ => {}
            }
        }
    }

    /// Scans outgoing bytes for response frames, and for streams that end.
    pub(crate) fn on_write(&mut self, mut bytes: &[u8]) {
        while let Some(Head { kind, flags, stream, .. }) = self.written.next(&mut bytes) {
            if kind == HEADERS || kind == DATA {
                self.responded = true;
                if flags & END_STREAM != 0 {
                    self.open.remove(&stream);
                }
            } else if kind == RST_STREAM {
                self.open.remove(&stream);
            }
        }
    }

    /// Counts a strike if this ping came too soon after the previous one. If the server has sent
    /// response frames in between, clears all strikes instead.
    fn on_ping(&mut self) {
        let now = (self.now)();
        let last = self.last;
        self.last = Some(now);
        if self.responded {
            self.responded = false;
            self.strikes = 0;
            return;
        }
        let interval = if self.open.is_empty() { IDLE_INTERVAL } else { self.interval_min };
        if last.is_some_and(|last| now < last + interval) {
            self.strikes += 1;
        }
    }

    /// Tells whether so many pings came too soon that the connection must be closed.
    pub(crate) fn are_too_many(&self) -> bool {
        self.strikes > STRIKES_MAX
    }

    /// Returns the GOAWAY frame for "too_many_pings". Returns `None` if another frame is only
    /// partly written, because the GOAWAY would land in the middle of that frame.
    pub(crate) fn farewell(&self) -> Option<Vec<u8>> {
        const REASON: &[u8] = b"too_many_pings";
        const ENHANCE_YOUR_CALM: u8 = 11;
        if !self.written.at_boundary() {
            return None;
        }
        let len = u8::try_from(8 + REASON.len()).expect("a short reason");
        let mut frame = vec![0, 0, len, GOAWAY, 0, 0, 0, 0, 0];
        frame.extend(self.newest.to_be_bytes());
        frame.extend([0, 0, 0, ENHANCE_YOUR_CALM]);
        frame.extend(REASON);
        Some(frame)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    struct Script {
        pings: Pings,
        now: Arc<Mutex<Instant>>,
    }

    impl Script {
        fn new() -> Self {
            let now = Arc::new(Mutex::new(Instant::default()));
            let clock = now.clone();
            let clock = move || *clock.lock().expect("lock");
            let mut pings = Pings::new(clock, Duration::from_secs(5));
            pings.on_read(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
            Self { pings, now }
        }

        fn wait(&self, secs: u64) {
            *self.now.lock().expect("lock") += Duration::from_secs(secs);
        }

        fn ping(&mut self) -> bool {
            self.pings.on_read(&[0, 0, 8, PING, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8]);
            self.pings.are_too_many()
        }
    }

    const REQUEST: [u8; 10] = [0, 0, 1, HEADERS, 5, 0, 0, 0, 1, 0x82];
    const RESPONSE: [u8; 10] = [0, 0, 1, HEADERS, 4, 0, 0, 0, 1, 0x88];
    const END: [u8; 10] = [0, 0, 1, HEADERS, 5, 0, 0, 0, 1, 0x88];

    #[test]
    fn an_idle_client_may_not_ping_more_than_three_times() {
        let mut script = Script::new();
        for _ in 0..3 {
            assert!(!script.ping());
            script.wait(60);
        }
        assert!(script.ping());
        let farewell = script.pings.farewell().expect("at a boundary");
        assert!(farewell.ends_with(b"\0\0\0\x0btoo_many_pings"));
        assert_eq!(farewell.len(), 9 + usize::from(farewell[2]));
    }

    #[test]
    fn an_open_request_allows_pings_at_the_interval_and_no_sooner() {
        let mut script = Script::new();
        script.pings.on_read(&REQUEST);
        for _ in 0..10 {
            assert!(!script.ping());
            script.wait(5);
        }
        assert!(!script.ping());
        for fine in [true, true, false] {
            script.wait(4);
            assert_eq!(!script.ping(), fine);
        }
    }

    #[test]
    fn a_response_resets_the_strikes_and_its_end_makes_the_client_idle() {
        let mut script = Script::new();
        script.pings.on_read(&REQUEST);
        for _ in 0..20 {
            assert!(!script.ping());
            assert!(!script.ping());
            script.pings.on_write(&RESPONSE);
        }
        script.pings.on_write(&END);
        assert!(!script.ping());
        script.wait(60);
        for fine in [true, true, false] {
            assert_eq!(!script.ping(), fine);
        }
    }
}
