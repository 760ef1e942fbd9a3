//! The ids of members and clusters. They are computed from addresses in the same way as in etcd.
//!
//! An id is the first eight bytes of a SHA-1 in big-endian order. The hash is not used for
//! security.

use mainstay_types::{ClusterId, NodeId};
use sha1::{Digest, Sha1};

/// Returns the id of a member of the initial cluster. It depends on its sorted peer URLs and the
/// token of the cluster. The caller must reject id 0.
pub fn bootstrap_member_id(peer_urls: &[String], token: &str) -> NodeId {
    member_id(peer_urls, token)
}

/// Hashes `--initial-cluster-token`, so that members can check that they use the same token.
pub fn token_hash(token: &str) -> u64 {
    member_id(&[], token).0
}

/// Returns the id for a member that is added to a running cluster. The current time is hashed along
/// with the URLs, so a member that is removed and added again gets a new id. That is needed because
/// removed ids can never be reused.
pub fn added_member_id(peer_urls: &[String], unix_seconds: u64) -> NodeId {
    member_id(peer_urls, &unix_seconds.to_string())
}

pub fn cluster_id(members: impl IntoIterator<Item = NodeId>) -> ClusterId {
    let mut ids: Vec<NodeId> = members.into_iter().collect();
    ids.sort_unstable();
    let mut hash = Sha1::new();
    for id in ids {
        hash.update(id.0.to_be_bytes());
    }
    ClusterId(first_eight(hash))
}

fn member_id(peer_urls: &[String], salt: &str) -> NodeId {
    let mut urls: Vec<&str> = peer_urls.iter().map(String::as_str).collect();
    urls.sort_unstable();
    let mut hash = Sha1::new();
    for url in urls {
        hash.update(url.as_bytes());
    }
    hash.update(salt.as_bytes());
    NodeId(first_eight(hash))
}

fn first_eight(hash: Sha1) -> u64 {
    let digest = hash.finalize();
    let first = digest.first_chunk::<8>().expect("SHA-1 has twenty bytes");
    u64::from_be_bytes(*first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(list: &[&str]) -> Vec<String> {
        list.iter().map(|&u| u.to_owned()).collect()
    }

    #[test]
    fn the_default_single_member_has_etcds_well_known_ids() {
        // `etcd` without flags prints member 8e9e05c52164694d of cluster cdf818194e3a8c32.
        let id = bootstrap_member_id(&urls(&["http://localhost:2380"]), "etcd-cluster");
        assert_eq!(format!("{:x}", id.0), "8e9e05c52164694d");
        assert_eq!(format!("{:x}", cluster_id([id]).0), "cdf818194e3a8c32");
    }

    #[test]
    fn ids_are_those_that_a_running_etcd_gave() {
        let two_urls = urls(&["http://127.0.0.1:42381", "http://127.0.0.1:42380"]);
        let member = bootstrap_member_id(&two_urls, "tok");
        assert_eq!(member, NodeId(0x6b07_6ac5_594e_ac9d));
        assert_eq!(cluster_id([member]), ClusterId(0x14f4_82f0_8139_9288));

        let three = ["http://127.0.0.1:42380", "http://127.0.0.1:42390", "http://127.0.0.1:42391"]
            .map(|url| bootstrap_member_id(&urls(&[url]), "tok"));
        let known = [0x30cf_319f_eadb_6b70, 0xf771_fc64_520f_2723, 0xe59c_409d_92c9_156c];
        assert_eq!(three, known.map(NodeId));
        assert_eq!(cluster_id(three), ClusterId(0x436f_5aee_2a9e_380f));
    }

    #[test]
    fn the_order_of_urls_and_members_does_not_matter() {
        let id = bootstrap_member_id(&urls(&["http://b", "http://a"]), "t");
        assert_eq!(id, bootstrap_member_id(&urls(&["http://a", "http://b"]), "t"));
        assert_ne!(id, bootstrap_member_id(&urls(&["http://a", "http://b"]), "u"));
        assert_eq!(cluster_id([NodeId(2), NodeId(1)]), cluster_id([NodeId(1), NodeId(2)]));
        let added = added_member_id(&urls(&["http://a"]), 1_700_000_000);
        assert_ne!(added, added_member_id(&urls(&["http://a"]), 1_700_000_001));
    }
}
