//! Writes the files with which an etcd member begins at a snapshot.

use mainstay_proto::{raftpb, snappb};
use mainstay_types::{ClusterId, LogPosition, NodeId, Term};
use prost::Message as _;
use serde_json::{Value, json};

use super::fields::{put_bytes, put_number};
use super::{CHECKSUM, METADATA, SNAPSHOT, STATE, SegmentName, frame};

/// The Raft state of a member whose database is at `position`, and whose log has no entries.
/// At index 0, it has no state at all, and needs no `.snap` file.
#[derive(Default)]
pub struct Beginning {
    pub member: NodeId,
    pub cluster: ClusterId,
    pub position: LogPosition,
    pub term: Term,
    pub conf_state: raftpb::ConfState,
    /// The keys of the v2 store, such as `/0/version`. etcd 3.5 and 3.6 read their members there.
    pub v2_keys: Vec<(String, String)>,
}

impl Beginning {
    /// Returns the name and the content of the first segment in `member/wal`.
    pub fn segment(&self) -> (String, Vec<u8>) {
        let numbers = |values: &[u64]| {
            let mut message = Vec::new();
            for (field, value) in (1..).zip(values) {
                put_number(&mut message, field, *value);
            }
            message
        };
        let LogPosition { index, term } = self.position;
        let mut records = vec![
            (METADATA, numbers(&[self.member.0, self.cluster.0])),
            (SNAPSHOT, numbers(&[0, 0])),
        ];
        if index.0 > 0 {
            let mut snapshot = numbers(&[index.0, term.0]);
            put_bytes(&mut snapshot, 3, &self.conf_state.encode_to_vec());
            records.push((STATE, numbers(&[self.term.0, 0, index.0])));
            records.push((SNAPSHOT, snapshot));
        }

        let mut bytes = frame(CHECKSUM, 0, None);
        let mut checksum = 0;
        for (kind, data) in records {
            checksum = crc32c::crc32c_append(checksum, &data);
            bytes.extend(frame(kind, checksum, Some(&data)));
        }
        (SegmentName { number: 0, index: 0 }.text(), bytes)
    }

    /// Returns the name and the content of the `.snap` file in `member/snap`.
    pub fn snapshot(&self) -> (String, Vec<u8>) {
        // A node with `Children` is a directory. `/1` holds the keys of clients.
        let mut root = json!({"Path": "/", "Children": {"1": {"Path": "/1", "Children": {}}}});
        for (key, value) in &self.v2_keys {
            let mut node = &mut root;
            let mut path = String::new();
            for name in key.split('/').skip(1) {
                path = format!("{path}/{name}");
                node = &mut node["Children"][name];
                node["Path"] = Value::from(path.as_str());
            }
            node["Value"] = Value::from(value.as_str());
        }

        let index = self.position.index.0;
        let term = self.position.term.0;
        let snapshot = raftpb::Snapshot {
            data: Some(json!({"Root": root, "CurrentVersion": 2}).to_string().into()),
            metadata: Some(raftpb::SnapshotMetadata {
                conf_state: Some(self.conf_state.clone()),
                index: Some(index),
                term: Some(term),
            }),
        };
        let data = snapshot.encode_to_vec();
        let file = snappb::Snapshot { crc: Some(crc32c::crc32c(&data)), data: Some(data.into()) };
        (format!("{term:016x}-{index:016x}.snap"), file.encode_to_vec())
    }
}
