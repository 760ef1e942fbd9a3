//! Waits for the outcome of a switch.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use mainstay_command::FenceChange;
use mainstay_identity::switch::{Attempt, Promise, STATUS_PATH, Stage, Status, Trial};
use mainstay_proto::etcdserverpb as pb;
use mainstay_shell::failure::{Outcome, failed};
use mainstay_shell::print;

use super::members::{Members, STATUS_LIMIT, Statuses};

const POLL: Duration = Duration::from_millis(200);

/// How much longer than ten times the expected pause the command watches. The members give a slow
/// start about that much time.
const PATIENCE: Duration = Duration::from_secs(60);

/// Waits until all members serve with the next program, or have given `attempt` up. `checked` are
/// the statuses from before.
pub(super) async fn until_outcome(
    members: &Members<'_>,
    attempt: Option<Attempt>,
    checked: &Statuses,
) -> Outcome {
    let runtime = &members.shell.runtime;
    let target = members.target();
    let expected = checked.iter().flatten().map(|it| it.pause_millis).max().unwrap_or(0);
    let until = runtime.now() + PATIENCE + Duration::from_millis(10 * expected);
    // The state with which each member has stopped the previous program, by its id.
    let mut promises = BTreeMap::new();
    loop {
        runtime.sleep(POLL).await;
        let statuses = members.ask_all(STATUS_PATH, STATUS_LIMIT).await;
        for status in statuses.iter().flatten() {
            promises.extend(status.ballot.promise().map(|it| (status.member, it)));
        }
        if has_succeeded(members, &statuses).await {
            warn_of_replaced_data(members, &statuses, &promises);
            return print(format!("All members serve with {target}.\n").as_bytes());
        }

        if let Some(attempt) = attempt
            && has_fallen_back(members, &statuses, attempt).await
        {
            let reason = |it: &Status| it.objection.clone().filter(|it| it.attempt == attempt);
            let reasons =
                members.lines(&statuses, |it| Vec::from_iter(reason(it).map(|it| it.reason)));
            return Err(failed(format!(
                "the members have given up, and serve all data as before. You may repeat this \
                 command.{reasons}"
            )));
        }

        if runtime.now() > until {
            return Err(failed(format!(
                "not all members serve with {target} yet. Start those that are down, and they \
                 finish by themselves.{}",
                members.lines(&statuses, |it| vec![describe(it).to_owned()])
            )));
        }
    }
}

/// Names the members whose etcd had other data than the majority. Their logs say so too, for the
/// case that we have missed their promises.
fn warn_of_replaced_data(
    members: &Members<'_>,
    statuses: &Statuses,
    promises: &BTreeMap<u64, Promise>,
) {
    let difference = |status: &Status| match (status.ballot.stage, promises.get(&status.member)) {
        (Stage::Switched(agreed), Some(own)) if agreed != *own => {
            vec!["etcd's files stay in `before-switch` for a week".to_owned()]
        }
        _ => Vec::new(),
    };
    // After the way back, no member has a status, which is no reason to warn.
    if statuses.iter().flatten().any(|it| !difference(it).is_empty()) {
        let lines = members.lines(statuses, difference);
        eprintln!("Warning: the majority's data has replaced other data on some members.{lines}");
    }
}

fn describe(status: &Status) -> &'static str {
    if status.trial == Trial::Running {
        "it runs the next program on trial"
    } else if status.ballot.promise().is_some() {
        "it waits for the votes of the others"
    } else if status.attempt.is_some() {
        "it has stopped all writes"
    } else if status.runs_etcd {
        "it runs etcd"
    } else {
        "it runs Mainstay"
    }
}

/// Returns `true` if the next program runs on all members.
pub(super) async fn have_arrived(members: &Members<'_>, statuses: &Statuses) -> bool {
    if !statuses.iter().flatten().all(|it| members.has_arrived(it)) {
        return false;
    }
    // The port beside etcd's may be closed to us.
    let silent = members.active.iter().zip(statuses).filter(|(_, status)| status.is_err());
    let probes =
        silent.map(async |(member, _)| members.is_back && runs_etcd(members, member).await);
    join_all(probes).await.into_iter().all(|it| it)
}

/// Returns `true` if the next program serves on all members, as the same cluster as before.
async fn has_succeeded(members: &Members<'_>, statuses: &Statuses) -> bool {
    if !have_arrived(members, statuses).await {
        return false;
    }
    let voters = members.active.iter().filter(|it| !it.is_learner);
    join_all(voters.map(|it| serves_same_cluster(members, it))).await.into_iter().all(|it| it)
}

async fn has_fallen_back(members: &Members<'_>, statuses: &Statuses, attempt: Attempt) -> bool {
    let known = || statuses.iter().flatten();
    let has_given_up = |it: &Status| it.objects_to(attempt) || it.ballot.has_left_behind(attempt);
    if !known().all(|it| members.is_as_before(it)) || !known().any(has_given_up) {
        return false;
    }
    // The member that knows the reason may still be restarting.
    let mut responding = members.active.iter().zip(statuses).filter(|(_, it)| it.is_ok());
    let Some((voter, _)) = responding.find(|(member, _)| !member.is_learner) else { return false };
    let is_explained =
        known().any(|it| it.objects_to(attempt)) || known().count() == statuses.len();
    is_explained && serves_same_cluster(members, voter).await
}

/// Returns `true` if the client port of `member` lacks a service that Mainstay has.
async fn runs_etcd(members: &Members<'_>, member: &pb::Member) -> bool {
    let Ok(client) = members.shell.client_of(member.client_urls.clone()) else { return false };
    // With equal sides, this only reads.
    let response = client.change_fence(FenceChange::default(), Some(STATUS_LIMIT)).await;
    let Err(error) = response else { return false };
    // A learner rejects the login first. If it ran Mainstay, it would have shown its status.
    error.code() == tonic::Code::Unimplemented || error.to_string().contains("for learner")
}

/// Returns `true` if `member` has a quorum, and the cluster id, voters and learners from before.
async fn serves_same_cluster(members: &Members<'_>, member: &pb::Member) -> bool {
    let Ok(client) = members.shell.client_of(member.client_urls.clone()) else { return false };
    let request = pb::MemberListRequest { linearizable: true };
    let Ok(now) = client.member_list(request, Some(STATUS_LIMIT)).await else { return false };
    let before = &members.listed;
    let cluster = |list: &pb::MemberListResponse| list.header.as_ref().map(|it| it.cluster_id);
    let learners = |list: &pb::MemberListResponse| -> BTreeMap<u64, bool> {
        list.members.iter().map(|it| (it.id, it.is_learner)).collect()
    };
    cluster(&now) == cluster(before) && learners(&now) == learners(before)
}
