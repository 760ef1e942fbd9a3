//! `archive init` begins an archive, and `archive run` follows a cluster until a signal comes.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use clap::{ArgMatches, Command};
use mainstay_archive::Archive;
use mainstay_archive::archiver::{Archiver, Metrics, Options};
use mainstay_net as net;
use mainstay_runtime::Address;
use mainstay_shell::cli::{Args, command, integer, switch, text};
use mainstay_shell::failure::{Failure, Outcome, failed};
use mainstay_shell::silence::Silence;
use mainstay_shell::{Shell, print};
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use super::{Metric, period, prometheus, url};
use crate::{archives, buckets};

pub(super) fn definitions() -> [Command; 2] {
    let run = command(
        "run",
        "Follows the cluster and writes its archive; if several run, one writes and the others \
         stand by",
    )
    .arg(url("to"))
    .arg(period("keep", "also do the work of `archive expire`, which needs the right to delete"))
    .arg(
        period(
            "interval",
            "the time between two segments; a disaster loses this much, and one upload",
        )
        .default_value("800ms"),
    )
    .arg(period("base-interval", "the longest time between two whole backups").default_value("6h"))
    .arg(
        integer(
            "base-bytes",
            "changes of this size cause a base, if they also exceed the last one",
        )
        .default_value("268435456"),
    )
    .arg(period("verify-interval", "the time between two test restores").default_value("1h"))
    .arg(switch(
        "no-init",
        "fail if there is no archive, so that an emptied bucket cannot go unnoticed",
    ))
    .arg(switch("new-base", "make a base at the start, for example after damage to the archive"))
    .arg(text("listen-metrics", "the address for /metrics, such as 127.0.0.1:2382"));
    [
        command(
            "init",
            "Begins an archive of the cluster, and tests the bucket; an existing one stays",
        )
        .arg(url("to")),
        run,
    ]
}

/// Validates the settings and creates an archiver. A misconfiguration must fail here, because a
/// running archiver would retry it forever.
async fn prepare(shell: &Shell, url: &str, options: Options) -> Outcome<Archiver> {
    let keys = archives::keys(shell, url)?;
    let scratch = archives::scratch();
    let bucket = buckets::open(&shell.runtime, url, options.may_init)?;
    Archive::open(bucket.clone(), keys.clone()).await.map_err(failed)?;
    scratch().map_err(|error| failed(mainstay_archive::Error::Local(error)))?;
    let client = shell.client()?;
    // Listing the users requires the role root, so this tests the archiver's permissions.
    let users = client.user_list(Default::default(), Some(shell.globals.dial_timeout)).await;
    if let Some(denied) = users.err().map(Silence::from).filter(|it| it.is_denied) {
        return Err(failed(format!(
            "the archiver needs a user with the role root: {}",
            denied.reason
        )));
    }
    Ok(Archiver::new(client, bucket, keys, scratch, options))
}

/// Runs `archive init`: creates the archive unless it exists, and checks that it belongs to this
/// cluster.
pub async fn init(shell: &Shell, url: &str) -> Outcome {
    let archiver = prepare(shell, url, Options { may_init: true, ..Options::default() }).await?;
    let own = archiver.init().await.map_err(failed)?.cluster_id().unwrap_or(0);
    let found = archives::present(shell, &shell.client()?, "health".into()).await?.cluster_id;
    if found != own {
        return Err(failed(format!(
            "{url} is the archive of cluster {own:x}, and this is cluster {found:x}: choose \
             another URL"
        )));
    }
    print(format!("{url} is the archive of cluster {own:x}. `archive run` fills it.\n").as_bytes())
}

pub(super) async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let period = |name| matches.get_one::<Duration>(name).copied();
    let options = Options {
        interval: period("interval").expect("it has a default"),
        base_interval: period("base-interval").expect("it has a default"),
        base_bytes: matches
            .number("base-bytes")
            .try_into()
            .map_err(|_| Failure::bad_args("--base-bytes must not be negative"))?,
        new_base: matches.flag("new-base"),
        keep: period("keep"),
        verify_interval: period("verify-interval").expect("it has a default"),
        may_init: !matches.flag("no-init"),
    };
    let url = matches.string("to");
    let interval = options.interval;
    let archiver = prepare(shell, url, options).await?;
    let _serving = match matches.string("listen-metrics") {
        "" => None,
        address => {
            Some(serve_metrics(shell, address, url.to_owned(), interval, archiver.metrics()).await?)
        }
    };
    let _last_lines = log_to_stderr();

    let signal = shell.signal()?;
    archiver
        .run(pin!(async {
            signal.await;
        }))
        .await
        .map_err(failed)
}

/// Installs the logger. Dropping the result flushes the last lines.
fn log_to_stderr() -> tracing_appender::non_blocking::WorkerGuard {
    let (lines, guard) = tracing_appender::non_blocking(std::io::stderr());
    let log =
        tracing_subscriber::fmt::layer().with_writer(lines).with_ansi(false).with_target(false);
    let targets = Targets::new()
        .with_target("mainstay_archive", Level::INFO)
        .with_target("mainstay_tls", Level::INFO);
    tracing_subscriber::registry().with(log).with(targets).init();
    guard
}

/// Starts an HTTP server for the archiver's `/metrics` at `address`. `url` is the archive's URL,
/// which becomes a label of each metric.
async fn serve_metrics(
    shell: &Shell,
    address: &str,
    url: String,
    interval: Duration,
    metrics: Arc<Metrics>,
) -> Outcome<net::Serving> {
    let address = match address.parse() {
        Ok(Address::Tcp { host, port }) if host.is_empty() => Address::tcp("0.0.0.0", port),
        parsed => parsed.map_err(|_| Failure::bad_args("--listen-metrics must be host:port"))?,
    };
    let listener = shell
        .runtime
        .listen(&address)
        .await
        .map_err(|error| failed(format!("{address}: {error}")))?;
    let page = move || std::future::ready(metrics_page(&url, interval, &metrics));
    let options = net::Options::new(net::Endpoint::Metrics, net::Security::Plain);
    let routes = axum::Router::new().route("/metrics", axum::routing::get(page));
    Ok(net::serve(&shell.runtime, listener, options, routes))
}

fn metrics_page(url: &str, interval: Duration, metrics: &Metrics) -> String {
    let mut all = Vec::new();
    let mut add = |name, help, value| all.push(Metric { name, help, value });
    add("interval_seconds", "The time between two segments.", interval.as_secs());
    add("is_writer", "1 while this archiver writes.", metrics.is_writer.get());
    add(
        "restorable_timestamp_seconds",
        "The latest restore point that this archiver has written.",
        metrics.restorable.get(),
    );
    add("base_timestamp_seconds", "The time of the newest base.", metrics.last_base.get());
    add("base_overdue", "1 while the next base is late.", metrics.is_base_overdue.get());
    add(
        "verified_timestamp_seconds",
        "The time of the last successful test restore.",
        metrics.verified.get(),
    );
    add("status", "0 if all is well, 1 with warnings, 2 with errors.", metrics.status.get());
    add("revision", "The last revision in the archive.", metrics.revision.get());
    add(
        "cluster_revision",
        "The last known revision of the cluster.",
        metrics.cluster_revision.get(),
    );
    add("stored_bytes_total", "Bytes that this archiver has stored.", metrics.stored_bytes.get());
    add("failures_total", "Failed attempts.", metrics.failures.get());
    prometheus(url, &all)
}
