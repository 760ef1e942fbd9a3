//! Accepts clients that send a whole URL as the authority of an HTTP/2 request.
//!
//! If etcdctl 3.4 gets its endpoint as a URL and asks one member for its status or hash, it sends
//! `:authority: http://127.0.0.1:2379`. etcd accepts this, but the HTTP/2 library resets such a
//! request as malformed. So this module reads the headers before the library does.
//!
//! A *block* is a HEADERS frame with the CONTINUATION frames that follow it. Such a client already
//! sends a URL in its first block. If the first block is fine, this module ignores the rest of the
//! connection. Otherwise, it reduces the authority of each block to host and port, and builds new
//! frames.
//!
//! Invariants:
//! - Bytes that need no change pass unchanged. So do malformed bytes, because the library rejects
//!   them.
//! - Only an incomplete block is held back, and at most [`HELD_MAX`] bytes of it. The library could
//!   not use an incomplete block anyway.
//! - The header tables of both sides stay consistent (see [`super::hpack`]).
//! - Other frames are never changed. Flow control does not apply to header blocks, so nothing
//!   counts their bytes.

use bytes::BytesMut;

use super::frames::{
    CONTINUATION, END_HEADERS, HEAD_LEN, HEADERS, Head, PADDED, PREFACE, PRIORITY,
};
use super::hpack::replace_authority;

/// The maximum size of an incomplete header block that is buffered. A longer block passes
/// unchanged, and so does the rest of the connection.
const HELD_MAX: usize = 64 * 1024;

/// The maximum payload that every receiver accepts (RFC 9113, 4.2).
const PAYLOAD_MAX: usize = 16 * 1024;

/// The size of the priority in a HEADERS frame.
const PRIORITY_LEN: usize = 5;

/// Filters the bytes from one client, and rewrites any URL in `:authority` to `host:port`.
pub(crate) struct Authorities {
    /// The number of bytes to pass through unchanged before the next frame header.
    skip: usize,
    /// The bytes of an incomplete frame header or header block, held back until the rest arrives.
    held: BytesMut,
    /// The length of the complete frames in `held` that belong to an incomplete block.
    block_len: usize,
    verdict: Verdict,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// No header block has arrived yet.
    Open,
    /// The client sends URLs as `:authority`, so every header block must be checked.
    Urls,
    /// Nothing has to be changed on this connection.
    PassThrough,
}

impl Authorities {
    /// Creates the state before the first byte of a client.
    pub(crate) fn new() -> Self {
        Self { skip: PREFACE.len(), held: BytesMut::new(), block_len: 0, verdict: Verdict::Open }
    }

    /// Filters `bytes` from the client. Appends those that are ready for the HTTP/2 library to
    /// `out`, and holds back an incomplete header block.
    pub(crate) fn pass(&mut self, bytes: &[u8], out: &mut BytesMut) {
        let (skipped, bytes) = bytes.split_at(self.skip.min(bytes.len()));
        self.skip -= skipped.len();
        out.extend_from_slice(skipped);

        self.held.extend_from_slice(bytes);
        while self.verdict != Verdict::PassThrough {
            let has_advanced = self.next_frame(out);
            if !has_advanced {
                break;
            }
        }
        if self.verdict == Verdict::PassThrough {
            self.end(out);
        }
    }

    /// Flushes the held-back bytes to `out`, at EOF or when no more filtering is needed.
    pub(crate) fn end(&mut self, out: &mut BytesMut) {
        out.unsplit(self.held.split());
        self.block_len = 0;
    }

    /// Tells whether the rest of the connection needs no check.
    pub(crate) fn are_fine(&self) -> bool {
        self.verdict == Verdict::PassThrough
    }

