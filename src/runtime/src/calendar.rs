//! Formats wall time.

use std::time::Duration;

use time::UtcDateTime;

/// Formats a time since 1970 like etcd, in UTC: `2006-01-02T15:04:05.000000Z`. The calendar ends
/// with the year 9999.
pub fn timestamp(since: Duration) -> String {
    let seconds = i64::try_from(since.as_secs()).unwrap_or(i64::MAX);
    let time = UtcDateTime::from_unix_timestamp(seconds).unwrap_or(UtcDateTime::MAX);
    let (hour, minute, second) = time.as_hms();
    let micros = since.subsec_micros();
    format!("{}T{hour:02}:{minute:02}:{second:02}.{micros:06}Z", time.date())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_have_etcds_format() {
        assert_eq!(timestamp(Duration::ZERO), "1970-01-01T00:00:00.000000Z");
        let leap_day = Duration::from_micros(951_786_061_000_007);
        assert_eq!(timestamp(leap_day), "2000-02-29T01:01:01.000007Z");
        assert_eq!(timestamp(Duration::MAX), "9999-12-31T23:59:59.999999Z");
    }
}
