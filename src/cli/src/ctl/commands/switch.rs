//! `switch`: replaces etcd with Mainstay on all members, or the reverse.
//!
//! The command checks the members, makes one write, and watches. The members do everything else
//! ([`mainstay_identity::switch`]), so it may be interrupted and repeated at any time.

use std::time::Duration;

use clap::{ArgMatches, Command};
use futures_util::future::{join_all, select_ok};
use mainstay_client::Client;
use mainstay_command::{Fence, FenceChange};
use mainstay_config::Url;
use mainstay_identity::switch::{Attempt, CHECK_PATH, STATUS_PATH, Stage, Status};
use mainstay_proto::etcdserverpb::alarm_request::AlarmAction;
use mainstay_proto::etcdserverpb::{self as pb, AlarmRequest, AlarmType, StatusRequest};
use mainstay_types::Index;

use crate::ctl::cli::{Args, command, integer, switch, text};
use crate::ctl::failure::{Failure, Outcome, failed};
use crate::ctl::text::{size, table};
use crate::ctl::{Shell, print};

/// A member's checks try each link, and may measure its store.
const CHECK_LIMIT: Duration = Duration::from_secs(60);
const STATUS_LIMIT: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(200);

/// How much longer than the expected pause the command watches.
const PATIENCE: Duration = Duration::from_secs(60);

pub(super) fn definition() -> Command {
    command("switch", "Replaces etcd with Mainstay on all members, or the reverse")
        .arg(switch("check", "only report whether the members are ready"))
        .arg(switch("back", "replace Mainstay with etcd"))
        .arg(text("etcd-version", "with --back: 3.5, 3.6 or 3.7; by default, the earlier one"))
        .arg(integer("port-offset", "the members' --switch-port-offset").default_value("113"))
}

/// Parses "3.6" or "v3.6.5" as 6. An empty `version` gives `None`.
pub(crate) fn etcd_minor(version: &str) -> Outcome<Option<u64>> {
    match Vec::from_iter(version.trim_start_matches('v').split('.')).as_slice() {
        [""] => Ok(None),
        ["3", minor @ ("5" | "6" | "7"), ..] => Ok(minor.parse().ok()),
        _ => Err(Failure::bad_args("--etcd-version must be 3.5, 3.6 or 3.7")),
    }
}

struct Cluster<'a> {
    shell: &'a Shell,
    members: Vec<pb::Member>,
    port_offset: u32,
    is_back: bool,
}

type Statuses = Vec<Result<Status, String>>;

pub(super) async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let client = shell.client()?;
    let wanted = etcd_minor(matches.string("etcd-version"))?;
    let request = pb::MemberListRequest { linearizable: true };
    let listed = client.member_list(request, shell.limit()).await.map_err(Failure::from);
    let mut members =
        listed.map_err(|it| it.with_context("no voter lists the members: ", ""))?.members;
    members.retain(|it| !it.is_learner || !it.client_urls.is_empty());
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let port_offset = u32::try_from(matches.number("port-offset")).map_err(failed)?;
    let cluster = Cluster { shell, members, port_offset, is_back: matches.flag("back") };
    let only_checks = matches.flag("check");
    let mut shown = String::new();
    let statuses = loop {
        let statuses = cluster.ask_all(CHECK_PATH, CHECK_LIMIT).await;
        let known = || statuses.iter().flatten();
        if statuses.iter().all(|it| it.as_ref().is_ok_and(|it| cluster.has_arrived(it))) {
            return print(format!("All members run {} already.\n", cluster.target()).as_bytes());
        } else if !only_checks && known().any(|it| it.attempt.is_some() || cluster.has_arrived(it))
        {
            eprintln!("A switch has begun already.");
            return cluster.watch(known().find_map(|it| it.attempt), &statuses).await;
        }
        let obstacles = cluster.lines(&statuses, |it| it.obstacles.clone());
        let work = cluster.lines(&statuses, |it| vec![it.preparing.clone()]);
        if only_checks || !obstacles.is_empty() || work.is_empty() {
            print(cluster.table(&statuses).as_bytes())?;
            let Some(text) = [obstacles, work].into_iter().find(|it| !it.is_empty()) else {
                break statuses;
            };
            return Err(failed(format!(
                "the cluster is not ready, and nothing has changed:{text}"
            )));
        } else if std::mem::replace(&mut shown, work.clone()) != work {
            eprintln!("Waiting for the members to prepare:{work}");
        }
        shell.runtime.sleep(5 * POLL).await;
    };
    // etcd 3.5 lets any client raise an alarm, but only root may list the users.
    let listed = client.user_list(pb::AuthUserListRequest {}, shell.limit()).await;
    listed.map_err(|it| Failure::from(it).with_context("a switch needs the role root: ", ""))?;
    let has_only_certificate =
        shell.globals.user.is_empty() && shell.globals.auth_jwt_token.is_empty();
    if has_only_certificate && statuses.iter().flatten().any(|it| it.denies_caller) {
        return Err(failed(
            "etcd gives your certificate the role root, and Mainstay would not. Nothing has \
             changed. Use a certificate whose common name is exactly the user's",
        ));
    }
    let minor = cluster.is_back.then(|| common_minor(&statuses, wanted)).transpose()?;
    let target = minor.map_or("Mainstay".to_owned(), |minor| format!("etcd 3.{minor}"));
    if only_checks {
        return print(format!("The cluster is ready to switch to {target}.\n").as_bytes());
    }
    let users = async || {
        let status =
            shell.client().ok()?.auth_status(pb::AuthStatusRequest {}, shell.limit()).await;
        status.ok().map(|it| (it.enabled, it.auth_revision))
    };
    let is_3_5 = statuses.iter().flatten().any(|it| it.runs_etcd && it.etcd_minors == [5]);
    let before = if is_3_5 { users().await.filter(|(is_enabled, _)| *is_enabled) } else { None };
    let attempt = begin(shell, &client, minor).await?;
    eprintln!("Switching to {target}. The members go on even if you interrupt this command.");
    let outcome = cluster.watch(Some(attempt), &statuses).await;
    if before.is_some() && users().await != before {
        eprintln!(
            "Warning: users or roles may have changed during the switch. Review them, because \
             etcd 3.5 does not check who changes them while it has an alarm."
        );
    }
    outcome
}

