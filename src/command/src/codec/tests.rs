//! Every command must be the same after encoding and decoding. Commands that etcd has must be
//! encoded like in etcd.

use mainstay_proto::TXN_DEPTH_MAX;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::*;

fn bytes() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..6).prop_map(Bytes::from)
}

fn key_range() -> impl Strategy<Value = KeyRange> {
    (bytes(), bytes()).prop_map(|(key, end)| KeyRange::from_wire(key, end))
}

fn put() -> impl Strategy<Value = Put> {
    (bytes(), bytes(), any::<i64>(), any::<[bool; 3]>()).prop_map(
        |(key, value, lease, [prev_kv, ignore_value, ignore_lease])| Put {
            key,
            value,
            lease: LeaseId(lease),
            prev_kv,
            ignore_value,
            ignore_lease,
        },
    )
}

fn range() -> impl Strategy<Value = Range> {
    let sort = (
        prop::sample::select(vec![SortOrder::None, SortOrder::Ascend, SortOrder::Descend]),
        prop::sample::select(vec![
            SortTarget::Key,
            SortTarget::Version,
            SortTarget::Create,
            SortTarget::Mod,
            SortTarget::Value,
        ]),
    );
    (key_range(), any::<[i64; 6]>(), sort, any::<[bool; 2]>()).prop_map(
        |(range, [revision, limit, min_mod, max_mod, min_create, max_create], sort, flags)| Range {
            range,
            revision,
            limit,
            sort,
            keys_only: flags[0],
            count_only: flags[1],
            min_mod,
            max_mod,
            min_create,
            max_create,
        },
    )
}

fn compare() -> impl Strategy<Value = Compare> {
    let result = prop_oneof![
        Just(CompareResult::Equal),
        Just(CompareResult::Greater),
        Just(CompareResult::Less),
        Just(CompareResult::NotEqual),
        (4..100i32).prop_map(CompareResult::Unknown),
    ];
    let target = prop_oneof![
        Just(CompareTarget::Version),
        Just(CompareTarget::Create),
        Just(CompareTarget::Mod),
        Just(CompareTarget::Value),
        Just(CompareTarget::Lease),
        (5..100i32).prop_map(CompareTarget::Unknown),
    ];
    let operand = prop_oneof![
        Just(Operand::Nothing),
        any::<i64>().prop_map(Operand::Version),
        any::<i64>().prop_map(Operand::Create),
        any::<i64>().prop_map(Operand::Mod),
        bytes().prop_map(Operand::Value),
        any::<i64>().prop_map(Operand::Lease),
    ];
    (key_range(), result, target, operand).prop_map(|(range, result, target, operand)| Compare {
        range,
        result,
        target,
        operand,
    })
}

fn txn() -> impl Strategy<Value = Txn> {
    let flat = prop_oneof![
        range().prop_map(TxnOp::Range),
        put().prop_map(TxnOp::Put),
        (key_range(), any::<bool>())
            .prop_map(|(range, prev_kv)| TxnOp::DeleteRange(DeleteRange { range, prev_kv })),
    ];
    let op = flat.prop_recursive(3, 12, 3, |op| {
        (vec(compare(), 0..2), vec(op.clone(), 0..3), vec(op, 0..3))
            .prop_map(|(compares, success, failure)| TxnOp::Txn(Txn { compares, success, failure }))
    });
    (vec(compare(), 0..3), vec(op.clone(), 0..4), vec(op, 0..4))
        .prop_map(|(compares, success, failure)| Txn { compares, success, failure })
}

fn auth_op() -> impl Strategy<Value = AuthOp> {
    let name = "[a-z]{0,5}";
    let secret = || bytes().prop_map(Secret);
    let access = (0..5i32).prop_map(Access::from_number);
    let permission = (access, key_range()).prop_map(|(access, range)| Permission { access, range });
    prop_oneof![
        Just(AuthOp::Enable),
        Just(AuthOp::Disable),
        (name, "[a-zA-Z]{16}").prop_map(|(user, token)| {
            AuthOp::Authenticate { user, token: Secret(token.into()) }
        }),
        (name, secret(), any::<bool>()).prop_map(|(user, password, no_password)| {
            AuthOp::UserAdd { user, password, no_password }
        }),
        name.prop_map(|user| AuthOp::UserDelete { user }),
        (name, secret()).prop_map(|(user, password)| AuthOp::UserChangePassword { user, password }),
        (name, name).prop_map(|(user, role)| AuthOp::UserGrantRole { user, role }),
        (name, name).prop_map(|(user, role)| AuthOp::UserRevokeRole { user, role }),
        name.prop_map(|role| AuthOp::RoleAdd { role }),
        name.prop_map(|role| AuthOp::RoleDelete { role }),
        (name, prop::option::of(permission))
            .prop_map(|(role, permission)| AuthOp::RoleGrantPermission { role, permission }),
        (name, key_range()).prop_map(|(role, range)| AuthOp::RoleRevokePermission { role, range }),
    ]
}

