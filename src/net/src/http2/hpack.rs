//! The syntax of a header block in HPACK (RFC 7541). [`super::headers`] has the tables.

use std::borrow::Cow;

use super::huffman;

/// The flag for a string in Huffman code.
const HUFFMAN: u8 = 0x80;

/// The names in the static table, from index 1 on (appendix A). The dynamic table follows it.
#[rustfmt::skip]
pub(super) const STATIC_NAMES: [&str; 61] = [
    ":authority", ":method", ":method", ":path", ":path", ":scheme", ":scheme", ":status",
    ":status", ":status", ":status", ":status", ":status", ":status", "accept-charset",
    "accept-encoding", "accept-language", "accept-ranges", "accept", "access-control-allow-origin",
    "age", "allow", "authorization", "cache-control", "content-disposition", "content-encoding",
    "content-language", "content-length", "content-location", "content-range", "content-type",
    "cookie", "date", "etag", "expect", "expires", "from", "host", "if-match", "if-modified-since",
    "if-none-match", "if-range", "if-unmodified-since", "last-modified", "link", "location",
    "max-forwards", "proxy-authenticate", "proxy-authorization", "range", "referer", "refresh",
    "retry-after", "server", "set-cookie", "strict-transport-security", "transfer-encoding",
    "user-agent", "vary", "via", "www-authenticate",
];

/// One element of a header block.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Representation<'a> {
    /// A header whose name and value are at this index in the tables.
    Indexed(usize),
    Literal(Literal<'a>),
    /// The new size of the dynamic table in bytes.
    TableSize(usize),
}

/// A header whose value is written out.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Literal<'a> {
    pub name: Name<'a>,
    pub value: Cow<'a, [u8]>,
    /// Whether the header becomes the newest entry of the dynamic table.
    pub is_added: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Name<'a> {
    /// The name of the header at this index in the tables.
    Indexed(usize),
    Text(Cow<'a, [u8]>),
}

impl<'a> Representation<'a> {
    /// Reads the next element, and advances `block` past it. Returns `None` if it is malformed.
    pub(super) fn read(block: &mut &'a [u8]) -> Option<Self> {
        let (is_added, prefix) = match block.first()? {
            0x80.. => return integer(block, 7).map(Self::Indexed),
            0x40.. => (true, 6),
            0x20.. => return integer(block, 5).map(Self::TableSize),
            _ => (false, 4),
        };
        let name = match integer(block, prefix)? {
            0 => Name::Text(string(block)?),
            index => Name::Indexed(index),
        };
        Some(Self::Literal(Literal { name, value: string(block)?, is_added }))
    }

    /// Appends the element to `block`.
    ///
    /// NB: A header for the dynamic table must be in Huffman code. h2 keeps a plain `:path` or
    /// `:authority` as a slice of its read buffer, so a table of 4 KB could hold 1 MB that no claim
    /// pays for.
    pub(super) fn write(&self, block: &mut Vec<u8>) {
        let literal = match self {
            Self::Indexed(index) => return put_integer(0x80, 7, *index, block),
            Self::TableSize(bytes) => return put_integer(0x20, 5, *bytes, block),
            Self::Literal(literal) => literal,
        };
        let (flags, prefix) = if literal.is_added { (0x40, 6) } else { (0, 4) };
        let put_string = if literal.is_added { put_coded } else { put_plain };
        match &literal.name {
            Name::Indexed(index) => put_integer(flags, prefix, *index, block),
            Name::Text(name) => {
                block.push(flags);
                put_string(name, block);
            }
        }
        put_string(&literal.value, block);
    }
}

/// Reads a length-prefixed string, and advances `block` past it.
fn string<'a>(block: &mut &'a [u8]) -> Option<Cow<'a, [u8]>> {
    let is_coded = block.first()? & HUFFMAN != 0;
    let len = integer(block, 7)?;
    let (bytes, rest) = block.split_at_checked(len)?;
    *block = rest;
    if is_coded { huffman::decode(bytes).map(Cow::Owned) } else { Some(Cow::Borrowed(bytes)) }
}

/// Decodes an HPACK integer, and advances `block` past it. The integer starts in the lowest
/// `prefix` bits of the first byte.
fn integer(block: &mut &[u8], prefix: u32) -> Option<usize> {
    /// No valid length or index needs a larger shift.
    const SHIFT_MAX: u32 = 21;
    let (&first, mut rest) = block.split_first()?;
    let full = (1 << prefix) - 1;
    let mut value = usize::from(first) & full;
    // A full prefix is followed by seven bits in each byte. The last byte has no high bit.
    if value == full {
        let mut shift = 0;
        loop {
            let (&byte, later) = rest.split_first()?;
            rest = later;
            if shift > SHIFT_MAX {
                return None;
            }
            value += (usize::from(byte) & 0x7f) << shift;
            shift += 7;
            if byte & 0x80 == 0 {
                break;
            }
        }
    }
    *block = rest;
    Some(value)
}

fn put_coded(string: &[u8], block: &mut Vec<u8>) {
    put_integer(HUFFMAN, 7, huffman::encoded_len(string), block);
    huffman::encode(string, block);
}

fn put_plain(string: &[u8], block: &mut Vec<u8>) {
    put_integer(0, 7, string.len(), block);
    block.extend_from_slice(string);
}

/// Appends an integer that starts in the lowest `prefix` bits of a byte with these `flags`.
fn put_integer(flags: u8, prefix: u32, value: usize, block: &mut Vec<u8>) {
    let byte = |bits: usize| u8::try_from(bits).expect("at most seven bits");
    let full = (1 << prefix) - 1;
    block.push(flags | byte(value.min(full)));
    let Some(mut rest) = value.checked_sub(full) else { return };
    while rest >= 0x80 {
        block.push(0x80 | byte(rest & 0x7f));
        rest >>= 7;
    }
    block.push(byte(rest));
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_standards_own_example_is_read() {
        // RFC 7541, C.4.2.
        let mut block = &b"\x82\xbe\x58\x86\xa8\xeb\x10\x64\x9c\xbf"[..];
        let read: Vec<_> = std::iter::from_fn(|| Representation::read(&mut block)).collect();
        let literal =
            Literal { name: Name::Indexed(24), value: b"no-cache".into(), is_added: true };
        let expected = [
            Representation::Indexed(2),
            Representation::Indexed(62),
            Representation::Literal(literal),
        ];
        assert_eq!(read, expected);
        assert_eq!(STATIC_NAMES[24 - 1], "cache-control");
    }

    fn any_representation() -> impl Strategy<Value = Representation<'static>> {
        let text = || proptest::collection::vec(any::<u8>(), 0..300).prop_map(Cow::Owned);
        let name = prop_oneof![(1..200_usize).prop_map(Name::Indexed), text().prop_map(Name::Text)];
        let literal = (name, text(), any::<bool>()).prop_map(|(name, value, is_added)| Literal {
            name,
            value,
            is_added,
        });
        prop_oneof![
            (0..200_usize).prop_map(Representation::Indexed),
            (0..100_000_usize).prop_map(Representation::TableSize),
            literal.prop_map(Representation::Literal),
        ]
    }

    proptest! {
        #[test]
        fn an_element_is_read_as_written_and_only_if_it_is_whole(written in any_representation()) {
            let mut block = Vec::new();
            written.write(&mut block);
            prop_assert_eq!(Representation::read(&mut &block[..block.len() - 1]), None);
            let mut rest = &block[..];
            prop_assert_eq!(Representation::read(&mut rest), Some(written));
            prop_assert!(rest.is_empty());
        }
    }
}
