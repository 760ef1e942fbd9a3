//! Rewrites the frames of a client before h2 reads them, so that what etcd never looks at does not
//! decide whether a request gets in.
//!
//! Since h2 has no options for its checks, and resets a stream before we could see the request,
//! this module removes what we do not need and h2 might object to: headers ([`super::headers`]),
//! some settings, and frames without any effect. All other frames pass unchanged.
//!
//! Invariants:
//! - h2 only gets complete header blocks, and every one of them has passed the [`Filter`].
//! - At most one frame and [`BLOCK_BYTES_MAX`] of an incomplete block are held back.
//! - After an error that concerns the connection, h2 gets a frame that makes it close the
//!   connection, and then nothing more.
//! - Flow control only applies to DATA frames, so nothing counts the bytes that change here.

use super::frames::{
    ACK, CONTINUATION, END_HEADERS, END_STREAM, HEAD_LEN, HEADERS, Head, PADDED, PREFACE, PRIORITY,
    PRIORITY_FRAME, PUSH_PROMISE, RST_STREAM, SETTINGS, WINDOW_UPDATE,
};
use super::headers::{Filter, Problem};

/// The limit for the frames of one header block, including their heads.
const BLOCK_BYTES_MAX: usize = 64 << 10;

/// The largest payload that every receiver accepts (RFC 9113, 4.2). We announce no larger one.
const PAYLOAD_MAX: usize = 16 << 10;

/// The size of the priority in a HEADERS frame.
const PRIORITY_LEN: usize = 5;

/// The size of one setting: two bytes for its identifier, and four for its value.
const SETTING_LEN: usize = 6;

/// A buffer of up to this size is kept for the next request, which saves an allocation.
const KEPT_BYTES_MAX: usize = 256;

/// Filters the bytes from one client.
pub(crate) struct Normaliser {
    /// The number of bytes that pass unchanged before the next frame.
    unchanged: usize,
    /// The beginning of a frame: its head, and its payload if the frame is to be rewritten.
    frame: Vec<u8>,
    /// The header block that has begun, without the frame in `frame`.
    block: Option<Block>,
    /// The bytes of `block`.
    fragments: Vec<u8>,
    /// Collects the rewritten block.
    rewritten: Vec<u8>,
    filter: Filter,
    /// The highest stream that the client has opened.
    last_stream: u32,
    /// The number of our SETTINGS frames that the client has not acknowledged.
    owed_acks: usize,
    problem: Option<Problem>,
    has_failed: bool,
}

/// A HEADERS frame, and the CONTINUATION frames that have followed it.
#[derive(Clone, Copy)]
struct Block {
    first: Head,
    /// The size of these frames.
    bytes: usize,
}

impl Normaliser {
    /// Creates the state before the first byte of a client. A request is rejected if its headers
    /// have `list_bytes_max` bytes or more.
    pub(crate) fn new(list_bytes_max: usize) -> Self {
        Self {
            unchanged: PREFACE.len(),
            frame: Vec::new(),
            block: None,
            fragments: Vec::new(),
            rewritten: Vec::new(),
            filter: Filter::new(list_bytes_max),
            last_stream: 0,
            owed_acks: 0,
            problem: None,
            has_failed: false,
        }
    }

    /// Takes the next `bytes` from the client, and calls `put` with those that are ready for h2.
    pub(crate) fn pass(&mut self, mut bytes: &[u8], put: &mut impl FnMut(&[u8])) {
        while !bytes.is_empty() && !self.has_failed {
            if self.unchanged > 0 {
                let (now, later) = bytes.split_at(self.unchanged.min(bytes.len()));
                put(now);
                self.unchanged -= now.len();
                bytes = later;
                continue;
            }

            let frame_len = HEAD_LEN + Head::read(&self.frame).map_or(0, |head| head.len);
            let (now, later) = bytes.split_at((frame_len - self.frame.len()).min(bytes.len()));
            self.frame.extend_from_slice(now);
            bytes = later;
            if let Err(problem) = self.advance(put) {
                self.fail(problem, put);
            }
        }
    }

    /// Records that h2 has sent `count` SETTINGS frames, which the client must acknowledge.
    pub(crate) fn expect_acks(&mut self, count: usize) {
        self.owed_acks += count;
    }

    /// Returns why h2 was last made to reject a request or the connection, and forgets it.
    pub(crate) fn take_problem(&mut self) -> Option<Problem> {
        self.problem.take()
    }