fn op() -> impl Strategy<Value = Op> {
    let text = "[a-z0-9.:/]{0,12}";
    let action = prop_oneof![
        Just(AlarmAction::Get),
        Just(AlarmAction::Activate),
        Just(AlarmAction::ActivateAutomatic),
        Just(AlarmAction::Deactivate),
        (3..9i32).prop_map(AlarmAction::Unknown),
    ];
    prop_oneof![
        auth_op().prop_map(Op::Auth),
        put().prop_map(Op::Put),
        (key_range(), any::<bool>())
            .prop_map(|(range, prev_kv)| Op::DeleteRange(DeleteRange { range, prev_kv })),
        txn().prop_map(Op::Txn),
        (any::<i64>(), any::<bool>())
            .prop_map(|(revision, physical)| Op::Compact { revision, physical }),
        (any::<i64>(), any::<i64>()).prop_map(|(id, ttl)| Op::LeaseGrant { id: LeaseId(id), ttl }),
        any::<i64>().prop_map(|id| Op::LeaseRevoke { id: LeaseId(id) }),
        (any::<u64>(), vec((any::<i64>(), any::<u64>()), 0..4)).prop_map(|(term, leases)| {
            let mark = |(id, mark)| LeaseMark { id: LeaseId(id), mark };
            Op::LeaseExpire { term: Term(term), leases: leases.into_iter().map(mark).collect() }
        }),
        (any::<[u64; 2]>(), vec((any::<i64>(), any::<u64>(), any::<u64>()), 0..4)).prop_map(
            |([term, time_millis], leases)| {
                let rest = |(id, mark, remaining_millis)| LeaseRemaining {
                    id: LeaseId(id),
                    mark,
                    remaining_millis,
                };
                let leases = leases.into_iter().map(rest).collect();
                Op::LeaseCheckpoint { term: Term(term), time_millis, leases }
            }
        ),
        (action, any::<u64>(), any::<i32>()).prop_map(|(action, member, alarm)| Op::Alarm {
            action,
            member,
            alarm
        }),
        text.prop_map(|version| Op::ClusterVersionSet { version }),
        proptest::option::of(text).prop_map(|target| Op::DowngradeSet { target }),
        (any::<u64>(), text, vec(text, 0..3)).prop_map(|(member, name, client_urls)| {
            Op::MemberAttributes { member: NodeId(member), name, client_urls }
        }),
        (any::<u64>(), any::<u64>())
            .prop_map(|(member, store_id)| Op::MemberStoreSet { member: NodeId(member), store_id }),
        (any::<u64>(), ".{0,20}")
            .prop_map(|(member, place)| Op::MemberPlaceSet { member: NodeId(member), place }),
        any::<u64>().prop_map(|name| Op::HistoryNamed { name: name.into() }),
        any::<i64>().prop_map(|revision| Op::RevisionJump { revision: revision.into() }),
        any::<u32>().prop_map(|level| Op::FormatLevelSet {
            level: mainstay_types::FormatLevel::new(level)
        }),
    ]
}

proptest! {
    #[test]
    fn every_command_reads_back(
        id: [u64; 3], user in "[a-z]{0,5}", auth_revision: u64, op in op()
    ) {
        let [member, boot, sequence] = id;
        let named = RequestId { member: NodeId(member.max(1)), boot, sequence };
        for id in [named, RequestId::anonymous(sequence)] {
            let clients = [0, 7].map(|credential| Sender::Client { credential });
            for sender in [Sender::Unmarked, Sender::Member].into_iter().chain(clients) {
                let command =
                    Command { id, sender, user: user.clone(), auth_revision, op: op.clone() };
                prop_assert_eq!(Command::decode(&command.encode()), Ok(command));
            }
        }
    }

    #[test]
    fn the_origin_and_the_sender_add_only_a_few_bytes(put in put()) {
        let bare = Command {
            id: RequestId::anonymous(0),
            sender: Sender::Unmarked,
            user: String::new(),
            auth_revision: 0,
            op: Op::Put(put),
        };
        let id = RequestId { member: NodeId(u64::MAX), boot: u64::MAX, sequence: u64::MAX };
        let sender = Sender::Client { credential: u32::MAX };
        let marked = Command { id, sender, ..bare.clone() };
        prop_assert!(marked.encode().len() <= bare.encode().len() + Command::EXTRA_BYTES_MAX);
    }

    #[test]
    fn hostile_bytes_do_not_panic(junk in vec(any::<u8>(), 0..80)) {
        let _ = Command::decode(&junk.into());
    }
}

fn command(op: Op) -> Command {
    Command::unmarked(RequestId::anonymous(0x1234), op)
}

