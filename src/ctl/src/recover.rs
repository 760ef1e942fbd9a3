//! `recover`: ends a loss of quorum, a conflict of histories, or any other wait of a member.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{ArgMatches, Command};
use mainstay_backups::restore;
use mainstay_client::recover::{Members, Ordered, Pending, Silent, Survey};
use mainstay_config::texts;
use mainstay_identity::{Choice, Holds, Plan, Report, plan};
use mainstay_runtime::Runtime;
use mainstay_shell::cli::{Args, command, list, switch, text};
use mainstay_shell::failure::{Failure, Outcome, failed};
use mainstay_shell::text::table;
use mainstay_shell::{print, prompt};
use mainstay_stats::units;
use mainstay_tls::{ClientTls, ClientTlsOptions, Platform};
use mainstay_types::text::{printable, quoted};

const PAUSE: Duration = Duration::from_millis(500);

/// How long the command waits for members that make no progress, once the chosen one serves.
const STUCK_TIME: Duration = Duration::from_secs(20);

pub fn definition() -> Command {
    command("recover", "Ends a loss of quorum or a conflict of histories, and shows what is lost")
        .arg(text("config-file", "a member's configuration, for the peer URLs and certificates"))
        .arg(list("peer-urls", "the peer URLs of some members; those that they list are asked too"))
        .arg(text("peer-trusted-ca-file", "the authority of the members' peer certificates"))
        .arg(text("peer-cert-file", "a certificate that the members accept from their peers"))
        .arg(text("peer-key-file", "the key of that certificate"))
        .arg(text("keep", "go on with the data of this member, given by its name or peer URL"))
        .arg(list("without", "leave out these members, given by their names or peer URLs"))
        .arg(switch("empty", "begin without any data, if no member has a readable store"))
        .arg(
            switch("cancel", "let the members of an interrupted recovery continue as before")
                .conflicts_with_all(["keep", "without", "empty", "dry-run"]),
        )
        .arg(switch("dry-run", "only show the members and the proposal"))
        .arg(switch("yes", "do not ask"))
}

pub async fn run(runtime: &Runtime, matches: &ArgMatches) -> Outcome<u8> {
    let (urls, members) = connect(runtime, matches)?;
    let survey = members.survey(&urls).await;
    print(overview(&survey, runtime.wall()).as_bytes())?;
    if matches.flag("cancel") {
        return cancel(&members, &survey).await;
    }
    let choice = Choice {
        keep: matches.get_one::<String>("keep").cloned(),
        without: matches.get_many("without").unwrap_or_default().cloned().collect(),
        allows_empty: matches.flag("empty"),
    };
    check_without(&choice, &survey)?;
    let plan = plan(&survey.reports, &choice).map_err(failed)?;
    check_named(&plan, &urls)?;
    print(proposal(&plan, &survey).as_bytes())?;
    if matches.flag("dry-run") {
        return Ok(0);
    }
    if !matches.flag("yes") {
        prompt::confirm("Go on?")?;
        // Members may have returned while the operator was reading, and acknowledged writes.
        if !is_unchanged(&survey, &members.survey(&urls).await) {
            return Err(failed("the members have changed meanwhile, so run this command again"));
        }
    }

    if plan.restarts {
        eprintln!("Stopping the members. If you interrupt this, repeat it, or use --cancel.");
    }
    let ordered = members.order(&plan, &choice).await.map_err(failed)?;
    eprintln!("The members have their orders. They go on even if you interrupt this command.");
    for Silent { url, reason } in &ordered.unable {
        let line = format!("The member at {url} has not taken its order: {reason}");
        eprintln!("{}", printable(&line));
    }
    let left = wait_for(&members, &ordered).await;
    let name = printable(&ordered.chosen.name);
    if !left.is_empty() && !members.has_leader(&ordered).await {
        return Err(failed(format!("{name} has lost its quorum, so run this command again")));
    }
    print(format!("The cluster serves with the history of {name}.\n").as_bytes())?;
    if !left.is_empty() || !ordered.unable.is_empty() {
        print(b"Some members do not serve yet. Remove the cause, and run this command again.\n")?;
    }
    Ok(0)
}

