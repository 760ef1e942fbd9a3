//! `replace-etcd`: guides through the replacement of a running etcd cluster by Mainstay, one member after the other.
//!
//! The command changes nothing. It looks at the cluster each time, checks it, and prints the commands of the next step:
//!
//! | the cluster | the step |
//! |---|---|
//! | a majority runs etcd | replace a member; the others serve if they are still a majority |
//! | a majority runs Mainstay | wait until these members serve, then replace the next one |
//! | neither | replace the next member at once, because nobody serves |
//! | all run Mainstay | compare their data; there is no further step |
//!
//! Members of etcd and of Mainstay do not understand each other. So a step is rejected if it would leave neither of the two
//! sides with a majority, unless no order can avoid this. With four members, for example, two have to be replaced
//! right after one another.
//!
//! When Mainstay has the majority, it stops the remaining members of etcd. So from then on, a member that does not respond is
//! the next one.
//!
//! A replaced member does not serve clients before a majority is replaced. The command then asks it at its peer URL. If the
//! certificate is not accepted there, the operator has to name the member with `--replaced`.

use std::time::Duration;

use clap::{ArgMatches, Command};
use mainstay_client as client;
use mainstay_config::PROGRAM;
use mainstay_proto::etcdserverpb::{
    HashKvRequest, Member, MemberListRequest, RangeRequest, StatusRequest, StatusResponse,
};
use mainstay_proto::health::HealthCheckRequest;
use mainstay_proto::internal::DescribeRequest;
use tonic::Code;

use super::{hex_id, lossy};
use crate::ctl::cli::{Args, arguments, command, list, text};
use crate::ctl::failure::{Failure, Outcome, exit};
use crate::ctl::supervisor::{PARKED, Supervisor, start_pod, stop_pod};
use crate::ctl::{NAME, Shell, print};

/// How long to wait for a member that may be down.
const PROBE: Duration = Duration::from_secs(2);

/// The least time for the hash of all keys.
const HASH_LIMIT: Duration = Duration::from_secs(60);

/// The number of log entries by which a member may be behind the newest one.
const LAG_MAX: u64 = 5_000;

/// The versions of etcd whose members can be replaced.
const MINORS: std::ops::RangeInclusive<u32> = 5..=7;

pub(super) fn definition() -> Command {
    command(
        "replace-etcd",
        "Guides through the replacement of a running etcd cluster by Mainstay; run it before each step",
    )
    .arg(arguments("name or ID of the next member"))
    .arg(
        text("data-dir", "the data directory of etcd, for the printed commands")
            .default_value("/var/lib/etcd"),
    )
    .arg(text("wal-dir", "the --wal-dir of etcd, for the printed commands"))
    .arg(list("replaced", "members that run Mainstay and wait, if this command cannot see it"))
.arg(Supervisor::flag())
}

/// The program of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Program {
    Etcd,
    Mainstay,
    /// The member does not respond anywhere.
    Unknown,
}

/// What is known about a member.
struct Seen {
    member: Member,
    program: Program,
    /// Its status, if it responds to clients.
    status: Option<StatusResponse>,
    /// Why it does not serve a linearizable read.
    error: Option<String>,
}

impl Seen {
    fn name(&self) -> &str {
        &self.member.name
    }

    fn leads(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.leader == self.member.id)
    }

    /// Returns why this member does not serve as it should. `newest` is the last index of the cluster's log.
    fn problem(&self, newest: u64) -> Option<String> {
        let Some(status) = &self.status else { return Some("it does not respond".to_owned()) };
        let lag = newest.saturating_sub(status.raft_applied_index);
        if !status.errors.is_empty() {
            Some(status.errors.join(", "))
        } else if status.leader == 0 {
            Some("it knows no leader".to_owned())
        } else if lag > LAG_MAX {
            Some(format!("it is {lag} log entries behind"))
        } else {
            self.error.clone()
        }
    }
}

