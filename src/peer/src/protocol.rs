//! Decides whether this member can work with a peer.
//!
//! Each hello has the version of the sender's protocol, and the oldest version that the sender
//! accepts. A release raises the second number if an older peer would misunderstand its messages.
//! The numbers began with etcd's, and they do not depend on the version of Mainstay or of the API.
//!
//! Version 3.7.N means that the sender supports format level N. A member accepts only peers that
//! support the level of its cluster.

use mainstay_proto::internal::PeerHello;
use mainstay_types::FormatLevel;

/// Returns the version of a member that supports this level.
pub(super) fn version(supported: FormatLevel) -> String {
    format!("3.7.{supported}")
}

/// Returns the `min_version` of a hello in a cluster of this level. NB: Receivers take it for the
/// level of their cluster, and stop if they don't support it, so never round it up.
pub(super) fn version_min(cluster: FormatLevel) -> String {
    if cluster == FormatLevel::UNSET { "3.7.0".to_owned() } else { version(cluster) }
}

/// Returns the cluster's format level according to the sender of `hello`. It is the patch number of
/// `min_version`.
pub(super) fn cluster_level(hello: &PeerHello) -> FormatLevel {
    let patch = hello.min_version.strip_prefix("3.7.");
    FormatLevel::new(patch.and_then(|level| level.parse().ok()).unwrap_or(0))
}

/// Checks that each of the two members has the version that the other one needs.
///
/// # Errors
/// The reason, for the logs of both members.
pub(super) fn check(
    hello: &PeerHello,
    supported: FormatLevel,
    cluster: FormatLevel,
) -> Result<(), String> {
    let own = version(supported);
    let own_min = version(cluster.max(FormatLevel::OLDEST));
    if reaches(&hello.version, &own_min) && reaches(&own, &hello.min_version) {
        return Ok(());
    }
    Err(format!(
        "incompatible releases of Mainstay: member {:x} has peer protocol {:?} and needs at least \
         {:?}, and member {:x} has {own:?} and needs at least {own_min:?}. Upgrade the older \
         member",
        hello.member_id, hello.version, hello.min_version, hello.to_member_id
    ))
}

/// Returns `true` if both versions are well-formed, and `version` is at least `least`.
fn reaches(version: &str, least: &str) -> bool {
    match (parse(version), parse(least)) {
        (Some(version), Some(least)) => version >= least,
        _ => false,
    }
}

fn parse(version: &str) -> Option<[u64; 3]> {
    let numbers: Option<Vec<u64>> = version.split('.').map(|part| part.parse().ok()).collect();
    numbers?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_side_must_have_the_version_that_the_other_needs() {
        for (version, least, supported, cluster, works) in [
            ("3.7.4", "3.7.0", 5, 1, true),
            ("3.7.3", "3.7.0", 4, 1, false),
            ("3.7.4", "3.7.4", 5, 4, true),
            ("3.7.4", "3.7.4", 5, 5, false),
            ("3.7.5", "3.7.4", 5, 5, true),
            ("3.7.5", "3.7.5", 5, 4, true),
            ("3.7.5", "3.7.5", 4, 4, false),
            ("3.7.4", "3.7.3", 4, 4, true),
            ("3.10.0", "3.7.4", 4, 4, true),
            ("3.10.0", "3.10.0", 4, 4, false),
            ("3.6.9", "3.6.0", 4, 4, false),
            ("4", "3.7.0", 4, 4, false),
            ("3.7.4", "", 4, 4, false),
        ] {
            let version = version.to_owned();
            let min_version = least.to_owned();
            let hello = PeerHello { version, min_version, ..PeerHello::default() };
            let checked = check(&hello, FormatLevel::new(supported), FormatLevel::new(cluster));
            assert_eq!(checked.is_ok(), works, "{hello:?}");
        }
    }
}
