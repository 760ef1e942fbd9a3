//! Appends the body of a row to a CRC-32C without reading it.
//!
//! A CRC is linear: `crc(a ‖ b) = shift(crc(a), b.len()) ^ crc(b)`, where `shift` multiplies with
//! x^(8·len) modulo the polynomial. A row's checksum covers its body, so it yields `crc(body)`.
//! `crc32c_combine` computes the same, but squares matrices for each call.

use mainstay_command::RowId;

use super::codec::{Head, row_key};

/// Castagnoli's polynomial (RFC 3720, §12.1). As in a CRC, the top bit is the coefficient of x^0.
const POLYNOMIAL: u32 = 0x82f6_3b78;
const ONE: u32 = 1 << 31;

/// Reading a shorter body is faster than the multiplications.
const DERIVED_BYTES_MIN: usize = 1024;

/// `SHIFTS[i][n]` is the factor for a length whose byte `i` is `n`.
static SHIFTS: [[u32; 256]; 8] = {
    let mut shifts = [[ONE; 256]; 8];
    let mut step = ONE >> 8;
    let mut at = 1;
    while at < 8 * 256 {
        let next = multiply(shifts[(at - 1) / 256][(at - 1) % 256], step);
        if at % 256 == 0 {
            step = next
        } else {
            shifts[at / 256][at % 256] = next
        }
        at += 1;
    }
    shifts
};

/// `CARRIES[n]` is what the four lowest bits, `n`, contribute to a product with x^4.
const CARRIES: [u32; 16] = multiples(POLYNOMIAL);

/// Returns the products of `a` with all polynomials below x^4.
const fn multiples(a: u32) -> [u32; 16] {
    const fn times_x(a: u32) -> u32 {
        (a >> 1) ^ (POLYNOMIAL * (a & 1))
    }
    let b = times_x(a);
    let c = times_x(times_x(a));
    let d = times_x(c);
    let mut all = [0; 16];
    let mut n = 0;
    while n < 16 {
        all[n as usize] = (a * (n >> 3)) ^ (b * (n >> 2 & 1)) ^ (c * (n >> 1 & 1)) ^ (d * (n & 1));
        n += 1;
    }
    all
}

/// Multiplies by Horner's rule, four bits at a time.
const fn multiply(a: u32, b: u32) -> u32 {
    let multiples = multiples(b);
    let mut product = 0;
    let mut bit = 0;
    while bit < 32 {
        let digit = (a >> bit) as usize & 15;
        product = (product >> 4) ^ CARRIES[product as usize & 15] ^ multiples[digit];
        bit += 4;
    }
    product
}

fn shift(crc: u32, len: usize) -> u32 {
    let bytes = len.to_le_bytes().into_iter().zip(&SHIFTS).filter(|(byte, _)| *byte != 0);
    bytes.fold(crc, |crc, (byte, factors)| multiply(crc, factors[usize::from(byte)]))
}

/// Returns the CRC of two strings from the CRC of each, and the length of the second one.
pub(super) fn concatenate(first: u32, second: u32, second_bytes: u64) -> u32 {
    shift(first, usize::try_from(second_bytes).expect("the rows were in memory")) ^ second
}

/// Returns what `crc32c_append` would return for the whole body of the row `id`.
pub(super) fn append_body(crc: u32, id: RowId, head: &Head<'_>) -> u32 {
    let len = head.row.body.len() + head.omitted;
    if head.omitted == 0 && len < DERIVED_BYTES_MIN {
        return crc32c::crc32c_append(crc, head.row.body);
    }
    let (of_row, header) = head.header.split_first_chunk().expect("a row begins with its crc");
    let before_body = crc32c::crc32c_append(crc32c::crc32c(&row_key(id)), header);
    shift(crc ^ before_body, len) ^ u32::from_le_bytes(*of_row)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use mainstay_command::KeyValue;
    use mainstay_types::{LeaseId, Revision};

    use super::super::codec::{Body, ROW_FORMAT, Row, encode_next_row};
    use super::*;

    #[test]
    fn a_head_yields_the_hash_and_all_fields_of_its_row_but_the_value() {
        for (len, lease) in [(1, 0), (127, 7), (128, 0), (1500, -1), (70_000, 7), (17 << 20, 0)] {
            let id = RowId::new(Revision(9), 1);
            let value = vec![7; len];
            let lease = LeaseId(lease);
            let kv = KeyValue { key: "k".into(), value: value.into(), lease, ..Default::default() };
            let stored = encode_next_row(id, None, false, &kv, &mut BytesMut::new()).row;
            let key = row_key(id);
            let body = Row::decode_unchecked(&stored).unwrap().body;
            let value = (ROW_FORMAT.value)(&key, &stored).unwrap();
            let short = mainstay_storage::head_of(&key, &stored, value);
            let heads = [&short[..], &stored].map(|it| Head::decode(&key, it).unwrap());
            for head in &heads {
                assert_eq!(append_body(5, id, head), crc32c::crc32c_append(5, body), "{len}");
            }
            let expected = Body { value: &[], ..Body::parse(body).unwrap() };
            assert_eq!(Body::parse(heads[0].row.body), Some(expected));
            assert_eq!(Row::decode(&key, &short), None, "a head passes for a row");
            assert_eq!((ROW_FORMAT.value)(&[0; 12], &stored), None, "damage gets a new checksum");
        }
    }
}
