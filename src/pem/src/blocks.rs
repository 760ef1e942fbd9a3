//! Splits a file into its PEM blocks and DER objects.
//!
//! Text between them is a comment, such as the "Bag Attributes" of `openssl pkcs12`, unless it
//! looks like the remains of a damaged block. A line that begins with `#` is always a comment,
//! because that is how operators take a CA out of a bundle.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_PAD_INDIFFERENT as BASE64;
use x509_parser::asn1_rs::{Any, FromDer as _};

use crate::kind::Kind;
use crate::{Block, Error};

pub(crate) const BEGIN: &[u8] = b"-----BEGIN ";
pub(crate) const END: &[u8] = b"-----END ";
const DASHES: &[u8] = b"-----";
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// A line outside a block is not taken for a comment if it begins with this much of an object's
/// base64.
const STRAY_BASE64_MIN: usize = 40;

pub(crate) fn split(file: &[u8]) -> Result<Vec<Block>, Error> {
    let mut blocks = Vec::new();
    let mut rest = file;
    let mut line = 1;
    while let Some(first) = rest.first() {
        let malformed = |what| Error::Malformed { line, what };
        let after = if is_blank(*first) {
            &rest[1..]
        } else if let Some(after) = rest.strip_prefix(BYTE_ORDER_MARK) {
            after
        } else if let Some(block) = rest.strip_prefix(BEGIN) {
            let (block, after) = read_pem(block, line).map_err(malformed)?;
            blocks.push(block);
            after
        } else if is_der(rest) {
            let (after, _) = Any::from_der(rest).map_err(|_| malformed("DER that is cut off"))?;
            let der = rest[..rest.len() - after.len()].to_vec();
            blocks.push(Block { line, kind: Kind::of(&der), der });
            after
        } else {
            skip_comment(rest).map_err(malformed)?
        };
        line += rest[..rest.len() - after.len()].iter().filter(|it| **it == b'\n').count();
        rest = after;
    }
    Ok(blocks)
}

/// Besides white space, tools end a file with NUL, and Windows's `copy` with Ctrl-Z.
fn is_blank(byte: u8) -> bool {
    byte.is_ascii_whitespace() || byte == 0 || byte == 0x1a
}

/// Returns `true` for the start of a SEQUENCE that no text has: with a long length, which is no
/// UTF-8, or with a short one and then a key's version or algorithm.
fn is_der(bytes: &[u8]) -> bool {
    matches!(
        bytes,
        [0x30, 0x81..=0x84, ..] | [0x30, _, 0x02, 0x01, ..] | [0x30, _, 0x30, _, 0x06, ..]
    )
}

/// Reads a block from its label on. Returns it, and the bytes after it.
fn read_pem(bytes: &[u8], line: usize) -> Result<(Block, &[u8]), &'static str> {
    let incomplete = "a PEM block has no END line that matches its BEGIN line";
    let (label, rest) = split_once(bytes, DASHES).ok_or(incomplete)?;
    let (body, rest) = split_once(rest, END).ok_or(incomplete)?;
    let rest = rest.strip_prefix(label).and_then(|it| it.strip_prefix(DASHES)).ok_or(incomplete)?;
    if contains(body, DASHES) {
        return Err(incomplete);
    }
    let block = |kind, der| Ok((Block { line, kind, der }, rest));
    if contains(body, b"Proc-Type: 4,ENCRYPTED") {
        return block(Kind::EncryptedKey, Vec::new());
    }
    if label.ends_with(b" PARAMETERS") {
        return block(Kind::Auxiliary, Vec::new());
    }

    // RFC 1421 allows headers, such as `Comment: …`, before the content.
    let content = body.split(|it| *it == b'\n').skip_while(|it| it.trim_ascii().is_empty());
    let content = content.skip_while(|it| it.contains(&b':')).flatten();
    let base64 = Vec::from_iter(content.copied().filter(|it| !it.is_ascii_whitespace()));
    let der = BASE64.decode(base64).map_err(|_| "a PEM block is no valid base64")?;
    block(Kind::of(&der), der)
}

/// Returns the bytes after the first line, if that is a comment.
fn skip_comment(bytes: &[u8]) -> Result<&[u8], &'static str> {
    let length = bytes.iter().position(|it| matches!(it, b'\n' | b'\r')).unwrap_or(bytes.len());
    let (line, rest) = bytes.split_at(length);
    let text = &line[..line.iter().rposition(|it| !is_blank(*it)).map_or(0, |last| last + 1)];
    if text.iter().any(|it| it.is_ascii_control() && !matches!(it, b'\t' | 0x1b)) {
        return Err("this is neither DER nor PEM in UTF-8");
    }
    if text.starts_with(b"#") {
        return Ok(rest);
    }
    let has_marker = contains(text, b"--BEGIN") || contains(text, b"--END");
    let base64 = text.iter().take_while(|it| it.is_ascii_alphanumeric() || b"+/".contains(it));
    if has_marker || (text.starts_with(b"MI") && base64.count() >= STRAY_BASE64_MIN) {
        return Err("a part of a PEM block has no valid BEGIN line");
    }
    Ok(rest)
}

fn split_once<'a>(bytes: &'a [u8], separator: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let at = memchr::memmem::find(bytes, separator)?;
    Some((&bytes[..at], &bytes[at + separator.len()..]))
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    split_once(bytes, part).is_some()
}
