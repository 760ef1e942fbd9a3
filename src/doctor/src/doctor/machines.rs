//! The checks of what each member runs on: certificates, clock, disk, files and memory.

use std::time::Duration;

use mainstay_runtime::timestamp;
use mainstay_stats::units;
use mainstay_tls::Validity;

use super::Severity::{self, Error, Warning};
use super::{Check, Facts, Finding, Gap, revocations, runbook};
use crate::probe::{ClockOffset, Seen};
use crate::supervisor::{Action, Supervisor};

/// The largest difference between two clocks without a warning, in seconds. etcd's log has the same
/// limit.
const CLOCK_DIFFERENCE_MAX: f64 = 1.0;

/// Checks the certificates of all members and of this client. A member's certificates are known
/// from its metrics, or else from TLS handshakes (`facts.shown`).
pub(super) fn certificates(facts: &Facts, check: &mut Check) -> Result<(), Gap> {
    let listed = check.each_member(facts, |check, seen| member_certificates(facts, check, seen));
    for &(flag, validity) in &facts.own {
        Certificate { facts, owner: None, flag, validity }.check(check);
    }
    revocations::report(facts, check);
    listed
}

fn member_certificates(facts: &Facts, check: &mut Check, seen: &Seen) -> Result<(), Gap> {
    let owner = Some(seen);
    let name = seen.name();
    let handshakes = Vec::from_iter(facts.shown.iter().filter(|(port, _)| port.member == name));
    for &(port, shown) in &handshakes {
        let flag = port.flag;
        match shown {
            Ok(validity) => Certificate { facts, owner, flag, validity: *validity }.check(check),
            Err(why) => {
                check.miss(Gap::unknown(format!("{name} does not show its --{flag} ({why}).")))
            }
        }
    }

    let scrape = Facts::scrape(seen)?;
    let starts = scrape.by_label("mainstay_certificate_not_before_seconds", "flag");
    let ends = scrape.by_label("mainstay_certificate_not_after_seconds", "flag");
    let time = |seconds| Duration::try_from_secs_f64(seconds).unwrap_or_default();
    for ((flag, start), end) in starts.into_iter().zip(ends.into_values()) {
        let validity = Validity { not_before: time(start), not_after: time(end) };
        Certificate { facts, owner, flag, validity }.check(check);
    }

    // A handshake does not reveal the trusted CAs, so that part of the check is skipped.
    if !handshakes.is_empty() {
        return Err(Facts::unreported(seen, "the CAs that it trusts"));
    }
    Ok(())
}

/// The certificate in the file that `flag` names.
struct Certificate<'a> {
    facts: &'a Facts,
    /// `None` for this client's own certificates.
    owner: Option<&'a Seen>,
    flag: &'a str,
    /// `not_after` is zero if the certificate is unreadable.
    validity: Validity,
}

