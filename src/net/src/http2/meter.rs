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

/// The number of frames that a connection reads while it cannot write.
const UNANSWERED_MAX: usize = 256;
/// The memory that the library may keep for the answer to one frame.
const ANSWER_BYTES: usize = 512;
/// For every this many bytes written, the client may send one more frame. A reset frame is much
/// shorter, so the queued resets cannot grow this way.
const BYTES_PER_FRAME: usize = 64;
/// The memory for the fields of an incomplete block of headers.
const BLOCK_BYTES: usize = 192 << 10;
/// The number of violations that a connection may have in its whole life. A correct client has
/// none.
const VIOLATIONS_MAX: usize = 1024;
/// The codes `PROTOCOL_ERROR`, `FLOW_CONTROL_ERROR` and `FRAME_SIZE_ERROR` (RFC 9113, section 7).
const VIOLATIONS: [u32; 3] = [1, 3, 6];

/// The counts of one connection.
pub(crate) struct Meter {
    read: Frames,
    written: Frames,
    unanswered: usize,
    is_in_block: bool,
    violations: usize,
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
            has_acknowledged: false,
        }
    }

    /// Handles bytes from the client.
    pub(crate) fn on_read(&mut self, mut bytes: &[u8]) {
        while let Some(head) = self.read.next(&mut bytes) {
            self.unanswered += 1;
            self.is_in_block = head.kind == CONTINUATION
                || (head.kind == HEADERS && head.flags & END_HEADERS == 0);
            self.has_acknowledged |= head.kind == SETTINGS && head.flags & ACK != 0;
        }
    }

    /// Handles bytes for the client.
    pub(crate) fn on_write(&mut self, mut bytes: &[u8]) {
        self.unanswered = self.unanswered.saturating_sub(bytes.len() / BYTES_PER_FRAME);
        while let Some(head) = self.written.next(&mut bytes) {
            let code = bytes.first_chunk().map(|code| u32::from_be_bytes(*code));
            let is_violation =
                head.kind == RST_STREAM && code.is_some_and(|code| VIOLATIONS.contains(&code));
            self.violations += usize::from(is_violation);
        }
    }

    /// Notes that the library has written everything that it had.
    pub(crate) fn answered(&mut self) {
        self.unanswered = 0;
    }

    /// Tells whether so many frames may have unsent replies that reading must pause.
    pub(crate) fn is_congested(&self) -> bool {
        self.unanswered > UNANSWERED_MAX
    }

    /// Returns an estimate of the bytes that the library keeps for streams that the server does not
    /// know.
    pub(crate) fn hidden_bytes(&self) -> usize {
        self.unanswered * ANSWER_BYTES + usize::from(self.is_in_block) * BLOCK_BYTES
    }

    /// Tells whether the connection must end.
    pub(crate) fn has_too_many_violations(&self) -> bool {
        self.violations > VIOLATIONS_MAX
    }

    /// Tells whether the client has acknowledged the server's settings, which takes one round trip.
    pub(crate) fn has_acknowledged(&self) -> bool {
        self.has_acknowledged
    }
}
