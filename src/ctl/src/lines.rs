//! Parses the lines that a user types in `txn` and `watch -i`. They have words with quotes and Go's
//! escapes.

use mainstay_shell::failure::{Failure, Outcome, exit};

/// Returns a line without its surrounding white space, and without the byte order mark that an
/// editor may have put before a file's first line.
pub(super) fn trimmed(line: &[u8]) -> &[u8] {
    line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line).trim_ascii()
}

/// Splits a line into words. A word is `"…"` with Go's escapes, `'…'` without escapes, or a
/// sequence without spaces. Fails for an invalid escape, and for a quotation mark without its end,
/// which etcdctl skips.
pub(super) fn words(line: &[u8]) -> Outcome<Vec<Vec<u8>>> {
    let invalid = |why: &str| {
        let text = format!("invalid syntax: {} ({why})", String::from_utf8_lossy(line));
        Failure::new(exit::INVALID_INPUT, text)
    };
    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while let Some(first) = rest.first() {
        let (word, after) = match first {
            b'"' => quoted(rest).ok_or_else(|| {
                invalid("\"…\" must end, and has Go's escapes; within '…', a backslash is text")
            })?,
            b'\'' => {
                let length = rest[1..].iter().position(|byte| *byte == b'\'');
                let length = length.ok_or_else(|| invalid("'…' must end"))?;
                (rest[1..=length].to_vec(), &rest[length + 2..])
            }
            _ => {
                let end = rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len());
                (rest[..end].to_vec(), &rest[end..])
            }
        };
        words.push(word);
        rest = after.trim_ascii_start();
    }
    Ok(words)
}

/// Parses the Go string literal at the start of `text`, in double quotes or backquotes. Returns its
/// value and the remaining text, or `None` if there is no valid literal.
pub(super) fn quoted(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    if let Some(raw) = text.strip_prefix(b"`") {
        let end = raw.iter().position(|byte| *byte == b'`')?;
        return Some((raw[..end].to_vec(), &raw[end + 1..]));
    }
    let mut rest = text.strip_prefix(b"\"")?;
    let mut value = Vec::new();
    loop {
        let (byte, after) = rest.split_first()?;
        rest = after;
        match byte {
            b'"' => return Some((value, rest)),
            b'\n' => return None,
            b'\\' => rest = escape(rest, &mut value)?,
            byte => value.push(*byte),
        }
    }
}

/// Decodes one escape sequence and appends it to `value`. `text` starts after the backslash.
/// Returns the remaining text, or `None` if the sequence is invalid.
fn escape<'a>(text: &'a [u8], value: &mut Vec<u8>) -> Option<&'a [u8]> {
    let (kind, mut rest) = text.split_first()?;
    match kind {
        b'a' => value.push(0x07),
        b'b' => value.push(0x08),
        b'f' => value.push(0x0c),
        b'n' => value.push(b'\n'),
        b'r' => value.push(b'\r'),
        b't' => value.push(b'\t'),
        b'v' => value.push(0x0b),
        b'\\' | b'"' => value.push(*kind),
        b'0'..=b'7' => {
            // `kind` is the first of the three digits.
            rest = text;
            value.push(u8::try_from(take_number(&mut rest, 3, 8)?).ok()?);
        }
        b'x' => value.push(u8::try_from(take_number(&mut rest, 2, 16)?).ok()?),
        b'u' | b'U' => {
            let digits = if *kind == b'u' { 4 } else { 8 };
            let character = char::from_u32(take_number(&mut rest, digits, 16)?)?;
            value.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        }
        _ => return None,
    }
    Some(rest)
}

/// Parses a number with exactly this many `digits`, and advances `text` past it.
fn take_number(text: &mut &[u8], digits: usize, radix: u32) -> Option<u32> {
    let (number, rest) = text.split_at_checked(digits)?;
    *text = rest;
    number.iter().try_fold(0, |sum, digit| Some(sum * radix + char::from(*digit).to_digit(radix)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_cut_like_a_shell_cuts_them() {
        let cut = |line: &str| {
            let words = words(line.as_bytes()).expect("it is valid");
            words.iter().map(|word| String::from_utf8_lossy(word).into_owned()).collect::<Vec<_>>()
        };
        assert_eq!(cut("put  key1 \"over \\\"written\\n\""), ["put", "key1", "over \"written\n"]);
        assert_eq!(cut("put 'a b' c\"d"), ["put", "a b", "c\"d"]);
        assert_eq!(cut("get \"\" --prefix"), ["get", "", "--prefix"]);
        assert_eq!(cut("   "), [""; 0]);
        for line in [r#"k "C:\data""#, r#"k "\x+1""#, "k \"a b", "k 'a b"] {
            assert!(words(line.as_bytes()).is_err(), "{line}");
        }
    }

    #[test]
    fn quotes_carry_every_escape_of_go() {
        let read = |text: &str| quoted(text.as_bytes()).map(|(value, _)| value);
        assert_eq!(
            read(r#""\x00\101\u00e9\U0001f600\a""#),
            Some(b"\0A\xc3\xa9\xf0\x9f\x98\x80\x07".to_vec())
        );
        assert_eq!(read("`a\\n`"), Some(b"a\\n".to_vec()));
        assert_eq!(read("\"open"), None);
        assert_eq!(read(r#""\q""#), None);
    }
}