/// The next step. The numbers are indexes in the list of members.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// Replace these members, one right after the other. `pauses` tells whether writes wait meanwhile.
    Replace { members: Vec<usize>, pauses: bool },
    /// These members run Mainstay and get the state of the cluster.
    Wait { members: Vec<usize> },
    /// All members are replaced.
    Done,
}

/// Decides about the next step, or says what is wrong. `wanted` is the name or the id of a member, or empty.
fn next_step(seen: &[Seen], wanted: &str) -> Result<Step, String> {
    for Seen { member, .. } in seen {
        if member.name.is_empty() {
            return Err(format!(
                "member {:x} was added and has never started, so a change of the members is under way: start or remove it \
                 first",
                member.id
            ));
        }
        if member.is_learner {
            return Err(format!("{} is a learner: promote or remove it first", member.name));
        }
    }
    let quorum = seen.len() / 2 + 1;
    let of = |program| -> Vec<usize> {
        (0..seen.len()).filter(|place| seen[*place].program == program).collect()
    };
    let (mut etcds, replaced) = (of(Program::Etcd), of(Program::Mainstay));
    // Only a majority lets a member of Mainstay respond to clients.
    let has_moved =
        replaced.len() >= quorum || replaced.iter().any(|place| seen[*place].status.is_some());
    if has_moved {
        etcds.extend(of(Program::Unknown));
    } else if let Some(lost) = of(Program::Unknown).first().map(|place| seen[*place].name()) {
        return Err(format!(
            "{lost} does not respond. If it runs Mainstay and waits for the others, use --replaced={lost}. Otherwise, start it \
             again first: without it, the next step could cost the majority"
        ));
    }
    if has_moved {
        let waiting = replaced.iter().copied().filter(|place| seen[*place].status.is_none());
        let waiting: Vec<usize> = waiting.collect();
        if !waiting.is_empty() {
            return Ok(Step::Wait { members: waiting });
        }
        check(seen, &replaced)?;
    } else if etcds.len() >= quorum {
        check(seen, &etcds)?;
    }
    if etcds.is_empty() {
        return Ok(Step::Done);
    }
    check_versions(seen, &etcds)?;
    let mut order = etcds.clone();
    // The leader comes last, because etcd drops the writes that reach it while it passes its leadership on.
    order.sort_by_key(|place| seen[*place].leads());
    if !wanted.is_empty() {
        let id = hex_id(wanted.as_bytes()).ok();
        let is_wanted = |one: &Seen| one.member.name == wanted || Some(one.member.id) == id;
        let place = seen.iter().position(is_wanted);
        let place = place.ok_or_else(|| format!("there is no member {wanted}"))?;
        if !etcds.contains(&place) {
            return Err(format!("{} runs Mainstay already", seen[place].name()));
        }
        order.retain(|other| *other != place);
        order.insert(0, place);
    }
    // After this many members, one of the two sides has a majority.
    let serves = |count: &usize| {
        has_moved || etcds.len() - count >= quorum || replaced.len() + count >= quorum
    };
    let count = (1..=etcds.len()).find(serves).unwrap_or(etcds.len());
    let pauses = !has_moved && etcds.len() - count < quorum;
    order.truncate(count);
    Ok(Step::Replace { members: order, pauses })
}

/// Checks that these members serve, and that they have one leader.
fn check(seen: &[Seen], members: &[usize]) -> Result<(), String> {
    let statuses = || members.iter().filter_map(|place| seen[*place].status.as_ref());
    let newest = statuses().map(|status| status.raft_index).max().unwrap_or(0);
    for one in members.iter().map(|place| &seen[*place]) {
        if let Some(why) = one.problem(newest) {
            return Err(format!("{} is not healthy: {why}. Repair this first", one.name()));
        }
    }
    let mut leaders = statuses().map(|status| status.leader);
    let first = leaders.next();
    if leaders.any(|leader| Some(leader) != first) {
        return Err("the members follow different leaders: try again in a moment".to_owned());
    }
    Ok(())
}