    /// Handles the next frame in `held`. Returns `false` if more bytes are needed.
    fn next_frame(&mut self, out: &mut BytesMut) -> bool {
        let Some(head) = Head::read(&self.held[self.block_len..]) else { return false };
        let end = self.block_len + HEAD_LEN + head.len;
        let is_outside_block = head.kind != HEADERS && self.block_len == 0;
        if is_outside_block {
            let arrived = end.min(self.held.len());
            self.skip = end - arrived;
            out.unsplit(self.held.split_to(arrived));
            return true;
        }

        // Stop correcting after a malformed or oversized block, and leave it to the library.
        let first_of_open_block = Head::read(&self.held[..self.block_len]);
        let is_malformed = first_of_open_block
            .is_some_and(|first| head.kind != CONTINUATION || head.stream != first.stream);
        if is_malformed || end > HELD_MAX {
            self.verdict = Verdict::PassThrough;
            return true;
        }

        if self.held.len() < end {
            return false;
        }
        if head.flags & END_HEADERS == 0 {
            self.block_len = end;
        } else {
            self.block_len = 0;
            let block = self.held.split_to(end);
            self.on_block(block, out);
        }
        true
    }

    /// Forwards a complete header block, corrected if necessary. The first block decides whether
    /// later ones are checked.
    fn on_block(&mut self, block: BytesMut, out: &mut BytesMut) {
        if let Some(corrected) = corrected(&block) {
            out.extend_from_slice(&corrected);
            self.verdict = Verdict::Urls;
            return;
        }
        out.unsplit(block);
        if self.verdict == Verdict::Open {
            self.verdict = Verdict::PassThrough;
        }
    }
}

/// Re-encodes the frames of one header block with `:authority` reduced from a URL to `host:port`.
/// Returns `None` if the block needs no change or is malformed.
fn corrected(frames: &[u8]) -> Option<Vec<u8>> {
    let first = Head::read(frames)?;
    let (payload, mut continuations) = frames[HEAD_LEN..].split_at_checked(first.len)?;
    let priority_len = if first.flags & PRIORITY != 0 { PRIORITY_LEN } else { 0 };
    let (priority, fragment) = unpadded(first, payload)?.split_at_checked(priority_len)?;

    let mut fragments = fragment.to_vec();
    while let Some(head) = Head::read(continuations) {
        let (fragment, rest) = continuations[HEAD_LEN..].split_at_checked(head.len)?;
        fragments.extend(fragment);
        continuations = rest;
    }

    let block = replace_authority(&fragments, authority_of)?;
    Some(framed(first, priority, &block))
}

/// Returns the payload of a HEADERS frame without its padding.
fn unpadded(head: Head, payload: &[u8]) -> Option<&[u8]> {
    if head.flags & PADDED == 0 {
        return Some(payload);
    }
    let (&padding, padded) = payload.split_first()?;
    let len = padded.len().checked_sub(padding.into())?;
    Some(&padded[..len])
}

/// Splits a header block into a HEADERS frame and any CONTINUATION frames. `first` and `priority`
/// come from the original HEADERS frame.
fn framed(first: Head, mut priority: &[u8], mut block: &[u8]) -> Vec<u8> {
    let mut frames = Vec::with_capacity(HEAD_LEN + priority.len() + block.len());
    let mut head = Head { flags: first.flags & !(PADDED | END_HEADERS), ..first };
    loop {
        let (now, later) = block.split_at(block.len().min(PAYLOAD_MAX - priority.len()));
        if later.is_empty() {
            head.flags |= END_HEADERS;
        }
        head.len = priority.len() + now.len();
        head.write(&mut frames);
        frames.extend(priority);
        frames.extend(now);
        if later.is_empty() {
            return frames;
        }

        head = Head { kind: CONTINUATION, flags: 0, ..first };
        priority = &[];
        block = later;
    }
}

