//! Golden scripts for the table, and a comparison of range permissions with a model that checks
//! every key.
//!
//! In a script, `as USER` sets the user for the following commands, with the current auth revision.
//! `at=N` sets another auth revision. `recognise RANGE` checks and keeps this user, and `renew`
//! gets a new identity for it. Ranges are written as `a`, `a..c` and `a..` (no end). For each
//! change, the output shows its effect on tokens and watches, and the new auth revision.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_command::{
    Access, AuthOp, Compare, CompareResult, CompareTarget, DeleteRange, KeyRange, Op, Operand,
    Permission, Put, Range, RangeEnd, Rejection, Secret, Txn, TxnOp,
};
use mainstay_golden::{Interpreter, Line, check_all};
use mainstay_storage::{Table, Write};
use mainstay_types::{Index, LeaseId};
use proptest::prelude::*;

use super::permissions::Ranges;
use super::{Auth, Change, Known, Requester};

#[derive(Default)]
struct World {
    auth: Auth,
    rows: BTreeMap<(Table, Bytes), Bytes>,
    index: u64,
    who: Requester,
    known: Option<Known>,
    leases: BTreeMap<i64, Vec<Bytes>>,
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn range(text: &str) -> KeyRange {
    match text.split_once("..") {
        None => KeyRange::One(bytes(text)),
        Some((start, "")) => KeyRange::Span { start: bytes(start), end: RangeEnd::Open },
        Some((start, end)) => {
            KeyRange::Span { start: bytes(start), end: RangeEnd::Before(bytes(end)) }
        }
    }
}

fn permission(access: &str, keys: &str) -> Permission {
    let access = match access {
        "read" => Access::Read,
        "write" => Access::Write,
        "readwrite" => Access::ReadWrite,
        other => Access::Unknown(other.parse().expect("an access")),
    };
    Permission { access, range: range(keys) }
}

fn change(line: &Line) -> Option<AuthOp> {
    let name = |place: usize| -> String { line.args.get(place).cloned().unwrap_or_default() };
    let secret = |place: usize| Secret(name(place).into());
    Some(match line.name.as_str() {
        "enable" => AuthOp::Enable,
        "disable" => AuthOp::Disable,
        "authenticate" => AuthOp::Authenticate { user: name(0), token: Secret(bytes("letters")) },
        "user_add" => {
            let no_password = line.args.len() < 2;
            AuthOp::UserAdd { user: name(0), password: secret(1), no_password }
        }
        "user_delete" => AuthOp::UserDelete { user: name(0) },
        "password" => AuthOp::UserChangePassword { user: name(0), password: secret(1) },
        "grant" => AuthOp::UserGrantRole { user: name(0), role: name(1) },
        "revoke" => AuthOp::UserRevokeRole { user: name(0), role: name(1) },
        "role_add" => AuthOp::RoleAdd { role: name(0) },
        "role_delete" => AuthOp::RoleDelete { role: name(0) },
        "permit" => {
            let permission = (line.args.len() > 1).then(|| permission(&name(1), &name(2)));
            AuthOp::RoleGrantPermission { role: name(0), permission }
        }
        "forbid" => AuthOp::RoleRevokePermission { role: name(0), range: range(&name(1)) },
        _ => return None,
    })
}

fn op(line: &Line) -> Op {
    let prev_kv = line.has("prev_kv");
    let put = |key: &str| Put {
        key: bytes(key),
        lease: LeaseId(line.number("lease", 0)),
        prev_kv,
        ..Put::default()
    };
    match line.name.as_str() {
        "put" => Op::Put(put(line.arg(0))),
        "del" => Op::DeleteRange(DeleteRange { range: range(line.arg(0)), prev_kv }),
        "end_lease" => Op::LeaseRevoke { id: LeaseId(line.arg(0).parse().expect("an id")) },
        "new_lease" => Op::LeaseGrant { id: LeaseId(1), ttl: 1 },
        "compact" => Op::Compact { revision: 1, physical: false },
        "add_a_user" => Op::Auth(AuthOp::UserAdd {
            user: "new".to_owned(),
            password: Secret::default(),
            no_password: true,
        }),
        "txn" => {
            let mut txn = Txn::default();
            for (word, keys) in line.options.iter().filter(|(word, _)| word != "lease") {
                let ops = match word.as_str() {
                    "if" => {
                        txn.compares.push(Compare {
                            range: range(keys),
                            result: CompareResult::Equal,
                            target: CompareTarget::Value,
                            operand: Operand::Nothing,
                        });
                        continue;
                    }
                    // These arguments belong to the puts.
                    "lease" | "prev_kv" => continue,
                    "get" => TxnOp::Range(Range::newest(range(keys))),
                    "put" => TxnOp::Put(put(keys)),
                    "else_put" => {
                        txn.failure.push(TxnOp::Put(put(keys)));
                        continue;
                    }
                    "inner_put" => {
                        let success = vec![TxnOp::Put(put(keys))];
                        TxnOp::Txn(Txn { success, ..Txn::default() })
                    }
                    other => panic!("txn {other}"),
                };
                txn.success.push(ops);
            }
            Op::Txn(txn)
        }
        other => panic!("no command {other}"),
    }
}

impl World {
    /// Finds the first key of a lease that does not come before `from`.
    fn key_from(&self, LeaseId(id): LeaseId, from: &[u8]) -> Option<Bytes> {
        self.leases.get(&id)?.iter().filter(|key| key[..] >= *from).min().cloned()
    }

