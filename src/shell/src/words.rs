//! Turns the words of a command line into numbers, ids and key ranges, with the errors of etcdctl.

use bytes::Bytes;

use crate::failure::{Failure, Outcome};

pub fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Parses an id in hex. The error is the same as in Go.
pub fn hex_id(text: &[u8]) -> Result<u64, String> {
    parse_like_go(text, "ParseUint", |digits| u64::from_str_radix(digits, 16))
}

/// Parses a signed id in hex.
pub fn hex_lease(text: &[u8]) -> Result<i64, String> {
    parse_like_go(text, "ParseInt", |digits| i64::from_str_radix(digits, 16))
}

/// Parses an integer with `read`, and words errors as `function` of Go's `strconv` does.
fn parse_like_go<T>(
    text: &[u8],
    function: &str,
    read: impl Fn(&str) -> Result<T, std::num::ParseIntError>,
) -> Result<T, String> {
    let go_error =
        |why: &str| format!("strconv.{function}: parsing {}: {why}", crate::text::quote(text));
    let digits = std::str::from_utf8(text).map_err(|_| go_error("invalid syntax"))?;
    read(digits).map_err(|error| match error.kind() {
        std::num::IntErrorKind::PosOverflow | std::num::IntErrorKind::NegOverflow => {
            go_error("value out of range")
        }
        _ => go_error("invalid syntax"),
    })
}

/// Parses a decimal number. The error is the same as in Go.
pub fn decimal(text: &[u8]) -> Result<i64, String> {
    parse_like_go(text, "ParseInt", str::parse)
}

/// Returns the `range_end` that selects all keys with `prefix`. If there is no upper bound, it is
/// `[0]`, which etcd reads as "to the end of the key space".
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let Some(last) = prefix.iter().rposition(|byte| *byte != 0xff) else { return vec![0] };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end
}

/// Returns the range of all keys with this prefix. Without a prefix, these are all keys.
pub fn prefix_range(prefix: &str) -> (Bytes, Bytes) {
    let (key, end) =
        range(prefix.as_bytes().to_vec(), None, /* prefix */ true, /* from_key */ false);
    (key.into(), end.into())
}

/// Returns the `(key, range_end)` of a request. `end` is an explicit range end, and `prefix` and
/// `from_key` are the flags of those names. With either flag, an empty key selects all keys.
pub fn range(
    key: Vec<u8>,
    end: Option<Vec<u8>>,
    prefix: bool,
    from_key: bool,
) -> (Vec<u8>, Vec<u8>) {
    if key.is_empty() && (prefix || from_key) {
        return (vec![0], vec![0]);
    }
    let end = if prefix {
        prefix_end(&key)
    } else if from_key {
        vec![0]
    } else {
        end.unwrap_or_default()
    };
    (key, end)
}

/// Parses "3.6" or "v3.6.5" as 6. An empty `version` gives `None`.
pub fn etcd_minor(version: &str) -> Outcome<Option<u64>> {
    match Vec::from_iter(version.trim_start_matches('v').split('.')).as_slice() {
        [""] => Ok(None),
        ["3", minor @ ("5" | "6" | "7"), ..] => Ok(minor.parse().ok()),
        _ => Err(Failure::bad_args("--etcd-version must be 3.5, 3.6 or 3.7")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_after_its_last_byte_that_can_grow() {
        assert_eq!(prefix_end(b"ab"), b"ac");
        assert_eq!(prefix_end(b"a\xff\xff"), b"b");
        assert_eq!(prefix_end(b"\xff"), [0]);
        assert_eq!(range(vec![], None, true, false), (vec![0], vec![0]));
        assert_eq!(range(b"a".to_vec(), None, false, true), (b"a".to_vec(), vec![0]));
    }

    #[test]
    fn ids_are_hex_and_rejections_are_gos() {
        assert_eq!(hex_id(b"ff"), Ok(255));
        assert_eq!(
            hex_lease(b"xyz"),
            Err("strconv.ParseInt: parsing \"xyz\": invalid syntax".to_owned())
        );
        assert_eq!(
            hex_lease(b"ffffffffffffffff"),
            Err("strconv.ParseInt: parsing \"ffffffffffffffff\": value out of range".to_owned())
        );
    }
}