#[test]
fn a_put_is_stored_as_etcd_stores_it() {
    let put =
        Put { key: Bytes::from_static(b"k"), value: Bytes::from_static(b"v"), ..Put::default() };
    let stored = command(Op::Put(put)).encode();
    // Field 4 (put) with its fields 1 and 2, then field 100 (header) with its field 1.
    assert_eq!(stored[..], *b"\x22\x06\x0a\x01k\x12\x01v\xa2\x06\x03\x08\xb4\x24");
}

#[test]
fn what_is_not_one_known_command_is_rejected() {
    let decode =
        |request: pb::InternalRaftRequest| Command::decode(&request.encode_to_vec().into());
    let empty = pb::InternalRaftRequest::default();
    assert_eq!(decode(empty.clone()), Err(DecodeError::Empty));
    let both = pb::InternalRaftRequest {
        put: Some(Default::default()),
        txn: Some(Default::default()),
        ..empty.clone()
    };
    assert_eq!(decode(both), Err(DecodeError::Several("put", "txn")));
    let list =
        pb::InternalRaftRequest { auth_user_list: Some(Default::default()), ..empty.clone() };
    assert_eq!(decode(list), Err(DecodeError::Unknown("auth_user_list")));
    let plain = pb::AuthUserAddRequest { password: "secret".into(), ..Default::default() };
    let plain = pb::InternalRaftRequest { auth_user_add: Some(plain), ..empty.clone() };
    assert_eq!(decode(plain), Err(DecodeError::Unknown("a password that is not hashed")));
    let hollow = pb::TxnRequest { success: vec![Default::default()], ..Default::default() };
    let hollow = pb::InternalRaftRequest { txn: Some(hollow), ..empty };
    assert_eq!(decode(hollow), Err(DecodeError::EmptyTxnOp));
    assert!(matches!(
        Command::decode(&Bytes::from_static(b"\xff")),
        Err(DecodeError::Malformed(_))
    ));
}

#[test]
fn transactions_read_back_as_deep_as_they_are_let_in() {
    let mut txn = Txn::default();
    for _ in 1..TXN_DEPTH_MAX {
        txn = Txn { success: vec![TxnOp::Txn(txn)], ..Txn::default() };
    }
    assert_eq!(txn.depth(), TXN_DEPTH_MAX);
    let command = command(Op::Txn(txn));
    assert_eq!(Command::decode(&command.encode()), Ok(command));
}

/// Encodes a field that contains a message.
fn field(number: u32, content: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, &content.to_vec(), &mut encoded);
    encoded
}

/// Returns entries that a newer release could write, each with the part that is unknown here.
fn entries_of_a_newer_release() -> Vec<(Vec<u8>, &'static str)> {
    let put = field(1, b"k");
    let new_put = [put.clone(), field(99, b"")].concat();
    let nested = |txn: &[u8]| field(6, &field(3, &field(4, txn)));
    vec![
        ([field(4, &put), field(12, b"")].concat(), "field 12 of etcdserverpb.InternalRaftRequest"),
        (field(4, &new_put), "field 99 of etcdserverpb.PutRequest"),
        (nested(&field(2, &field(2, &new_put))), "field 99 of etcdserverpb.PutRequest"),
        ([field(4, &put), field(20000, b"\x10\x63")].concat(), "operation 99"),
        (nested(&field(1, b"\x08\x09")), "an enum value in Txn"),
        (nested(&field(1, b"\x10\x09")), "an enum value in Txn"),
        (field(10, b"\x08\x09"), "an enum value in Alarm"),
        (field(10, b"\x08\x01\x18\x09"), "an enum value in Alarm"),
        (field(1203, &field(2, b"\x08\x09")), "an enum value in AuthRoleGrantPermission"),
    ]
}

#[test]
fn an_unknown_part_is_an_error_at_any_depth() {
    let origin = internal::RequestOrigin { member: 1, knows_enums: true, ..Default::default() };
    let origin = field(20000, &field(1, &origin.encode_to_vec()));
    for (entry, part) in entries_of_a_newer_release() {
        for entry in [[&entry[..], &origin].concat(), entry] {
            assert_eq!(Command::decode(&entry.into()), Err(DecodeError::UnknownPart(part.into())));
        }
    }
}

#[test]
fn what_clients_have_put_into_older_logs_is_still_decoded() {
    // Earlier releases wrote an origin without `knows_enums`.
    let origin = field(20000, &field(1, b"\x08\x01"));
    for (entry, part) in entries_of_a_newer_release() {
        if part.contains("enum") {
            Command::decode(&[&entry[..], &origin].concat().into()).expect(part);
        }
        let imported = crate::from_etcd(&entry.into()).expect(part);
        Command::decode(&imported).expect(part);
    }
    // A field with an explicit zero makes the entry longer, but it is known.
    Command::decode(&field(4, b"\x0a\x01k\x18\x00").into()).expect("a put without a lease");
}
