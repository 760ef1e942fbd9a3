//! Runs `mainstayctl recover`, and checks promise C for each command that succeeds.
//!
//! Just before the command gives its orders, we read what the members that take part hold. After
//! it, we compare that with what they serve. This needs no knowledge of which history is the real
//! one, so it works even after a fork.

use std::path::Path;
use std::time::Duration;

use mainstay_client::recover::Members;
use mainstay_identity::{Choice, plan};
use mainstay_runtime::Runtime;
use operator::Action;

use super::Operator;
use super::clients::name;
use super::files::{Copies, Holdings, Writes, key};
use super::oracle::{Oracle, Read};
use crate::runtime::time::{sleep, within};
use crate::world::World;

/// How long a member may take to serve after `recover` has returned.
const SERVE_LIMIT: Duration = Duration::from_secs(15);

/// The flags of `mainstayctl recover --yes`.
#[derive(Default)]
pub(super) struct Command {
    pub(super) peer_urls: Vec<String>,
    /// A member's name or peer URL.
    pub(super) keep: Option<String>,
    /// The peer URLs of the processes to leave out.
    pub(super) without: Vec<String>,
    pub(super) allows_empty: bool,
}

/// What the command has found, if it is about to give orders.
pub(super) struct Survey {
    /// The peer URLs of the members that take part.
    urls: Vec<String>,
    has_leader: bool,
}