/// Checks that all members of etcd have the same version, and that it is a known one.
fn check_versions(seen: &[Seen], etcds: &[usize]) -> Result<(), String> {
    let mut first = None;
    for one in etcds.iter().map(|place| &seen[*place]) {
        let Some(status) = &one.status else { continue };
        let mut numbers = status.version.split('.').map(str::parse::<u32>);
        let minor = match (numbers.next(), numbers.next()) {
            (Some(Ok(3)), Some(Ok(minor))) if MINORS.contains(&minor) => minor,
            _ => {
                return Err(format!(
                    "{} runs etcd {}, and only members of etcd 3.{} to 3.{} can be replaced: upgrade etcd first",
                    one.name(),
                    status.version,
                    MINORS.start(),
                    MINORS.end()
                ));
            }
        };
        if *first.get_or_insert(minor) != minor {
            return Err(
                "the members run different versions of etcd: finish the upgrade first".to_owned()
            );
        }
    }
    Ok(())
}

pub(super) async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let args = matches.arguments();
    let wanted = match args.as_slice() {
        [] => String::new(),
        [wanted] => lossy(wanted),
        _ => return Err(Failure::bad_args("replace-etcd takes at most one member")),
    };
    let confirmed: Vec<&String> =
        matches.get_many::<String>("replaced").unwrap_or_default().collect();
    let rejected = |why: String| Failure::new(exit::ERROR, why);
    let mut seen = Vec::new();
    for member in members(shell).await? {
        let mut one = look_at(shell, member).await?;
        if one.program == Program::Unknown && confirmed.contains(&&one.member.name) {
            one.program = Program::Mainstay;
        }
        seen.push(one);
    }
    let step = next_step(&seen, &wanted).map_err(rejected)?;
    let is_first = seen.iter().all(|one| one.program == Program::Etcd);
    if is_first || step == Step::Done {
        compare_data(shell, &seen).await?;
    }
    let names: Vec<String> = seen.iter().map(|one| one.name().to_owned()).collect();
    let readable = seen.iter().find(|one| one.status.is_some());
    let client = readable.map(|one| shell.client_of(one.member.client_urls.clone())).transpose()?;
    let plan = Plan {
        supervisor: Supervisor::find(matches, client.as_ref(), &names).await,
        again: again(shell),
        data_dir: matches.string("data-dir").to_owned(),
        wal_dir: matches.string("wal-dir").to_owned(),
    };
    print(plan.text(&seen, &step).as_bytes())
}

/// Returns the members according to the endpoint that knows most. After the majority has moved, the remaining members of
/// etcd respond with old lists.
async fn members(shell: &Shell) -> Outcome<Vec<Member>> {
    let (mut best, mut last) = (None, None);
    for endpoint in &shell.globals.endpoints {
        let client = shell.client_of(vec![endpoint.clone()])?;
        let listed = async {
            let status = client.status(StatusRequest {}, Some(PROBE)).await?;
            let request = MemberListRequest { linearizable: false };
            Ok::<_, client::Error>((status, client.member_list(request, Some(PROBE)).await?))
        };
        match listed.await {
            Ok((status, response)) => {
                let rank = (status.leader != 0, status.raft_term, status.raft_applied_index);
                if best.as_ref().is_none_or(|(other, _)| rank > *other) {
                    best = Some((rank, response.members));
                }
            }
            Err(error) => last = Some(Failure::from(error)),
        }
    }
    match (best, last) {
        (Some((_, members)), _) => Ok(members),
        (None, Some(failure)) => Err(failure.with_context("no endpoint lists the members: ", "")),
        (None, None) => Err(Failure::bad_args("there are no endpoints")),
    }
}

