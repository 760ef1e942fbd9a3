//! HPACK's Huffman code (RFC 7541, appendix B).
//!
//! The code is canonical: codes of the same length are consecutive numbers, and longer ones follow.
//! It is therefore defined by the order of the symbols and the number of codes of each length.

use std::sync::LazyLock;

/// All bytes, ordered by their codes.
const SYMBOLS: &[u8; 256] =
    b"012aceiost %-./3456789=A_bdfghlmnpru:BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz&*,;XZ!\"()?'+|#>\0$@[]~\
    ^}<`{\\\xc3\xd0\x80\x82\x83\xa2\xb8\xc2\xe0\xe2\x99\xa1\xa7\xac\xb0\xb1\xb3\xd1\xd8\xd9\xe3\xe5\
    \xe6\x81\x84\x85\x86\x88\x92\x9a\x9c\xa0\xa3\xa4\xa9\xaa\xad\xb2\xb5\xb9\xba\xbb\xbd\xbe\xc4\
    \xc6\xe4\xe8\xe9\x01\x87\x89\x8a\x8b\x8c\x8d\x8f\x93\x95\x96\x97\x98\x9b\x9d\x9e\xa5\xa6\xa8\
    \xae\xaf\xb4\xb6\xb7\xbc\xbf\xc5\xe7\xef\x09\x8e\x90\x91\x94\x9f\xab\xce\xd7\xe1\xec\xed\xc7\
    \xcf\xea\xeb\xc0\xc1\xc8\xc9\xca\xcd\xd2\xd5\xda\xdb\xee\xf0\xf2\xf3\xff\xcb\xcc\xd3\xd4\xd6\
    \xdd\xde\xdf\xf1\xf4\xf5\xf6\xf7\xf8\xfa\xfb\xfc\xfd\xfe\x02\x03\x04\x05\x06\x07\x08\x0b\x0c\
    \x0e\x0f\x10\x11\x12\x13\x14\x15\x17\x18\x19\x1a\x1b\x1c\x1d\x1e\x1f\x7f\xdc\xf9\x0a\x0d\x16";

/// The number of bits in the shortest code.
const LEN_MIN: usize = 5;

/// Element `n` is the number of [`SYMBOLS`] whose codes have `LEN_MIN + n` bits. The one code that
/// is left over marks the end of a string, and must not be sent.
const CODES_OF_LEN: [u8; 26] =
    [10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3, 0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19, 29, 0, 3];

/// The code of each byte.
static CODES: LazyLock<[Bits; 256]> = LazyLock::new(|| {
    let mut codes = [Bits::default(); 256];
    let mut symbols = SYMBOLS.iter();
    let mut value = 0;
    for (len, count) in (LEN_MIN..).zip(CODES_OF_LEN) {
        for &symbol in symbols.by_ref().take(count.into()) {
            codes[usize::from(symbol)] = Bits { value, len };
            value += 1;
        }
        value <<= 1;
    }
    codes
});

/// The lowest `len` bits of `value`.
#[derive(Clone, Copy, Default)]
struct Bits {
    value: u64,
    len: usize,
}

/// Returns the number of bytes that [`encode`] appends.
pub(super) fn encoded_len(plain: &[u8]) -> usize {
    let bits: usize = plain.iter().map(|&byte| CODES[usize::from(byte)].len).sum();
    bits.div_ceil(8)
}

/// Appends the code of `plain` to `coded`, padded with ones to a whole byte.
pub(super) fn encode(plain: &[u8], coded: &mut Vec<u8>) {
    let mut pending = Bits::default();
    for &byte in plain {
        let code = CODES[usize::from(byte)];
        pending.value = pending.value << code.len | code.value;
        pending.len += code.len;
        while pending.len >= 8 {
            pending.len -= 8;
            coded.push((pending.value >> pending.len).to_le_bytes()[0]);
        }
    }
    if pending.len > 0 {
        let padded = (pending.value << 8 | 0xff) >> pending.len;
        coded.push(padded.to_le_bytes()[0]);
    }
}

/// Returns `None` if `coded` has an invalid code or invalid padding.
pub(super) fn decode(coded: &[u8]) -> Option<Vec<u8>> {
    let mut decoded = Vec::with_capacity(coded.len() * 8 / LEN_MIN);
    let mut bytes = coded.iter();
    // The next `count` bits, starting at the highest one. The other bits are 0.
    let mut bits: u64 = 0;
    let mut count = 0;
    loop {
        while count <= 56 {
            let Some(&byte) = bytes.next() else { break };
            bits |= u64::from(byte) << (56 - count);
            count += 8;
        }
        let is_padding = count < 8 && bits.leading_ones() as usize == count;
        if is_padding {
            return Some(decoded);
        }

        let code = first_code(bits)?;
        count = count.checked_sub(code.len)?;
        bits <<= code.len;
        decoded.push(code.symbol);
    }
}

struct Code {
    symbol: u8,
    len: usize,
}

/// Finds the code with which `bits` begin.
fn first_code(bits: u64) -> Option<Code> {
    // The smallest code with `len` bits, and the index of its symbol.
    let mut first = 0;
    let mut index = 0;
    for (len, codes) in (LEN_MIN..).zip(CODES_OF_LEN.map(usize::from)) {
        let offset = usize::try_from(bits >> (64 - len)).expect("at most 30 bits") - first;
        if offset < codes {
            return Some(Code { symbol: SYMBOLS[index + offset], len });
        }
        first = (first + codes) << 1;
        index += codes;
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decoded(hex: &str) -> Option<Vec<u8>> {
        let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex");
        decode(&(0..hex.len()).step_by(2).map(byte).collect::<Vec<_>>())
    }

    #[test]
    fn the_standards_own_examples_are_decoded() {
        // These examples are from RFC 7541, C.4.1, C.4.3 and C.6.1.
        for (coded, plain) in [
            ("f1e3c2e5f23a6ba0ab90f4ff", "www.example.com"),
            ("25a849e95bb8e8b4bf", "custom-value"),
            ("d07abe941054d444a8200595040b8166e082a62d1bff", "Mon, 21 Oct 2013 20:13:21 GMT"),
            ("", ""),
        ] {
            assert_eq!(decoded(coded).as_deref(), Some(plain.as_bytes()));
        }
    }

    #[test]
    fn every_byte_is_decoded() {
        // The bytes from 0 to 255, encoded with the codes that the standard lists.
        let coded = include_str!("fixtures/all-bytes.hex").replace('\n', "");
        assert_eq!(decoded(&coded), Some((0..=255).collect()));
    }

    #[test]
    fn a_string_is_rejected_for_its_padding() {
        assert_eq!(decoded("1f").as_deref(), Some(&b"a"[..]));
        assert_eq!(decoded("18"), None, "padded with zeros");
        assert_eq!(decoded("1fff"), None, "a whole byte of padding");
        assert_eq!(decoded("ffffffff"), None, "the end of the string, spelled out");
    }

    proptest! {
        #[test]
        fn what_is_encoded_is_decoded(plain in proptest::collection::vec(any::<u8>(), 0..64)) {
            let mut coded = Vec::new();
            encode(&plain, &mut coded);
            prop_assert_eq!(coded.len(), encoded_len(&plain));
            prop_assert_eq!(decode(&coded), Some(plain));
        }

        #[test]
        fn nothing_panics(coded in proptest::collection::vec(any::<u8>(), 0..64)) {
            decode(&coded);
        }
    }
}