    /// Handles `self.frame`, if enough of it has arrived.
    fn advance(&mut self, put: &mut impl FnMut(&[u8])) -> Result<(), Problem> {
        let Some(head) = Head::read(&self.frame) else { return Ok(()) };
        let is_in_place = match self.block {
            Some(block) => head.kind == CONTINUATION && head.stream == block.first.stream,
            // No client may push, but h2 would first decode the block, and so change its table.
            None => !matches!(head.kind, CONTINUATION | PUSH_PROMISE),
        };
        if !is_in_place || head.len > PAYLOAD_MAX {
            return Err(Problem::InvalidFrame);
        }

        let is_needless = self.is_needless(head);
        let is_held = is_needless || matches!(head.kind, HEADERS | CONTINUATION | SETTINGS);
        if is_held && self.frame.len() < HEAD_LEN + head.len {
            return Ok(());
        }
        match head.kind {
            _ if is_needless => {}
            HEADERS | CONTINUATION => self.add_to_block(head, put)?,
            SETTINGS => {
                if head.flags & ACK != 0 {
                    self.owed_acks -= 1;
                }
                put_settings(head, &self.frame[HEAD_LEN..], put);
            }
            _ => {
                put(&self.frame);
                self.unchanged = head.len;
            }
        }
        recycle(&mut self.frame);
        Ok(())
    }

    /// Returns `true` for a frame that would have no effect, except that h2 may call it an error.
    fn is_needless(&self, head: Head) -> bool {
        match head.kind {
            PRIORITY_FRAME => true,
            RST_STREAM | WINDOW_UPDATE => head.stream > self.last_stream,
            SETTINGS => head.flags & ACK != 0 && self.owed_acks == 0,
            _ => false,
        }
    }

    /// Adds the complete frame in `self.frame` to the header block, and passes the block on if the
    /// frame is its last one.
    fn add_to_block(&mut self, head: Head, put: &mut impl FnMut(&[u8])) -> Result<(), Problem> {
        let fragment = fragment(head, &self.frame[HEAD_LEN..]).ok_or(Problem::InvalidFrame)?;
        let block = self.block.get_or_insert(Block { first: head, bytes: 0 });
        block.bytes += self.frame.len();
        if block.bytes > BLOCK_BYTES_MAX {
            return Err(Problem::TooLarge);
        }
        self.fragments.extend_from_slice(fragment);
        if head.flags & END_HEADERS == 0 {
            return Ok(());
        }

        let problem = self.filter.rewrite(&self.fragments, &mut self.rewritten)?;
        self.problem = problem.or(self.problem);
        put_block(block.first, &self.rewritten, put);
        self.last_stream = self.last_stream.max(head.stream);
        self.block = None;
        recycle(&mut self.fragments);
        recycle(&mut self.rewritten);
        Ok(())
    }

    /// Makes h2 close the connection with a GOAWAY frame, by sending it a CONTINUATION frame that
    /// continues nothing.
    fn fail(&mut self, problem: Problem, put: &mut impl FnMut(&[u8])) {
        self.problem = Some(problem);
        self.has_failed = true;
        put(&Head { len: 0, kind: CONTINUATION, flags: END_HEADERS, stream: 1 }.bytes());
    }
}

/// Empties a buffer, and frees it if it is too large for an idle connection.
fn recycle(buffer: &mut Vec<u8>) {
    buffer.clear();
    if buffer.capacity() > KEPT_BYTES_MAX {
        *buffer = Vec::new();
    }
}

/// Returns a frame's part of its header block, without padding and priority.
fn fragment(head: Head, mut payload: &[u8]) -> Option<&[u8]> {
    if head.kind == CONTINUATION {
        return Some(payload);
    }
    if head.flags & PADDED != 0 {
        let (&padding, padded) = payload.split_first()?;
        payload = &padded[..padded.len().checked_sub(padding.into())?];
    }
    if head.flags & PRIORITY != 0 { payload.get(PRIORITY_LEN..) } else { Some(payload) }
}

/// Writes a header block as a HEADERS frame and any CONTINUATION frames. `first` is the head of the
/// client's HEADERS frame.
fn put_block(first: Head, mut block: &[u8], put: &mut impl FnMut(&[u8])) {
    let mut head = Head { flags: first.flags & END_STREAM, ..first };
    loop {
        let (now, later) = block.split_at(block.len().min(PAYLOAD_MAX));
        if later.is_empty() {
            head.flags |= END_HEADERS;
        }
        head.len = now.len();
        put(&head.bytes());
        put(now);
        if later.is_empty() {
            return;
        }

        head = Head { kind: CONTINUATION, flags: 0, ..first };
        block = later;
    }
}

/// Writes a SETTINGS frame without the settings that we do not need. A trailing partial setting
/// stays, so that h2 rejects the frame.
fn put_settings(head: Head, payload: &[u8], put: &mut impl FnMut(&[u8])) {
    let needed = || payload.chunks(SETTING_LEN).filter(|setting| is_needed(setting));
    put(&Head { len: needed().map(<[u8]>::len).sum(), ..head }.bytes());
    needed().for_each(put);
}

fn is_needed(setting: &[u8]) -> bool {
    const ENABLE_PUSH: u8 = 2;
    const MAX_FRAME_SIZE: u8 = 5;
    const ENABLE_CONNECT_PROTOCOL: u8 = 8;
    match *setting {
        [0, ENABLE_PUSH | ENABLE_CONNECT_PROTOCOL, _, _, _, _] => false,
        [0, MAX_FRAME_SIZE, a, b, c, d] => {
            (1 << 14..1 << 24).contains(&u32::from_be_bytes([a, b, c, d]))
        }
        _ => true,
    }
}

#[cfg(test)]
mod tests;