/// Returns the best version of etcd that all members can run.
fn common_minor(statuses: &Statuses, wanted: Option<u64>) -> Outcome<u64> {
    let all = || statuses.iter().flatten().map(|it| &it.etcd_minors);
    let mut minors =
        all().flatten().copied().filter(|it| wanted.is_none_or(|wanted| wanted == *it));
    minors.find(|minor| all().all(|it| it.contains(minor))).ok_or_else(|| {
        failed("not all members have this version of etcd, or it rejects their flags")
    })
}

/// Stops all writes: with etcd's alarm, or with a fence for the etcd that has version `minor`.
async fn begin(shell: &Shell, client: &Client, minor: Option<u64>) -> Outcome<Attempt> {
    let index = client.status(StatusRequest {}, shell.limit()).await?.raft_applied_index;
    let attempt = Attempt::new(Index(index), shell.runtime.random_u64());
    let written = match minor {
        Some(minor) => {
            let new = Some(Fence { id: attempt.0, etcd_minor: minor as u32, is_released: false });
            // Replace a fence that belongs to no switch, because no member would ever lift it.
            let found = client.change_fence(FenceChange::default(), shell.limit()).await?.fence;
            let expected = found.filter(|it| Attempt::of(it.id).is_none() && !it.is_released);
            let changed = client.change_fence(FenceChange { expected, new }, shell.limit());
            changed.await.map(|it| it.fence.is_none_or(|it| it.id == attempt.0))
        }
        None => {
            let action = AlarmAction::Activate.into();
            let alarm = AlarmType::Corrupt.into();
            let request = AlarmRequest { action, member_id: attempt.0, alarm };
            client.alarm(request, shell.limit()).await.map(|_| true)
        }
    };
    match written {
        Ok(true) => Ok(attempt),
        Ok(false) => Err(failed("another command has fenced the cluster")),
        Err(error) if error.code() == tonic::Code::PermissionDenied => Err(error.into()),
        Err(error) => {
            Err(Failure::from(error).with_context("", ". Repeat this command to see the outcome"))
        }
    }
}

