//! Watches the frames of a client for memory and work that the HTTP/2 library does not report.
//!
//! The library answers a malformed request, or a frame for a closed stream, with a reset. The
//! server never sees such a stream.
//! - If the client does not read, these answers pile up. So a blocked connection reads only
//!   [`UNANSWERED_MAX`] more frames.
//! - A client can provoke resets to get around the limit on resets that it sends itself
//!   (CVE-2025-8671). So the connection ends after [`VIOLATIONS_MAX`] resets for errors in the
//!   protocol. The library's own limit is of no use, because it also counts the late frames of
//!   expired calls, which every client sends.

use super::frames::{ACK, CONTINUATION, END_HEADERS, Frames, HEADERS, RST_STREAM, SETTINGS};

/// While its socket is not writable, a connection stops reading after this many frames. Each frame
/// may make h2 queue a reply.
const UNANSWERED_MAX: usize = 256;
/// The estimated memory of one reply that h2 has queued, such as a stream reset.
const ANSWER_BYTES: usize = 512;
/// Each time this many bytes are written, one incoming frame counts as answered. A reset frame is
/// much shorter, so resets leave the queue faster than a client can provoke new ones.
const BYTES_PER_FRAME: usize = 64;
/// The estimated memory that the normaliser holds while a header block is incomplete.
const BLOCK_BYTES: usize = 192 << 10;
/// The maximum number of streams that may be reset for protocol errors over the life of a
/// connection. A correct client causes none.
const VIOLATIONS_MAX: usize = 1024;
/// The codes `PROTOCOL_ERROR`, `FLOW_CONTROL_ERROR` and `FRAME_SIZE_ERROR` (RFC 9113, section 7).
const VIOLATIONS: [u32; 3] = [1, 3, 6];
/// The code for a stream beyond `--max-concurrent-streams`.
const REFUSED_STREAM: u32 = 7;

/// The streams that h2 has reset because it did not accept them.
#[derive(Clone, Copy, Default)]
pub(crate) struct Resets {
    pub count: usize,
    pub last_code: u32,
}

/// Tracks the queued replies and protocol violations that one client causes inside h2.
pub(crate) struct Meter {
    read: Frames,
    written: Frames,
    /// The number of incoming frames whose replies may still be queued in h2.
    unanswered: usize,
    is_in_block: bool,
    violations: usize,
    resets: Resets,
    has_acknowledged: bool,
}

impl Meter {
    pub(crate) fn new() -> Self {
        Self {
            read: Frames::after_preface(),
            written: Frames::default(),
            unanswered: 0,
            is_in_block: false,
            violations: 0,
            resets: Resets::default(),
            has_acknowledged: false,
        }
    }

    /// Counts the frames in incoming bytes. Notes incomplete header blocks and the SETTINGS ack.
    pub(crate) fn on_read(&mut self, mut bytes: &[u8]) {
        while let Some(head) = self.read.next(&mut bytes) {
            self.unanswered += 1;
            self.is_in_block = head.kind == CONTINUATION
                || (head.kind == HEADERS && head.flags & END_HEADERS == 0);
            self.has_acknowledged |= head.kind == SETTINGS && head.flags & ACK != 0;
        }
    }

    /// Reduces `unanswered` for outgoing bytes, and counts any resets for protocol errors in them.
    /// Returns how many of their frames are settings that the client must acknowledge.
    pub(crate) fn on_write(&mut self, mut bytes: &[u8]) -> usize {
        let mut settings = 0;
        self.unanswered = self.unanswered.saturating_sub(bytes.len() / BYTES_PER_FRAME);
        while let Some(head) = self.written.next(&mut bytes) {
            if head.kind == SETTINGS && head.flags & ACK == 0 {
                settings += 1;
            }
            if head.kind != RST_STREAM {
                continue;
            }
            let code = bytes.first_chunk().map_or(0, |code| u32::from_be_bytes(*code));
            let is_violation = VIOLATIONS.contains(&code);
            if is_violation {
                self.violations += 1;
            }
            if is_violation || code == REFUSED_STREAM {
                self.resets = Resets { count: self.resets.count + 1, last_code: code };
            }
        }
        settings
    }

    /// Records that h2 has no more output, so no replies are queued.
    pub(crate) fn answered(&mut self) {
        self.unanswered = 0;
    }

    /// Tells whether so many frames may have unsent replies that reading must pause.
    pub(crate) fn is_congested(&self) -> bool {
        self.unanswered > UNANSWERED_MAX
    }

    /// Estimates the memory that is held outside of any request: h2's queued replies, and an
    /// incomplete header block.
    pub(crate) fn hidden_bytes(&self) -> usize {
        let block_bytes = if self.is_in_block { BLOCK_BYTES } else { 0 };
        self.unanswered * ANSWER_BYTES + block_bytes
    }

    /// Tells whether the client has caused so many protocol errors that it must be disconnected.
    pub(crate) fn has_too_many_violations(&self) -> bool {
        self.violations > VIOLATIONS_MAX
    }

    /// Returns the resets since the connection began.
    pub(crate) fn resets(&self) -> Resets {
        self.resets
    }

    /// Tells whether the client has acknowledged the server's settings, which takes one round trip.
    pub(crate) fn has_acknowledged(&self) -> bool {
        self.has_acknowledged
    }
}
