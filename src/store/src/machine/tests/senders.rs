//! The machine authorises privileged entries by the users at their place in the log.

use mainstay_command::{
    AlarmAction, AuthOp, Command, Op, Outcome, Rejection, RequestId, Secret, Sender,
};
use mainstay_raft::Payload;
use mainstay_types::{LeaseId, NodeId};

use super::{World, bytes};
use crate::auth::Principal;
use crate::cluster::{Change, Member};
use crate::machine::{conf_change, conf_change_by};

const ID: RequestId = RequestId { member: NodeId(1), boot: 1, sequence: 1 };

fn rejection(world: &mut World, payload: Payload) -> Option<Rejection> {
    match world.apply(payload).outcomes.pop().expect("an outcome").1 {
        Outcome::Rejected(rejection, _) => Some(rejection),
        _ => None,
    }
}

fn by_root(world: &mut World, op: AuthOp) {
    let command = Command { user: "root".into(), ..Command::unmarked(ID, Op::Auth(op)) };
    assert_eq!(rejection(world, Payload::Command(command.encode())), None);
}

fn add_admin(world: &mut World, user: &str, hash: &str) -> Principal {
    let password = Secret(bytes(hash));
    by_root(world, AuthOp::UserAdd { user: user.into(), password, no_password: false });
    by_root(world, AuthOp::UserGrantRole { user: user.into(), role: "root".into() });
    world.machine().reader().auth().principal(user.into())
}

fn add_member(id: u64) -> Change {
    let member = Member::new(NodeId(id), vec![format!("http://m{id}:1")]);
    Change::Add { member, learners_max: None }
}

fn privileged() -> [Op; 4] {
    [
        Op::Compact { revision: 1, physical: false },
        Op::Alarm { action: AlarmAction::Deactivate, member: 1, alarm: 1 },
        Op::DowngradeSet { target: None },
        Op::FormatLevelSet { level: mainstay_types::FormatLevel::OLDEST },
    ]
}

#[test]
fn a_client_needs_its_permissions_when_its_entry_is_applied() {
    let world = &mut World::new();
    let [root, deleted, replaced, changed, demoted] =
        ["root", "deleted", "replaced", "changed", "demoted"].map(|it| add_admin(world, it, "old"));
    by_root(world, AuthOp::Enable);
    by_root(world, AuthOp::UserDelete { user: "deleted".into() });
    by_root(world, AuthOp::UserDelete { user: "replaced".into() });
    add_admin(world, "replaced", "new");
    let password = Secret(bytes("new"));
    by_root(world, AuthOp::UserChangePassword { user: "changed".into(), password });
    by_root(world, AuthOp::UserRevokeRole { user: "demoted".into(), role: "root".into() });
    for (client, due) in [
        (Principal::default(), Some(Rejection::UserEmpty)),
        (deleted, Some(Rejection::AuthOldRevision)),
        (replaced, Some(Rejection::AuthOldRevision)),
        (changed, Some(Rejection::AuthOldRevision)),
        (demoted, Some(Rejection::PermissionDenied)),
        (root, None),
    ] {
        let mut ops = Vec::from(privileged());
        ops.push(Op::Auth(AuthOp::RoleAdd { role: "r".into() }));
        // Every user may grant a lease.
        ops.extend((client.user != "demoted").then_some(Op::LeaseGrant { id: LeaseId(1), ttl: 9 }));
        for op in ops {
            let sender = Sender::Client { credential: client.credential };
            let user = &client.user;
            let command = Command { id: ID, sender, user: user.clone(), auth_revision: 1, op };
            assert_eq!(rejection(world, Payload::Command(command.encode())), due, "{command:?}");
        }
        let change = Payload::ConfChange(conf_change_by(&add_member(1), ID, &client));
        assert_eq!(rejection(world, change), due, "{client:?}");
    }
}

#[test]
fn entries_of_members_and_of_old_logs_need_no_user() {
    for make in [Command::own, Command::unmarked] {
        let world = &mut World::new();
        add_admin(world, "root", "hash");
        by_root(world, AuthOp::Enable);
        for op in privileged() {
            assert_eq!(rejection(world, Payload::Command(make(ID, op).encode())), None);
        }
        let change = conf_change(&add_member(1), Some(ID));
        assert_eq!(rejection(world, Payload::ConfChange(change)), None);
    }
}
