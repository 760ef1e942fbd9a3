//! The checks of what each member runs on: certificates, clock, disk and file descriptors.

use std::time::Duration;

use mainstay_metrics::stats::units;
use mainstay_net::tls::Validity;
use mainstay_runtime::timestamp;

use super::Severity::{Error, Warning};
use super::{Facts, Finding, Report, Severity};
use crate::ctl::probe::Seen;
use crate::ctl::supervisor::Action;

/// The largest difference between two clocks without a warning, in seconds. etcd's log has the same limit.
const CLOCK_DIFFERENCE_MAX: f64 = 1.0;

pub(super) fn certificates(facts: &Facts, report: &mut Report) {
    for seen in &facts.now.members {
        let Some(scrape) = seen.scrape() else { continue };
        let [starts, ends] = ["before", "after"]
            .map(|end| scrape.by_label(&format!("mainstay_certificate_not_{end}_seconds"), "flag"));
        for ((flag, start), end) in starts.into_iter().zip(ends.into_values()) {
            let [not_before, not_after] =
                [start, end].map(|it| Duration::try_from_secs_f64(it).unwrap_or_default());
            certificate(facts, report, &seen.name(), flag, Validity { not_before, not_after });
        }
    }
    for ((name, flag), shown) in &facts.shown {
        match shown {
            Ok(validity) => certificate(facts, report, name, flag, *validity),
            Err(reason) => {
                report.unchecked(format!("{name} does not show its --{flag} ({reason})."))
            }
        }
    }
    for (flag, validity) in &facts.own {
        certificate(facts, report, "this client", flag, *validity);
    }
}

fn certificate(facts: &Facts, report: &mut Report, owner: &str, flag: &str, validity: Validity) {
    let (Validity { not_before, not_after }, now) = (validity, facts.time);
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
    let finding = report
        .add(
            Severity::error_if(!validity.contains(now)),
            format!("The certificate in --{flag} of {owner} {state}."),
        )
        .why("Without a valid certificate, every new connection fails.");
    let in_kubeadm = match flag {
        "cert-file" => "etcd-server",
        "peer-cert-file" | "peer-client-cert-file" => "etcd-peer",
        "cert" => "etcd-healthcheck-client",
        _ => {
            finding
                .step("Renew the CA with its old key, so that its certificates stay valid", "openssl x509 -in ca.crt -signkey ca.key -days 3650 -out new-ca.crt")
                .step("Replace the file at all members and clients. Mainstay reloads it by itself, but etcd needs a restart", "mv new-ca.crt ca.crt");
            return;
        }
    };
    if not_after.is_zero() {
        finding
            .act(
                "The member's log names the file. Put it back; no restart is needed",
                facts,
                Action::SearchLog("certificate"),
            )
            .step(
                "With kubeadm, remove what is left of the pair, and make a new one",
                format!("kubeadm init phase certs {in_kubeadm}"),
            );
        return;
    }
    finding
        .step(
            "Sign it again and replace the file; no restart is needed",
            "openssl x509 -x509toreq -copy_extensions copy -in old.crt -signkey old.key | \
             openssl x509 -req -copy_extensions copy -CA ca.crt -CAkey ca.key -days 365 -out new.crt",
        )
        .step("Or, with kubeadm, run on that machine", format!("kubeadm certs renew {in_kubeadm}"));
}

/// Compares each clock with the median of all clocks. So a wrong clock of this machine does not put the blame on the members.
pub(super) fn clocks(facts: &Facts, report: &mut Report) {
    let mut clocks = vec![("this machine".to_owned(), (0.0, 0.0))];
    for (seen, _) in facts.now.responding() {
        match seen.metrics.as_ref().and_then(|reading| reading.clock_ahead) {
            Some(ahead) => clocks.push((seen.name(), ahead)),
            None => report.unchecked(format!("{} does not tell its time.", seen.name())),
        }
    }
    let middle = |(least, most): (f64, f64)| f64::midpoint(least, most);
    clocks.sort_by(|a, b| middle(a.1).total_cmp(&middle(b.1)));
    let (lower, upper) = (&clocks[(clocks.len() - 1) / 2], &clocks[clocks.len() / 2]);
    let (reference, median) =
        if middle(lower.1).abs() < middle(upper.1).abs() { lower } else { upper };
    for (name, clock) in &clocks {
        if (clock.0 - median.1).max(median.0 - clock.1) > CLOCK_DIFFERENCE_MAX {
            let ahead = middle(*clock) - middle(*median);
            let (by, side) =
                (units::time(ahead.abs()), if ahead > 0.0 { "ahead of" } else { "behind" });
            report
                .add(Warning, format!("The clock of {name} is {by} {side} that of {reference}."))
                .why("A wrong clock rejects valid certificates and tokens, and the logs no longer line up.")
                .step(format!("Switch time synchronisation on at {name}"), "timedatectl set-ntp true");
        }
    }
}

