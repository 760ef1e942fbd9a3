//! Formats stats for people.

use super::Latency;

pub const UNKNOWN: &str = "-";

/// Formats a size in SI units. Numbers below ten have one decimal, and others have none (`20 kB`,
/// `2.1 GB`, `7 B`).
pub fn size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let power = (bytes.ilog10() / 3) as usize;
    let unit = 1000_u64.pow(bytes.ilog10() / 3);
    // The size in tenths of the unit, rounded to the nearest number.
    let tenths = (u128::from(bytes) * 10 + u128::from(unit) / 2) / u128::from(unit);
    if tenths < 100 {
        format!("{}.{} {}", tenths / 10, tenths % 10, UNITS[power])
    } else {
        // Round half to even, as Go does.
        let half = tenths % 10;
        let up = half > 5 || (half == 5 && tenths / 10 % 2 == 1);
        let whole = (tenths / 10 + u128::from(up)).max(10);
        format!("{whole} {}", UNITS[power])
    }
}

pub fn bytes(bytes: impl Into<Option<f64>>) -> String {
    bytes.into().map_or(UNKNOWN.to_owned(), |bytes| size(bytes.round() as u64))
}

/// Formats a count or a rate in few characters (`0.4`, `1234`, `56k`, `7.8M`).
pub fn number(number: impl Into<Option<f64>>) -> String {
    match number.into() {
        None => UNKNOWN.to_owned(),
        Some(n) if n >= 999_500.0 => format!("{:.1}M", n / 1e6),
        Some(n) if n >= 9_999.5 => format!("{:.0}k", n / 1e3),
        Some(n) if n >= 9.95 || n.fract() == 0.0 => format!("{n:.0}"),
        Some(n) => format!("{n:.1}"),
    }
}

/// Formats a fraction as a percentage: 1.0 becomes `100%`.
pub fn percent(share: impl Into<Option<f64>>) -> String {
    share.into().map_or(UNKNOWN.to_owned(), |share| format!("{:.0}%", share * 100.0))
}

/// Formats seconds in one fitting unit (`40µs`, `1.6ms`, `3s`, `12d`).
pub fn time(seconds: f64) -> String {
    let (unit, name) = match seconds {
        ..0.001 => (1e-6, "µs"),
        ..1.0 => (1e-3, "ms"),
        ..120.0 => (1.0, "s"),
        ..7200.0 => (60.0, "min"),
        ..172_800.0 => (3600.0, "h"),
        _ => (86_400.0, "d"),
    };
    format!("{}{name}", number((seconds / unit * 10.0).round() / 10.0))
}

/// Formats the 99th percentile as a bound (`<4ms`), because a histogram only knows its bucket.
pub fn p99(latency: Option<Latency>) -> String {
    match latency {
        None => UNKNOWN.to_owned(),
        Some(it) if it.p99_upper.is_finite() => format!("<{}", time(it.p99_upper)),
        Some(it) => format!(">{}", time(it.p99_lower)),
    }
}

pub fn mean(latency: Option<Latency>) -> String {
    latency.map_or(UNKNOWN.to_owned(), |latency| time(latency.mean))
}
