//! `defrag`.

use std::time::Duration;

use clap::{ArgMatches, Command};
use mainstay_config::goflag::format_duration;
use mainstay_proto::etcdserverpb::DefragmentRequest;
use mainstay_shell::cli::{Args, arguments, command, switch};
use mainstay_shell::failure::{Failure, Outcome, exit};
use mainstay_shell::{Shell, print};

use super::endpoint::endpoints;

pub fn definition() -> Command {
    command("defrag", "Defragments the storage of the members with given endpoints")
        .arg(arguments(""))
        .arg(switch("cluster", "use all endpoints from the cluster member list"))
}

/// Defragments one member after the other. `limit` is the timeout for each member, and `None` waits
/// indefinitely.
pub async fn run(shell: &Shell, matches: &ArgMatches, limit: Option<Duration>) -> Outcome {
    members(shell, endpoints(shell, matches.flag("cluster")).await?, limit).await
}

/// Defragments the members with these endpoints.
pub(super) async fn members(
    shell: &Shell,
    endpoints: Vec<String>,
    limit: Option<Duration>,
) -> Outcome {
    let mut failed = false;
    for endpoint in endpoints {
        let client = shell.client_of(vec![endpoint.clone()])?;
        let began = shell.runtime.now();
        let result = client.defragment(DefragmentRequest {}, limit).await;
        let took = shell.runtime.now().saturating_since(began);
        let took = format_duration(i64::try_from(took.as_nanos()).unwrap_or(i64::MAX));
        match result {
            Ok(_) => {
                print(
                    format!("Finished defragmenting etcd member[{endpoint}]. took {took}\n")
                        .as_bytes(),
                )?;
            }
            Err(error) => {
                eprintln!("Failed to defragment etcd member[{endpoint}]. took {took}. ({error})");
                failed = true;
            }
        }
    }
    // Each error was already printed.
    if failed { Err(Failure::new(exit::ERROR, "")) } else { Ok(()) }
}
