//! The commands of `archive`. The crate `mainstay-archive` does the work.

mod care;
mod restore;
mod run;
mod status;

use clap::{Arg, ArgMatches, Command};

pub use self::run::init;
use mainstay_shell::Shell;
use mainstay_shell::cli::{Args, group, text};
use mainstay_shell::failure::Outcome;

pub fn definition() -> Command {
    let commands = care::definitions().into_iter().chain(run::definitions());
    let mut commands: Vec<_> =
        commands.chain([restore::definition(), status::definition()]).collect();
    commands.sort_by(|a, b| a.get_name().cmp(b.get_name()));
    group("archive", "Continuous backup in an object store, for point-in-time recovery")
        .subcommands(commands)
}

pub async fn dispatch(shell: &Shell, name: &str, matches: &ArgMatches) -> Outcome<u8> {
    match name {
        "acknowledge" => care::acknowledge(shell, matches).await?,
        "expire" => care::expire(shell, matches).await?,
        "init" => init(shell, matches.string("to")).await?,
        "keygen" => care::keygen(matches)?,
        "restore" => restore::restore(shell, matches).await?,
        "run" => run::run(shell, matches).await?,
        "status" => return status::status(shell, matches).await,
        "verify" => return care::verify(shell, matches).await,
        _ => unreachable!("the parser knows only these commands"),
    }
    Ok(0)
}

/// Returns a sentence for the user about whether the restored keys were checked against a hash from
/// the cluster. `checked_revision` is the revision of that hash, or `None` if there was no check.
fn hash_sentence(checked_revision: Option<i64>) -> String {
    checked_revision.map_or(
        "The keys were not compared with a hash that the cluster has reported.".to_owned(),
        |revision| {
            format!(
                "The keys match the hash that the cluster has reported for revision {revision}."
            )
        },
    )
}

fn url(name: &'static str) -> Arg {
    text(
        name,
        "the archive: s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH or file:///PATH",
    )
    .value_name("URL")
}

/// Defines a duration flag that, unlike Go's syntax, also accepts days, as in `30d`.
fn period(name: &'static str, help: &'static str) -> Arg {
    let read = |text: &str| match humantime::parse_duration(text) {
        Ok(period) if (10..1 << 42).contains(&period.as_millis()) => Ok(period),
        Ok(_) => Err("it must be between 10ms and 100 years".to_owned()),
        Err(error) => Err(error.to_string()),
    };
    text(name, help).value_parser(read).value_name("duration")
}

struct Metric {
    /// The name after `mainstay_archive_`.
    name: &'static str,
    help: &'static str,
    value: u64,
}

/// Renders metrics in the Prometheus text format.
fn prometheus(url: &str, metrics: &[Metric]) -> String {
    let url =
        url.trim_end_matches('/').replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    let lines = metrics.iter().map(|Metric { name, help, value }| {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        let name = format!("mainstay_archive_{name}");
        format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name}{{archive=\"{url}\"}} {value}\n")
    });
    lines.collect()
}
