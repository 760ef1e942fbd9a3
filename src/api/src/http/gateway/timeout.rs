//! Translates the header `Grpc-Timeout` of an HTTP request. etcd's gateway accepts more than gRPC
//! does: a sign, more than 8 digits, and zero or an empty value for "no timeout".

use axum::http::HeaderValue;
use tonic::Status;

/// The largest number that gRPC allows in a timeout.
const COUNT_MAX: i128 = 99_999_999;

/// The letter of each unit, and its length in nanoseconds.
const UNITS: [(char, i128); 6] = [
    ('n', 1),
    ('u', 1_000),
    ('m', 1_000_000),
    ('S', 1_000_000_000),
    ('M', 60_000_000_000),
    ('H', 3_600_000_000_000),
];

/// Returns the timeout in gRPC's form, or `None` if the call has no timeout.
pub(super) fn for_grpc(header: &HeaderValue) -> Result<Option<HeaderValue>, Status> {
    if header.is_empty() {
        return Ok(None);
    }
    let text = String::from_utf8_lossy(header.as_bytes());
    let Some(nanos) = parse(&text) else {
        return Err(Status::invalid_argument(format!("invalid grpc-timeout: {text}")));
    };
    if nanos == 0 {
        return Ok(None);
    }
    let text = format(nanos.max(0));
    Ok(Some(text.parse().expect("digits and a letter are a valid header")))
}

fn parse(text: &str) -> Option<i128> {
    UNITS.into_iter().find_map(|(letter, unit_nanos)| {
        let count: i64 = text.strip_suffix(letter)?.parse().ok()?;
        Some(i128::from(count) * unit_nanos)
    })
}

/// Writes `nanos` in the smallest unit in which it has at most 8 digits.
fn format(nanos: i128) -> String {
    for (letter, unit_nanos) in UNITS {
        let count = nanos / unit_nanos;
        if count <= COUNT_MAX {
            return format!("{count}{letter}");
        }
    }
    format!("{COUNT_MAX}H")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_may_have_a_sign_and_many_digits_and_zero_means_none() {
        let translated = |text| for_grpc(&HeaderValue::from_static(text));
        for (sent, passed) in [
            ("+5S", "5000000u"),
            ("30000000000n", "30000000u"),
            ("-1S", "0n"),
            ("9223372036854775807H", "99999999H"),
        ] {
            assert_eq!(translated(sent).expect("valid").expect("a timeout"), passed);
        }
        for none in ["", "0S"] {
            assert_eq!(translated(none).expect("valid"), None);
        }
        for wrong in ["S", "5", "5s", "1.5S"] {
            assert!(translated(wrong).is_err(), "{wrong}");
        }
    }
}
