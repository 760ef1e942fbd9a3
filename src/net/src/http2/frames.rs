//! Finds HTTP/2 frames and decodes their headers.
//!
//! The HTTP/2 library reads and writes whole frames. Code between the library and the socket sees
//! bytes in pieces of any size, and uses this module to find the frames.

/// The first bytes of an HTTP/2 client with prior knowledge.
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(crate) const HEAD_LEN: usize = 9;

pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const PRIORITY_FRAME: u8 = 2;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const PUSH_PROMISE: u8 = 5;
pub(crate) const PING: u8 = 6;
pub(crate) const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;
pub(crate) const CONTINUATION: u8 = 9;

pub(crate) const END_STREAM: u8 = 1;
pub(crate) const ACK: u8 = 1;
pub(crate) const END_HEADERS: u8 = 4;
pub(crate) const PADDED: u8 = 8;
pub(crate) const PRIORITY: u8 = 0x20;

#[derive(Clone, Copy)]
pub(crate) struct Head {
    pub(crate) len: usize,
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) stream: u32,
}

impl Head {
    /// Decodes a header at the beginning of `bytes`, if it is complete.
    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        let (&[a, b, c, kind, flags, s0, s1, s2, s3], _) = bytes.split_first_chunk()?;
        let len = usize::from(a) << 16 | usize::from(b) << 8 | usize::from(c);
        let stream = u32::from_be_bytes([s0, s1, s2, s3]) & 0x7fff_ffff;
        Some(Self { len, kind, flags, stream })
    }

    /// Returns the encoded header.
    pub(crate) fn bytes(self) -> [u8; HEAD_LEN] {
        let [_, a, b, c] = u32::try_from(self.len).expect("a length has 24 bits").to_be_bytes();
        let [s0, s1, s2, s3] = self.stream.to_be_bytes();
        [a, b, c, self.kind, self.flags, s0, s1, s2, s3]
    }
}

/// Finds the frame headers in a stream whose bytes arrive in pieces of any size.
#[derive(Default)]
pub(crate) struct Frames {
    head: [u8; HEAD_LEN],
    /// The number of bytes in `head`.
    seen: usize,
    /// The number of payload bytes before the next header.
    skip: usize,
}

impl Frames {
    /// Creates the state for the bytes of a client, which begin with the preface.
    pub(crate) fn after_preface() -> Self {
        Self { skip: PREFACE.len(), ..Self::default() }
    }

    /// Returns the next frame header, and advances `bytes` past it. Returns `None` when `bytes` is
    /// used up. A partial header is remembered for the next call.
    pub(crate) fn next(&mut self, bytes: &mut &[u8]) -> Option<Head> {
        let skipped = self.skip.min(bytes.len());
        self.skip -= skipped;
        *bytes = &bytes[skipped..];

        let taken = (self.head.len() - self.seen).min(bytes.len());
        self.head[self.seen..self.seen + taken].copy_from_slice(&bytes[..taken]);
        self.seen += taken;
        *bytes = &bytes[taken..];
        if self.seen < self.head.len() {
            return None;
        }

        self.seen = 0;
        let head = Head::read(&self.head)?;
        self.skip = head.len;
        Some(head)
    }

    /// Tells whether the last frame is complete.
    pub(crate) fn at_boundary(&self) -> bool {
        self.seen == 0 && self.skip == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_found_however_the_bytes_are_cut() {
        let mut bytes = Vec::new();
        for (kind, len) in [(DATA, 0), (PING, 8), (DATA, 300), (HEADERS, 70_000), (PING, 8)] {
            let len = u32::try_from(len).expect("small");
            bytes.extend(&len.to_be_bytes()[1..]);
            bytes.extend([kind, 0, 0, 0, 0, 7]);
            bytes.extend(vec![0xff; usize::try_from(len).expect("small")]);
        }
        for cut in [1, 2, 8, 9, 10, 1000, usize::MAX] {
            let mut frames = Frames::default();
            let mut found = Vec::new();
            for mut piece in bytes.chunks(cut.min(bytes.len())) {
                while let Some(head) = frames.next(&mut piece) {
                    assert_eq!(head.stream, 7);
                    found.push(head.kind);
                }
            }
            assert_eq!(found, [DATA, PING, DATA, HEADERS, PING], "cut {cut}");
            assert!(frames.at_boundary());
        }
    }
}