impl Certificate<'_> {
    /// Adds a finding if the certificate is unreadable, not valid now, or about to expire.
    fn check(&self, check: &mut Check) {
        let Some(problem) = self.problem() else { return };
        let now = self.facts.time;
        let is_ca = self.kubeadm_name().is_none();
        let name = self.owner.map_or("this client".to_owned(), Seen::name);
        let finding = check
            .add(
                Severity::error_if(!self.validity.contains(now)),
                if is_ca { runbook::CA } else { runbook::CERTIFICATE },
                format!("The certificate in --{} of {name} {problem}.", self.flag),
            )
            .why("Without a valid certificate, every new connection fails.");

        if let Some(seen) = self.owner
            && self.validity.not_after.is_zero()
        {
            self.advise_putting_back(finding, seen);
        } else if now < self.validity.not_before {
            let advice = "Check the clocks of this machine and of the one that has signed it";
            finding.step_at(self.owner, advice, "date -u");
        } else if is_ca {
            self.advise_renewing_ca(finding);
        } else {
            self.advise_signing_again(finding);
        }
    }

    fn problem(&self) -> Option<String> {
        let Validity { not_before, not_after } = self.validity;
        let now = self.facts.time;
        let date = |time| format!("{} UTC", timestamp(time)[..16].replace('T', " "));
        if not_after.is_zero() {
            Some("cannot be read, or does not match its key".to_owned())
        } else if now < not_before {
            Some(format!("is not valid before {}", date(not_before)))
        } else if now > not_after {
            Some(format!("expired on {}", date(not_after)))
        } else if self.validity.ends_soon(now) {
            let left = units::time((not_after - now).as_secs_f64());
            Some(format!("expires in {left}, on {}", date(not_after)))
        } else {
            None
        }
    }

    fn advise_putting_back(&self, finding: &mut Finding, seen: &Seen) {
        let advice = "The log names the file. Put it back; no restart is needed";
        finding.act(self.facts, seen, advice, Action::SearchLog("certificate"));
        if self.may_be_from_kubeadm()
            && let Some(name) = self.kubeadm_name()
        {
            finding.step_at(
                seen,
                "If kubeadm made it, remove what is left of the pair, and make a new one",
                format!("kubeadm init phase certs {name}"),
            );
        }
    }

    fn advise_renewing_ca(&self, finding: &mut Finding) {
        let file = self.path_in(self.flag);
        let renew =
            replacing(&file, &format!("openssl x509 -in {file} -signkey ca.key -days 3650"));
        // openssl reads only the first certificate of a file, so the command refuses to rewrite a
        // bundle with several.
        finding.step_at(
            self.owner,
            "Renew the CA with its old key, ca.key, so that its certificates stay valid. etcd \
             then needs a restart",
            format!("test $(grep -c BEGIN {file}) = 1 && {} && {renew}", same_key(&file)),
        );
    }

    fn advise_signing_again(&self, finding: &mut Finding) {
        let file = self.path_in(self.flag);
        let key = self.path_in(&self.flag.replace("cert", "key"));
        let sign = format!(
            "openssl x509 -x509toreq -copy_extensions copy -in {file} -signkey {key} | openssl \
             x509 -req -copy_extensions copy -CA ca.crt -CAkey ca.key -days 365"
        );
        let renew = replacing(&file, &sign);
        finding.step_at(
            self.owner,
            "Sign it again with the CA that has issued it, in ca.crt and ca.key; no restart is \
             needed",
            format!("openssl verify -no_check_time -CAfile ca.crt {file} && {renew}"),
        );
        if self.may_be_from_kubeadm()
            && let Some(name) = self.kubeadm_name()
        {
            finding.step_at(
                self.owner,
                "If kubeadm made it, renew it that way instead",
                format!("kubeadm certs renew {name}"),
            );
        }
    }

    /// Returns kubeadm's name for the certificate, or `None` if it is a CA's certificate.
    fn kubeadm_name(&self) -> Option<&'static str> {
        match self.flag {
            "cert-file" => Some("etcd-server"),
            "peer-cert-file" | "peer-client-cert-file" => Some("etcd-peer"),
            "cert" => Some("etcd-healthcheck-client"),
            _ => None,
        }
    }

    fn may_be_from_kubeadm(&self) -> bool {
        matches!(self.facts.supervisor, None | Some(Supervisor::StaticPod))
    }

    /// Returns the path in one of the owner's flags, quoted for a shell.
    fn path_in(&self, flag: &str) -> String {
        match self.owner {
            Some(seen) => Facts::flag(seen, flag),
            None => self.facts.own_file(flag),
        }
    }
}