async fn cancel(members: &Members, survey: &Survey) -> Outcome<u8> {
    let ordered = members.cancel(survey).await.map_err(failed)?;
    let left = wait_for(members, &ordered).await;
    if !left.is_empty() {
        let names = Vec::from_iter(left.iter().map(|it| it.name.as_str())).join(", ");
        return Err(failed(format!(
            "the recovery is cancelled, but these members have not continued: {names}. If that \
             lasts, run this command without --cancel"
        )));
    }
    print(b"The recovery is cancelled, and the members continue as before.\n")?;
    Ok(0)
}

/// A misspelt name must not let the recovery take the member that the operator wants to spare.
fn check_without(choice: &Choice, survey: &Survey) -> Outcome<()> {
    for label in &choice.without {
        let responds = survey.reports.iter().any(|it| it.is_called(label));
        let is_listed = survey.reports.iter().flat_map(|it| &it.seats).any(|it| it.name == *label);
        if !responds && !is_listed && survey.silent.iter().all(|it| it.url != *label) {
            return Err(failed(format!("--without: no member is called {label}")));
        }
    }
    Ok(())
}

/// Refuses to replace a working cluster that only a member list has led us to. A copy from a drill
/// lists the members of production, and may even have their flags.
fn check_named(plan: &Plan<'_>, urls: &[String]) -> Outcome<()> {
    let is_rival = |it: &&&Report| it.leader.is_some() && !it.has_history_of(plan.chosen);
    let rivals = Vec::from_iter(plan.followers.iter().filter(is_rival));
    let Some(Report { name, url, .. }) = rivals.first() else { return Ok(()) };
    if rivals.iter().any(|it| urls.contains(&it.url)) {
        return Ok(());
    }
    Err(failed(format!(
        "{name} serves clients with another history, and you have named no member of its cluster. \
         To replace that history, add --peer-urls={}",
        quoted(url)
    )))
}

fn is_unchanged(before: &Survey, now: &Survey) -> bool {
    let is_same = |(before, now): (&Report, &Report)| {
        let has_same_role = before.leader.is_some() == now.leader.is_some();
        before.store == now.store && before.holds == now.holds && has_same_role
    };
    before.reports.len() == now.reports.len()
        && before.reports.iter().zip(&now.reports).all(is_same)
}

/// Waits for the members, and reports each new state. Returns those that are left if the chosen
/// one is done, and none of the others has made progress for [`STUCK_TIME`].
async fn wait_for(members: &Members, ordered: &Ordered) -> Vec<Pending> {
    let runtime = &members.runtime;
    let mut shown = Vec::new();
    let mut last_progress = runtime.now();
    loop {
        runtime.sleep(PAUSE).await;
        let left = members.pending(ordered).await;
        for Pending { name, state, .. } in left.iter().filter(|it| !shown.contains(*it)) {
            eprintln!("{} {}", printable(name), printable(state));
        }
        if left.iter().any(|it| !it.is_stuck || it.name == ordered.chosen.name) {
            last_progress = runtime.now();
        }
        if left.is_empty() || runtime.now() > last_progress + STUCK_TIME {
            return left;
        }
        shown = left;
    }
}

