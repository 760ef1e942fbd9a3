//! `lease …`. Ids are in hex, in the arguments and in the output.

use clap::{ArgMatches, Command};
use mainstay_client as client;
use mainstay_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
};
use mainstay_shell::cli::{Args, arguments, command, group as group_of, switch};
use mainstay_shell::failure::{Failure, Outcome, exit};
use mainstay_shell::printer::lease::{Revoked, TimeToLive};
use mainstay_shell::words::{decimal, hex_lease};
use mainstay_shell::{Shell, print};

pub fn group() -> Command {
    group_of("lease", "Lease related commands")
        .subcommand(command("grant", "Creates leases").arg(arguments("ttl")))
        .subcommand(command("revoke", "Revokes leases").arg(arguments("leaseID")))
        .subcommand(
            command("timetolive", "Get lease information")
                .arg(arguments("leaseID"))
                .arg(switch("keys", "Get keys attached to this lease")),
        )
        .subcommand(command("list", "List all active leases").arg(arguments("")))
        .subcommand(
            command("keep-alive", "Keeps leases alive (renew)")
                .arg(arguments("leaseID"))
                .arg(switch("once", "Renew once and exit immediately")),
        )
}

/// Parses the only argument as a lease id in hex. `missing` is the error message for a wrong number
/// of arguments.
fn id(matches: &ArgMatches, missing: &str) -> Outcome<i64> {
    let args = matches.arguments();
    let [id] = args.as_slice() else { return Err(Failure::bad_args(missing)) };
    hex_lease(id).map_err(|error| {
        Failure::bad_args(format!("bad lease ID arg ({error}), expecting ID in Hex"))
    })
}

/// Gives any error the exit code for a bad connection, as etcdctl does for `lease timetolive`,
/// `list` and `keep-alive`.
fn not_connected(error: client::Error) -> Failure {
    Failure { code: exit::BAD_CONNECTION, ..error.into() }
}

pub async fn run_grant(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let args = matches.arguments();
    let [ttl] = args.as_slice() else {
        return Err(Failure::bad_args("lease grant command needs TTL argument"));
    };
    let ttl = decimal(ttl).map_err(|error| Failure::bad_args(format!("bad TTL ({error})")))?;
    let response =
        shell.client()?.lease_grant(LeaseGrantRequest { ttl, id: 0 }, shell.limit()).await;
    let response = response
        .map_err(|error| Failure::from(error).with_context("failed to grant lease (", ")"))?;
    shell.print(&response)
}

pub async fn run_revoke(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let id = id(matches, "lease revoke command needs 1 argument")?;
    let response = shell.client()?.lease_revoke(LeaseRevokeRequest { id }, shell.limit()).await;
    let response = response
        .map_err(|error| Failure::from(error).with_context("failed to revoke lease (", ")"))?;
    shell.print(&Revoked { id, response })
}

pub async fn run_timetolive(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let id = id(matches, "lease timetolive command needs lease ID as argument")?;
    let keys = matches.flag("keys");
    let request = LeaseTimeToLiveRequest { id, keys };
    let response =
        shell.client()?.lease_time_to_live(request, None).await.map_err(not_connected)?;
    shell.print(&TimeToLive { response, with_keys: keys })
}

pub async fn run_list(shell: &Shell) -> Outcome {
    let response = shell.client()?.lease_leases(LeaseLeasesRequest {}, None).await;
    shell.print(&response.map_err(not_connected)?)
}

pub async fn run_keep_alive(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let id = id(matches, "lease keep-alive command needs lease ID as argument")?;
    let mut beats = shell.client()?.keep_alive(id);
    if matches.flag("once") {
        let response = beats.next().await.map_err(not_connected)?;
        if response.ttl <= 0 {
            let text = "etcdserver: requested lease not found";
            return Err(Failure::new(exit::BAD_CONNECTION, text));
        }
        return shell.print(&response);
    }
    loop {
        let response = beats.next().await.map_err(not_connected)?;
        if response.ttl <= 0 {
            break;
        }
        shell.print(&response)?;
    }
    if shell.is_simple() {
        print(format!("lease {id:016x} expired or revoked.\n").as_bytes())?;
    }
    Ok(())
}
