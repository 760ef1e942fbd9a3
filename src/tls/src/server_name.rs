//! Lets a client in whatever it sends as the server name (SNI).
//!
//! A listener has one certificate, so the name decides nothing, and Go accepts almost any. Clients
//! do send names like `[::1]` or `etcd:2379`. rustls 0.23 fails a handshake unless the name is a
//! DNS name or an IP address, and it has no option for this. We hide any other name from it:
//! 1. [`Masking`] holds back the ClientHello until it is complete. If rustls would reject the name,
//!    it changes the extension's type from `server_name` to [`MASKED`], which rustls ignores. It
//!    does the same to the second ClientHello, which follows a HelloRetryRequest.
//! 2. Both sides authenticate the handshake by a hash of its messages, so this connection gets the
//!    cipher suites of [`provider`], whose hashes change the type back. In TLS 1.2, a client signs
//!    the messages themselves, and so its verifier calls [`unmasked`] too.
//!
//! Both sides thus hash and sign the bytes that the client has sent, and a mistake here can only
//! make a handshake fail. On any other connection, the bytes and the suites stay as they are.
//!
//! Delete this module when a release of rustls can be told to ignore an invalid name.

mod hashes;

use std::borrow::Cow;
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
pub(super) use hashes::provider;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Types of extensions. `MASKED` is from the range for private use.
const SERVER_NAME: [u8; 2] = [0, 0];
const MASKED: [u8; 2] = [0xff, 0x53];

/// Types of records.
const CHANGE_CIPHER_SPEC: u8 = 20;
const HANDSHAKE: u8 = 22;

const RECORD_HEADER_BYTES: usize = 5;
const RECORD_BYTES_MAX: usize = 16 << 10;

const CLIENT_HELLO: u8 = 1;
/// A handshake message begins with its type and three bytes for its length.
const MESSAGE_HEADER_BYTES: usize = 4;
/// Where a ClientHello has its random number. The fields of variable length follow.
const RANDOM: Range<usize> = 6..38;

/// rustls buffers no more than this for a handshake message, so it rejects a longer ClientHello.
const HELD_BYTES_MAX: usize = 64 << 10;
const READ_BYTES: usize = 4096;

/// A client's stream, in which a server name that rustls would reject is masked.
pub struct Masking<S> {
    stream: S,
    /// Bytes that have been inspected, and that rustls reads next.
    released: Bytes,
    /// `None` once no further ClientHello needs a look.
    held: Option<Box<Held>>,
    has_masked: bool,
}

