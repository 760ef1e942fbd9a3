//! `member …`, `move-leader`, `alarm …`.

use clap::{ArgMatches, Command};
use futures_util::stream::{FuturesUnordered, StreamExt};
use mainstay_client::Client;
use mainstay_proto::etcdserverpb::alarm_request::AlarmAction;
use mainstay_proto::etcdserverpb::downgrade_request::DowngradeAction;
use mainstay_proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, DowngradeRequest, Member, MemberAddRequest, MemberListRequest,
    MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest,
    StatusRequest,
};
use mainstay_shell::cli::{Args, arguments, command, group, switch, text};
use mainstay_shell::failure::{Failure, Outcome, exit};
use mainstay_shell::printer::cluster::{Changed, Downgraded, LeaderMoved};
use mainstay_shell::text::quote;
use mainstay_shell::words::{hex_id, lossy};
use mainstay_shell::{Shell, print};
use mainstay_types::text::{printable, quoted};

/// Defines `member`, with etcdctl's subcommands and `further` ones.
pub fn member(further: [Command; 2]) -> Command {
    let peer_urls = || text("peer-urls", "comma separated peer URLs for the member.");
    group("member", "Membership related commands")
        .subcommand(
            command("add", "Adds a member into the cluster")
                .arg(arguments("memberName"))
                .arg(peer_urls())
                .arg(switch("learner", "add the member as a learner, which does not vote")),
        )
        .subcommand(
            command("list", "Lists all members in the cluster")
                .arg(arguments(""))
                .arg(text("consistency", "Linearizable(l) or Serializable(s)").default_value("l")),
        )
        .subcommand(
            command("promote", "Promotes a non-voting member in the cluster")
                .arg(arguments("memberID")),
        )
        .subcommand(
            command("remove", "Removes a member from the cluster")
                .arg(arguments("memberID or name")),
        )
        .subcommands(further)
        .subcommand(
            command("update", "Updates a member in the cluster")
                .arg(arguments("memberID"))
                .arg(peer_urls()),
        )
}

pub fn move_leader() -> Command {
    command("move-leader", "Transfers leadership to another cluster member.")
        .arg(arguments("transferee-member-id"))
}

pub fn downgrade() -> Command {
    let target = || arguments("TARGET_VERSION");
    group("downgrade", "Downgrade related commands")
        .subcommand(
            command("cancel", "Cancel the ongoing downgrade action to cluster").arg(arguments("")),
        )
        .subcommand(command("enable", "Start a downgrade action to cluster").arg(target()))
        .subcommand(
            command("validate", "Validate downgrade capability before starting downgrade")
                .arg(target()),
        )
}

pub fn alarm() -> Command {
    group("alarm", "Alarm related commands")
        .subcommand(command("disarm", "Disarms all alarms").arg(arguments("")))
        .subcommand(command("list", "Lists all alarms").arg(arguments("")))
}

pub async fn run_list(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let linearizable = match matches.string("consistency") {
        "l" => true,
        "s" => false,
        other => {
            let text = format!("unknown consistency flag {}", quote(other.as_bytes()));
            return Err(Failure::new(exit::BAD_FEATURE, text));
        }
    };
    let request = MemberListRequest { linearizable };
    shell.print(&shell.client()?.member_list(request, shell.limit()).await?)
}

pub async fn run_add(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let args = matches.arguments();
    let name = match args.as_slice() {
        [] => return Err(Failure::bad_args("member name not provided")),
        [name] => lossy(name),
        many => {
            let mut text = "too many arguments".to_owned();
            for arg in many.iter().map(|arg| lossy(arg)) {
                if arg.to_ascii_lowercase().starts_with("http") {
                    text.push_str(&format!(", did you mean --peer-urls={}", quoted(&arg)));
                }
            }
            return Err(Failure::bad_args(text));
        }
    };
    let urls = peer_urls(matches)?;
    let request = MemberAddRequest { peer_urls: urls, is_learner: matches.flag("learner") };
    let response = shell.client()?.member_add(request, shell.limit()).await?;
    shell.print(&response)?;
    if shell.is_simple() {
        let added = response.member.as_ref().map_or(0, |member| member.id);
        print(settings(&name, added, &response.members, matches.string("peer-urls")).as_bytes())?;
    }
    Ok(())
}

/// Returns the environment variables for starting the new member with the id `added`. Its entry in
/// `members` has no name yet, so `name` supplies it.
pub(super) fn settings(name: &str, added: u64, members: &[Member], urls: &str) -> String {
    let mut cluster = Vec::new();
    for member in members {
        let name = if member.id == added { name } else { &member.name };
        cluster.extend(member.peer_urls.iter().map(|url| format!("{name}={url}")));
    }
    // Scripts expect etcdctl's double quotes, within which a shell still acts on some characters.
    let value = |text: &str| {
        let is_inert = !text.contains(['$', '`', '\\', '"', '!']) && printable(text) == text;
        if is_inert { format!("\"{text}\"") } else { quoted(text) }
    };
    format!(
        "\nETCD_NAME={}\nETCD_INITIAL_CLUSTER={}\nETCD_INITIAL_ADVERTISE_PEER_URLS={}\n\
         ETCD_INITIAL_CLUSTER_STATE=\"existing\"\n",
        value(name),
        value(&cluster.join(",")),
        value(urls)
    )
}

fn peer_urls(matches: &ArgMatches) -> Outcome<Vec<String>> {
    let urls = matches.string("peer-urls");
    if urls.is_empty() {
        return Err(Failure::bad_args("member peer urls not provided"));
    }
    Ok(urls.split(',').map(str::to_owned).collect())
}

