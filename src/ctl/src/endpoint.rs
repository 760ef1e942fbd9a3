//! `endpoint …`: commands that ask each endpoint separately.

use clap::{ArgMatches, Command};
use mainstay_client::Client;
use mainstay_config::goflag::format_duration;
use mainstay_proto::etcdserverpb::{HashKvRequest, MemberListRequest, RangeRequest, StatusRequest};
use mainstay_runtime::Executor;
use mainstay_shell::Shell;
use mainstay_shell::cli::{Args, arguments, command, group as group_of, integer, switch};
use mainstay_shell::failure::{Failure, Outcome, exit};
use mainstay_shell::printer::cluster::alarm_name;
use mainstay_shell::printer::endpoint::{EndpointHash, EndpointStatus, Health};
use tokio::sync::mpsc;
use tonic::Code;

use super::cluster::alarms;

pub fn group() -> Command {
    group_of("endpoint", "Endpoint related commands")
        .arg(switch("cluster", "use all endpoints from the cluster member list").global(true))
        .subcommand(
            command("hashkv", "Prints the KV history hash for each endpoint in --endpoints")
                .arg(arguments(""))
                .arg(
                    integer("rev", "maximum revision to hash (default: latest)").default_value("0"),
                ),
        )
        .subcommand(
            command("health", "Checks the healthiness of endpoints specified in `--endpoints`")
                .arg(arguments("")),
        )
        .subcommand(
            command("status", "Prints out the status of endpoints specified in `--endpoints`")
                .arg(arguments("")),
        )
}

/// Returns the client URLs of all members if `all` is set, and otherwise `--endpoints`. As in
/// etcdctl, endpoints from DNS discovery are used only to fetch the member list.
pub(super) async fn endpoints(shell: &Shell, all: bool) -> Outcome<Vec<String>> {
    if !all {
        return Ok(shell.globals.given_endpoints.clone());
    }
    let request = MemberListRequest { linearizable: true };
    let members = shell.client()?.member_list(request, shell.limit()).await.map_err(|error| {
        let before = "failed to fetch endpoints from etcd cluster member list: ";
        Failure::from(error).with_context(before, "")
    })?;
    Ok(members.members.into_iter().flat_map(|member| member.client_urls).collect())
}

pub async fn run_health(shell: &Shell, all: bool) -> Outcome {
    let (tell, mut results) = mpsc::unbounded_channel();
    for endpoint in endpoints(shell, all).await? {
        let client = shell.client_of(vec![endpoint.clone()])?;
        let tell = tell.clone();
        let limit = shell.limit();
        shell.runtime.spawn(Executor::Serve, "health", async move {
            // The receiver waits for all results, so this cannot fail.
            let _ = tell.send(health(&client, endpoint, limit).await);
        });
    }
    drop(tell);
    // The endpoints are listed in the order in which they respond.
    let mut healths = Vec::new();
    while let Some(health) = results.recv().await {
        healths.push(health);
    }
    shell.print(&healths)?;
    let mut ill = healths.iter().filter(|health| !health.healthy).peekable();
    if ill.peek().is_none() {
        return Ok(());
    }
    if shell.is_simple() {
        for health in ill {
            let Health { endpoint, error, .. } = health;
            eprintln!("{endpoint} is unhealthy: failed to commit proposal: {error}");
        }
    }
    Err(Failure::new(exit::ERROR, "unhealthy cluster"))
}

/// Checks an endpoint with a linearizable read, and then reads the alarms.
async fn health(client: &Client, endpoint: String, limit: Option<std::time::Duration>) -> Health {
    let began = client.runtime().now();
    let request = RangeRequest { key: "health".into(), ..RangeRequest::default() };
    let response = client.range(request, limit).await;
    let took = client.runtime().now().saturating_since(began);
    let took = format_duration(i64::try_from(took.as_nanos()).unwrap_or(i64::MAX));
    if let Err(error) = &response {
        explain(error);
    }
    // "Permission denied" counts as a successful read, because the endpoint has responded.
    let error = match response {
        Err(error) if error.code() != Code::PermissionDenied => Some(error.to_string()),
        _ => match alarms(client, limit).await {
            Err(_) => Some("Unable to fetch the alarm list".to_owned()),
            Ok(response) if response.alarms.is_empty() => None,
            Ok(response) => {
                let name = |alarm| format!("{} ", alarm_name(alarm));
                let names: String = response.alarms.iter().map(name).collect();
                Some(format!("Active Alarm(s): {names}"))
            }
        },
    };
    Health { endpoint, healthy: error.is_none(), took, error: error.unwrap_or_default() }
}

pub async fn run_status(shell: &Shell, all: bool) -> Outcome {
    let mut responses = Vec::new();
    let mut last = None;
    for endpoint in endpoints(shell, all).await? {
        let client = shell.client_of(vec![endpoint.clone()])?;
        match client.status(StatusRequest {}, shell.limit()).await {
            Ok(status) => responses.push(EndpointStatus { endpoint, status }),
            Err(error) => {
                explain(&error);
                eprintln!("Failed to get the status of endpoint {endpoint} ({error})");
                last = Some(error);
            }
        }
    }
    shell.print(&responses)?;
    // Each error was already printed.
    ended(last.map(|_| Failure::new(exit::ERROR, "")))
}

pub async fn run_hashkv(shell: &Shell, all: bool, matches: &ArgMatches) -> Outcome {
    let mut responses = Vec::new();
    let mut last = None;
    let revision = matches.number("rev");
    for endpoint in endpoints(shell, all).await? {
        let client = shell.client_of(vec![endpoint.clone()])?;
        match client.hash_kv(HashKvRequest { revision }, shell.limit()).await {
            Ok(hash) => responses.push(EndpointHash { endpoint, hash }),
            Err(error) => {
                eprintln!("Failed to get the hash of endpoint {endpoint} ({error})");
                last = Some(error);
            }
        }
    }
    shell.print(&responses)?;
    ended(last.map(Failure::from))
}

/// Fails with `last`, the most recent failure of any endpoint, if there is one. The errors were
/// already printed, but the exit code must reflect them too.
fn ended(last: Option<Failure>) -> Outcome {
    last.map_or(Ok(()), Err)
}

/// Prints the cause of a connection failure, and nothing for other errors.
fn explain(error: &mainstay_client::Error) {
    if let Some(problem) = mainstay_shell::failure::connection_problem(error) {
        eprintln!("{problem}");
    }
}
