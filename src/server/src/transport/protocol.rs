//! Decides whether this member can work with a peer.
//!
//! Each hello has the version of the sender's protocol, and the oldest version that the sender accepts. A release raises the
//! second number if an older peer would misunderstand its messages. The numbers began with etcd's, and they do not depend on
//! the version of Mainstay or of the API.

use mainstay_proto::internal::PeerHello;

/// The version of this member's protocol.
pub(super) const VERSION: &str = "3.7.1";

/// The oldest version that this member accepts.
pub(super) const VERSION_MIN: &str = "3.7.0";

/// Checks that each of the two members has the version that the other one needs.
///
/// # Errors
/// The reason, for the logs of both members.
pub(super) fn check(hello: &PeerHello) -> Result<(), String> {
    let reaches = |version, least| parse(version).zip(parse(least)).is_some_and(|(a, b)| a >= b);
    if reaches(&hello.version, VERSION_MIN) && reaches(VERSION, &hello.min_version) {
        return Ok(());
    }
    Err(format!(
        "incompatible releases of Mainstay: member {:x} has peer protocol {:?} and needs at least {:?}, and member {:x} \
         has {VERSION:?} and needs at least {VERSION_MIN:?}. Upgrade the older member",
        hello.member_id, hello.version, hello.min_version, hello.to_member_id
    ))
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
        for (version, least, works) in [
            (VERSION, VERSION_MIN, true),
            ("3.7.0", "3.7.0", true),
            ("3.10.0", "3.7.1", true),
            ("3.10.0", "3.10.0", false),
            ("3.6.9", "3.6.0", false),
            ("4", "3.7.0", false),
            ("3.7.1", "", false),
        ] {
            let (version, min_version) = (version.to_owned(), least.to_owned());
            let hello = PeerHello { version, min_version, ..PeerHello::default() };
            assert_eq!(check(&hello).is_ok(), works, "{hello:?}");
        }
    }
}
