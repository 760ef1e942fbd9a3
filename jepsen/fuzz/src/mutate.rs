//! Changes valid inputs at random: bits, lengths, numbers, nesting, and whole pieces.

use rand::RngExt;
use rand::rngs::StdRng;

/// The largest input.
const BYTES_MAX: usize = 64 << 10;

/// Bytes that have a meaning in one of the formats.
const SPECIAL: &[u8] = b"\0\x01\x7f\x80\xff\"'{}[]()<>\\/%&=?#:;,.@*|- \t\r\n";

/// Numbers at the limits of their types, and strings that are almost numbers.
const NUMBERS: &[&str] = &[
    "0",
    "-0",
    "-1",
    "1e400",
    "1e-400",
    "0x",
    "0b1",
    "1_0",
    "NaN",
    "null",
    "127",
    "128",
    "255",
    "256",
    "65535",
    "65536",
    "2147483647",
    "2147483648",
    "-2147483649",
    "4294967296",
    "9007199254740993",
    "9223372036854775807",
    "9223372036854775808",
    "-9223372036854775808",
    "-9223372036854775809",
    "18446744073709551615",
    "18446744073709551616",
    "340282366920938463463374607431768211456",
];

/// Strings that are not valid UTF-8, or that are at its limits.
const TEXTS: &[&[u8]] = &[
    b"\xc3(",
    b"\xed\xa0\x80",
    b"\xf0\x9f",
    b"\xf8\x88\x80\x80\x80",
    b"\xc0\x80",
    b"\xef\xbb\xbf",
    b"\xe2\x80\xae",
    b"\\u0000",
    b"\\ud800",
    b"\xf4\x8f\xbf\xbf",
];

/// Changes one of the inputs of a corpus.
pub fn mutate(random: &mut StdRng, corpus: &[Vec<u8>]) -> Vec<u8> {
    let pick = |random: &mut StdRng| corpus[random.random_range(0..corpus.len())].clone();
    let mut input = pick(random);
    // Small changes reach deeper code than large ones.
    loop {
        change(random, &mut input, &pick);
        input.truncate(BYTES_MAX);
        if random.random_range(0..3) == 0 {
            return input;
        }
    }
}

fn change(random: &mut StdRng, input: &mut Vec<u8>, pick: &impl Fn(&mut StdRng) -> Vec<u8>) {
    let at = random.random_range(0..=input.len());
    let end = (at + length(random)).min(input.len());
    match random.random_range(0..13) {
        0 | 1 if at < input.len() => input[at] ^= 1 << random.random_range(0..8),
        2 if at < input.len() => input[at] = random.random(),
        3 if at < input.len() => input[at] = SPECIAL[random.random_range(0..SPECIAL.len())],
        4 => drop(input.drain(at..end)),
        5 => input.truncate(at),
        // Repeats a piece. With an opening bracket or the head of a message, this nests deeply.
        6 => {
            let times = length(random).min(BYTES_MAX / (end - at).max(1));
            let piece = input[at..end].repeat(times);
            insert(input, at, &piece);
        }
        7 => {
            let other = pick(random);
            let from = random.random_range(0..=other.len());
            let to = (from + length(random)).min(other.len());
            drop(input.splice(at..end, other[from..to].iter().copied()));
        }
        8 => number(random, input, at),
        9 => insert(input, at, TEXTS[random.random_range(0..TEXTS.len())]),
        // The length of something, in the encodings of protobuf, gRPC and DER.
        10 => {
            let lengths: [&[u8]; 5] = [
                b"\xff\xff\xff\xff\x0f",
                b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
                b"\x7f\xff\xff\xff",
                b"\xff\xff\xff\xff",
                b"\x84\xff\xff\xff\xff",
            ];
            let length = lengths[random.random_range(0..lengths.len())];
            if random.random() {
                drop(
                    input.splice(at..(at + length.len()).min(input.len()), length.iter().copied()),
                );
            } else {
                insert(input, at, length);
            }
        }
        11 => nest(random, input),
        _ => {
            let bytes: Vec<u8> = (0..length(random)).map(|_| random.random()).collect();
            insert(input, at, &bytes);
        }
    }
}

fn insert(input: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    drop(input.splice(at..at, bytes.iter().copied()));
}

/// Draws a length. Most are small, and some are in the thousands.
fn length(random: &mut StdRng) -> usize {
    let most = [4, 4, 16, 16, 200, 5_000][random.random_range(0..6)];
    random.random_range(1..=most)
}

/// Replaces the next decimal number.
fn number(random: &mut StdRng, input: &mut Vec<u8>, at: usize) {
    let digit = input[at..].iter().position(u8::is_ascii_digit);
    let Some(start) = digit.map(|found| at + found) else { return };
    let digits = input[start..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let number = NUMBERS[random.random_range(0..NUMBERS.len())];
    drop(input.splice(start..start + digits, number.bytes()));
}

/// Puts the end of the input into a protobuf field, that field into another one, and so on.
fn nest(random: &mut StdRng, input: &mut Vec<u8>) {
    let at = random.random_range(0..=input.len().min(4));
    let field: u8 = random.random_range(1..=15);
    for _ in 0..length(random).min(200) {
        let mut head = vec![field << 3 | 2];
        prost::encode_length_delimiter(input.len() - at, &mut head).expect("it grows as needed");
        insert(input, at, &head);
    }
}
