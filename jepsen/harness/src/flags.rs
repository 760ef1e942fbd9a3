//! The flags for a member's name, data directory and URLs, which are the same for Mainstay and
//! etcd.

/// Formats `--name=value` arguments.
pub fn flags(pairs: &[(&str, &str)]) -> Vec<String> {
    pairs.iter().map(|(name, value)| format!("--{name}={value}")).collect()
}

/// Returns the flags for the data directory and the client URL.
pub fn client_flags(data_dir: &str, url: &str) -> Vec<String> {
    flags(&[("data-dir", data_dir), ("listen-client-urls", url), ("advertise-client-urls", url)])
}

/// Returns the flags for the member's name and its peer URL.
pub fn peer_flags(name: &str, url: &str) -> Vec<String> {
    flags(&[("name", name), ("listen-peer-urls", url), ("initial-advertise-peer-urls", url)])
}