pub(super) fn disk(facts: &Facts, report: &mut Report) {
    for seen in facts.now.members.iter().filter(|seen| seen.metrics.is_some()) {
        latency(facts, report, seen);
        let (name, is_short) = (seen.name(), seen.metric("mainstay_disk_short") == Some(1.0));
        let Some(free) = seen.metric("mainstay_disk_free_bytes") else { continue };
        if is_short || seen.metric("etcd_mvcc_db_total_size_in_use_in_bytes") > Some(free) {
            report
                .add(Severity::error_if(is_short), format!("The disk of {name} has only {} free.", units::bytes(free)))
                .why("A snapshot needs space for a second store. With a full disk, the member rejects writes or stops.")
                .step(format!("Enlarge the disk of {name}, or delete files outside the data directory. This lists the largest"), "du -xh \"$(findmnt -no TARGET -T DATA_DIR)\" | sort -h | tail");
        }
    }
}

fn latency(facts: &Facts, report: &mut Report, seen: &Seen) {
    let (name, stats, timeout) = (seen.name(), facts.stats(seen), facts.election_seconds(seen));
    let ever =
        seen.scrape().and_then(|it| it.latency("etcd_disk_wal_fsync_duration_seconds", None));
    // By default, a tenth of the election timeout is one heartbeat interval.
    let (severity, state) = match (stats.disk_hangs, stats.sync, ever) {
        (Some(seconds), ..) => {
            (Error, format!("has not finished a write for {}", units::time(seconds)))
        }
        (_, Some(sync), _) if sync.mean > timeout / 10.0 => (
            Severity::error_if(sync.mean > timeout / 2.0),
            format!("takes {} for a sync", units::time(sync.mean)),
        ),
        (.., Some(ever)) if ever.count >= 1000.0 && ever.p99.0 > timeout / 4.0 => (
            Warning,
            format!(
                "took more than {} for 1% of its syncs since the start",
                units::time(ever.p99.0)
            ),
        ),
        (_, None, _) => return report.unchecked(format!("{name} has finished no sync meanwhile.")),
        _ => return,
    };
    let finding = report
        .add(severity, format!("The disk of {name} {state}. The election timeout is {}.", units::time(timeout)))
        .why("Every write waits for the syncs of a quorum, and a leader with a slow disk can lose its leadership.");
    move_leader(facts, finding, seen);
    finding.step(format!("Find out what else uses the disk of {name}"), "pidstat -d 1 5").act(
        "Give the member priority. If that is not enough, it needs an SSD of its own",
        facts,
        Action::PrioritiseDisk,
    );
}

/// If the slow member leads, adds the step that transfers leadership to a voter with a faster disk.
fn move_leader(facts: &Facts, finding: &mut Finding, slow: &Seen) {
    let is_fast = |seen: &Seen| {
        facts.stats(seen).sync.is_some_and(|it| it.mean < facts.election_seconds(seen) / 10.0)
    };
    let mut followers = facts.now.responding().filter(|(seen, it)| {
        it.leader == slow.member.id && it.leader != seen.member.id && !it.is_learner
    });
    if let Some((transferee, _)) = followers.find(|(seen, _)| is_fast(seen)) {
        let command = facts.command_at(&slow.endpoint, &format!("move-leader {}", transferee.id()));
        finding.step(format!("Let {} lead", transferee.name()), command);
    }
}

pub(super) fn files(facts: &Facts, report: &mut Report) {
    for seen in &facts.now.members {
        let Some((open, limit)) =
            seen.metric("process_open_fds").zip(seen.metric("process_max_fds"))
        else {
            continue;
        };
        // 1024 is the limit of a process that nobody has configured.
        if open < 0.8 * limit && limit > 1024.0 {
            continue;
        }
        let (name, wanted) = (seen.name(), (limit * 2.0).max(65_536.0));
        report
            .add(
                Severity::error_if(open >= 0.95 * limit),
                format!("{name} may open only {limit} files, and has {open} open."),
            )
            .why("Each connection takes one. Near the limit, new clients get no response.")
            .act(
                format!(
                    "At {name}, set LimitNOFILE={wanted} in the section [Service], and restart"
                ),
                facts,
                Action::EditLimits,
            );
    }
}