/// Returns a shell command that replaces `file` with the output of the command `openssl`. It writes
/// to a copy made with `cp -p`, which keeps the owner and the mode. Then it renames the copy, so
/// that no member reads a half-written file.
fn replacing(file: &str, openssl: &str) -> String {
    format!("cp -p {file} {file}.new && {openssl} -out {file}.new && mv {file}.new {file}")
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
    let mut clocks = vec![Clock { owner: None, ahead: ClockOffset::default() }];
    let listed = check.each_member(facts, |_, seen| {
        Facts::scrape(seen)?;
        let ahead = seen.metrics.as_ref().and_then(|reading| reading.clock_ahead);
        let ahead = ahead.ok_or_else(|| Facts::unreported(seen, "its time"))?;
        clocks.push(Clock { owner: Some(seen), ahead });
        Ok(())
    });

    clocks.sort_by(|a, b| a.ahead.middle().total_cmp(&b.ahead.middle()));
    // An even number of clocks has two medians. Use the one that is closer to this machine's clock.
    let lower = &clocks[(clocks.len() - 1) / 2];
    let upper = &clocks[clocks.len() / 2];
    let median =
        if lower.ahead.middle().abs() < upper.ahead.middle().abs() { lower } else { upper };

    for clock in &clocks {
        if clock.ahead.distance_to(median.ahead) > CLOCK_DIFFERENCE_MAX {
            let ahead = clock.ahead.middle() - median.ahead.middle();
            let by = units::time(ahead.abs());
            let side = if ahead > 0.0 { "ahead of" } else { "behind" };
            let problem =
                format!("The clock of {} is {by} {side} that of {}.", clock.name(), median.name());
            check
                .add(Warning, runbook::CLOCKS, problem)
                .why(
                    "A wrong clock rejects valid certificates and tokens, and the logs no longer \
                     line up.",
                )
                .step_at(clock.owner, "Switch time synchronisation on", "timedatectl set-ntp true");
        }
    }
    listed
}

struct Clock<'a> {
    /// `None` for this machine.
    owner: Option<&'a Seen>,
    ahead: ClockOffset,
}

impl Clock<'_> {
    fn name(&self) -> String {
        self.owner.map_or("this machine".to_owned(), Seen::name)
    }
}

/// Checks each member's disk for slow syncs, and for enough free space to hold a second copy of the
/// store.
pub(super) fn disk(facts: &Facts, check: &mut Check) -> Result<(), Gap> {
    check.each_member(facts, |check, seen| {
        check.attempt(|check| latency(facts, check, seen));
        let free = Facts::metric(seen, "mainstay_disk_free_bytes", "its free disk space")?;
        let is_short = facts.stats(seen).disk_is_short;
        let store_bytes = seen.metric("etcd_mvcc_db_total_size_in_use_in_bytes");
        if is_short || store_bytes.is_some_and(|bytes| bytes > free) {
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
    let since_start = Facts::scrape(seen)?.latency("etcd_disk_wal_fsync_duration_seconds", None);

    let (severity, state) = if let Some(seconds) = stats.disk_hangs {
        (Error, format!("has not finished a write for {}", units::time(seconds)))
    } else if let Some(sync) = stats.sync
        // By default, a tenth of the election timeout is one heartbeat interval.
        && sync.mean > timeout / 10.0
    {
        let severity = Severity::error_if(sync.mean > timeout / 2.0);
        (severity, format!("takes {} for a sync", units::time(sync.mean)))
    } else if let Some(ever) = since_start
        && ever.count >= 1000.0
        && ever.p99_lower > timeout / 4.0
    {
        let p99 = units::time(ever.p99_lower);
        (Warning, format!("took more than {p99} for 1% of its syncs since the start"))
    } else if stats.sync.is_none() {
        return Err(Gap::unknown(format!("{name} has finished no sync meanwhile.")));
    } else {
        return Ok(());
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
    let mut followers = facts.now.responding().filter(|(seen, status)| {
        status.leader == slow.member.id && status.leader != seen.member.id && !status.is_learner
    });
    if let Some((transferee, _)) =
        followers.find(|(seen, _)| is_fast(seen) && !facts.is_wrong(seen) && !seen.is_arbiter())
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
        // Also warn about a limit of 1024 or less, which is the usual default.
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
            if let Some(heaviest) = facts.heaviest_clients.get(&seen.member.id) {
                let bytes = units::bytes(heaviest.bytes as f64);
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
