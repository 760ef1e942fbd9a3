//! The size of a store with values that do not compress.

use bytes::Bytes;
use mainstay_command::{Op, Put};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::Member;

const KEYS: usize = 30_000;

#[test]
fn small_random_values_take_less_space_than_in_etcd() {
    for (prefix, value_bytes) in [("/registry/secrets/default/token-", 16), ("/key/", 100)] {
        let mut member = Member::new();
        let mut random = StdRng::seed_from_u64(1);
        for number in 1..=KEYS {
            let key = format!("{prefix}{:08}", random.random_range(0..100_000_000)).into();
            let value = Bytes::from_iter((0..value_bytes).map(|_| random.random::<u8>()));
            member.apply(Op::Put(Put { key, value, ..Put::default() }));
            if number % 1000 == 0 {
                member.flush();
            }
        }
        // etcd stores a page element of 16 bytes, a revision of 17, and a message with 12 further
        // ones. It fills nine tenths of a page.
        let etcd = KEYS * (16 + 17 + 12 + prefix.len() + 8 + value_bytes) * 10 / 9;
        let used = member.store().storage().used_bytes();
        assert!(
            used <= etcd as u64,
            "{used} bytes instead of {etcd}, with values of {value_bytes}"
        );
    }
}
