//! `recover`: ends a loss of quorum, a conflict of histories, or any other wait of a member.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{ArgMatches, Command};
use mainstay_client::recover::{Members, Pending, Silent, Survey};
use mainstay_config::texts;
use mainstay_identity::{Holds, Plan, Report, plan};
use mainstay_net::tls::{ClientTls, ClientTlsOptions, Platform};
use mainstay_runtime::Runtime;

use crate::ctl::cli::{Args, command, list, switch, text};
use crate::ctl::failure::{Failure, Outcome, failed};
use crate::ctl::text::table;
use crate::ctl::{print, prompt, restore};

pub(super) fn definition() -> Command {
    command("recover", "Ends a loss of quorum or a conflict of histories, and shows what is lost")
        .arg(text("config-file", "a member's configuration, for the peer URLs and certificates"))
        .arg(list("peer-urls", "the peer URLs of some members; those that they list are asked too"))
        .arg(text("peer-trusted-ca-file", "the authority of the members' peer certificates"))
        .arg(text("peer-cert-file", "a certificate that the members accept from their peers"))
        .arg(text("peer-key-file", "the key of that certificate"))
        .arg(text("keep", "go on with the history of this member, given by its name or peer URL"))
        .arg(switch("empty", "begin without any data, if no member has a readable store"))
        .arg(switch("dry-run", "only show the members and the proposal"))
        .arg(switch("yes", "do not ask"))
}

pub(super) async fn run(runtime: &Runtime, matches: &ArgMatches) -> Outcome<u8> {
    let (urls, members) = connect(runtime, matches)?;
    let survey = members.survey(&urls).await;
    print(overview(&survey).as_bytes())?;
    let keep = matches.get_one::<String>("keep").map(String::as_str);
    let plan = plan(&survey.reports, keep, matches.flag("empty")).map_err(failed)?;
    print(proposal(&plan, &survey).as_bytes())?;
    if matches.flag("dry-run") {
        return Ok(0);
    }
    if !matches.flag("yes") {
        prompt::confirm("Go on?")?;
        // Members may have returned while the operator was reading, and acknowledged writes.
        let state = |survey: &Survey| {
            Vec::from_iter(
                survey.reports.iter().map(|it| (it.store, it.holds, it.leader.is_some())),
            )
        };
        if state(&members.survey(&urls).await) != state(&survey) {
            return Err(failed("the members have changed meanwhile, so run this command again"));
        }
    }

    let chosen = members.order(&plan).await.map_err(failed)?;
    eprintln!("The members have their orders. They go on even if you interrupt this command.");
    wait_until_serving(runtime, &members, &plan, &chosen).await;
    print(format!("The cluster serves with the history of {}.\n", chosen.name).as_bytes())?;
    Ok(0)
}

/// Waits until all members of `plan` serve with `chosen`, and reports each new state meanwhile.
async fn wait_until_serving(
    runtime: &Runtime,
    members: &Members,
    plan: &Plan<'_>,
    chosen: &Report,
) {
    let mut shown = Vec::new();
    loop {
        runtime.sleep(Duration::from_millis(500)).await;
        let pending = members.pending(plan, chosen).await;
        if pending.is_empty() {
            return;
        }
        for Pending { name, state } in pending.iter().filter(|it| !shown.contains(*it)) {
            eprintln!("{name} {state}");
        }
        shown = pending;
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
fn overview(survey: &Survey) -> String {
    let header = ["MEMBER", "PEER URL", "HISTORY", "REVISION", "TERM", "LAST ENTRY", "STATE"];
    let mut histories = Vec::new();
    let mut rows = Vec::new();
    for report in &survey.reports {
        let mut row = vec![report.name.clone(), report.url.clone()];
        match &report.history {
            // An empty log agrees with all histories, so it would give them the same letter.
            Some(history) if history.last.0 > 0 => {
                let last = history.position(history.last);
                row.push(letter_of(report, &mut histories).into());
                row.push(report.revision.0.to_string());
                row.push(last.term.0.to_string());
                row.push(last.index.0.to_string());
            }
            _ => row.extend(["-"; 4].map(String::from)),
        }
        row.push(state(report).to_owned());
        rows.push(row);
    }

    let mut text = table(&header, &rows);
    for Silent { url, reason } in &survey.silent {
        text += &format!("No response from {url}: {reason}\n");
    }
    text + "\n"
}

/// Returns the letter of a member's history. `histories` has one member for each letter so far.
fn letter_of<'a>(report: &'a Report, histories: &mut Vec<&'a Report>) -> char {
    let known = histories.iter().position(|other| !other.has_forked_from(report));
    let number = known.unwrap_or(histories.len());
    if known.is_none() {
        histories.push(report);
    }
    ('A'..).nth(number).unwrap_or('?')
}

fn state(report: &Report) -> &'static str {
    match report.holds {
        _ if report.leads() => "leads",
        _ if report.leader.is_some() => "has a leader",
        Holds::Unknown => "is starting",
        Holds::Nothing | Holds::Lost => "has no data",
        Holds::Absent => "has no data; its volume seems to be missing",
        Holds::Everything => "has no leader",
        Holds::Log => "has a damaged store",
        Holds::OldCopy => "has an old copy of its data",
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

    for loser in &plan.losers {
        lines.push(format!(
            "LOST: the writes that only {} has. Its files stay in its folder `quarantine`.",
            loser.name
        ));
    }
    let unread = names(&Vec::from_iter(followers().filter(|it| !it.holds.is_whole())));
    if plan.restarts && !unread.is_empty() {
        lines.push(format!("LOST: any writes that were only in the missing data of {unread}."));
    }

    for absent in others.iter().filter(|it| it.holds == Holds::Absent) {
        lines.push(format!("WARNING: {} then keeps its data in {}.", absent.name, absent.place));
    }
    if plan.restarts && !survey.silent.is_empty() {
        lines.push(
            "WARNING: Make sure that the members without a response are down. Writes that only \
             they have are lost, and if they have a quorum, there will be two clusters."
                .to_owned(),
        );
    }
    lines.join("\n") + "\n"
}
