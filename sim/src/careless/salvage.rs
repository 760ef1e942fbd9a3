//! Steps in which the operator wants particular data back, and the server must not take it away
//! (promise C).

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use operator::Action;

use super::Operator;
use super::clients::name;
use super::files::{self, REAL_FILES, key};

/// How long we wait until every member has flushed a write to its store.
const FLUSH: Duration = Duration::from_secs(4);

/// The directories that [`Action::RollBack`] has put back.
pub(super) struct PutBack {
    /// The write that the operator wanted back. No other store has it.
    keepsake: usize,
}

impl Operator {
    /// Returns `true` if all machines run as they should, and there can only be one history.
    fn is_orderly(&self) -> bool {
        let oracle = self.oracle();
        let machines = &oracle.machines[..self.size];
        machines.iter().all(|it| it.is_plain() && !it.is_stopped)
            && oracle.fork.is_none()
            && oracle.duplicate.is_none()
    }

    /// Executes [`Action::RollBack`].
    pub(super) async fn roll_back(&mut self) {
        // A learner that was just added must have caught up, or it would know nothing.
        self.pause(FLUSH).await;
        let Some(voters) = self.voters().await else { return };
        let mut admin = self.client.admin.clone();
        let via = name(voters[0]);
        let keepsake = self.oracle().next_keepsake();
        if self.during(admin.put(&via, &key(keepsake), "")).await.is_err() {
            return;
        }
        self.pause(FLUSH).await;
        voters.iter().for_each(|i| self.snapshot(*i));

        if self.during(admin.delete(&via, &key(keepsake))).await.is_err() {
            return;
        }
        self.write().await;
        let Some(read) = self.read_patiently(voters[0]).await else { return };
        // Without the compaction, this is still a rollback.
        let _ = self.during(admin.compact(&via, read.revision)).await;
        self.pause(FLUSH).await;

        // A member that has become a voter since would pass the deletion on, as Raft demands.
        let has_same_voters = self.voters().await.as_ref() == Some(&voters);
        self.restart(Action::Revert, &voters, 0).await;
        if has_same_voters {
            self.put_back = Some(PutBack { keepsake });
            self.forget_put_back_if_gone();
        }
        self.pause(Action::WAIT).await;
    }

    /// Returns the voters, if all of them are healthy and no other member is about to become one.
    async fn voters(&mut self) -> Option<Vec<usize>> {
        let via = (0..self.size).find(|i| self.machine(*i).is_healthy)?;
        let mut admin = self.client.admin.clone();
        let members = self.during(admin.member_list(&name(via))).await.ok()?;
        let listed = members.iter().filter(|it| !it.is_learner);
        let voters = listed.map(|it| self.member_called(&it.peer_urls[0]));
        let mut voters: Vec<usize> = voters.collect::<Option<_>>()?;
        voters.sort_unstable();
        let is_settled = |i: usize| {
            if voters.contains(&i) { self.machine(i).is_healthy } else { self.demoted.contains(&i) }
        };
        (self.is_orderly() && (0..self.size).all(is_settled)).then_some(voters)
    }

    fn has_keepsake(&self, put_back: &PutBack) -> bool {
        let has_it = |dir: &Path| self.read_dir(dir).anywhere.applied.contains(&put_back.keepsake);
        // The operator may have swapped a voter's volume with that of a learner.
        let mut disks = (0..self.size).map(|i| &self.world.slots[i].disk);
        disks.any(|disk| has_it(&disk.data_dir()) || has_it(&disk.hidden_dir()))
    }

    /// Checks that a store with the keepsake still exists, in use or in quarantine.
    pub(super) fn check_put_back(&self) {
        if let Some(put_back) = &self.put_back
            && !self.has_keepsake(put_back)
        {
            let key = key(put_back.keepsake);
            let text = format!("the server has deleted the files that were put back, with {key}");
            self.oracle().report("promise-c", &text);
        }
    }

    /// Ends [`Operator::check_put_back`] if the operator has just destroyed the last copy.
    pub(super) fn forget_put_back_if_gone(&mut self) {
        if self.put_back.as_ref().is_some_and(|it| !self.has_keepsake(it)) {
            self.put_back = None;
        }
    }

    /// Executes [`Action::DamagedSurvivor`].
    pub(super) async fn recover_beside_damage(&mut self, damaged: usize, intact: usize) {
        self.pause(FLUSH).await;
        let all_vote = self.voters().await.is_some_and(|it| it.len() == self.size);
        if !all_vote || self.size < 4 {
            return;
        }
        // Random bytes cannot be compressed, so we can find them in `data.mdb`.
        let value = Vec::from_iter((0..75).flat_map(|_| self.rng.next_u64().to_le_bytes()));
        let mut client = self.client.clone();
        if !self.during(client.put_value(damaged, &value)).await {
            return;
        }
        // A start verifies only the newest row, so the damaged one must be older.
        self.write().await;
        self.make_leader(damaged).await;
        self.pause(FLUSH).await;

        for i in (0..self.size).filter(|i| *i != damaged) {
            self.machine(i).is_stopped = true;
            self.kill(i).await;
        }
        // This write fails, but makes the log of `damaged` the longest.
        self.during(client.write(damaged)).await;
        self.kill(damaged).await;
        self.change_files(|this| {
            overwrite_value(&this.world.slots[damaged].disk.data_dir(), &value);
            this.machine(damaged).volume.is_damaged = true;
        });
        self.machine(intact).is_stopped = false;
        self.start(&[damaged, intact]).await;
        self.pause(Duration::from_secs(6)).await;

        let name = name(intact);
        if let Err(error) = self.recover_keeping(intact).await {
            self.oracle().report("promise-c", &format!("recover --keep={name} fails: {error}"));
        }
        let values = self.during(client.admin.all_keys(&name, 0)).await;
        if values.is_err_and(|it| it.contains("corrupt")) {
            self.oracle().report("promise-c", &format!("{name} was kept, but has a damaged row"));
        }
    }

    /// Tries to move the leadership to member `i`.
    async fn make_leader(&mut self, i: usize) {
        let mut admin = self.client.admin.clone();
        let names = Vec::from_iter((0..self.size).map(name));
        let transfer = async move {
            let id = admin.status(&names[i]).await.ok()?.header?.member_id;
            let leader = admin.leader(&names).await?;
            admin.move_leader(&leader, id).await.ok()
        };
        self.during(transfer).await;
    }
}

/// Zeroes a part of each copy of `value` in the store of `data_dir`.
fn overwrite_value(data_dir: &Path, value: &[u8]) {
    let part = &value[..32];
    for path in files::data_files(&data_dir.join("member/snap")) {
        let bytes = fs::read(&path).expect(REAL_FILES);
        let file = fs::File::options().write(true).open(&path).expect(REAL_FILES);
        for (offset, window) in (0..).zip(bytes.windows(part.len())) {
            if window == part {
                file.write_all_at(&[0; 32], offset).expect(REAL_FILES);
            }
        }
    }
}