fn member_id(matches: &ArgMatches) -> Outcome<u64> {
    let args = matches.arguments();
    let [id] = args.as_slice() else {
        return Err(Failure::bad_args("member ID is not provided"));
    };
    hex_id(id).map_err(|error| {
        Failure::bad_args(format!("bad member ID arg ({error}), expecting ID in Hex"))
    })
}

/// Returns the id of the member whose name is the argument. A name such as `a1` is also an id.
async fn named_member(shell: &Shell, matches: &ArgMatches) -> Outcome<Option<u64>> {
    let args = matches.arguments();
    let [name] = args.as_slice() else { return Ok(None) };
    // A member that has never started has an empty name, like an unset variable.
    if name.is_empty() || hex_id(name).is_ok_and(|id| id > u32::MAX.into()) {
        return Ok(None);
    }
    let request = MemberListRequest { linearizable: true };
    let members = shell.client()?.member_list(request, shell.limit()).await?.members;
    let mut named = members.iter().filter(|it| it.name.as_bytes() == name).map(|it| it.id);
    match (named.next(), named.next()) {
        (id, None) => Ok(id),
        _ => Err(Failure::bad_args("several members have this name: give the ID")),
    }
}

pub async fn run_remove(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let id = match named_member(shell, matches).await? {
        Some(id) => id,
        None => member_id(matches)?,
    };
    let response = shell.client()?.member_remove(MemberRemoveRequest { id }, shell.limit()).await?;
    shell.print(&Changed { id, response })
}

pub async fn run_update(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let id = member_id(matches)?;
    let request = MemberUpdateRequest { id, peer_urls: peer_urls(matches)? };
    let response = shell.client()?.member_update(request, shell.limit()).await?;
    shell.print(&Changed { id, response })
}

pub async fn run_promote(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let id = member_id(matches)?;
    let response =
        shell.client()?.member_promote(MemberPromoteRequest { id }, shell.limit()).await?;
    shell.print(&Changed { id, response })
}

/// Runs `move-leader`. The request must go to the current leader, so this first asks all endpoints
/// for their status concurrently. It proceeds as soon as the leader responds, because another
/// endpoint may hang.
pub async fn run_move_leader(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let args = matches.arguments();
    let [target] = args.as_slice() else {
        return Err(Failure::bad_args("move-leader command needs 1 argument"));
    };
    let to = hex_id(target).map_err(Failure::bad_args)?;
    let mut asked = FuturesUnordered::new();
    for endpoint in &shell.globals.endpoints {
        let client = shell.client_of(vec![endpoint.clone()])?;
        asked.push(async { (client.status(StatusRequest {}, shell.limit()).await, client) });
    }
    let mut failure = None;
    while let Some((status, client)) = asked.next().await {
        match status {
            Ok(status) => {
                let from = status.header.as_ref().map_or(0, |header| header.member_id);
                if from == status.leader {
                    let request = MoveLeaderRequest { target_id: to };
                    let response = client.move_leader(request, shell.limit()).await?;
                    return shell.print(&LeaderMoved { from, to, response });
                }
            }
            Err(error) => failure = Some(error),
        }
    }
    let endpoints = shell.globals.endpoints.join(" ");
    let nobody = || Failure::bad_args(format!("no leader endpoint given at [{endpoints}]"));
    // Prefer a request's error to "no leader", because the endpoint that failed may be the leader.
    Err(failure.map_or_else(nobody, Failure::from))
}

pub async fn run_downgrade(shell: &Shell, matches: &ArgMatches, action: &str) -> Outcome {
    let args = matches.arguments();
    let (name, action) = match action {
        "cancel" => ("cancel", DowngradeAction::Cancel),
        "enable" => ("enable", DowngradeAction::Enable),
        _ => ("validate", DowngradeAction::Validate),
    };
    let version = match args.first() {
        _ if action == DowngradeAction::Cancel => String::new(),
        Some(target) if !target.is_empty() => lossy(target),
        _ => return Err(Failure::bad_args("TARGET_VERSION not provided")),
    };
    let request = DowngradeRequest { action: action.into(), version };
    let response = shell.client()?.downgrade(request, shell.limit()).await?;
    shell.print(&Downgraded { action: name, response })
}

/// Lists all alarms of all members.
pub async fn alarms(
    client: &Client,
    shell_limit: Option<std::time::Duration>,
) -> Result<AlarmResponse, mainstay_client::Error> {
    let request = AlarmRequest { action: AlarmAction::Get.into(), ..AlarmRequest::default() };
    client.alarm(request, shell_limit).await
}

pub async fn run_alarm_list(shell: &Shell) -> Outcome {
    shell.print(&alarms(&shell.client()?, shell.limit()).await?)
}

pub async fn run_alarm_disarm(shell: &Shell) -> Outcome {
    let client = shell.client()?;
    let mut cleared = AlarmResponse::default();
    for alarm in alarms(&client, shell.limit()).await?.alarms {
        let request = AlarmRequest {
            action: AlarmAction::Deactivate.into(),
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        };
        cleared.alarms.extend(client.alarm(request, shell.limit()).await?.alarms);
    }
    shell.print(&cleared)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_takes_a_members_name_as_it_is() {
        assert!(settings("m 1", 1, &[], "").contains("ETCD_NAME=\"m 1\"\n"));
        for name in ["m$(echo ran)", "`echo ran`", "a\"b\\", "it's\n\u{1b}"] {
            let script = settings(name, 1, &[], "") + "printf %s \"$ETCD_NAME\"";
            let output = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
            assert_eq!(output.stdout, name.as_bytes());
        }
    }
}
