//! `upgrade status` and `upgrade finalize`.

use std::time::Duration;

use clap::Command;
use mainstay_proto::admin::{FinalizeUpgradeRequest, UpgradeStatusRequest};
use mainstay_shell::Shell;
use mainstay_shell::cli::{command, group};
use mainstay_shell::failure::{Outcome, failed};

/// The server waits this long for an unresponsive member before reporting it, so the command's
/// timeout is extended by as much.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);

pub fn definition() -> Command {
    group("upgrade", "Shows and ends a rolling upgrade")
        .subcommand(command(
            "finalize",
            "Switches to the newest formats. Afterwards, no member can go back to an older release",
        ))
        .subcommand(command(
            "status",
            "Shows the release and the format levels of each member, and whether a rollback is \
             possible",
        ))
}

pub async fn run(shell: &Shell, action: &str) -> Outcome {
    let client = shell.client()?;
    let limit = shell.limit().map(|limit| limit + MEMBER_TIMEOUT);
    let explain = |error: mainstay_client::Error| match error.code() {
        tonic::Code::Unimplemented => failed(
            "this member knows no format levels. Give --endpoints of a member that runs a release \
             of Mainstay",
        ),
        _ => error.into(),
    };
    if action == "finalize" {
        let response = client.finalize_upgrade(FinalizeUpgradeRequest {}, limit).await;
        shell.print(&response.map_err(explain)?)
    } else {
        let response = client.upgrade_status(UpgradeStatusRequest {}, limit).await;
        shell.print(&response.map_err(explain)?)
    }
}