/// Asks a member for its program and its status.
async fn look_at(shell: &Shell, member: Member) -> Outcome<Seen> {
    let mut seen = Seen { member, program: Program::Unknown, status: None, error: None };
    if seen.member.client_urls.is_empty() {
        return Ok(seen);
    }
    let client = shell.client_of(seen.member.client_urls.clone())?;
    let status = client.status(StatusRequest {}, Some(PROBE)).await;
    // A member that advertises a local address can lead to another member.
    let is_it = |status: &StatusResponse| {
        status.header.as_ref().is_some_and(|header| header.member_id == seen.member.id)
    };
    if let Some(status) = status.ok().filter(is_it) {
        let request = HealthCheckRequest { service: PROGRAM.to_owned() };
        seen.program = match client.check(request, Some(PROBE)).await {
            Ok(_) => Program::Mainstay,
            Err(error) if matches!(error.code(), Code::NotFound | Code::Unimplemented) => {
                Program::Etcd
            }
            Err(_) => Program::Unknown,
        };
        seen.status = Some(status);
        let request = RangeRequest { key: "health".into(), ..RangeRequest::default() };
        if let Err(error) = client.range(request, shell.limit()).await
            && error.code() != Code::PermissionDenied
        {
            seen.error = Some(error.to_string());
        }
        return Ok(seen);
    }
    let client = shell.peer_client(seen.member.peer_urls.clone())?;
    if client.describe(DescribeRequest::default(), Some(PROBE)).await.is_ok() {
        seen.program = Program::Mainstay;
    }
    Ok(seen)
}

/// Checks that all members have the same keys at one revision.
async fn compare_data(shell: &Shell, seen: &[Seen]) -> Outcome {
    let revisions = seen.iter().filter_map(|one| one.status.as_ref()?.header.as_ref());
    let Some(revision) = revisions.map(|header| header.revision).min() else { return Ok(()) };
    let limit = Some(shell.globals.command_timeout.max(HASH_LIMIT));
    let mut hashes: Vec<(i64, u32, &str)> = Vec::new();
    for one in seen {
        let client = shell.client_of(one.member.client_urls.clone())?;
        let response =
            client.hash_kv(HashKvRequest { revision }, limit).await.map_err(|error| {
                let before = format!("{} does not hash its keys: ", one.name());
                Failure::from(error).with_context(&before, ". Try again")
            })?;
        // Members that have not compacted to the same revision have other hashes.
        let other = hashes.iter().find(|(compact, hash, _)| {
            *compact == response.compact_revision && *hash != response.hash
        });
        if let Some((_, _, other)) = other {
            let text = format!(
                "{other} and {} have different data at revision {revision}: repair this first",
                one.name()
            );
            return Err(Failure::new(exit::ERROR, text));
        }
        hashes.push((response.compact_revision, response.hash, one.name()));
    }
    Ok(())
}

/// Returns this program's command line with the global flags that reach the cluster. Passwords are left out.
fn again(shell: &Shell) -> String {
    let it = &shell.globals;
    let mut line = format!("{NAME} --endpoints={}", it.endpoints.join(","));
    for (flag, file) in [("cacert", &it.cacert), ("cert", &it.cert), ("key", &it.key)] {
        if let Some(file) = file {
            line.push_str(&format!(" --{flag}={}", file.display()));
        }
    }
    if let Some(user) = it.user.split(':').next().filter(|user| !user.is_empty()) {
        line.push_str(&format!(" --user={user}"));
    }
    line
}

/// The values that the printed commands contain.
struct Plan {
    supervisor: Option<Supervisor>,
    again: String,
    data_dir: String,
    wal_dir: String,
}

