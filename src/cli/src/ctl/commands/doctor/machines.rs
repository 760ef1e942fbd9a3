//! The checks of what each member runs on: certificates, clock, disk, files and memory.

use std::time::Duration;

use mainstay_metrics::stats::units;
use mainstay_net::tls::Validity;
use mainstay_runtime::timestamp;

use super::Severity::{Error, Warning};
use super::{Check, Facts, Finding, Gap, Severity, runbook};
use crate::ctl::probe::Seen;
use crate::ctl::supervisor::{Action, Supervisor};

/// The largest difference between two clocks without a warning, in seconds. etcd's log has the same
/// limit.
const CLOCK_DIFFERENCE_MAX: f64 = 1.0;

/// Checks the certificates of all members and of this client. A member's certificates are known
/// from its metrics, or else from TLS handshakes (`facts.shown`).
pub(super) fn certificates(facts: &Facts, check: &mut Check) -> Result<(), Gap> {
    let listed = check.each_member(facts, |check, seen| {
        let shown = || facts.shown.iter().filter(|((name, _), _)| *name == seen.name());
        for ((name, flag), validity) in shown() {
            check.attempt(|check| {
                let hidden =
                    |reason| Gap::unknown(format!("{name} does not show its --{flag} ({reason})."));
                certificate(facts, check, Some(seen), flag, *validity.as_ref().map_err(hidden)?);
                Ok(())
            });
        }
        let scrape = Facts::scrape(seen)?;
        let [starts, ends] = ["before", "after"]
            .map(|end| scrape.by_label(&format!("mainstay_certificate_not_{end}_seconds"), "flag"));
        for ((flag, start), end) in starts.into_iter().zip(ends.into_values()) {
            let [not_before, not_after] =
                [start, end].map(|it| Duration::try_from_secs_f64(it).unwrap_or_default());
            certificate(facts, check, Some(seen), flag, Validity { not_before, not_after });
        }
        // A handshake does not reveal the trusted CAs. So if one was needed, mark that part of the
        // check as skipped.
        shown().next().map_or(Ok(()), |_| Err(Facts::unreported(seen, "the CAs that it trusts")))
    });
    for (flag, validity) in &facts.own {
        certificate(facts, check, None, flag, *validity);
    }
    listed
}

/// Adds a finding if a certificate is unreadable, not valid now, or about to expire. `owner` is
/// `None` for this client's own certificates.
fn certificate(
    facts: &Facts,
    check: &mut Check,
    owner: Option<&Seen>,
    flag: &str,
    validity: Validity,
) {
    let Validity { not_before, not_after } = validity;
    let now = facts.time;
    let date = |time| format!("{} UTC", timestamp(time)[..16].replace('T', " "));
    let state = if not_after.is_zero() {
        "cannot be read, or does not match its key".to_owned()
    } else if now < not_before {
        format!("is not valid before {}", date(not_before))
    } else if now > not_after {
        format!("expired on {}", date(not_after))
    } else if validity.ends_soon(now) {
        format!(
            "expires in {}, on {}",
            units::time((not_after - now).as_secs_f64()),
            date(not_after)
        )
    } else {
        return;
    };
    // kubeadm's name for the certificate. `None` means that it is a CA's certificate.
    let in_kubeadm = match flag {
        "cert-file" => Some("etcd-server"),
        "peer-cert-file" | "peer-client-cert-file" => Some("etcd-peer"),
        "cert" => Some("etcd-healthcheck-client"),
        _ => None,
    };
    let name = owner.map_or("this client".to_owned(), Seen::name);
    let finding = check
        .add(
            Severity::error_if(!validity.contains(now)),
            if in_kubeadm.is_some() { runbook::CERTIFICATE } else { runbook::CA },
            format!("The certificate in --{flag} of {name} {state}."),
        )
        .why("Without a valid certificate, every new connection fails.");
    let path =
        |flag: &str| owner.map_or_else(|| facts.own_file(flag), |seen| Facts::flag(seen, flag));
    let file = path(flag);
    // Write to a copy made with `cp -p`, which keeps the owner and the mode. Then rename it, so
    // that nobody reads a half-written file.
    let replace = |make: String| {
        format!("cp -p {file} {file}.new && {make} -out {file}.new && mv {file}.new {file}")
    };
    let with_kubeadm =
        in_kubeadm.filter(|_| facts.supervisor.is_none_or(|it| it == Supervisor::StaticPod));
    if let Some(seen) = owner.filter(|_| not_after.is_zero()) {
        finding.act(
            facts,
            seen,
            "The log names the file. Put it back; no restart is needed",
            Action::SearchLog("certificate"),
        );
        if let Some(name) = with_kubeadm {
            finding.step_at(
                seen,
                "If kubeadm made it, remove what is left of the pair, and make a new one",
                format!("kubeadm init phase certs {name}"),
            );
        }
    } else if now < not_before {
        finding.step_at(
            owner,
            "Check the clocks of this machine and of the one that has signed it",
            "date -u",
        );
    } else if in_kubeadm.is_none() {
        // openssl reads only the first certificate of a file, so the command refuses to rewrite a
        // bundle with several.
        let renew = replace(format!("openssl x509 -in {file} -signkey ca.key -days 3650"));
        finding.step_at(
            owner,
            "Renew the CA with its old key, ca.key, so that its certificates stay valid. etcd \
             then needs a restart",
            format!("test $(grep -c BEGIN {file}) = 1 && {} && {renew}", same_key(&file)),
        );
    } else {
        let key = path(&flag.replace("cert", "key"));
        let sign = replace(format!(
            "openssl x509 -x509toreq -copy_extensions copy -in {file} -signkey {key} | openssl \
             x509 -req -copy_extensions copy -CA ca.crt -CAkey ca.key -days 365"
        ));
        finding.step_at(
            owner,
            "Sign it again with the CA that has issued it, in ca.crt and ca.key; no restart is \
             needed",
            format!("openssl verify -no_check_time -CAfile ca.crt {file} && {sign}"),
        );
        if let Some(name) = with_kubeadm {
            finding.step_at(
                owner,
                "If kubeadm made it, renew it that way instead",
                format!("kubeadm certs renew {name}"),
            );
        }
    }
}

