//! `archive run`, `archive restore` and `archive status`. The crate `mainstay-archive` does the work.

mod restore;
mod run;
mod status;

use clap::{Arg, Command};

pub(super) use self::restore::restore;
pub(super) use self::run::run;
pub(super) use self::status::status;
use crate::ctl::cli::{group, text};

pub(super) fn definition() -> Command {
    group("archive", "Continuous backup in an object store, for point-in-time recovery")
        .subcommands([restore::definition(), run::definition(), status::definition()])
}

fn url(name: &'static str) -> Arg {
    text(
        name,
        "the archive: s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH or file:///PATH",
    )
    .value_name("URL")
}

/// Makes a flag for a duration that may have days.
fn period(name: &'static str, help: &'static str) -> Arg {
    let read = |text: &str| match humantime::parse_duration(text) {
        Ok(period) if (10..1 << 42).contains(&period.as_millis()) => Ok(period),
        Ok(_) => Err("it must be between 10ms and 100 years".to_owned()),
        Err(error) => Err(error.to_string()),
    };
    text(name, help).value_parser(read).value_name("duration")
}

/// Writes metrics in the text format of Prometheus. Each has the end of its name, its help text and its value.
fn prometheus(metrics: &[(&str, &str, u64)]) -> String {
    let lines = metrics.iter().map(|(name, help, value)| {
        let (kind, name) = (
            if name.ends_with("_total") { "counter" } else { "gauge" },
            format!("mainstay_archive_{name}"),
        );
        format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n")
    });
    lines.collect()
}