impl Plan {
    fn text(&self, seen: &[Seen], step: &Step) -> String {
        let names = |places: &[usize]| {
            places.iter().map(|place| seen[*place].name()).collect::<Vec<_>>().join(" and ")
        };
        let done = seen.iter().filter(|one| one.program == Program::Mainstay).count();
        let all = seen.len();
        match step {
            Step::Done => format!(
                "All {all} members run Mainstay, serve, and have equal data. The replacement is complete.\n{}\n\
                 When you do not need etcd's old files any more, free their space on each machine:\n    rm {}/member/snap/db.before-import\n",
                self.for_pods(|label| back_into_pods(label, all)),
                self.data_dir
            ),
            Step::Wait { members } => format!(
                "{} of {all} members run Mainstay. {} gets the state of the cluster and does not serve yet. Wait, and run \
                 this command again:\n    {} replace-etcd\n\n\
                 If this takes longer than a copy of the data, look at the log of that member.\n",
                done,
                names(members),
                self.again
            ),
            Step::Replace { members, pauses } => {
                let mut text = format!("{done} of {all} members run Mainstay. ");
                text.push_str(&format!("Replace {} next.", names(members)));
                text.push_str(&outlook(seen, members, *pauses));
                if done == 0 {
                    text.push_str(&format!(
                        "\nSave a backup first, and do not change the members until the end:\n    {} snapshot save \
                         before-mainstay.db\n",
                        self.again
                    ));
                    if all > 1 {
                        text.push_str(&self.for_pods(|label| gateway(label, seen, members)));
                    }
                }
                for place in members {
                    text.push_str(&self.swap(&seen[*place].member, all, *pauses));
                }
                text.push_str(&format!(
                    "\nThen run this command again:\n    {} replace-etcd\n",
                    self.again
                ));
                text
            }
        }
    }

    /// Returns the advice that only static pods need.
    fn for_pods(&self, advice: impl Fn(&str) -> String) -> String {
        let candidates = Supervisor::candidates(self.supervisor).into_iter();
        candidates
            .filter(|(it, _)| *it == Supervisor::StaticPod)
            .map(|(_, label)| advice(label))
            .collect()
    }

    /// Returns the commands that replace one of `all` members. They form one command, so that nobody waits for the operator.
    fn swap(&self, member: &Member, all: usize, pauses: bool) -> String {
        let wal_dir = match self.wal_dir.as_str() {
            "" => String::new(),
            dir => format!(" --wal-dir={dir}"),
        };
        let import = format!("mainstayutl import --data-dir={}{wal_dir}", self.data_dir);
        // NB: After SIGTERM, etcd refuses connections for 7 seconds while clients watch. Their pauses between two attempts
        // grow meanwhile, so they would find Mainstay many seconds late. With static pods, the gateway hides this.
        let kill = pauses.then(|| "systemctl kill --signal=KILL etcd".to_owned());
        let mut text = String::new();
        for (supervisor, label) in Supervisor::candidates(self.supervisor) {
            let (stop, start, note) = match supervisor {
                Supervisor::Systemd => (
                    [kill.as_slice(), &["systemctl stop etcd".to_owned()]].concat(),
                    vec!["systemctl start --no-block mainstay || systemctl start etcd".to_owned()],
                    "`mainstay` needs the flags and variables that etcd had. With the Debian package, the data also needs \
                     another place and owner: see /usr/share/doc/mainstay/install.md.",
                ),
                Supervisor::StaticPod if all == 1 => {
                    (stop_pod().to_vec(), start_image().to_vec(), IMAGE)
                }
                Supervisor::StaticPod => (
                    stop_pod().to_vec(),
                    vec![format!(
                        "systemd-run --collect --unit=mainstay-interim mainstay $(sed -n 's/^ *- --/--/p' {PARKED})"
                    )],
                    "The member runs outside its pod for now. The kubelet would start it too late, and kill it while it waits.",
                ),
            };
            text.push_str(&format!(
                "\nOn the machine of {} ({}){label}:\n{}{note}\n",
                member.name,
                member.client_urls.join(","),
                chain(&[stop, vec![import.clone()], start].concat())
            ));
        }
        text + "If the import fails, start etcd again: nothing has changed.\n"
    }
}