/// Extracts `host:port` from an `http(s)` or `unix(s)` URL, or returns `None` for anything else.
/// The result is never longer than `url`, as `replace_authority` requires.
fn authority_of(url: &[u8]) -> Option<Vec<u8>> {
    /// The conventional authority for a Unix socket, whose path is not a valid host.
    const NOWHERE: &[u8] = b"localhost";
    let at = url.windows(3).position(|three| three == b"://")?;
    let scheme = url[..at].to_ascii_lowercase();
    let rest = &url[at + 3..];
    let host = rest.split(|byte| b"/?#".contains(byte)).next().unwrap_or_default();
    match (&scheme[..], host) {
        (b"unix" | b"unixs", b"") if NOWHERE.len() <= url.len() => Some(NOWHERE.to_vec()),
        (_, b"") => None,
        (b"http" | b"https" | b"unix" | b"unixs", host) => Some(host.to_vec()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::hpack::tests::huffman;
    use super::*;

    /// The other headers that etcdctl 3.4 sends, before and after the authority.
    const BEFORE: &[u8] = b"\x83\x86E\x97`\xa9$\x88-\x9d\xcbeq\xaf\xa0f\xa9%\xa8u\x10\xacnH\xd3j?A";
    const AFTER: &[u8] =
        b"_\x8b\x1du\xd0b\r&=LMedz\x8b\x9a\xca\xc8\xb4\xc7`+\xb2\xca\xec\xff@\x02te\x86M\x835\x05\xb1\x1f";
    /// `http://127.0.0.1:24379`, as etcdctl 3.4 sends it.
    const CODED: &[u8] = b"\x90\x9d)\xae\xe3\x0c\x04N\xae\x05\xc0\xb8n\t\xa6]\x7f";

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let mut frame = Vec::new();
        Head { len: payload.len(), kind, flags, stream }.write(&mut frame);
        [frame, payload.to_vec()].concat()
    }

    /// Returns the first bytes of a client: the preface, the settings and `frames`.
    fn sent(frames: &[Vec<u8>]) -> Vec<u8> {
        [PREFACE.to_vec(), frame(4, 0, 0, &[]), frames.concat()].concat()
    }

    fn block(value: &[u8]) -> Vec<u8> {
        [BEFORE, value, AFTER].concat()
    }

    fn plain(value: &str) -> Vec<u8> {
        let len = u8::try_from(value.len()).expect("short");
        [&[len], value.as_bytes()].concat()
    }

    /// Passes bytes in pieces. Returns the resulting bytes, and whether the rest of the connection
    /// needs no check.
    fn passed(bytes: &[u8], piece: usize) -> (Vec<u8>, bool) {
        let mut authorities = Authorities::new();
        let mut out = BytesMut::new();
        for piece in bytes.chunks(piece) {
            authorities.pass(piece, &mut out);
        }
        authorities.end(&mut out);
        (out.to_vec(), authorities.are_fine())
    }

    /// Checks the result for frames that arrive in pieces of any size.
    fn check(frames: &[Vec<u8>], expected: &[Vec<u8>], fine: bool) {
        let frames = sent(frames);
        let expected = sent(expected);
        for piece in [1, 2, 3, 7, 10, 33, 100, usize::MAX] {
            let (came, are_fine) = passed(&frames, piece.min(frames.len()));
            assert!(came == expected, "in pieces of {piece}: {came:?}, not {expected:?}");
            assert_eq!(are_fine, fine, "in pieces of {piece}");
        }
    }

    #[test]
    fn a_url_becomes_its_authority() {
        for (url, authority) in [
            ("http://127.0.0.1:2379", Some("127.0.0.1:2379")),
            ("https://etcd-0.example.org:2379/", Some("etcd-0.example.org:2379")),
            ("HTTP://[::1]:2379/path?query", Some("[::1]:2379")),
            ("http://host?query", Some("host")),
            ("unix://localhost:2379", Some("localhost:2379")),
            ("unix:///run/etcd.sock", Some("localhost")),
            ("unixs:///run/etcd.sock", Some("localhost")),
            ("unix:///", None),
            ("http://", None),
            ("https:///path", None),
            ("://host", None),
            ("ftp://host", None),
            ("127.0.0.1:2379", None),
            ("localhost", None),
            ("", None),
        ] {
            let found = authority_of(url.as_bytes());
            assert_eq!(found.as_deref(), authority.map(str::as_bytes), "{url}");
            assert!(found.is_none_or(|found| found.len() <= url.len()));
        }
    }

    #[test]
    fn a_url_is_cut_down_in_plain_and_in_huffman_code() {
        let data = frame(0, 1, 1, b"\0\0\0\0\0");
        let fine = frame(HEADERS, END_HEADERS, 1, &block(&plain("127.0.0.1:24379")));
        for url in
            [CODED.to_vec(), plain("http://127.0.0.1:24379"), plain("https://127.0.0.1:24379/")]
        {
            let sent = frame(HEADERS, END_HEADERS, 1, &block(&url));
            check(&[sent, data.clone()], &[fine.clone(), data.clone()], false);
        }
    }

    #[test]
    fn later_requests_are_corrected_too_and_indexed_ones_pass() {
        let indexed = frame(HEADERS, END_HEADERS | 1, 3, &[0x83, 0x86, 0xc2, 0xc1, 0xc0, 0xbf]);
        let url = |stream| frame(HEADERS, END_HEADERS, stream, &block(CODED));
        let fine = |stream| frame(HEADERS, END_HEADERS, stream, &block(&plain("127.0.0.1:24379")));
        check(&[url(1), indexed.clone(), url(5)], &[fine(1), indexed, fine(5)], false);
    }

    #[test]
    fn a_client_whose_first_block_is_fine_is_never_looked_at_again() {
        let first = frame(HEADERS, END_HEADERS, 1, &block(&plain("127.0.0.1:2379")));
        let second = frame(HEADERS, END_HEADERS, 3, &block(CODED));
        check(&[first.clone(), second.clone()], &[first, second], true);
    }

    #[test]
    fn a_block_in_many_frames_with_padding_and_priority_becomes_one_frame() {
        let block = block(CODED);
        let fine = [BEFORE, &plain("127.0.0.1:24379"), AFTER].concat();
        let priority = [0x80, 0, 0, 0, 0xff];
        // These places are within the value, within a name, and between two headers.
        for cut in [BEFORE.len() + 5, 5, 2, 0, block.len()] {
            let (one, two) = block.split_at(cut);
            let padded = [&[3][..], &priority, one, &[0; 3]].concat();
            let frames = [
                frame(HEADERS, PADDED | PRIORITY | 1, 1, &padded),
                frame(CONTINUATION, 0, 1, &two[..two.len() / 2]),
                frame(CONTINUATION, 0, 1, b""),
                frame(CONTINUATION, END_HEADERS, 1, &two[two.len() / 2..]),
            ];
            let whole = [&priority[..], &fine].concat();
            check(&frames, &[frame(HEADERS, PRIORITY | END_HEADERS | 1, 1, &whole)], false);
        }
    }

    #[test]
    fn a_block_beyond_a_frame_is_cut_anew() {
        let value = [0; 20_000];
        let long = [&[0x40, 1][..], b"x", &[0x7f, 0xa1, 0x9b, 1], &value].concat();
        let url = [block(CODED), long.clone()].concat();
        let fine = [block(&plain("127.0.0.1:24379")), long].concat();
        let (one, two) = fine.split_at(PAYLOAD_MAX);
        let expected =
            [frame(HEADERS, 0, 1, one), frame(CONTINUATION, END_HEADERS, 1, two)].concat();
        let (came, _) = passed(&sent(&[frame(HEADERS, END_HEADERS, 1, &url)]), 1000);
        assert!(came == sent(&[expected]));
    }

    #[test]
    fn what_breaks_the_rules_passes_as_it_is() {
        let url = block(CODED);
        let begun = frame(HEADERS, 0, 1, &url);
        let data = frame(0, 1, 1, b"x");
        let other_headers = frame(HEADERS, END_HEADERS, 3, &url);
        let other_end = frame(CONTINUATION, END_HEADERS, 3, &url);
        for (broken, fine) in [
            (vec![begun.clone(), data], true),
            (vec![begun.clone(), other_headers], true),
            (vec![begun.clone(), other_end], true),
            (vec![begun.clone()], false),
            (vec![frame(CONTINUATION, END_HEADERS, 1, &url)], false),
            (vec![frame(HEADERS, END_HEADERS | PADDED, 1, &[9, 0x41])], true),
            (vec![frame(HEADERS, END_HEADERS | PADDED, 1, &[])], true),
            (vec![frame(HEADERS, END_HEADERS | PRIORITY, 1, &[0x41])], true),
            (vec![frame(HEADERS, END_HEADERS, 1, &url[..url.len() - 1])], true),
            (vec![frame(HEADERS, END_HEADERS, 1, &url)[..40].to_vec()], false),
        ] {
            check(&broken, &broken, fine);
        }
    }

    #[test]
    fn a_block_without_end_is_not_held_back_for_ever() {
        let mut authorities = Authorities::new();
        let mut out = BytesMut::new();
        let begin = sent(&[frame(HEADERS, 0, 1, &block(CODED))]);
        let empty = frame(CONTINUATION, 0, 1, b"");
        authorities.pass(&begin, &mut out);
        let mut more = 0;
        while !authorities.are_fine() {
            authorities.pass(&empty, &mut out);
            more += 1;
            assert!(authorities.held.len() <= HELD_MAX);
        }
        assert!(more > 1000 && out.len() == begin.len() + more * empty.len());
        let huge = Head { len: HELD_MAX, kind: HEADERS, flags: END_HEADERS, stream: 1 };
        let mut frame = Vec::new();
        huge.write(&mut frame);
        let (came, fine) = passed(&sent(&[frame.clone()]), usize::MAX);
        assert!(fine && came == sent(&[frame]));
    }

    /// The block of a request in two frames.
    #[derive(Debug)]
    struct Sent {
        url: String,
        huffman: bool,
        kind: u8,
        cut: usize,
        padding: u8,
    }

    impl Sent {
        fn frames(&self, stream: u32) -> Vec<u8> {
            let value = if self.huffman {
                let coded = huffman(self.url.as_bytes());
                [vec![0x80 | u8::try_from(coded.len()).expect("short")], coded].concat()
            } else {
                plain(&self.url)
            };
            let block = [&[0x83, self.kind][..], &value, AFTER].concat();
            let (one, two) = block.split_at(self.cut.min(block.len()));
            let one = [&[self.padding], one, &vec![0; self.padding.into()]].concat();
            let begin = frame(HEADERS, PADDED, stream, &one);
            [begin, frame(CONTINUATION, END_HEADERS, stream, two)].concat()
        }

        fn corrected(&self, stream: u32) -> Vec<u8> {
            let Some(authority) = authority_of(self.url.as_bytes()) else {
                return self.frames(stream);
            };
            let value = plain(std::str::from_utf8(&authority).expect("text"));
            let block = [&[0x83, self.kind][..], &value, AFTER].concat();
            frame(HEADERS, END_HEADERS, stream, &block)
        }
    }

    fn any_sent() -> impl Strategy<Value = Sent> {
        let url = "((http|https|unix|ftp)://)?[a-z0-9.:@-]{0,30}(/[a-z]{0,3})?";
        let kind = proptest::sample::select(vec![0x41, 0x01, 0x11]);
        (url, any::<bool>(), kind, 0_usize..80, 0_u8..9).prop_map(
            |(url, huffman, kind, cut, padding)| Sent { url, huffman, kind, cut, padding },
        )
    }

    fn any_bytes() -> impl Strategy<Value = Vec<u8>> {
        // Without a slash and without the Huffman flag, this is not a URL.
        proptest::collection::vec((0_u8..0x80).prop_filter("slash", |byte| *byte != b'/'), 0..40)
    }

    proptest! {
        #[test]
        fn a_conversation_is_corrected_from_its_beginning_or_not_at_all(
            requests in proptest::collection::vec(any_sent(), 1..5),
            piece in 1_usize..100,
        ) {
            let urls = authority_of(requests[0].url.as_bytes()).is_some();
            let streams = (1..).step_by(2).zip(&requests);
            let data = |stream| frame(0, 1, stream, b"\0\0\0\0\0");
            let mut all = Vec::new();
            let mut expected = Vec::new();
            for (stream, request) in streams {
                all.extend([request.frames(stream), data(stream)]);
                let come = if urls { request.corrected(stream) } else { request.frames(stream) };
                expected.extend([come, data(stream)]);
            }
            let (came, fine) = passed(&sent(&all), piece);
            prop_assert_eq!(came, sent(&expected));
            prop_assert_eq!(fine, !urls);
        }

        #[test]
        fn bytes_without_a_url_pass_unchanged(
            frames in
                proptest::collection::vec((0_u8..10, any::<u8>(), 0_u32..4, any_bytes()), 0..8),
            rest in any_bytes(),
            piece in 1_usize..50,
        ) {
            let frames = frames.iter().map(|(kind, flags, stream, payload)| {
                frame(*kind, *flags, *stream, payload)
            });
            let bytes = [sent(&frames.collect::<Vec<_>>()), rest].concat();
            prop_assert_eq!(passed(&bytes, piece).0, bytes);
        }
    }
}
