//! `switch`: replaces etcd with Mainstay on all members, or the reverse.
//!
//! The command checks the members, gives them its order, makes one write, and watches. The members
//! do everything else ([`mainstay_identity::switch`]), so it may be interrupted and repeated at any
//! time.

mod members;
mod watch;

use std::time::Duration;

use clap::{ArgMatches, Command};
use mainstay_client::Client;
use mainstay_command::{Fence, FenceChange};
use mainstay_identity::switch::{Attempt, CHECK_PATH, STATUS_PATH, Status};
use mainstay_proto::etcdserverpb::alarm_request::AlarmAction;
use mainstay_proto::etcdserverpb::{AlarmRequest, AlarmType, AuthStatusRequest};

pub use self::members::status_beside;
use mainstay_shell::cli::{Args, command, integer, switch, text};
use mainstay_shell::failure::{Failure, Outcome, failed};
use mainstay_shell::words::etcd_minor;
use mainstay_shell::{Shell, print};

use self::members::{Members, STATUS_LIMIT, Statuses};

/// A member's checks try each link, and may measure its store.
const CHECK_LIMIT: Duration = Duration::from_secs(60);

const CHECK_PAUSE: Duration = Duration::from_secs(1);

const COPY_WARNING: &str = "Warning: after the switch, a job that copies member/snap/db will \
    still succeed, but save no data. Such backups must use `snapshot save` instead.";

pub fn definition() -> Command {
    command("switch", "Replaces etcd with Mainstay on all members, or the reverse")
        .arg(switch("check", "only report whether the members are ready"))
        .arg(switch("back", "replace Mainstay with etcd"))
        .arg(text("etcd-version", "with --back: 3.5, 3.6 or 3.7; by default, the earlier one"))
        .arg(integer("port-offset", "the members' --switch-port-offset").default_value("113"))
}

pub async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let client = shell.client()?;
    let wanted = etcd_minor(matches.string("etcd-version"))?;
    if wanted.is_some() && !matches.flag("back") {
        return Err(Failure::bad_args("--etcd-version needs --back"));
    }
    let port_offset = u32::try_from(matches.number("port-offset")).map_err(failed)?;
    let only_checks = matches.flag("check");
    let members = Members::list(shell, &client, port_offset, matches.flag("back")).await?;

    let statuses = members.ask_all(STATUS_PATH, STATUS_LIMIT).await;
    if watch::have_arrived(&members, &statuses).await {
        return print(format!("All members run {} already.\n", members.target()).as_bytes());
    }
    let has_begun = |it: &Status| it.attempt.is_some() || members.has_arrived(it);
    if !only_checks && statuses.iter().flatten().any(has_begun) {
        eprintln!("A switch has begun already.");
        let attempt = statuses.iter().flatten().find_map(|it| it.attempt);
        return watch::until_outcome(&members, attempt, &statuses).await;
    }

    let statuses = until_ready(&members, only_checks).await?;
    let minor = members.is_back.then(|| common_minor(&statuses, wanted)).transpose()?;
    let target = minor.map_or("Mainstay".to_owned(), |minor| format!("etcd 3.{minor}"));
    if !members.is_back {
        eprintln!("{COPY_WARNING}");
    }
    if only_checks {
        return print(format!("The cluster is ready to switch to {target}.\n").as_bytes());
    }

    let is_3_5 = statuses.iter().flatten().any(|it| it.runs_etcd && it.etcd_minors == [5]);
    let before = if is_3_5 { auth_revision(shell).await } else { None };
    let attempt = members.order().await?;
    stop_writes(shell, &client, attempt, minor).await?;
    eprintln!("Switching to {target}. The members go on even if you interrupt this command.");
    let outcome = watch::until_outcome(&members, Some(attempt), &statuses).await;
    if before.is_some() && auth_revision(shell).await != before {
        eprintln!(
            "Warning: users or roles may have changed during the switch. Review them, because \
             etcd 3.5 does not check who changes them while it has an alarm."
        );
    }
    outcome
}

/// Checks the members, and waits for those that are still preparing, unless it `only_checks`.
async fn until_ready(members: &Members<'_>, only_checks: bool) -> Outcome<Statuses> {
    let mut shown = String::new();
    loop {
        let rejections = members.prepare().await;
        let mut statuses = members.ask_all(CHECK_PATH, CHECK_LIMIT).await;
        for (status, rejection) in statuses.iter_mut().zip(rejections) {
            // The other checks may have failed only because the member has not listened to us.
            if let (Ok(status), Some(rejection)) = (status, rejection) {
                status.obstacles = vec![rejection];
            }
        }

        let obstacles = members.lines(&statuses, |it| it.obstacles.clone());
        let work = members.lines(&statuses, |it| vec![it.preparing.clone()]);
        if obstacles.is_empty() && !work.is_empty() && !only_checks {
            if shown != work {
                eprintln!("Waiting for the members to prepare:{work}");
            }
            shown = work;
            members.shell.runtime.sleep(CHECK_PAUSE).await;
            continue;
        }

        print(members.table(&statuses).as_bytes())?;
        let problems = if obstacles.is_empty() { work } else { obstacles };
        if problems.is_empty() {
            return Ok(statuses);
        }
        return Err(failed(format!(
            "the cluster is not ready, and nothing has changed:{problems}"
        )));
    }
}

/// Returns the revision of the users and roles, if authentication is on.
async fn auth_revision(shell: &Shell) -> Option<u64> {
    let status =
        shell.client().ok()?.auth_status(AuthStatusRequest {}, shell.limit()).await.ok()?;
    status.enabled.then_some(status.auth_revision)
}

/// Returns the best version of etcd that all members can run.
fn common_minor(statuses: &Statuses, wanted: Option<u64>) -> Outcome<u64> {
    let by_member = Vec::from_iter(statuses.iter().flatten().map(|it| &it.etcd_minors));
    let is_wanted = |minor: &&u64| wanted.is_none_or(|wanted| wanted == **minor);
    let is_common = |minor: &&u64| by_member.iter().all(|it| it.contains(minor));
    let best = by_member.iter().copied().flatten().filter(is_wanted).find(is_common);
    best.copied().ok_or_else(|| {
        failed("not all members have this version of etcd, or it rejects their flags")
    })
}

/// Stops all writes: with etcd's alarm, or with a fence for the etcd that has version `minor`.
async fn stop_writes(
    shell: &Shell,
    client: &Client,
    attempt: Attempt,
    minor: Option<u64>,
) -> Outcome {
    let unknown = |error: mainstay_client::Error| {
        if error.code() == tonic::Code::PermissionDenied {
            return Failure::from(error);
        }
        Failure::from(error).with_context("", ". Repeat this command to see the outcome")
    };
    let Some(minor) = minor else {
        let request = AlarmRequest {
            action: AlarmAction::Activate.into(),
            member_id: attempt.0,
            alarm: AlarmType::Corrupt.into(),
        };
        return client.alarm(request, shell.limit()).await.map(drop).map_err(unknown);
    };

    let found = client.change_fence(FenceChange::default(), shell.limit()).await?.fence;
    // Replace a fence that belongs to no switch, because no member would ever lift it.
    let expected = found.filter(|it| Attempt::of(it.id).is_none() && !it.is_released);
    let new = Some(Fence { id: attempt.0, etcd_minor: minor as u32, is_released: false });
    let changed = client.change_fence(FenceChange { expected, new }, shell.limit()).await;
    if changed.map_err(unknown)?.fence.is_some_and(|it| it.id != attempt.0) {
        return Err(failed("another command has fenced the cluster"));
    }
    Ok(())
}