/// Says what clients get while these members are replaced.
fn outlook(seen: &[Seen], members: &[usize], pauses: bool) -> String {
    if pauses {
        return match members.len() {
            1 => " Reads and writes wait from the end of its etcd until it runs Mainstay, so run its commands as one.\n",
            _ => " Do this without a break, because reads and writes wait until all of them run Mainstay.\n",
        }
        .to_owned();
    }
    let serves =
        |one: &Seen| one.status.as_ref().is_some_and(|it| it.leader != 0) && one.error.is_none();
    let others =
        seen.iter().enumerate().filter(|(place, one)| !members.contains(place) && serves(one));
    let others: Vec<&str> = others.map(|(_, one)| one.name()).collect();
    let mut text = format!(" Meanwhile, clients must be able to use {}.\n", others.join(" or "));
    for one in seen.iter().filter(|one| !serves(one)) {
        let name = one.name();
        text.push_str(&match one.program {
            Program::Etcd => format!("{name} has no quorum but accepts connections, so its clients stall. Stop it now.\n"),
            Program::Unknown => format!(
                "{name} does not respond. If you have replaced it, wait or read its log. Otherwise, Mainstay has stopped its \
                 etcd: keep the data directory, although etcd's log says to remove it.\n"
            ),
            Program::Mainstay => format!("{name} waits for a majority and serves nobody.\n"),
        });
    }
    text
}

/// Explains the variable in [`start_image`].
const IMAGE: &str = "IMAGE is the name of Mainstay's image, which the node must have.";

/// The arguments of iptables for the rule that leads an API server to the gateway.
const RULE: &str = "OUTPUT -d 127.0.0.1 -p tcp --syn --dport 2379 -j REDIRECT --to-ports 23790";

/// Returns the commands that let each API server use the members that serve until the majority moves.
fn gateway(label: &str, seen: &[Seen], first: &[usize]) -> String {
    let mut order: Vec<usize> = (0..seen.len()).collect();
    order.sort_by_key(|place| (!first.contains(place), seen[*place].leads()));
    let last = order[(seen.len() - 1) / 2..].iter().map(|place| &seen[*place].member);
    let last: Vec<&Member> = last.collect();
    let urls: Vec<&str> =
        last.iter().filter_map(|it| it.client_urls.first()).map(String::as_str).collect();
    let names: Vec<&str> = last.iter().map(|it| it.name.as_str()).collect();
    format!(
        "\nEach API server knows only the member on its node. So first run this on every control plane node{label}:\n{}\
         The gateway uses {}. Replace these members last.\n",
        chain(&[
            format!(
                "systemd-run --collect --unit=mainstay-gateway mainstay gateway start --retry-delay=100ms --endpoints={}",
                urls.join(",")
            ),
            format!("iptables -t nat -I {RULE}"),
        ]),
        names.join(" and "),
    )
}

/// Returns the commands that end the replacement of `all` static pods.
fn back_into_pods(label: &str, all: usize) -> String {
    let mut text = String::new();
    if all > 1 {
        text = format!(
            "\nIf members still run outside their pods{label}, move one at a time, and run this command in between:\n{}{IMAGE}\n\
             \nThen remove the gateway on every control plane node:\n{}",
            chain(&[&["systemctl stop mainstay-interim".to_owned()][..], &start_image()].concat()),
            chain(&[
                format!("iptables -t nat -D {RULE}"),
                "systemctl stop mainstay-gateway".to_owned()
            ]),
        );
    }
    text + &format!(
        "\nSet imageRepository and imageTag under etcd.local{label}, or `kubeadm upgrade` and `kubeadm join` bring etcd back:\n    \
         kubectl -n kube-system edit configmap kubeadm-config\n"
    )
}

/// Returns the commands that start the parked pod with Mainstay's image.
fn start_image() -> [String; 2] {
    [format!("sed -i \"s|image: .*|image: ${{IMAGE:?}}|\" {PARKED}"), start_pod()]
}

