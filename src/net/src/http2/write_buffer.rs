//! Bytes on their way to a socket.
//!
//! A large response needs a large buffer for a moment, and an idle connection should need none. So
//! the connections of a thread share one large buffer. A connection takes it when it begins to
//! write, and returns it when everything is written.

use std::cell::RefCell;

/// A connection keeps a buffer of at most this size when it has nothing to write.
const KEPT: usize = 16 * 1024;

thread_local! {
    /// The thread's spare buffer, while no connection has borrowed it.
    static SHARED: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// The bytes that a socket has not accepted yet.
#[derive(Default)]
pub(crate) struct WriteBuffer {
    bytes: Vec<u8>,
    /// The number of bytes at the beginning that the socket has accepted.
    taken: usize,
}

impl WriteBuffer {
    /// Returns the bytes that the socket has yet to accept.
    pub(crate) fn waiting(&self) -> &[u8] {
        &self.bytes[self.taken..]
    }

    /// Appends `more`. Borrows the thread's spare buffer if the connection has no buffer of its
    /// own.
    pub(crate) fn push(&mut self, more: &[u8]) {
        if self.bytes.capacity() == 0 {
            self.bytes = SHARED.take();
        }
        if self.taken > 0 && self.bytes.len() + more.len() > self.bytes.capacity() {
            self.bytes.drain(..self.taken);
            self.taken = 0;
        }
        self.bytes.extend_from_slice(more);
    }

    /// Returns the memory that the connection keeps.
    pub(crate) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// Notes that the socket has accepted the next `n` bytes. Once everything is written, a large
    /// buffer becomes the thread's spare buffer or is freed.
    pub(crate) fn advance(&mut self, n: usize) {
        self.taken += n;
        assert!(self.taken <= self.bytes.len(), "the socket took more bytes than there were");
        if self.taken < self.bytes.len() {
            return;
        }
        self.taken = 0;
        self.bytes.clear();
        if self.bytes.capacity() > KEPT {
            let used = std::mem::take(&mut self.bytes);
            SHARED.with_borrow_mut(|shared| {
                if shared.capacity() < used.capacity() {
                    *shared = used;
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_leave_in_their_order_and_a_large_buffer_is_left_for_the_next_connection() {
        let mut one = WriteBuffer::default();
        let mut other = WriteBuffer::default();
        let mut written = 0_u32;
        let mut taken = Vec::new();
        for round in 0..1000 {
            for _ in 0..20 {
                one.push(&written.to_be_bytes());
                written += 1;
            }
            let n = one.waiting().len().min(if round % 100 == 99 { usize::MAX } else { 70 });
            taken.extend_from_slice(&one.waiting()[..n]);
            one.advance(n);
        }
        let expected: Vec<u8> = (0..written).flat_map(u32::to_be_bytes).collect();
        assert_eq!(taken, expected);
        one.push(&vec![1; 100_000]);
        one.advance(99_999);
        other.push(&[2]);
        assert!(other.capacity() < KEPT, "the buffer is still in use");
        one.advance(1);
        assert_eq!(one.capacity(), 0, "an idle connection needs no memory");
        other.advance(1);
        other.bytes = Vec::new();
        other.push(&[2]);
        assert!(other.capacity() >= 100_000 && other.waiting() == [2]);
    }
}
