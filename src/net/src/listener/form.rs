//! Gives the headers of responses the form that they have with etcd.

use std::time::{Duration, UNIX_EPOCH};

use http::header::DATE;
use http::{HeaderMap, HeaderName, HeaderValue};

const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// Adds the `Date` header, which every response but those of gRPC has. hyper could do that for
/// HTTP/1, but not with the runtime's clock.
pub(super) fn add_date(headers: &mut HeaderMap, since_epoch: Duration) {
    let date = httpdate::fmt_http_date(UNIX_EPOCH + since_epoch);
    headers.insert(DATE, HeaderValue::try_from(date).expect("a date is text"));
}

/// Takes the percent-encoding off the printable characters in an error's message, except for `%`.
///
/// tonic encodes spaces too, but grpc-go does not. Without this, we would break a client that
/// compares the raw header with `etcdserver: no leader`.
pub(super) fn unescape_message(headers: &mut HeaderMap) {
    let Some(message) = headers.get_mut(GRPC_MESSAGE) else { return };
    let mut unescaped = Vec::with_capacity(message.len());
    let mut rest = message.as_bytes();
    while let Some((&first, after)) = rest.split_first() {
        let (byte, after) = match printable_escape(rest) {
            // HTTP/2 forbids a space at either end of a value.
            Some(b' ') if unescaped.is_empty() || after.len() == 2 => (first, after),
            Some(byte) => (byte, &after[2..]),
            None => (first, after),
        };
        unescaped.push(byte);
        rest = after;
    }
    *message = HeaderValue::from_bytes(&unescaped).expect("we have only added printable bytes");
}

/// Returns the character whose escape, such as `%20`, begins `text`, if it needs none.
fn printable_escape(text: &[u8]) -> Option<u8> {
    let digits = text.strip_prefix(b"%")?.get(..2)?;
    let byte = u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?;
    let needs_none = (b' '..=b'~').contains(&byte) && byte != b'%';
    needs_none.then_some(byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_must_be_escaped_stays_so() {
        for (sent, expected) in [
            ("etcdserver:%20no%20leader", "etcdserver: no leader"),
            ("%22a%22%2520%0A%C3%BC%2", "\"a\"%2520%0A%C3%BC%2"),
            ("%20%20a%20%20", "%20 a %20"),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(GRPC_MESSAGE, HeaderValue::from_static(sent));
            unescape_message(&mut headers);
            assert_eq!(headers[GRPC_MESSAGE], expected);
        }
    }
}