/// Returns a shell command that fails unless `ca.key` matches the certificate in `file`. Renewing
/// with another key would create a different CA.
fn same_key(file: &str) -> String {
    format!(
        "test \"$(openssl x509 -in {file} -noout -pubkey)\" = \"$(openssl pkey -in ca.key \
         -pubout)\""
    )
}

/// Checks for clock skew. Each clock is compared with the median of all clocks, so that the members
/// are not blamed if this machine's own clock is wrong.
pub(super) fn clocks(facts: &Facts, check: &mut Check) -> Result<(), Gap> {
    // Each entry has a member, and the lower and upper bounds of how many seconds its clock is
    // ahead of ours. The member `None` is this machine.
    let mut clocks = vec![(None, (0.0, 0.0))];
    let listed = check.each_member(facts, |_, seen| {
        Facts::scrape(seen)?;
        let ahead = seen.metrics.as_ref().and_then(|reading| reading.clock_ahead);
        clocks.push((Some(seen), ahead.ok_or_else(|| Facts::unreported(seen, "its time"))?));
        Ok(())
    });
    let name = |seen: Option<&Seen>| seen.map_or("this machine".to_owned(), Seen::name);
    let middle = |(least, most): (f64, f64)| f64::midpoint(least, most);
    clocks.sort_by(|a, b| middle(a.1).total_cmp(&middle(b.1)));
    // An even number of clocks has two medians. Use the one that is closer to this machine's clock.
    let lower = clocks[(clocks.len() - 1) / 2];
    let upper = clocks[clocks.len() / 2];
    let (reference, median) =
        if middle(lower.1).abs() < middle(upper.1).abs() { lower } else { upper };
    for (seen, clock) in clocks {
        // Warn only if even the smallest possible difference exceeds the limit.
        if (clock.0 - median.1).max(median.0 - clock.1) > CLOCK_DIFFERENCE_MAX {
            let ahead = middle(clock) - middle(median);
            let by = units::time(ahead.abs());
            let side = if ahead > 0.0 { "ahead of" } else { "behind" };
            check
                .add(
                    Warning,
                    runbook::CLOCKS,
                    format!(
                        "The clock of {} is {by} {side} that of {}.",
                        name(seen),
                        name(reference)
                    ),
                )
                .why(
                    "A wrong clock rejects valid certificates and tokens, and the logs no longer \
                     line up.",
                )
                .step_at(seen, "Switch time synchronisation on", "timedatectl set-ntp true");
        }
    }
    listed
}

/// Checks each member's disk for slow syncs, and for enough free space to hold a second copy of the
/// store.
pub(super) fn disk(facts: &Facts, check: &mut Check) -> Result<(), Gap> {
    check.each_member(facts, |check, seen| {
        check.attempt(|check| latency(facts, check, seen));
        let free = Facts::metric(seen, "mainstay_disk_free_bytes", "its free disk space")?;
        let is_short = facts.stats(seen).disk_is_short;
        if is_short || seen.metric("etcd_mvcc_db_total_size_in_use_in_bytes") > Some(free) {
            let largest = format!(
                "du -xh \"$(findmnt -no TARGET -T {})\" | sort -h | tail",
                Facts::flag(seen, "data-dir")
            );
            check
                .add(
                    Severity::error_if(is_short),
                    runbook::FULL_DISK,
                    format!("The disk of {} has only {} free.", seen.name(), units::bytes(free)),
                )
                .why(
                    "A snapshot needs space for a second store. With a full disk, the member \
                     rejects writes or stops.",
                )
                .step_at(
                    seen,
                    "Enlarge the disk, or delete files outside the data directory. This lists the \
                     largest",
                    largest,
                );
        }
        Ok(())
    })
}