impl Cluster<'_> {
    fn target(&self) -> &'static str {
        if self.is_back { "etcd" } else { "Mainstay" }
    }

    fn has_arrived(&self, status: &Status) -> bool {
        status.runs_etcd == self.is_back && status.attempt.is_none()
    }

    async fn ask_all(&self, path: &'static str, limit: Duration) -> Statuses {
        join_all(self.members.iter().map(|it| self.ask(it, path, limit))).await
    }

    /// Fetches a member's status from Mainstay, with the caller's certificate.
    async fn ask(
        &self,
        member: &pb::Member,
        path: &'static str,
        limit: Duration,
    ) -> Result<Status, String> {
        let beside =
            |url: &String| Some(Url::parse(url).ok()?.beside(self.port_offset)?.to_string());
        let beside = Vec::from_iter(member.client_urls.iter().filter_map(beside));
        let Some(usual) = if self.is_back { &member.client_urls } else { &beside }.first() else {
            return Err(format!("member {:x} has no client port. Start or remove it", member.id));
        };
        let error = std::sync::Mutex::new(String::new());
        let fetch = async |url: &String| {
            let client = self.shell.client_of(vec![url.clone()]).map_err(drop)?;
            let page = client.page(path, Some(limit)).await.map_err(|it| it.to_string());
            let status = page.and_then(|it| {
                let status = serde_json::from_slice::<Status>(&it.body).ok();
                status.filter(|it| it.member == member.id).ok_or("it is not this member".into())
            });
            status.map_err(|it| {
                drop(error.lock().map(|mut error| (url == usual).then(|| *error = it)))
            })
        };
        let urls = beside.iter().chain(&member.client_urls);
        let found = select_ok(urls.map(|url| Box::pin(fetch(url)))).await.map(|it| it.0);
        found.map_err(|()| {
            format!(
                "Mainstay does not respond at {usual} ({}). Check that it is rolled out there, \
                 that the port is open, and that its log has no warning about certificates",
                error.lock().map(|it| it.clone()).unwrap_or_default()
            )
        })
    }

    /// Returns an indented line for each silent member, and for each of the others' `texts`.
    fn lines(&self, statuses: &Statuses, texts: impl Fn(&Status) -> Vec<String>) -> String {
        let mut lines = String::new();
        for (member, status) in self.members.iter().zip(statuses) {
            let texts = status.as_ref().map_or_else(|error| vec![error.clone()], &texts);
            let texts = texts.iter().filter(|it| !it.is_empty());
            lines.extend(texts.map(|text| format!("\n  {}: {text}", member.name)));
        }
        lines
    }

    fn table(&self, statuses: &Statuses) -> String {
        let row = |(member, status): (&pb::Member, &Result<Status, String>)| {
            let Ok(it) = status else {
                return [&member.name, "?", "-", "-", "no"].map(str::to_owned).to_vec();
            };
            let minor = it.etcd_minors.first().filter(|_| it.runs_etcd);
            let is_ready = it.obstacles.is_empty() && it.preparing.is_empty();
            vec![
                member.name.clone(),
                minor.map_or("Mainstay".to_owned(), |minor| format!("etcd 3.{minor}")),
                size(it.etcd_bytes),
                format!("{} s", it.pause_millis.div_ceil(1000)),
                if is_ready { "yes" } else { "no" }.to_owned(),
            ]
        };
        let rows = Vec::from_iter(self.members.iter().zip(statuses).map(row));
        table(&["member", "runs", "size in etcd", "expected pause", "ready"], &rows)
    }

    /// Returns `true` if `member` serves a linearizable request.
    async fn serves(&self, member: &pb::Member) -> bool {
        let Ok(client) = self.shell.client_of(member.client_urls.clone()) else { return false };
        let limit = Some(STATUS_LIMIT);
        member.is_learner
            || client.member_list(pb::MemberListRequest { linearizable: true }, limit).await.is_ok()
    }

    /// Waits until all members serve with the next program, or the attempt was given up.
    async fn watch(&self, attempt: Option<Attempt>, checked: &Statuses) -> Outcome {
        let runtime = &self.shell.runtime;
        let target = self.target();
        let expected = checked.iter().flatten().map(|it| it.pause_millis).max().unwrap_or(0);
        let until = runtime.now() + PATIENCE + Duration::from_millis(3 * expected);
        let has_refused = |it: &Status| attempt.is_some_and(|attempt| it.has_refused(attempt));
        loop {
            runtime.sleep(POLL).await;
            let statuses = self.ask_all(STATUS_PATH, STATUS_LIMIT).await;
            let known = || statuses.iter().flatten();
            let is_as_before = |it: &Status| it.runs_etcd != self.is_back && it.attempt.is_none();
            let is_lifted = |it: &Status| {
                if self.is_back {
                    has_refused(it)
                } else {
                    attempt.is_some() && it.lifted == attempt
                }
            };
            if known().filter(|it| self.has_arrived(it)).count() == self.members.len()
                && join_all(self.members.iter().map(|it| self.serves(it)))
                    .await
                    .iter()
                    .all(|it| *it)
            {
                return print(format!("All members serve with {target}.\n").as_bytes());
            } else if known().all(is_as_before) && known().any(is_lifted) {
                let why = self.lines(&statuses, |it| {
                    Vec::from_iter(has_refused(it).then(|| it.refusal.clone()))
                });
                return Err(failed(format!(
                    "the members have given up, and serve all data as before. You may repeat this \
                     command.{why}"
                )));
            } else if runtime.now() > until {
                let describe = |it: &Status| match it.ballot.stage {
                    Stage::Promised(_) => "it waits for the votes of the others",
                    _ if it.attempt.is_some() => "it has stopped all writes",
                    _ if it.runs_etcd => "it runs etcd",
                    _ => "it runs Mainstay",
                };
                return Err(failed(format!(
                    "not all members serve with {target} yet. Start those that are down, and they \
                     finish by themselves.{}",
                    self.lines(&statuses, |it| vec![describe(it).to_owned()])
                )));
            }
        }
    }
}