impl<S> Masking<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream, released: Bytes::new(), held: Some(Box::default()), has_masked: false }
    }

    /// Returns `true` if the handshake needs the cipher suites of [`provider`].
    pub(super) fn has_masked(&self) -> bool {
        self.has_masked
    }

    pub(super) fn into_inner(self) -> S {
        self.stream
    }

    /// Passes the held bytes on. If they are a first ClientHello whose name gets masked, begins to
    /// look for a second one.
    fn release(&mut self, found: Found) {
        let Some(mut held) = self.held.take() else { return };
        if found == Found::Hello {
            let is_masked = held.mask();
            if is_masked && !self.has_masked {
                self.has_masked = true;
                let bytes = held.bytes.split_off(held.scanned);
                let first_random = held.start.get(RANDOM).unwrap_or_default().to_vec();
                self.held = Some(Box::new(Held { bytes, first_random, ..Held::default() }));
            }
        }
        self.released = held.bytes.into();
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Masking<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.released.is_empty() {
            let Some(held) = &mut this.held else {
                return Pin::new(&mut this.stream).poll_read(cx, buf);
            };
            let found = ready!(held.poll_fill(cx, &mut this.stream))?;
            this.release(found);
        }
        let n = this.released.len().min(buf.remaining());
        buf.put_slice(&this.released.split_to(n));
        if this.released.is_empty() {
            // An empty `Bytes` may keep its allocation, for as long as the connection is open.
            this.released = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Masking<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}

/// The records of what may become a ClientHello. A client may cut it into any number of records.
#[derive(Default)]
struct Held {
    bytes: Vec<u8>,
    /// The length of the complete records at the start of `bytes` that `scan` has seen.
    scanned: usize,
    /// How many bytes of the message these records contain.
    received: usize,
    /// The start of the message, up to the end of `RANDOM`.
    start: Vec<u8>,
    /// The random number of the first ClientHello, or nothing while we wait for that. A second one
    /// repeats it. That tells it from the encrypted `Finished` of TLS 1.2, which is a handshake
    /// record too, and may begin with any bytes.
    first_random: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    Hello,
    /// Another message, or something that rustls will reject.
    Other,
}

impl Held {
    /// Reads until it is clear what the client has sent.
    fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut (impl AsyncRead + Unpin),
    ) -> Poll<io::Result<Found>> {
        let mut space = [0; READ_BYTES];
        loop {
            if let Some(found) = self.scan() {
                return Poll::Ready(Ok(found));
            }
            let room = READ_BYTES.min(HELD_BYTES_MAX - self.bytes.len());
            if room == 0 {
                return Poll::Ready(Ok(Found::Other));
            }
            let mut read = ReadBuf::new(&mut space[..room]);
            ready!(Pin::new(&mut *stream).poll_read(cx, &mut read))?;
            if read.filled().is_empty() {
                return Poll::Ready(Ok(Found::Other));
            }
            self.bytes.extend_from_slice(read.filled());
        }
    }

    /// Looks at the records that have become complete. Returns `None` if it needs more.
    fn scan(&mut self) -> Option<Found> {
        loop {
            let record = Record::at(&self.bytes, self.scanned)?;
            if !record.is_expected(/* after_hello */ !self.first_random.is_empty()) {
                return Some(Found::Other);
            }
            let payload = self.bytes.get(record.payload.clone())?;
            self.scanned = record.payload.end;
            if record.kind != HANDSHAKE {
                continue;
            }
            self.received += payload.len();
            let missing = RANDOM.end - self.start.len();
            self.start.extend(payload.iter().take(missing));
            if !self.may_be_hello() {
                return Some(Found::Other);
            }
            let length = self.start.get(1..MESSAGE_HEADER_BYTES).map(number);
            if length.is_some_and(|length| self.received >= MESSAGE_HEADER_BYTES + length) {
                return Some(Found::Hello);
            }
        }
    }

    fn may_be_hello(&self) -> bool {
        let random = self.start.get(RANDOM.start..).unwrap_or_default();
        let has_right_random =
            self.first_random.is_empty() || self.first_random.starts_with(random);
        self.start.first() == Some(&CLIENT_HELLO) && has_right_random
    }

    /// Masks the name in a complete ClientHello if rustls would reject it. Returns whether it did.
    fn mask(&mut self) -> bool {
        let fragments = self.fragments();
        let mut hello = Vec::with_capacity(self.received);
        for fragment in &fragments {
            hello.extend_from_slice(&self.bytes[fragment.clone()]);
        }
        let Some(extension) = find_extension(&hello, SERVER_NAME) else { return false };
        if rustls_accepts(extension.body) {
            return false;
        }
        let positions = fragments.into_iter().flatten().skip(extension.position);
        for (position, byte) in positions.zip(MASKED) {
            self.bytes[position] = byte;
        }
        true
    }

    /// Returns where the parts of the message are in `bytes`.
    fn fragments(&self) -> Vec<Range<usize>> {
        let mut fragments = Vec::new();
        let mut position = 0;
        while let Some(record) = Record::at(&self.bytes[..self.scanned], position) {
            position = record.payload.end;
            if record.kind == HANDSHAKE {
                fragments.push(record.payload);
            }
        }
        fragments
    }
}

struct Record {
    kind: u8,
    major_version: u8,
    /// It may not have arrived yet.
    payload: Range<usize>,
}

impl Record {
    fn at(bytes: &[u8], position: usize) -> Option<Self> {
        let start = position + RECORD_HEADER_BYTES;
        let header = bytes.get(position..start)?;
        let payload = start..start + number(&header[3..]);
        Some(Self { kind: header[0], major_version: header[1], payload })
    }