/// Adds a finding if a member's disk hangs, or if its WAL syncs are slow for its election timeout.
fn latency(facts: &Facts, check: &mut Check, seen: &Seen) -> Result<(), Gap> {
    let name = seen.name();
    let stats = facts.stats(seen);
    let timeout = facts.election_seconds(seen);
    let ever = Facts::scrape(seen)?.latency("etcd_disk_wal_fsync_duration_seconds", None);
    // Warn if the mean sync exceeds a tenth of the election timeout, which by default is one
    // heartbeat interval.
    let (severity, state) = match (stats.disk_hangs, stats.sync, ever) {
        (Some(seconds), ..) => {
            (Error, format!("has not finished a write for {}", units::time(seconds)))
        }
        (_, Some(sync), _) if sync.mean > timeout / 10.0 => (
            Severity::error_if(sync.mean > timeout / 2.0),
            format!("takes {} for a sync", units::time(sync.mean)),
        ),
        (.., Some(ever)) if ever.count >= 1000.0 && ever.p99_lower > timeout / 4.0 => (
            Warning,
            format!(
                "took more than {} for 1% of its syncs since the start",
                units::time(ever.p99_lower)
            ),
        ),
        (_, None, _) => {
            return Err(Gap::unknown(format!("{name} has finished no sync meanwhile.")));
        }
        _ => return Ok(()),
    };
    let finding = check
        .add(
            severity,
            runbook::SLOW_DISK,
            format!(
                "The disk of {name} {state}. The election timeout is {}.",
                units::time(timeout)
            ),
        )
        .why(
            "Every write waits for the syncs of a quorum, and a leader with a slow disk can lose \
             its leadership.",
        );
    move_leader(facts, finding, seen);
    finding.step_at(seen, "Find out what else uses the disk", "pidstat -d 1 5").act(
        facts,
        seen,
        "Give the member priority. If that is not enough, it needs an SSD of its own",
        Action::PrioritiseDisk,
    );
    Ok(())
}

/// If the slow member leads, adds the step that transfers leadership to a voter with a faster disk.
fn move_leader(facts: &Facts, finding: &mut Finding, slow: &Seen) {
    let is_fast = |seen: &Seen| {
        facts.stats(seen).sync.is_some_and(|it| it.mean < facts.election_seconds(seen) / 10.0)
    };
    let mut followers = facts.now.responding().filter(|(seen, it)| {
        it.leader == slow.member.id && it.leader != seen.member.id && !it.is_learner
    });
    if let Some((transferee, _)) =
        followers.find(|(seen, _)| is_fast(seen) && !facts.is_wrong(seen))
    {
        let command = facts.command_at(&slow.endpoint, &format!("move-leader {}", transferee.id()));
        finding.step(format!("Let {} lead", transferee.name()), command);
    }
}

/// Checks that no member is close to its limit of open files.
pub(super) fn files(facts: &Facts, check: &mut Check) -> Result<(), Gap> {
    check.each_member(facts, |check, seen| {
        let open = Facts::metric(seen, "process_open_fds", "its open files")?;
        let limit = Facts::metric(seen, "process_max_fds", "its file limit")?;
        // Also warn about a limit of 1024 or less, the default when nobody has configured one.
        if open >= 0.8 * limit || limit <= 1024.0 {
            let problem =
                format!("{} may open only {limit} files, and has {open} open.", seen.name());
            check
                .add(Severity::error_if(open >= 0.95 * limit), runbook::FILES, problem)
                .why("Each connection takes one. Near the limit, new clients get no response.")
                .act(
                    facts,
                    seen,
                    "Raise the limit, and restart",
                    Action::AllowFiles((limit * 2.0).max(65_536.0)),
                );
        }
        Ok(())
    })
}

/// Warns of members that have recently rejected clients because their memory budget was exhausted.
pub(super) fn memory(facts: &Facts, check: &mut Check) -> Result<(), Gap> {
    check.each_member(facts, |check, seen| {
        if Facts::metric(seen, "mainstay_memory_rejected_recently", "a memory budget")? > 0.0 {
            let name = seen.name();
            let mut problem =
                format!("{name} has rejected clients for lack of memory in the last 5 min.");
            if let Some(heaviest) = facts.stats(seen).budget.and_then(|it| it.heaviest) {
                let bytes = units::bytes(heaviest.bytes);
                problem += &format!(" Now {} uses the most, {bytes}.", heaviest.client);
            }
            let advice = "Find the client and the reason. Then reduce that load, or raise the \
                          member's memory limit and any --memory-budget-bytes";
            check
                .add(Warning, runbook::MEMORY, problem)
                .why("Clients do not repeat a rejected write or a rejected watcher.")
                .act(facts, seen, advice, Action::SearchLog("lack.of.memory"));
        }
        Ok(())
    })
}