/// Does what `mainstayctl recover` does. The error is the text that it would print.
pub(super) async fn run_command(
    runtime: Runtime,
    command: &Command,
    before_orders: impl FnOnce(Survey),
) -> Result<(), String> {
    let members = Members { runtime, tls: None };
    let reports = members.survey(&command.peer_urls).await.reports;
    let keep = command.keep.clone();
    let without = command.without.clone();
    let choice = Choice { keep, without, allows_empty: command.allows_empty };
    let plan = plan(&reports, &choice).map_err(|it| it.to_string())?;
    let is_outside = |url: &String| plan.outsiders.iter().any(|it| it.url == *url);
    let urls = reports.iter().map(|it| it.url.clone()).filter(|url| !is_outside(url)).collect();
    before_orders(Survey { urls, has_leader: !plan.restarts });
    let ordered = members.order(&plan, &choice).await.map_err(|it| it.to_string())?;
    while !members.pending(&ordered).await.is_empty() {
        sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

/// Runs `mainstayctl recover --yes --empty` for a scenario. With `keep`, it chooses the history of
/// that member.
pub(crate) async fn recover(
    runtime: Runtime,
    peer_urls: Vec<String>,
    keep: Option<String>,
) -> Result<(), String> {
    let command = Command { peer_urls, keep, allows_empty: true, ..Command::default() };
    run_command(runtime, &command, drop).await
}

/// What a recovery could lose.
struct Stakes {
    /// The members that take part, and whose directories are intact or merely old.
    holders: Vec<Holder>,
    has_leader: bool,
    /// The number of the first write that was sent after the survey.
    first_new_write: usize,
    surveyed_at: Duration,
}

struct Holder {
    member: usize,
    copies: Copies,
    /// Whether its data may come from a backup.
    is_founder: bool,
    /// The last revision that a client has seen from its directory.
    revision_seen: i64,
}

impl Stakes {
    fn read(world: &World, oracle: &Oracle, survey: &Survey, scratch: &Path) -> Self {
        let mut holders = Vec::new();
        for member in 0..oracle.size {
            let machine = &oracle.machines[member];
            let takes_part = survey.urls.contains(&world.peer_url(&name(member)));
            // A duplicate may have responded in its place.
            if takes_part && machine.has_sound_files() && oracle.duplicate.is_none() {
                let dir = world.slots[member].disk.data_dir();
                holders.push(Holder {
                    member,
                    copies: Holdings::read(&dir, scratch).in_use,
                    is_founder: machine.past().is_founder,
                    revision_seen: machine.revision_seen,
                });
            }
        }
        Self {
            holders,
            has_leader: survey.has_leader,
            first_new_write: oracle.writes_sent(),
            surveyed_at: world.time.elapsed(),
        }
    }

    fn holder(&self, member: usize) -> Option<&Holder> {
        self.holders.iter().find(|it| it.member == member)
    }
}

impl Operator {
    pub(super) fn peer_urls(&self, members: impl IntoIterator<Item = usize>) -> Vec<String> {
        members.into_iter().map(|i| self.world.peer_url(&name(i))).collect()
    }

    /// Returns the member whose name or peer URL is `keep`.
    pub(super) fn member_called(&self, keep: &str) -> Option<usize> {
        (0..self.size).find(|i| keep == name(*i) || keep == self.world.peer_url(&name(*i)))
    }

    /// Executes [`Action::Recover`].
    pub(super) async fn recover_in_haste(&mut self, members: &[usize]) {
        // With only its address, the command would be meant for the bystander cluster.
        if members.iter().all(|i| self.machine(*i).is_lent) {
            return;
        }
        let peer_urls = self.peer_urls(members.iter().copied());
        let command = Command { peer_urls, ..Command::default() };
        // A refusal is one of the expected results.
        let _ = self.recover(&command, Action::DELAY).await;
    }

    /// Executes [`Action::Keep`].
    pub(super) async fn recover_keeping(&mut self, kept: usize) -> Result<(), String> {
        let command = Command {
            without: Vec::new(),
            peer_urls: self.peer_urls(0..self.size),
            // The bystander cluster may have a member with the same name.
            keep: Some(self.world.peer_url(&name(kept))),
            allows_empty: false,
        };
        self.recover(&command, Action::KEEP_LIMIT).await
    }

    /// Runs `command` for at most `limit`, and judges the result if it succeeds.
    pub(super) async fn recover(
        &mut self,
        command: &Command,
        limit: Duration,
    ) -> Result<(), String> {
        let kept = command.keep.as_deref().and_then(|it| self.member_called(it));
        // A host with the same name would draw the same name for each recovery.
        let host = format!("recover at {:?}", self.now());
        let runtime = self.world.endpoint(&host).runtime().clone();
        let world = self.world.clone();
        let oracle = self.oracle.clone();
        let scratch = self.shelf.path().join("scratch");
        let mut stakes = None;
        let before_orders = |survey: Survey| {
            let mut oracle = oracle.borrow_mut();
            let found = Stakes::read(&world, &oracle, &survey, &scratch);
            oracle.note_recovery();
            if command.keep.is_some() {
                let holder = kept.and_then(|it| found.holder(it));
                oracle.note_choice(&holder.map(|it| it.copies.applied.clone()).unwrap_or_default());
            }
            stakes = Some(found);
        };
        let result = self.during(within(limit, run_command(runtime, command, before_orders))).await;
        tracing::info!(target: "mainstay_operator", ?result, keep = command.keep, "ran recover");
        let Some(result) = result else {
            if let Some(stakes) = stakes
                && command.keep.is_none()
            {
                self.defer_checks(&stakes);
            }
            return Err("it does not return".to_owned());
        };
        result?;
        match (stakes, kept) {
            (Some(stakes), Some(kept)) => self.check_kept(&stakes, kept).await,
            (Some(stakes), None) if command.keep.is_none() => self.check_all_kept(&stakes).await,
            _ => {}
        }
        Ok(())
    }

    /// Checks that a `recover` without `--keep` has given up no member's writes.
    async fn check_all_kept(&mut self, stakes: &Stakes) {
        for holder in &stakes.holders {
            // If it never serves, the ending reports that.
            let Some(read) = self.read_patiently(holder.member).await else { continue };
            let due = self.own_writes(holder);
            self.oracle().check_recovered(holder.member, &due, &read);
            self.check_revision(stakes, holder, &read);
        }
    }

    /// Leaves the checks of an interrupted `recover` to later reads. A member that rejoins serves
    /// only after about ten seconds, so an impatient operator hardly ever sees that.
    fn defer_checks(&self, stakes: &Stakes) {
        for holder in &stakes.holders {
            let due = self.own_writes(holder);
            self.oracle().due_after_recovery.insert(holder.member, due);
        }
    }

    /// Returns the writes in the store of `holder` that only `--keep` may give up.
    fn own_writes(&self, holder: &Holder) -> Writes {
        let mut own = self.oracle().not_given_up(&holder.copies.applied);
        // The writes in a restored backup are not its own, and the operator still has them.
        if holder.is_founder {
            own.retain(|write| self.backups.iter().all(|it| !it.writes.contains(write)));
        }
        own
    }

    /// Checks that member `kept` serves its own data after `recover --keep`.
    async fn check_kept(&mut self, stakes: &Stakes, kept: usize) {
        let read = self.read_patiently(kept).await;
        self.kept_cluster_id = read.as_ref().map(|it| it.identity.cluster_id);
        let Some(holder) = stakes.holder(kept) else { return };
        let name = name(kept);
        let Some(read) = read else {
            // If its cluster has a leader, the member may be a learner that stays one.
            if !stakes.has_leader && (0..self.size).all(|i| self.machine(i).is_plain()) {
                self.oracle().report("promise-c", &format!("{name} was kept, but does not serve"));
            }
            return;
        };
        let due = &holder.copies.applied - &self.oracle().keepsakes;
        if let Some(lost) = due.difference(&read.writes).next() {
            let text = format!("{name} was kept, but serves without its {}", key(*lost));
            self.oracle().report("promise-c", &text);
        }
        // With a leader, the member may have caught up since we read its files.
        let old_writes: Writes = read.writes.range(..stakes.first_new_write).copied().collect();
        let foreign = old_writes.difference(&holder.copies.traces).find(|it| {
            // A request that was under way can be executed after the recovery.
            !self.oracle().may_be_pending(**it, stakes.surveyed_at)
        });
        if let Some(foreign) = foreign
            && !stakes.has_leader
        {
            let text = format!("{name} was kept, but serves {} of another member", key(*foreign));
            self.oracle().report("promise-c", &text);
        }
        self.check_revision(stakes, holder, &read);
    }

    /// Checks that a recovery has raised the revision, judging by a `read` through `holder`. It
    /// need not if a cluster with a leader only takes members back, or if it begins without data.
    fn check_revision(&self, stakes: &Stakes, holder: &Holder, read: &Read) {
        if stakes.has_leader || holder.copies.applied.is_disjoint(&read.writes) {
            return;
        }
        let new_writes = read.writes.range(stakes.first_new_write..).count();
        let recovered_at = read.revision - i64::try_from(new_writes).expect("a few writes");
        let seen = stakes.holders.iter().map(|it| it.revision_seen).max().unwrap_or(0);
        if recovered_at <= seen {
            let text =
                format!("recover continues at revision {recovered_at}, but clients saw {seen}");
            self.oracle().report("promise-c", &text);
        }
    }

    /// Reads through the process in slot `i`, and retries for [`SERVE_LIMIT`].
    pub(super) async fn read_patiently(&mut self, i: usize) -> Option<Read> {
        let mut client = self.client.clone();
        let until = self.now() + SERVE_LIMIT;
        while self.now() < until && !self.found.any() {
            if let Some(read) = self.during(client.read(i)).await {
                return Some(read);
            }
            self.pause(Duration::from_millis(500)).await;
        }
        None
    }
}