    fn reload(&self) -> Auth {
        let rows =
            self.rows.iter().map(|((table, key), value)| (*table, key.clone(), value.clone()));
        Auth::load(rows).expect("what was written reads back")
    }

    fn change(&mut self, op: &AuthOp) -> String {
        self.index += 1;
        let mut writes = Vec::new();
        let mut changes = Vec::new();
        let before = self.auth.clone();
        let result = self.auth.apply(Index(self.index), op, &mut writes, &mut changes);
        if let Err(rejection) = result {
            assert!(self.auth == before && writes.is_empty() && changes.is_empty(), "{op:?}");
            return format!("{rejection:?}");
        }
        for Write { table, key, value } in writes {
            match value {
                Some(value) => self.rows.insert((table, key), value),
                None => self.rows.remove(&(table, key)),
            };
        }
        self.auth.check();
        assert!(self.reload() == self.auth, "memory and rows differ after {op:?}");
        let told = changes.iter().map(|change| match change {
            Change::SignedIn { user, token, .. } => {
                format!("{user} has {}, ", String::from_utf8_lossy(&token.0))
            }
            Change::Permissions => String::new(),
        });
        let ended = |name: &&String| {
            before.user(name).is_some_and(|user| !self.auth.has_epoch(name, &user.epoch))
        };
        let ended: Vec<_> = before.users().filter(ended).collect();
        let ended = match &ended[..] {
            [] => String::new(),
            all if *op == AuthOp::Disable && all.len() == before.users().count() => {
                "everybody is signed out, ".to_owned()
            }
            some => some.iter().map(|user| format!("{user} is signed out, ")).collect(),
        };
        format!("{ended}{}revision {}", told.collect::<String>(), self.auth.revision())
    }
}

impl Interpreter for World {
    fn run(&mut self, line: &Line) -> String {
        if let Some(op) = change(line) {
            return self.change(&op);
        }
        let told = |result: Result<(), Rejection>| match result {
            Ok(()) => "yes".to_owned(),
            Err(rejection) => format!("{rejection:?}"),
        };
        match line.name.as_str() {
            "as" => {
                let revision = line.number("at", self.auth.revision());
                self.who = match line.arg(0) {
                    "nobody" => Requester::default(),
                    user => Requester { user: user.to_owned(), revision },
                };
                String::new()
            }
            "recognise" => match self.auth.recognise(&self.who, &range(line.arg(0))) {
                Ok(known) => {
                    self.known = known;
                    "recognised".to_owned()
                }
                Err(rejection) => format!("{rejection:?}"),
            },
            "renew" => {
                self.who = self.auth.renewed(self.known.as_ref().expect("a user is known"));
                String::new()
            }
            "lease" => {
                let keys = line.args[1..].iter().map(|key| bytes(key)).collect();
                self.leases.insert(line.arg(0).parse().expect("an id"), keys);
                String::new()
            }
            "get" => told(self.auth.permits_read(&self.who, &range(line.arg(0)))),
            "list_lease" => {
                let id = LeaseId(line.arg(0).parse().expect("an id"));
                told(
                    self.auth
                        .permits_lease_read(&self.who, id, &|id, from| self.key_from(id, from)),
                )
            }
            "reload" => {
                self.auth = self.reload();
                String::new()
            }
            "role" => match self.auth.role(line.arg(0)) {
                None => "no such role".to_owned(),
                Some(permissions) => permissions
                    .iter()
                    .map(|it| format!("{:?} {:?}\n", it.access, it.range.to_wire()))
                    .collect(),
            },
            "rows" => self
                .rows
                .iter()
                .map(|((table, key), value)| format!("{} {key:?} {value:?}\n", table.name()))
                .collect(),
            _ => told(
                self.auth.permits_op(&self.who, &op(line), &|id, from| self.key_from(id, from)),
            ),
        }
    }
}

/// A lease can have any number of keys, and a transaction can name it in each of its puts.
#[test]
fn the_check_of_a_lease_reads_one_key_for_each_permission() {
    let mut auth = Auth::default();
    let mut index = 0;
    let mut apply = |text: &str| {
        for line in text.split(", ") {
            index += 1;
            let op = change(&Line::parse(line)).expect("a change");
            let done = auth.apply(Index(index), &op, &mut Vec::new(), &mut Vec::new());
            assert_eq!(done, Ok(()), "{line}");
        }
    };
    apply("user_add root hash, grant root root, user_add a hash, role_add r, grant a r");
    apply("permit r write a..c, permit r write k..l, permit r write x..z, enable");
    let who = Requester { user: "a".to_owned(), revision: auth.revision() };
    let keys: Vec<String> = (0..10_000).map(|n| format!("{}{n:04}", ["k", "x"][n % 2])).collect();
    let mut keys: Vec<Bytes> = keys.into_iter().map(Bytes::from).collect();
    keys.sort_unstable();
    let read = std::cell::Cell::new(0);
    let key_from = |_: LeaseId, from: &[u8]| {
        read.set(read.get() + 1);
        keys.get(keys.partition_point(|key| key[..] < *from)).cloned()
    };
    let put =
        |n| TxnOp::Put(Put { key: bytes(&format!("a{n}")), lease: LeaseId(7), ..Put::default() });
    let txn = Op::Txn(Txn { success: (0..128).map(put).collect(), ..Txn::default() });
    assert_eq!(auth.permits_op(&who, &txn, &key_from), Ok(()));
    assert_eq!(read.get(), 3, "the first key, the one after k..l, and none after x..z");
}

#[test]
fn the_scripts_still_print_what_they_did() {
    check_all(concat!(env!("CARGO_MANIFEST_DIR"), "/src/auth/testscripts"), World::default);
}

/// Keys with only two different letters, so that ranges often overlap.
fn key() -> impl Strategy<Value = Bytes> {
    proptest::collection::vec(prop::sample::select(vec![0u8, 1, 0xff]), 1..3).prop_map(Bytes::from)
}

fn any_range() -> impl Strategy<Value = KeyRange> {
    let end = prop_oneof![1 => Just(None), 1 => Just(Some(RangeEnd::Open)),
        3 => key().prop_map(|end| Some(RangeEnd::Before(end)))];
    (key(), end).prop_map(|(start, end)| match end {
        None => KeyRange::One(start),
        Some(end) => KeyRange::Span { start, end },
    })
}

/// All keys with up to three letters. Between any two different ends in the tests, there is at
/// least one of these keys.
fn all_keys() -> Vec<Vec<u8>> {
    let mut keys: Vec<Vec<u8>> = vec![Vec::new()];
    let mut all = Vec::new();
    for _ in 0..3 {
        keys = keys
            .iter()
            .flat_map(|key| [0u8, 1, 0xff].map(|letter| [&key[..], &[letter]].concat()))
            .collect();
        all.extend(keys.iter().cloned());
    }
    all
}

proptest! {
    /// A range is covered if and only if each of its keys is in one of the granted ranges.
    #[test]
    fn a_range_is_permitted_if_each_of_its_keys_is(
        granted in proptest::collection::vec(any_range(), 0..5),
        asked in any_range(),
    ) {
        // The ranges of different roles may continue each other.
        let roles: Vec<_> = granted.chunks(2).map(|role| Ranges::of(role.iter())).collect();
        let ranges = Ranges::union(roles.iter());
        let wanted = all_keys()
            .iter()
            .filter(|key| asked.contains(key))
            .all(|key| granted.iter().any(|range| range.contains(key)));
        if !asked.is_empty() {
            prop_assert_eq!(ranges.cover(&asked), wanted, "{:?} of {:?}", asked, ranges);
        }
    }
}
