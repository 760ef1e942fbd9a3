//! Summarises the outcomes of clusters in tables.
//!
//! - An *episode* covers injecting a fault for a few seconds, healing it, and the recovery.
//! - *Errors* include intended rejections, and requests from clients pinned to a faulty member.
//! - A *pause* is an interval in which no member acknowledged any write.

use std::collections::{BTreeMap, BTreeSet};

use clap::ValueEnum;

use super::fault::Fault;
use super::outcome::{Episode, Outcome};
use super::store::Store;

/// Returns a one-line summary of the Mainstay clusters.
pub(crate) fn summary(outcomes: &[Outcome]) -> String {
    let ours = || outcomes.iter().filter(|outcome| outcome.store == Store::Mainstay);
    let episodes = || ours().flat_map(|outcome| &outcome.episodes);
    format!(
        "Mainstay had {} violations in {} episodes with {} operations",
        ours().map(|outcome| outcome.findings.len()).sum::<usize>(),
        episodes().count(),
        episodes().map(|episode| episode.operations).sum::<usize>()
    )
}

/// Returns all tables that have rows.
pub(crate) fn tables(outcomes: &[Outcome]) -> String {
    let mut servers: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for outcome in outcomes.iter().filter(|outcome| outcome.mutant.is_none()) {
        servers.entry((outcome.store, &outcome.server)).or_default().push(outcome);
    }
    let totals = "server | members | seeds | kinds of faults | episodes | minutes | operations | \
                  errors | watch events | longest pause | violations | failed checks | undecided";
    // Pauses depend on the load of the machine, so only servers of the same run can be compared.
    let of_etcd =
        |run: &Outcome| outcomes.iter().any(|it| it.store == Store::Etcd && it.seed == run.seed);
    let all: Vec<_> = servers.values().cloned().collect();
    let mut beside_etcd = all.clone();
    beside_etcd.iter_mut().for_each(|clusters| clusters.retain(|cluster| of_etcd(cluster)));
    // If every run included etcd, this table would duplicate "All pauses".
    beside_etcd.retain(|clusters| !clusters.is_empty() && !outcomes.iter().all(of_etcd));
    [
        table("Servers", totals, servers.values().map(|clusters| total_row(clusters))),
        pause_table("Pauses beside etcd in the same run", &beside_etcd),
        pause_table("All pauses", &all),
        table(
            "Mutants",
            "mutant | what is wrong | faults | minutes run | first evidence at minute | failed \
             checks",
            outcomes.iter().filter_map(mutant_row),
        ),
    ]
    .concat()
}

fn table(title: &str, head: &str, rows: impl Iterator<Item = Vec<String>>) -> String {
    let rows: Vec<_> = rows.map(|row| format!("| {} |\n", row.join(" | "))).collect();
    if rows.is_empty() {
        return String::new();
    }
    let rule = "---|".repeat(head.split('|').count());
    format!("## {title}\n\n| {head} |\n|{rule}\n{}\n", rows.concat())
}

fn total_row(clusters: &[&Outcome]) -> Vec<String> {
    let episodes = || clusters.iter().flat_map(|cluster| &cluster.episodes);
    let sum = |count: fn(&Outcome) -> usize| clusters.iter().copied().map(count).sum::<usize>();
    let kinds: BTreeSet<_> =
        episodes().map(|it| it.fault).filter(|it| *it != Fault::None).collect();
    vec![
        clusters[0].server.clone(),
        distinct(clusters.iter().map(|cluster| cluster.size)),
        distinct(clusters.iter().map(|cluster| cluster.seed)),
        kinds.len().to_string(),
        episodes().count().to_string(),
        minutes(episodes()),
        episodes().map(|episode| episode.operations).sum::<usize>().to_string(),
        episodes().map(|episode| episode.errors).sum::<usize>().to_string(),
        sum(|cluster| cluster.events).to_string(),
        format!("{:.1} s", episodes().map(|it| it.pause).max().unwrap_or_default().as_secs_f64()),
        sum(|cluster| cluster.findings.len()).to_string(),
        distinct(clusters.iter().flat_map(|it| &it.findings).map(|finding| &finding.check)),
        sum(|cluster| cluster.undecided).to_string(),
    ]
}

fn pause_table(title: &str, servers: &[Vec<&Outcome>]) -> String {
    let names: Vec<_> = servers.iter().map(|clusters| clusters[0].server.as_str()).collect();
    let rows = Fault::value_variants().iter().filter_map(|fault| {
        let cells: Vec<_> = servers.iter().map(|clusters| pauses(clusters, *fault)).collect();
        let happened = cells.iter().any(Option::is_some);
        let cells = cells.into_iter().map(|cell| cell.unwrap_or_else(|| "–".to_owned()));
        happened
            .then(|| [fault.to_string(), fault.description()].into_iter().chain(cells).collect())
    });
    let head = format!("fault | what happens | {}", names.join(" | "));
    table(&format!("{title}, in seconds: longest / median (episodes)"), &head, rows)
}

fn pauses(clusters: &[&Outcome], fault: Fault) -> Option<String> {
    let episodes = clusters.iter().flat_map(|it| &it.episodes).filter(|it| it.fault == fault);
    let mut pauses: Vec<_> = episodes.map(|episode| episode.pause.as_secs_f64()).collect();
    pauses.sort_by(f64::total_cmp);
    let longest = pauses.last()?;
    let count = pauses.len();
    let median = pauses[(count - 1) / 2].midpoint(pauses[count / 2]);
    Some(format!("{longest:.1} / {median:.1} ({count})"))
}

fn mutant_row(outcome: &Outcome) -> Option<Vec<String>> {
    let id = outcome.mutant.as_ref()?;
    let mutant = mutants::load().unwrap_or_default().into_iter().find(|mutant| mutant.id == *id);
    let first = outcome.findings.first().map(|finding| finding.time.as_secs_f64() / 60.0);
    Some(vec![
        id.clone(),
        mutant.map(|mutant| mutant.description).unwrap_or_default(),
        distinct(outcome.episodes.iter().map(|episode| episode.fault)),
        minutes(outcome.episodes.iter()),
        first.map_or("not found".to_owned(), |minute| format!("{minute:.2}")),
        distinct(outcome.findings.iter().map(|finding| &finding.check)),
    ])
}

fn minutes<'a>(episodes: impl Iterator<Item = &'a Episode>) -> String {
    let seconds: f64 = episodes.map(|it| (it.time.end - it.time.start).as_secs_f64()).sum();
    format!("{:.1}", seconds / 60.0)
}

/// Lists the different values in order.
fn distinct<T: Ord + ToString>(values: impl Iterator<Item = T>) -> String {
    let texts: Vec<_> = values.collect::<BTreeSet<_>>().iter().map(T::to_string).collect();
    if texts.is_empty() { "–".to_owned() } else { texts.join(", ") }
}
