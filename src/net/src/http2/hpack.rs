//! The part of HPACK (RFC 7541) that is needed to replace one value in a block of headers.
//!
//! A block is a sequence of *representations*. Each of them is one of these:
//! - a header that is only an index in a table;
//! - a *literal* with its value and perhaps its name. They are either plain or in HPACK's Huffman
//!   code. The literal may also be added to the dynamic table;
//! - a change of the size of that table.
//!
//! All of them can be skipped without knowing the table. So no state is kept between blocks.
//!
//! Invariants:
//! - The result is `None` if the block is malformed, or if there is nothing to replace.
//! - A replaced literal keeps its kind. If the old one was added to the dynamic table, the new one
//!   is too. So the indexes in later blocks stay correct.
//! - A replacement must not be longer than the old value. Each entry in the decoder's table is then
//!   at most as large as in the encoder's table. So the decoder has all entries that the encoder
//!   has, and perhaps some older ones. These do not matter, because indexes begin with the newest
//!   entry.
//!
//! Left out: names that are written out or come from the dynamic table. If a name is in the static
//! table, encoders use its index there.

/// The index of `:authority` in the static table.
const AUTHORITY: usize = 1;

/// The flag for a string in Huffman code.
const HUFFMAN: u8 = 0x80;

/// Replaces each value of `:authority` for which `replacement` returns a new one. Returns the new
/// header block, or `None` if nothing was replaced or `block` is malformed.
pub(crate) fn replace_authority(
    block: &[u8],
    replacement: impl Fn(&[u8]) -> Option<Vec<u8>>,
) -> Option<Vec<u8>> {
    let mut replaced = Vec::new();
    // `block[..copied]` is already in `replaced`.
    let mut copied = 0;
    let mut rest = block;
    while let Some(&first) = rest.first() {
        let kind = Representation::of(first);
        let index = integer(&mut rest, kind.prefix_bits())?;
        if !kind.is_literal() {
            continue;
        }
        if index == 0 {
            // The name is written out. Skip it.
            string(&mut rest)?;
        }

        let begin = block.len() - rest.len();
        let value = string(&mut rest)?;
        if index != AUTHORITY {
            continue;
        }
        if let Some(new) = value.decoded().and_then(|value| replacement(&value)) {
            replaced.extend(&block[copied..begin]);
            put_string(&new, &mut replaced);
            copied = block.len() - rest.len();
        }
    }

    if copied == 0 {
        return None;
    }
    replaced.extend(&block[copied..]);
    Some(replaced)
}

#[derive(Clone, Copy)]
enum Representation {
    Indexed,
    /// A literal that is added to the dynamic table.
    LiteralWithIndexing,
    TableSizeUpdate,
    OtherLiteral,
}

impl Representation {
    fn of(first_byte: u8) -> Self {
        match first_byte {
            0x80.. => Self::Indexed,
            0x40.. => Self::LiteralWithIndexing,
            0x20.. => Self::TableSizeUpdate,
            _ => Self::OtherLiteral,
        }
    }

    /// Returns how many bits of the first byte belong to the index or the size.
    fn prefix_bits(self) -> u32 {
        match self {
            Self::Indexed => 7,
            Self::LiteralWithIndexing => 6,
            Self::TableSizeUpdate => 5,
            Self::OtherLiteral => 4,
        }
    }

    fn is_literal(self) -> bool {
        matches!(self, Self::LiteralWithIndexing | Self::OtherLiteral)
    }
}

/// An encoded string.
struct Coded<'a> {
    huffman: bool,
    bytes: &'a [u8],
}

impl Coded<'_> {
    fn decoded(&self) -> Option<Vec<u8>> {
        if self.huffman { unhuffman(self.bytes) } else { Some(self.bytes.to_vec()) }
    }
}

/// Reads a length-prefixed string, and advances `block` past it.
fn string<'a>(block: &mut &'a [u8]) -> Option<Coded<'a>> {
    let huffman = block.first()? & HUFFMAN != 0;
    let len = integer(block, 7)?;
    let (bytes, rest) = block.split_at_checked(len)?;
    *block = rest;
    Some(Coded { huffman, bytes })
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