/// Returns the peer URLs to ask, and the means to call them. Flags override the configuration file.
fn connect(runtime: &Runtime, matches: &ArgMatches) -> Outcome<(Vec<String>, Members)> {
    let mut urls = Vec::from_iter(matches.get_many("peer-urls").unwrap_or_default().cloned());
    let mut authority = None;
    let mut certificate = None;
    if let Some(path) = matches.get_one::<String>("config-file") {
        let config = restore::parse([format!("--config-file={path}")])?;
        urls.extend(config.initial_cluster.iter().flat_map(|(_, urls)| texts(urls)));
        urls.extend(texts(&config.initial_advertise_peer_urls));
        let tls = config.peer_tls;
        authority = tls.trusted_ca_file;
        certificate = tls.dial_cert_and_key_files.or(tls.cert_file.zip(tls.key_file));
    }
    if urls.is_empty() {
        return Err(Failure::bad_args(
            "give --config-file or --peer-urls. The log of a waiting member has the whole command",
        ));
    }
    let file = |flag| matches.get_one::<String>(flag).map(PathBuf::from);
    let certificate = match (file("peer-cert-file"), file("peer-key-file")) {
        (None, None) => certificate,
        (Some(certificate), Some(key)) => Some((certificate, key)),
        _ => return Err(Failure::bad_args("--peer-cert-file and --peer-key-file go together")),
    };
    let trusted_ca_file = file("peer-trusted-ca-file").or(authority);
    let uses_tls = urls.iter().any(|url| url.starts_with("https:"));
    if uses_tls && trusted_ca_file.is_none() && matches.contains_id("cacert") {
        return Err(Failure::bad_args(
            "--cacert does not verify peer ports. Give --peer-trusted-ca-file instead",
        ));
    }
    let options = ClientTlsOptions {
        // Members with --peer-auto-tls have no authority, and do not verify each other either.
        insecure_skip_verify: trusted_ca_file.is_none(),
        trusted_ca_file,
        cert_and_key_files: certificate,
        ..ClientTlsOptions::default()
    };
    let tls = ClientTls::load(options, Platform::of(runtime)).map_err(failed)?;
    Ok((urls, Members { runtime: runtime.clone(), tls: Some(Arc::new(tls)) }))
}

/// Shows the members side by side. Members with the same letter have the same history.
fn overview(survey: &Survey, now: Duration) -> String {
    let header =
        ["MEMBER", "PEER URL", "CLUSTER", "HISTORY", "REVISION", "KEYS", "LAST WRITE", "STATE"];
    let unknown = || "-".to_owned();
    let age = |time| now.saturating_sub(Duration::from_secs(time)).as_secs_f64().max(1.0);
    let ago = |time| format!("{} ago", units::time(age(time).round()));
    let mut histories = Vec::new();
    let mut rows = Vec::new();
    for report in &survey.reports {
        let mut row = vec![report.name.clone(), report.url.clone()];
        row.push(if report.cluster.0 == 0 { unknown() } else { format!("{:x}", report.cluster.0) });
        // An empty log agrees with all histories, so it would give them the same letter.
        if report.history.as_ref().is_some_and(|it| it.last.0 > 0) {
            row.push(letter_of(report, &mut histories).into());
            row.push(report.revision.0.to_string());
        } else {
            row.extend([unknown(), unknown()]);
        }
        row.push(report.keys.map_or_else(unknown, |keys| keys.to_string()));
        row.push(report.last_write_time.map_or_else(unknown, ago));
        let damage = if report.is_damaged { "; its store is damaged" } else { "" };
        row.push(format!("{}{damage}", state(report)));
        rows.push(row);
    }

    let mut text = table(&header, &rows);
    for Silent { url, reason } in &survey.silent {
        text += &format!("No response from {}: {}\n", printable(url), printable(reason));
    }
    for url in unasked_conflicts(survey) {
        let url = printable(url);
        text += &format!(
            "A member sees another history at {url}. If that is a copy or a leftover, stop it. To \
             choose between the two, add it to --peer-urls.\n"
        );
    }
    text + "\n"
}

fn unasked_conflicts(survey: &Survey) -> BTreeSet<&String> {
    let has_responded =
        |url: &String| survey.reports.iter().any(|it| it.url == *url || it.peer_urls.contains(url));
    let urls = survey.reports.iter().map(|it| &it.conflict);
    urls.filter(|&url| !url.is_empty() && !has_responded(url)).collect()
}

/// Returns the letter of a member's history. `histories` has one member for each letter so far.
fn letter_of<'a>(report: &'a Report, histories: &mut Vec<&'a Report>) -> char {
    let known = histories.iter().position(|other| other.has_history_of(report));
    let number = known.unwrap_or(histories.len());
    if known.is_none() {
        histories.push(report);
    }
    ('A'..).nth(number).unwrap_or('?')
}

fn state(report: &Report) -> &'static str {
    match report.holds {
        _ if report.leads() => "leads",
        _ if report.order.is_some() => "has an order of a recovery",
        _ if report.leader.is_some() => "has a leader",
        Holds::Unknown => "is starting",
        Holds::Nothing | Holds::Lost => "has no data",
        Holds::Absent => "has no data; its volume seems to be missing",
        Holds::Everything => "has no leader",
        Holds::Log => "has only its log",
        Holds::OldCopy => "has intact files, but must not vote with them",
        Holds::Fragments => "has a damaged log",
        Holds::Fork => "has stopped because of two histories",
    }
}

