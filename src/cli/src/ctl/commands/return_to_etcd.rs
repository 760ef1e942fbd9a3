//! `return-to-etcd`: fences the cluster, and saves its final state for etcd.
//!
//! ```text
//!   serving ──fence──→ fenced ──save, verify──→ released ──→ the file gets its name
//!      ↑─────abort───────┘                         │
//!      ↑─────abort, if no etcd has served──────────┘
//! ```
//!
//! A fenced cluster serves no keys. *Released* means that the saved state may be in use by etcd.
//!
//! Invariant: the file gets its final name only after the cluster has recorded the release of the
//! same fence under which the file was saved. So the file has all acknowledged writes, and the
//! cluster serves again only if an operator confirms that no etcd has served.

use std::path::Path;

use clap::{ArgMatches, Command};
use mainstay_client::Client;
use mainstay_command::{Fence, FenceChange};
use mainstay_proto::etcdserverpb::{MemberListRequest, StatusRequest};

use super::doctor::quoted;
use super::{lossy, snapshot};
use crate::ctl::cli::{Args, arguments, command, integer, switch, text};
use crate::ctl::failure::{Failure, Outcome, failed};
use crate::ctl::text::size;
use crate::ctl::unfinished::Unfinished;
use crate::ctl::{Shell, print};

/// etcd's quota when `--quota-backend-bytes` is 0.
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;

const MAY_BE_FENCED: &str = ". The cluster may be fenced: repeat this command, or add --abort";

pub(super) fn definition() -> Command {
    command("return-to-etcd", "Stops all service, and saves the final state for etcd")
        .arg(arguments("filename"))
        .arg(text("etcd-version", "the version of etcd that will restore it: 3.5, 3.6 or 3.7"))
        .arg(integer("quota-backend-bytes", "etcd's quota, if it differs from this cluster's"))
        .arg(switch("abort", "serve again instead"))
        .arg(switch("etcd-has-not-served", "with --abort: no etcd has used the saved state"))
}

/// The member that this command talks to. It has confirmed that it has a quorum.
struct Source<'s> {
    shell: &'s Shell,
    endpoint: &'s str,
    client: Client,
}

/// Fences the cluster so that it stops serving, saves its final state, and marks that state as
/// released to etcd. Only then does the file get its final name.
pub(super) async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    if matches.flag("abort") {
        return abort(shell, matches.flag("etcd-has-not-served")).await;
    }
    let version: Vec<_> =
        matches.string("etcd-version").trim_start_matches('v').split('.').collect();
    let (path, etcd_minor) = match (matches.arguments().as_slice(), version.as_slice()) {
        ([path], ["3", minor @ ("5" | "6" | "7"), ..]) => {
            (lossy(path), minor.parse().map_err(failed)?)
        }
        _ => return Err(Failure::bad_args("give a filename, and --etcd-version=3.5, 3.6 or 3.7")),
    };
    let (path, (source, before)) = (Path::new(&path), Source::find(shell).await?);
    let checked = source.check(path, matches.get_one("quota-backend-bytes").copied()).await;
    let advice = checked.map_err(|it| it.with_context("", ". Nothing has changed"))?;
    let unfinished = Unfinished::new(&shell.runtime)?;
    let is_released = before.is_some_and(|fence| fence.is_released);
    let fence = Fence { id: shell.runtime.random_u64(), etcd_minor, is_released };
    source.replace(before, Some(fence)).await?;
    eprintln!("The cluster is fenced. After an interruption, repeat this command or add --abort.");
    if let Err(failure) = snapshot::fetch(shell, source.endpoint, path, &unfinished).await {
        drop(unfinished);
        // The download failed, so lift the fence again, unless the cluster was already fenced
        // before this command.
        let serves = before.is_none() && source.replace(Some(fence), None).await.is_ok();
        return Err(failure
            .with_context("", if serves { ". Mainstay serves again" } else { MAY_BE_FENCED }));
    }
    source.replace(Some(fence), Some(Fence { is_released: true, ..fence })).await?;
    snapshot::publish(shell, path).map_err(|it| it.with_context("", MAY_BE_FENCED))?;
    unfinished.keep();
    print(advice.as_bytes())
}

/// Lifts the fence, so that the cluster serves again. If the final state was already released to
/// etcd, this requires `is_confirmed`: the user's assurance that no etcd has served from it.
async fn abort(shell: &Shell, is_confirmed: bool) -> Outcome {
    let (source, fence) = Source::find(shell).await?;
    if fence.is_some_and(|fence| fence.is_released) && !is_confirmed {
        return Err(failed(
            "the final state was saved, and an etcd may have served from it. Its writes would be \
             lost. If you are sure that none has, add --etcd-has-not-served",
        ));
    }
    source.replace(fence, None).await?;
    print(b"Mainstay serves. Delete any state that was saved for etcd, because it is outdated.\n")
}