fn put_string(string: &[u8], block: &mut Vec<u8>) {
    const FULL: usize = 0x7f;
    let mut len = string.len();
    if let Some(beyond) = len.checked_sub(FULL) {
        block.push(0x7f);
        len = beyond;
        while len >= 0x80 {
            block.push(0x80 | u8::try_from(len & 0x7f).expect("seven bits"));
            len >>= 7;
        }
    }
    block.push(u8::try_from(len).expect("less than a byte"));
    block.extend(string);
}

/// The bytes whose Huffman codes have at most 15 bits, ordered by code. They include all printable
/// ASCII characters except the backslash, which is enough to decode a URL.
const SYMBOLS: &[u8; 95] = b"012aceiost %-./3456789=A_bdfghlmnpru:BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz\
    &*,;XZ!\"()?'+|#>\0$@[]~^}<`{";

/// Element `n` is the number of [`SYMBOLS`] whose Huffman codes have `n` bits. The code is
/// canonical: codes of the same length are consecutive, and longer ones follow. So these counts
/// define the whole code.
const CODES_OF_LEN: [usize; 16] = [0, 0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3];

/// Decodes HPACK's Huffman code. Returns `None` for invalid codes and for bytes that are not in
/// [`SYMBOLS`].
fn unhuffman(coded: &[u8]) -> Option<Vec<u8>> {
    let mut decoded = Vec::with_capacity(coded.len() * 2);
    let mut code = PartialCode::default();
    let bits = coded.iter().flat_map(|byte| (0..8).rev().map(move |bit| byte >> bit & 1));
    for bit in bits {
        code.bits = code.bits << 1 | usize::from(bit);
        code.len += 1;
        let codes_of_len = *CODES_OF_LEN.get(code.len)?;
        if code.bits < code.first_code + codes_of_len {
            decoded.push(SYMBOLS[code.first_symbol + code.bits - code.first_code]);
            code = PartialCode::default();
        } else {
            code.first_code = (code.first_code + codes_of_len) << 1;
            code.first_symbol += codes_of_len;
        }
    }

    // Any leftover bits must be padding: fewer than 8, and all ones.
    let is_padding = code.len < 8 && code.bits == (1 << code.len) - 1;
    is_padding.then_some(decoded)
}

/// The bits that were read since the last symbol.
#[derive(Default)]
struct PartialCode {
    bits: usize,
    len: usize,
    /// The smallest code of the length that is tried next.
    first_code: usize,
    /// The index of that code's symbol in [`SYMBOLS`].
    first_symbol: usize,
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    fn shout(block: &[u8]) -> Option<Vec<u8>> {
        replace_authority(block, |value| Some(value.to_ascii_uppercase()))
    }

    /// Encodes a string that only has [`SYMBOLS`].
    pub(crate) fn huffman(plain: &[u8]) -> Vec<u8> {
        let mut codes = Vec::new();
        let mut code = 0_usize;
        for (len, &count) in CODES_OF_LEN.iter().enumerate() {
            codes.extend((code..code + count).map(|code| (len, code)));
            code = (code + count) << 1;
        }
        let mut bits: Vec<_> = plain
            .iter()
            .map(|byte| SYMBOLS.iter().position(|symbol| symbol == byte).expect("a symbol"))
            .map(|place| codes[place])
            .flat_map(|(len, code)| (0..len).rev().map(move |bit| code >> bit & 1 == 1))
            .collect();
        bits.resize(bits.len().next_multiple_of(8), true);
        bits.chunks(8)
            .map(|byte| byte.iter().fold(0, |code, bit| code << 1 | u8::from(*bit)))
            .collect()
    }

    fn hex(text: &str) -> Vec<u8> {
        let digit = |at: usize| u8::from_str_radix(&text[at..at + 2], 16).expect("hex");
        (0..text.len()).step_by(2).map(digit).collect()
    }