    /// Returns `true` if the record can be part of a ClientHello, or come between two of them.
    fn is_expected(&self, after_hello: bool) -> bool {
        let has_right_kind =
            self.kind == HANDSHAKE || (after_hello && self.kind == CHANGE_CIPHER_SPEC);
        let has_right_length = (1..=RECORD_BYTES_MAX).contains(&self.payload.len());
        has_right_kind && has_right_length && self.major_version == 3
    }
}

/// Returns handshake messages as the client has sent them. Only a ClientHello at their start is
/// changed. Its end may be missing, as it is in the hash that proves a resumed session.
pub(super) fn unmasked(messages: &[u8]) -> Cow<'_, [u8]> {
    let Some(extension) = find_extension(messages, MASKED) else { return messages.into() };
    let mut original = messages.to_vec();
    original[extension.position..][..SERVER_NAME.len()].copy_from_slice(&SERVER_NAME);
    original.into()
}

struct Extension<'a> {
    /// The offset of its type in the message.
    position: usize,
    body: &'a [u8],
}

/// Finds an extension, if `messages` begin with a ClientHello.
fn find_extension(messages: &[u8], kind: [u8; 2]) -> Option<Extension<'_>> {
    if messages.first() != Some(&CLIENT_HELLO) {
        return None;
    }
    let length = MESSAGE_HEADER_BYTES + number(messages.get(1..MESSAGE_HEADER_BYTES)?);
    let hello = messages.get(..length).unwrap_or(messages);
    let mut unread = hello.get(RANDOM.end..)?;
    let _session_id = take_field(&mut unread, 1)?;
    let _cipher_suites = take_field(&mut unread, 2)?;
    let _compression_methods = take_field(&mut unread, 1)?;
    let _length_of_extensions = unread.split_off(..2)?;
    loop {
        let position = hello.len() - unread.len();
        let found = unread.split_off(..kind.len())?;
        let body = take_field(&mut unread, 2)?;
        if found == kind {
            return Some(Extension { position, body });
        }
    }
}

/// Returns `true` if the body of a `server_name` extension is one DNS name or IP address.
fn rustls_accepts(mut body: &[u8]) -> bool {
    const HOST_NAME: u8 = 0;
    let Some([HOST_NAME, entry @ ..]) = take_field(&mut body, 2) else { return false };
    let mut unread = entry;
    let Some(name) = take_field(&mut unread, 2) else { return false };
    unread.is_empty() && ServerName::try_from(name).is_ok()
}

/// Takes a field that begins with its length, and returns its contents.
fn take_field<'a>(unread: &mut &'a [u8], length_bytes: usize) -> Option<&'a [u8]> {
    let length = number(unread.split_off(..length_bytes)?);
    unread.split_off(..length)
}