impl<'s> Source<'s> {
    /// Connects to the first endpoint that confirms a quorum. Also returns the cluster's fence,
    /// which is `None` while the cluster serves normally.
    async fn find(shell: &'s Shell) -> Outcome<(Self, Option<Fence>)> {
        let mut failure = Failure::bad_args("there are no endpoints");
        for endpoint in &shell.globals.endpoints {
            let client = shell.client_of(vec![endpoint.clone()])?;
            failure = match client.change_fence(FenceChange::default(), shell.limit()).await {
                Ok(response) => return Ok((Self { shell, endpoint, client }, response.fence)),
                Err(error) if error.code() == tonic::Code::Unimplemented => {
                    failed(format!("{endpoint} runs etcd, or an older release of Mainstay"))
                }
                Err(error) if error.code() == tonic::Code::PermissionDenied => error.into(),
                Err(error) => {
                    Failure::from(error).with_context("no member confirms a quorum: ", "")
                }
            };
        }
        Err(failure)
    }

    /// Changes the cluster's fence from `expected` to `new` with a compare-and-swap. `None` means
    /// "not fenced".
    async fn replace(&self, expected: Option<Fence>, new: Option<Fence>) -> Outcome {
        match self.client.change_fence(FenceChange { expected, new }, self.shell.limit()).await {
            Ok(response) if response.fence == new => Ok(()),
            Ok(_) => Err(failed("another command has changed the fence meanwhile")),
            Err(error) if error.code() == tonic::Code::FailedPrecondition => Err(error.into()),
            Err(error) => Err(Failure::from(error).with_context("", MAY_BE_FENCED)),
        }
    }

    /// Checks that the state can be saved at `path` and fits etcd's quota. Returns the instructions
    /// for restoring it into etcd.
    async fn check(&self, path: &Path, quota: Option<i64>) -> Outcome<String> {
        if path.exists() {
            // If this command failed later on, somebody could mistake the old file for the final
            // state and restore it.
            return Err(failed(format!(
                "{} exists. Delete it, or use another name",
                path.display()
            )));
        }
        let status = self.client.status(StatusRequest {}, self.shell.limit()).await?;
        let bytes = snapshot::measure(self.shell, &self.client, path).await?;
        let quota = match quota.unwrap_or(status.db_size_quota) {
            0 => DEFAULT_QUOTA_BYTES,
            given => u64::try_from(given).unwrap_or(u64::MAX),
        };
        if bytes > quota / 10 * 9 {
            return Err(failed(format!(
                "etcd needs {} without compression, which leaves too little of its quota of {}. \
                 Give etcd and this command --quota-backend-bytes={}",
                size(bytes),
                size(quota),
                2 * bytes
            )));
        }
        let request = MemberListRequest { linearizable: true };
        let mut members = self.client.member_list(request, self.shell.limit()).await?.members;
        members.retain(|member| !member.name.is_empty() && !member.is_learner);
        members.sort_by(|a, b| a.name.cmp(&b.name));
        let entries = members
            .iter()
            .flat_map(|it| it.peer_urls.iter().map(|url| format!("{}={url}", it.name)));
        let (cluster, file) =
            (quoted(&Vec::from_iter(entries).join(",")), quoted(&path.to_string_lossy()));
        // A random token gives the restored cluster new ids. With the old ids, it would accept the
        // log of a leftover etcd member that was never replaced.
        let token = self.shell.runtime.random_u64();
        let mut text = format!(
            "{file} has the final state, and Mainstay serves nobody. For each member, restore it \
             into a new DIR,\nand a new WAL_DIR if the member has --wal-dir. Then kill Mainstay \
             everywhere, put the new\ndirectories in the place of the old ones, and start etcd.\n"
        );
        for member in members {
            text += &format!(
                "    etcdutl snapshot restore {file} --data-dir=\"${{DIR:?}}\" --name={} \
                 --wal-dir=\"${{WAL_DIR:-}}\" --initial-advertise-peer-urls={} \
                 --initial-cluster={cluster} --initial-cluster-token=return-{token:x}\n",
                quoted(&member.name),
                quoted(&member.peer_urls.join(","))
            );
        }
        if status.errors.iter().any(|it| it.contains("alarm")) {
            text += "etcd inherits the alarms. Clear them there with `etcdctl alarm disarm`.\n";
        }
        Ok(text)
    }
}