/// Returns one indented command that ends at the first failure.
fn chain(commands: &[String]) -> String {
    format!("    {}\n", commands.join(" &&\n    "))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes one member for each letter. `l` is the leader of etcd, `e` another etcd, and `x` an etcd without a
    /// leader. `w` is a Mainstay that waits, and `m` one that serves. `?` does not respond.
    fn cluster(letters: &str) -> Vec<Seen> {
        let leader = letters.find('l').or(letters.find('m')).map_or(0, |place| place as u64 + 1);
        let one = |(id, letter): (u64, char)| {
            let member = Member {
                id,
                name: format!("m{id}"),
                client_urls: vec![format!("http://m{id}:2379")],
                ..Member::default()
            };
            let program = match letter {
                'l' | 'e' | 'x' => Program::Etcd,
                'w' | 'm' => Program::Mainstay,
                _ => Program::Unknown,
            };
            let status = StatusResponse {
                version: "3.5.21".to_owned(),
                leader: if letter == 'x' { 0 } else { leader },
                raft_index: 90_000,
                raft_applied_index: 90_000,
                ..StatusResponse::default()
            };
            let status = Some(status).filter(|_| !matches!(letter, 'w' | '?'));
            Seen { member, program, status, error: None }
        };
        (1..).zip(letters.chars()).map(one).collect()
    }

    fn step(letters: &str) -> Result<Step, String> {
        next_step(&cluster(letters), "")
    }

    fn replace(members: &[usize], pauses: bool) -> Result<Step, String> {
        Ok(Step::Replace { members: members.to_vec(), pauses })
    }

    #[test]
    fn three_members_are_replaced_with_one_pause() {
        assert_eq!(step("lee"), replace(&[1], false));
        assert_eq!(step("lwe"), replace(&[2], true));
        assert_eq!(step("xwm"), Ok(Step::Wait { members: vec![1] }));
        assert_eq!(step("xmm"), replace(&[0], false));
        assert_eq!(step("?mm"), replace(&[0], false), "Mainstay has stopped the last etcd");
        assert_eq!(step("mmm"), Ok(Step::Done));
    }

    #[test]
    fn other_sizes_need_other_steps() {
        assert_eq!(step("l"), replace(&[0], true));
        assert_eq!(step("le"), replace(&[1, 0], true), "nobody serves in between");
        assert_eq!(step("lwee"), replace(&[2, 3], true), "nobody serves in between");
        assert_eq!(step("xwwx"), replace(&[0], true), "the second one is missing");
        assert_eq!(step("leeee"), replace(&[1], false));
        assert_eq!(step("lweee"), replace(&[2], false));
        assert_eq!(step("lwwee"), replace(&[3], true));
        assert_eq!(step("xmmmx"), replace(&[0], false));
        assert_eq!(step("?mmm?"), replace(&[0], false));
    }

    #[test]
    fn a_step_that_could_cost_the_majority_is_rejected() {
        let rejected = |seen: &[Seen], why: &str| {
            let said = next_step(seen, "").expect_err("rejected");
            assert!(said.contains(why), "{said}");
        };
        rejected(&cluster("le?"), "m3 does not respond");
        rejected(&cluster("lw?"), "m3 does not respond");
        rejected(&cluster("lex"), "m3 is not healthy: it knows no leader");
        let mut seen = cluster("lee");
        let status = |seen: &[Seen]| seen[2].status.clone().expect("it responds");
        seen[2].status = Some(StatusResponse { raft_applied_index: 7, ..status(&seen) });
        rejected(&seen, "89993 log entries behind");
        let errors = vec!["memberID:1 alarm:NOSPACE".to_owned()];
        seen[2].status = Some(StatusResponse { errors, ..status(&cluster("lee")) });
        rejected(&seen, "alarm:NOSPACE");
        seen[2].status = Some(StatusResponse { leader: 2, ..status(&cluster("lee")) });
        rejected(&seen, "different leaders");
        let version = "3.4.9".to_owned();
        seen[2].status = Some(StatusResponse { version, ..status(&cluster("lee")) });
        rejected(&seen, "runs etcd 3.4.9");
        let version = "3.6.1".to_owned();
        seen[2].status = Some(StatusResponse { version, ..status(&cluster("lee")) });
        rejected(&seen, "finish the upgrade first");
        let mut seen = cluster("lee");
        seen[1].member.is_learner = true;
        rejected(&seen, "m2 is a learner");
        seen[1].member.name.clear();
        rejected(&seen, "has never started");
    }

    #[test]
    fn the_operator_may_choose_the_member() {
        let chosen = |letters, wanted| next_step(&cluster(letters), wanted);
        assert_eq!(chosen("lee", "m1"), replace(&[0], false));
        assert_eq!(chosen("lee", "3"), replace(&[2], false));
        assert_eq!(chosen("lwe", "m2"), Err("m2 runs Mainstay already".to_owned()));
        assert_eq!(chosen("lwe", "m9"), Err("there is no member m9".to_owned()));
    }

    fn advice(supervisor: Option<Supervisor>, letters: &str) -> String {
        let (again, data_dir) = ("mainstayctl".to_owned(), "/var/lib/etcd".to_owned());
        let plan = Plan { supervisor, again, data_dir, wal_dir: String::new() };
        plan.text(&cluster(letters), &step(letters).expect("a step"))
    }

    #[test]
    fn only_members_that_serve_are_said_to_serve() {
        let says = |letters, part: &str| {
            let text = advice(Some(Supervisor::Systemd), letters);
            assert!(text.contains(part), "{text}");
        };
        says("lee", "use m1 or m3.\n");
        says("lweee", "use m1 or m4 or m5.\nm2 waits");
        says("lwe", "Reads and writes wait");
        says("lwe", "systemctl kill");
        says("xmm", "use m2 or m3.\nm1 has no quorum but accepts connections");
        says("?mm", "use m2 or m3.\nm1 does not respond");
    }

    /// `scripts/kubeadm-check` runs the commands of that page.
    #[test]
    fn the_commands_for_static_pods_are_those_of_the_guide() {
        // The copy of the source for mutants has no documentation, and must still compile.
        let guide = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/migrate-kubeadm.md");
        let guide = std::fs::read_to_string(guide).expect("the guide exists");
        let text = ["lee", "lwe", "?mm", "mmm", "l"]
            .map(|it| advice(Some(Supervisor::StaticPod), it))
            .concat();
        let text = text.replace("http://m3:2379,http://m1:2379", "$LAST");
        let commands = text.lines().filter_map(|line| line.strip_prefix("    "));
        let commands: Vec<&str> = commands
            .filter(|it| {
                !["mainstayctl", "kubectl", "rm "].iter().any(|other| it.starts_with(other))
            })
            .collect();
        let five = advice(Some(Supervisor::StaticPod), "leeee");
        assert!(
            five.contains("The gateway uses m4 and m5 and m1."),
            "the leader comes last: {five}"
        );
        assert!(commands.len() > 20, "{text}");
        for command in commands {
            assert!(guide.contains(command), "the guide lacks {command}");
        }
    }

    #[test]
    fn an_unknown_supervisor_gets_both_kinds_of_commands() {
        let has = |supervisor| {
            let text = advice(supervisor, "lee");
            ["systemctl stop etcd", "/etc/kubernetes/manifests"].map(|part| text.contains(part))
        };
        assert_eq!(has(Some(Supervisor::Systemd)), [true, false]);
        assert_eq!(has(Some(Supervisor::StaticPod)), [false, true]);
        assert_eq!(has(None), [true, true]);
    }

    #[test]
    fn the_instructions_have_the_commands_of_the_step() {
        let plan = Plan {
            supervisor: Some(Supervisor::Systemd),
            again: "mainstayctl --endpoints=a".to_owned(),
            data_dir: "/d".to_owned(),
            wal_dir: "/w".to_owned(),
        };
        let text = |letters| plan.text(&cluster(letters), &step(letters).expect("a step"));
        let first = text("lee");
        assert!(
            first.contains("\n    mainstayutl import --data-dir=/d --wal-dir=/w &&\n"),
            "{first}"
        );
        assert!(first.contains("\n    mainstayctl --endpoints=a snapshot save "), "{first}");
        assert!(text("lwee").contains("Replace m3 and m4 next. Do this without a break"));
        assert!(text("xwm").contains("m2 gets the state"));
        assert!(text("mmm").contains("The replacement is complete"));
    }
}