fn names(members: &[&Report]) -> String {
    Vec::from_iter(members.iter().map(|it| it.name.as_str())).join(", ")
}

/// Says what the plan does, and what may be lost by it.
fn proposal(plan: &Plan<'_>, survey: &Survey) -> String {
    let Report { name, revision, .. } = plan.chosen;
    let mut lines = Vec::new();
    if plan.is_empty {
        lines.push(format!("{name} creates an empty cluster."));
    } else if plan.restarts {
        lines.push(format!(
            "{name} goes on from revision {}. The revision then jumps, so that watchers reload.",
            revision.0
        ));
    } else {
        lines.push(format!("The cluster of {name} goes on serving."));
    }

    let followers = || plan.followers.iter().copied();
    let others = Vec::from_iter(followers().filter(|it| it.process != plan.chosen.process));
    if !others.is_empty() {
        lines.push(format!("These members rejoin it under new IDs: {}.", names(&others)));
    }

    let is_unlisted =
        |it: &&&Report| !plan.is_empty && plan.chosen.seat_at(&it.peer_urls).is_none();
    for Report { name: other, url, .. } in others.iter().filter(is_unlisted) {
        lines.push(format!(
            "{other} is not a member of that cluster, and is added. To prevent that, use \
             --without={}.",
            quoted(url)
        ));
    }

    lines.extend(plan.losers.iter().map(|it| loss(it, plan)));
    let unread = names(&Vec::from_iter(followers().filter(|it| !it.holds.is_whole())));
    if plan.restarts && !unread.is_empty() {
        lines.push(format!("LOST: any writes that were only in the missing data of {unread}."));
    }

    for outsider in &plan.outsiders {
        let Report { name, url, .. } = outsider;
        lines.push(format!("{name} at {url} belongs to another cluster, and is not touched."));
    }
    for Report { url, .. } in &plan.absent {
        lines.push(format!("The member at {url} is left out, and is not touched."));
    }

    lines.extend(warnings(plan, survey));
    lines.iter().map(|line| printable(line) + "\n").collect()
}

/// Names what the operator may not expect of the plan.
fn warnings(plan: &Plan<'_>, survey: &Survey) -> Vec<String> {
    let name = &plan.chosen.name;
    let mut lines = Vec::new();
    let serving = Vec::from_iter(plan.followers.iter().copied().filter(|it| it.leader.is_some()));
    if !serving.is_empty() {
        let serving = names(&serving);
        lines.push(format!("WARNING: These members serve clients now, and stop: {serving}."));
    }
    if plan.chosen.is_damaged && plan.restarts {
        lines.push(format!("WARNING: The store of {name} is damaged, so some keys are lost."));
    }
    for absent in plan.followers.iter().filter(|it| it.holds == Holds::Absent) {
        lines.push(format!("WARNING: {} then keeps its data in {}.", absent.name, absent.place));
    }
    if plan.restarts && !(survey.silent.is_empty() && plan.absent.is_empty()) {
        lines.push(
            "WARNING: Make sure that the members without a response are down. Writes that only \
             they have are lost, and if they have a quorum, there will be two clusters."
                .to_owned(),
        );
    }
    lines
}

/// Says which writes of `loser` the plan gives up.
fn loss(loser: &Report, plan: &Plan<'_>) -> String {
    let name = &loser.name;
    let writes = match loser.count_writes_beyond(plan.chosen) {
        Some(1) => format!("the write that only {name} has"),
        Some(count) => format!("the {count} writes that only {name} has"),
        None if loser.has_writes_beyond(plan.chosen) => format!("the writes that only {name} has"),
        None => format!("any writes at the end of the log of {name}"),
    };
    let mut text = format!("LOST: {writes}. Its files stay in its folder `quarantine`.");
    // Without a restart, the revision does not jump.
    if !plan.restarts {
        text += &format!(" Restart the clients that have cached data from {name}.");
    }
    text
}