    #[test]
    fn the_standards_own_examples_are_decoded() {
        // These examples are from RFC 7541, C.4.1, C.4.3 and C.6.1.
        for (coded, plain) in [
            ("f1e3c2e5f23a6ba0ab90f4ff", "www.example.com"),
            ("25a849e95bb8e8b4bf", "custom-value"),
            ("d07abe941054d444a8200595040b8166e082a62d1bff", "Mon, 21 Oct 2013 20:13:21 GMT"),
            ("9d29ad171863c78f0b97c8e9ae82ae43d3", "https://www.example.com"),
        ] {
            let decoded = unhuffman(&hex(coded)).expect("decoded");
            assert_eq!(String::from_utf8_lossy(&decoded), plain);
        }
    }

    #[test]
    fn every_symbol_is_decoded() {
        let coded = hex(
            "00443214c742545565d865a6dc75e7e08628e49669e8a6aaecb6e5dbd7f061c58f265cd9f469d5af66dddb\
            f871e5cfa75eddfc79f5efe3e7ebeff3f7f8fe7fafeffcff5feffe7fd7fdffe3ff3ffaffdfff3ffbffe7ff\
            bfff3ffefffe",
        );
        assert_eq!(unhuffman(&coded).as_deref(), Some(&SYMBOLS[..]));
    }

    #[test]
    fn a_string_is_rejected_for_its_filling_and_for_foreign_bytes() {
        assert_eq!(unhuffman(&hex("1f")).as_deref(), Some(&b"a"[..]));
        assert_eq!(unhuffman(&hex("18")), None, "filled with zeros");
        assert_eq!(unhuffman(&hex("1fff")), None, "a whole byte of filling");
        assert_eq!(unhuffman(&hex("9d29aee30c0ffff847")), None, "a backslash");
        assert_eq!(unhuffman(&[0xff; 4]), None, "the end of the string, spelled out");
    }

    #[test]
    fn a_literal_is_replaced_and_stays_the_kind_it_was() {
        for kind in [0x41, 0x01, 0x11] {
            let block = [&[0x83, kind, 1][..], b"a", &[0x3f, 0xe1, 0x1f, 0x40, 1], b"b\x01c"];
            let shouted = [&[0x83, kind, 1][..], b"A", &[0x3f, 0xe1, 0x1f, 0x40, 1], b"b\x01c"];
            assert_eq!(shout(&block.concat()), Some(shouted.concat()));
            assert_eq!(shout(&[kind, 0x81, 0x1f, 0x86]), Some(vec![kind, 1, b'A', 0x86]));
        }
    }

    #[test]
    fn what_is_cut_short_is_left_alone() {
        let block = [&[0x41, 1][..], b"a", &[0x40, 1], b"b\x01c"].concat();
        // A literal ends at offset 3, so the bytes before it are a valid block.
        for end in (0..block.len()).filter(|end| *end != 3) {
            assert_eq!(shout(&block[..end]), None, "cut at {end}");
        }
        assert!(shout(&block[..3]).is_some());
        assert_eq!(shout(&[0xff, 0xff, 0xff, 0xff, 0xff, 0x01, 0x41, 1, b'a']), None, "an integer");
    }

    #[test]
    fn other_headers_are_left_alone() {
        for other in [0x42, 0x04, 0x7e] {
            assert_eq!(shout(&[other, 1, b'a']), None);
        }
        assert_eq!(shout(&[0x81, 0xbe]), None);
    }

    proptest! {
        #[test]
        fn strings_of_any_length_are_read_as_written(len in 0_usize..100_000, more in any::<u8>()) {
            let mut block = Vec::new();
            put_string(&vec![b'x'; len], &mut block);
            block.push(more);
            let mut rest = &block[..];
            let read = string(&mut rest).expect("a string");
            prop_assert_eq!((read.huffman, read.bytes.len(), rest), (false, len, &[more][..]));
        }

        #[test]
        fn what_is_coded_is_decoded(text in proptest::collection::vec(
            proptest::sample::select(&SYMBOLS[..]), 0..100,
        )) {
            prop_assert_eq!(unhuffman(&huffman(&text)), Some(text));
        }

        #[test]
        fn nothing_panics(block in proptest::collection::vec(any::<u8>(), 0..64)) {
            if let Some(shouted) = shout(&block) {
                prop_assert!(shouted.len() <= 2 * block.len());
            }
        }
    }
}
