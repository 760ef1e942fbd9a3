//! Tests that the reader returns the rows that were written.

use proptest::prelude::*;

use super::*;

fn bucket(rows: impl Iterator<Item = (Vec<u8>, Vec<u8>)>) -> Content {
    Content::from([(b"key".to_vec(), rows.collect()), (b"none".to_vec(), BTreeMap::new())])
}

#[test]
fn trees_of_any_height_read_back() {
    for count in [0_u64, 1, 2, 10, 100, 150, 3_000, 60_000] {
        let content = bucket((0..count).map(|n| (n.to_be_bytes().to_vec(), vec![7; 20])));
        assert!(read(&write(&content)).expect("sound") == content, "{count} rows");
    }
}

#[test]
fn long_keys_make_high_trees_of_few_children() {
    for bytes in [1_000, 2_050, 5_000, 32_000] {
        let key = |n: u32| [&n.to_be_bytes()[..], &vec![3; bytes]].concat();
        let content = bucket((0..100).map(|n| (key(n), vec![1, 2])));
        assert!(read(&write(&content)).expect("sound") == content, "keys of {bytes} bytes");
    }
}

#[test]
fn a_second_pass_over_other_rows_is_rejected() {
    let mut first = Writer::measure();
    first.bucket(b"key");
    first.row(b"a", &[0; 5_000]);
    let (layout, _) = first.finish().expect("measured");
    let mut second = Writer::write(layout);
    second.bucket(b"key");
    second.row(b"a", &[0; 9_000]);
    second.finish().expect_err("it is longer");
}

fn bytes(max: usize) -> impl Strategy<Value = Vec<u8>> {
    (1..max, any::<u8>()).prop_map(|(len, byte)| vec![byte; len])
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn any_content_reads_back(
        content in proptest::collection::btree_map(
            proptest::collection::vec(any::<u8>(), 1..9),
            proptest::collection::btree_map(
                prop_oneof![
                    9 => proptest::collection::vec(any::<u8>(), 1..20),
                    1 => bytes(6_000),
                ],
                prop_oneof![9 => bytes(60), 2 => bytes(3_000), 1 => bytes(30_000)],
                0..80,
            ),
            0..6,
        ),
    ) {
        prop_assert!(read(&write(&content)).expect("sound") == content);
    }
}