/// Reads a big-endian number.
fn number(bytes: &[u8]) -> usize {
    bytes.iter().fold(0, |number, byte| number << 8 | usize::from(*byte))
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use proptest::prelude::*;

    use super::*;

    fn field(length_bytes: usize, contents: &[u8]) -> Vec<u8> {
        let length = contents.len().to_be_bytes();
        [&length[length.len() - length_bytes..], contents].concat()
    }

    /// Returns a ClientHello whose second extension has the type `kind`, and contains `name`.
    fn hello(kind: [u8; 2], name: &str) -> Vec<u8> {
        let names = field(2, &[vec![0], field(2, name.as_bytes())].concat());
        let extensions = [vec![0, 23, 0, 0], kind.to_vec(), field(2, &names), vec![0, 35, 0, 0]];
        let body = [
            vec![3, 3],
            vec![7; RANDOM.len()],
            field(1, &[9; 32]),
            field(2, &[0x13, 0x01]),
            field(1, &[0]),
            field(2, &extensions.concat()),
        ];
        [vec![CLIENT_HELLO], field(3, &body.concat())].concat()
    }

    fn records(kind: u8, message: &[u8], record_bytes: usize) -> Vec<u8> {
        let record = |payload: &[u8]| [vec![kind, 3, 3], field(2, payload)].concat();
        message.chunks(record_bytes).flat_map(record).collect()
    }

    /// A client that sends its bytes in packets of one size, and then waits.
    struct Client<'a> {
        unsent: &'a [u8],
        packet_bytes: usize,
    }

    impl AsyncRead for Client<'_> {
        fn poll_read(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buf: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            if self.unsent.is_empty() {
                return Poll::Pending;
            }
            let n = self.packet_bytes.min(self.unsent.len()).min(buf.remaining());
            buf.put_slice(self.unsent.split_off(..n).expect("enough bytes"));
            Poll::Ready(Ok(()))
        }
    }

    /// Returns what rustls can read after a client has sent `sent`.
    fn passed(sent: &[u8], packet_bytes: usize) -> Vec<u8> {
        let mut stream = Masking::new(Client { unsent: sent, packet_bytes });
        let mut cx = Context::from_waker(Waker::noop());
        let mut passed = Vec::new();
        loop {
            let mut space = [0; 100];
            let mut read = ReadBuf::new(&mut space);
            match Pin::new(&mut stream).poll_read(&mut cx, &mut read) {
                Poll::Ready(result) => result.expect("no error"),
                Poll::Pending => return passed,
            }
            passed.extend_from_slice(read.filled());
        }
    }

    #[test]
    fn a_name_that_rustls_accepts_is_left_alone() {
        for name in ["etcd", "etcd_0.example.", "127.0.0.1", "::1"] {
            let sent = records(HANDSHAKE, &hello(SERVER_NAME, name), 50);
            assert_eq!(passed(&sent, 7), sent, "{name}");
        }
    }

    #[test]
    fn both_hellos_are_masked_however_they_are_cut() {
        for record_bytes in 1..120 {
            let flights = |kind| {
                let hello = records(HANDSHAKE, &hello(kind, "[::1]"), record_bytes);
                [hello.clone(), records(CHANGE_CIPHER_SPEC, &[1], 1), hello].concat()
            };
            for packet_bytes in [1, 3, 64, 10_000] {
                assert_eq!(passed(&flights(SERVER_NAME), packet_bytes), flights(MASKED));
            }
        }
    }

    #[test]
    fn an_encrypted_message_that_begins_like_a_hello_is_not_held_back() {
        let flights = |kind| {
            let hello = records(HANDSHAKE, &hello(kind, "etcd:2379"), 1000);
            let finished = records(HANDSHAKE, &[CLIENT_HELLO; 40], 1000);
            [hello, records(CHANGE_CIPHER_SPEC, &[1], 1), finished].concat()
        };
        assert_eq!(passed(&flights(SERVER_NAME), 1000), flights(MASKED));
    }

    #[test]
    fn an_endless_hello_is_left_to_rustls() {
        let sent = records(HANDSHAKE, &vec![CLIENT_HELLO; HELD_BYTES_MAX], 1000);
        assert_eq!(passed(&sent, 1500), sent);
    }

    #[test]
    fn a_hello_is_unmasked_without_its_end_and_before_other_messages() {
        let original = hello(SERVER_NAME, "[::1]");
        let masked = hello(MASKED, "[::1]");
        let end = masked.len() - 3;
        assert_eq!(*unmasked(&masked[..end]), original[..end]);
        let next = [0xff, 0x53, 0, 0];
        assert_eq!(*unmasked(&[&masked[..], &next].concat()), [&original[..], &next].concat());
        let untouched = [&original[..], &next].concat();
        assert_eq!(*unmasked(&untouched), untouched);
    }

    proptest! {
        #[test]
        fn unmasking_restores_a_damaged_hello(position in 0..100_usize, byte: u8) {
            let mut hello = hello(SERVER_NAME, "etcd-0:2379,etcd-1:2379");
            hello[position] = byte;
            let sent = records(HANDSHAKE, &hello, 1000);
            // Nothing passes if the damage has made the message longer.
            if let Some(message) = passed(&sent, 1000).get(RECORD_HEADER_BYTES..) {
                prop_assert_eq!(unmasked(message).into_owned(), hello);
            }
        }
    }
}
