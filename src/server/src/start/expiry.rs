//! Reports this member's certificates in the log and the metrics if they are unreadable or about to
//! expire.
//!
//! Open connections outlive their certificates. Without this check, such a member would seem well
//! until the next handshake.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mainstay_config::Config;
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::Periodic;
use mainstay_metrics::Metrics;
use mainstay_runtime::{Executor, LogLimit, Runtime, timestamp};
use mainstay_tls::{Platform, ServerTls, Validity};
use tracing::warn;

use super::Certificates;
use super::shared_settings::{self, HashedLists};

/// The time between two reads of the files.
const INTERVAL: Duration = Duration::from_secs(5);

/// How often the log repeats a warning about a certificate. Warnings start weeks before it expires.
const REPEAT_INTERVAL: Duration = Duration::from_secs(3600);

enum Source {
    /// A certificate and its key. Each handshake reads these files again.
    Files(PathBuf, PathBuf),
    /// The CA file of a listener. The check also reloads it, so a broken file is reported without a
    /// handshake.
    Cas(Arc<ServerTls>),
}

/// Starts the task that checks the certificates, if the member has any. It also keeps the settings
/// that come from files up to date, for the comparison with the peers.
pub(super) fn monitor(config: &Config, tls: &Certificates, local: &LocalMember) {
    let sides = [
        (&tls.client, "cert-file", "trusted-ca-file"),
        (&tls.peer, "peer-cert-file", "peer-trusted-ca-file"),
    ];
    let mut sources = Vec::new();
    for (tls, cert_flag, ca_flag) in sides {
        let Some(tls) = tls else { continue };
        let cert = tls.cert_file();
        let key = tls.key_file();
        sources.push((cert_flag, Source::Files(cert.into(), key.into())));
        sources.extend(tls.ca_validity().map(|_| (ca_flag, Source::Cas(tls.clone()))));
    }
    if let Some((cert, key)) = config.peer_tls.dial_cert_and_key_files.clone() {
        sources.push(("peer-client-cert-file", Source::Files(cert, key)));
    }
    if sources.is_empty() {
        shared_settings::read_files(local.agreement(), tls, &mut HashedLists::default());
        return;
    }
    let runtime = local.runtime();
    let mut member = Periodic::new(local);
    let checked = sources.into_iter().map(|(flag, source)| Checked {
        flag,
        source,
        warnings: LogLimit::new(runtime, REPEAT_INTERVAL),
    });
    let checked: Arc<[Checked]> = checked.collect();
    let worker = runtime.worker("certificates");
    let metrics = local.metrics().clone();
    let agreement = local.agreement().clone();
    let tls = tls.clone();
    drop(runtime.spawn(Executor::Serve, "certificates", async move {
        let mut lists = HashedLists::default();
        loop {
            let checked = checked.clone();
            let runtime = member.runtime().clone();
            let metrics = metrics.clone();
            worker.ask(move || checked.iter().for_each(|it| it.check(&runtime, &metrics))).await;
            let agreement = agreement.clone();
            let tls = tls.clone();
            let read = worker.ask(move || {
                shared_settings::read_files(&agreement, &tls, &mut lists);
                lists
            });
            lists = read.await.unwrap_or_default();
            if member.after(INTERVAL).await.is_none() {
                return;
            }
        }
    }));
}

/// The monitored certificates of one flag, such as `--cert-file`.
struct Checked {
    flag: &'static str,
    source: Source,
    warnings: LogLimit,
}

impl Checked {
    /// Rereads the certificates, and exports their validity period as metrics. Warns if they are
    /// unreadable, not valid now, or about to expire.
    fn check(&self, runtime: &Runtime, metrics: &Metrics) {
        let read = match &self.source {
            Source::Files(cert, key) => Validity::of_pair(&Platform::of(runtime), cert, key),
            Source::Cas(tls) => Ok(tls.ca_validity().unwrap_or_default()),
        };
        let Validity { not_before, not_after } = read.as_ref().copied().unwrap_or_default();
        let gauges = metrics.certificates.of(self.flag);
        gauges.not_before.set_seconds(not_before);
        gauges.not_after.set_seconds(not_after);
        let now = runtime.wall();
        let reason = match read {
            Err(error) => format!("new connections fail: {error}"),
            Ok(_) if now > not_after => format!("it expired at {}", timestamp(not_after)),
            Ok(_) if now < not_before => {
                format!("it is not valid before {}", timestamp(not_before))
            }
            Ok(validity) if validity.ends_soon(now) => {
                format!("it expires at {}", timestamp(not_after))
            }
            Ok(_) => return self.warnings.clear(),
        };
        self.warnings.log("", &reason, |since, _| {
            warn!(flag = self.flag, reason, since, "a certificate of this member needs attention");
        });
    }
}
