//! Executes the steps of a sequence. [`Action`] says what each one means.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mainstay_datadir::{self as datadir, BootError, DataDirPaths, NewMember};
use mainstay_etcdfile::Image;
use mainstay_proto::etcdserverpb as pb;
use mainstay_runtime::files::Files;
use mainstay_runtime::{Disk, OpenMode};
use mainstay_store::cluster::identity::bootstrap_member_id;
use mainstay_store::machine::{backup, bootstrap_entries};
use mainstay_wal::WalOptions;
use operator::{Action, Address, Flag, Pace, Part, Source, Step};

use super::clients::name;
use super::files::{self, REAL_FILES};
use super::machine::{Machine, Past};
use super::oracle::Duplicate;
use super::{Backup, Operator, Snapshot};
use crate::world::Phase;

/// How long each process of [`Action::CrashLoop`] lives, in milliseconds.
const CRASH_LOOP: [u64; 5] = [100, 300, 600, 1_000, 2_000];

impl Operator {
    #[expect(clippy::cognitive_complexity, reason = "a flat match with one arm for each action")]
    pub(super) async fn execute(&mut self, step: &Step) {
        let Step { action, pace, .. } = *step;
        // The operator leaves the bystander cluster alone.
        let ours = step.members.iter().copied().filter(|i| !self.machine(*i).is_lent);
        let members = &Vec::from_iter(ours);
        if action.has_members() && members.is_empty() {
            return;
        }
        match action {
            Action::Write => self.write().await,
            Action::Wait => self.pause(Action::WAIT).await,
            Action::Kill => {
                for &i in members {
                    self.machine(i).is_stopped = true;
                    self.kill(i).await;
                }
            }
            Action::Start => self.start_stopped(members).await,
            Action::Partition | Action::Heal => self.partition(members),
            Action::MountLate => {
                let mut mounted = members.clone();
                mounted.retain(|i| !self.machine(*i).is_unmounted);
                self.roll_out(Action::Unmount, &mounted, pace).await;
                self.pause(Action::DELAY).await;
                self.roll_out(Action::Mount, &mounted, pace).await;
            }
            Action::Snapshot => members.iter().for_each(|i| self.snapshot(*i)),
            Action::Swap => {
                if let [a, b, ..] = members[..]
                    && [a, b].iter().all(|i| !self.machine(*i).is_unmounted)
                {
                    self.kill(a).await;
                    self.kill(b).await;
                    self.swap(a, b);
                    self.start(&[a, b]).await;
                }
            }
            Action::Fill => members.iter().for_each(|i| self.set_full(*i, true)),
            Action::Free => members.iter().for_each(|i| self.set_full(*i, false)),
            Action::BlankDuplicate(address) => {
                self.start_duplicate(members[0], Duplicate { address, is_clone: false }).await;
            }
            Action::ClonedDuplicate(address) => {
                self.start_duplicate(members[0], Duplicate { address, is_clone: true }).await;
            }
            Action::StopDuplicate => self.stop_duplicate().await,
            Action::CrashLoop => {
                for millis in CRASH_LOOP {
                    self.pause(Duration::from_millis(millis)).await;
                    self.restart(Action::Restart, members, 0).await;
                }
            }
            Action::Backup => {
                for &i in members {
                    self.backup(i).await;
                }
            }
            Action::SecondCluster => self.start_second_cluster(members).await,
            Action::Recover => self.recover_in_haste(&step.members).await,
            // A refusal is one of the expected results.
            Action::Keep => drop(self.recover_keeping(members[0]).await),
            Action::Bystander(likeness) => {
                self.start_bystander(members[0], likeness, /* removes */ false).await;
            }
            Action::HandOver(likeness) => {
                self.start_bystander(members[0], likeness, /* removes */ true).await;
            }
            Action::Drill(rehearsal) => self.start_drill(members[0], rehearsal).await,
            Action::OpenDrill => self.open_drill().await,
            Action::Comeback => self.come_back(members[0]).await,
            Action::RollBack => self.roll_back().await,
            Action::DamagedSurvivor => {
                if let [damaged, intact, ..] = members[..] {
                    self.recover_beside_damage(damaged, intact).await;
                }
            }
            Action::Remove | Action::Replace | Action::Demote => {
                for &i in members {
                    let is_removed = self.remove_patiently(i).await;
                    if is_removed && action != Action::Remove {
                        self.add_again(i, action == Action::Demote).await;
                    }
                }
            }
            Action::Restart
            | Action::Wipe
            | Action::Unmount
            | Action::Mount
            | Action::Revert
            | Action::Damage(_)
            | Action::Delete(_)
            | Action::RevertPart(_)
            | Action::StartSlowly
            | Action::SetFlag(_)
            | Action::FixFlags
            | Action::Restore(_)
            | Action::Reuse => self.roll_out(action, members, pace).await,
        }
    }

    async fn roll_out(&mut self, action: Action, members: &[usize], pace: Pace) {
        let mut members = members.to_vec();
        members.retain(|i| self.applies(action, *i));
        if pace == Pace::AllAtOnce {
            return self.restart(action, &members, 0).await;
        }
        for (position, i) in members.into_iter().enumerate() {
            self.restart(action, &[i], position).await;
            if pace == Pace::Staggered {
                self.pause(Pace::GAP).await;
            } else if !self.becomes_ready(i).await {
                return;
            }
        }
    }

    async fn becomes_ready(&mut self, i: usize) -> bool {
        let until = self.now() + Pace::READY_LIMIT;
        let admin = self.client.admin.clone();
        while self.now() < until && !self.machine(i).is_stopped && !self.found.any() {
            self.pause(Duration::from_millis(500)).await;
            if matches!(self.during(admin.probe(&name(i), "/readyz")).await, Ok((200, _))) {
                return true;
            }
        }
        false
    }

    /// Kills, changes and starts `members`, of which the first has this `position` in its step.
    pub(super) async fn restart(&mut self, action: Action, members: &[usize], position: usize) {
        for &i in members {
            self.kill(i).await;
        }
        let change = |this: &mut Self| {
            for (&i, position) in members.iter().zip(position..) {
                if this.applies(action, i) {
                    this.change(action, i, position);
                }
            }
        };
        if matches!(action, Action::Restart | Action::StartSlowly) {
            change(self);
        } else if !members.is_empty() {
            self.change_files(change);
        }
        self.start(members).await;
    }

    /// Returns `true` if member `i` meets the precondition of an action that restarts it.
    pub(super) fn applies(&self, action: Action, i: usize) -> bool {
        let machine = self.machine(i);
        let dir = self.world.slots[i].disk.data_dir();
        match action {
            Action::Unmount => !machine.is_unmounted,
            Action::Mount => machine.is_unmounted,
            Action::Revert => self.snapshots.contains_key(&i),
            Action::RevertPart(part) => {
                self.snapshots.get(&i).is_some_and(|it| folder(&it.dir, part).exists())
            }
            Action::Damage(part) => !files::data_files(&folder(&dir, part)).is_empty(),
            Action::Delete(part) => folder(&dir, part).exists(),
            Action::FixFlags => machine.is_scratch || !machine.wrong_flags.is_empty(),
            Action::Restore(_) => !self.backups.is_empty(),
            _ => true,
        }
    }

    /// Does what `action` does while the process is down.
    pub(super) fn change(&mut self, action: Action, i: usize, position: usize) {
        let world = self.world.clone();
        let slot = &world.slots[i];
        let dir = world.slots[i].disk.data_dir();
        if !matches!(action, Action::Restart | Action::StartSlowly | Action::Damage(_)) {
            self.oracle().directories[i] += 1;
            self.machine(i).revision_seen = 0;
        }
        if !matches!(action, Action::Restart | Action::StartSlowly) {
            self.oracle().due_after_recovery.clear();
        }
        if matches!(action, Action::RevertPart(_) | Action::SetFlag(Flag::WrongWalDir)) {
            self.machine(i).has_mixed_files = true;
        }
        match action {
            Action::StartSlowly => self.machine(i).starts_slowly = true,
            Action::Wipe => self.wipe(i),
            Action::Unmount | Action::Mount => {
                slot.disk.set_mounted(action == Action::Mount);
                self.machine(i).is_unmounted = action == Action::Unmount;
            }
            Action::Revert => self.revert(i, None),
            Action::RevertPart(part) => self.revert(i, Some(part)),
            Action::Damage(part) => {
                // While a store is being copied, the older one is the current one.
                let mut files = files::data_files(&folder(&dir, part));
                let file = if part == Part::Log { files.pop() } else { files.into_iter().next() };
                files::zero_start(&file.expect("the precondition holds"));
                self.machine(i).data_dir().is_damaged = true;
            }
            Action::Delete(part) => {
                fs::remove_dir_all(folder(&dir, part)).expect(REAL_FILES);
                let mut machine = self.machine(i);
                machine.data_dir().is_damaged = true;
                machine.data_dir().is_blank |= files::data_files(&dir).is_empty();
            }
            Action::SetFlag(flag) => self.machine(i).wrong_flags.push(flag),
            Action::FixFlags => {
                self.machine(i).wrong_flags.clear();
                if std::mem::take(&mut self.machine(i).is_scratch) {
                    self.wipe(i);
                }
            }
            Action::Restore(source) => self.restore(i, source, position),
            Action::Reuse => {
                self.wipe(i);
                self.machine(i).is_scratch = true;
            }
            _ => {}
        }
    }

    pub(super) fn wipe(&self, i: usize) {
        files::clear(&self.world.slots[i].disk.data_dir());
        *self.machine(i).data_dir() = Past::blank();
    }

    pub(super) async fn write(&mut self) {
        let until = self.now() + Duration::from_secs(4);
        for i in 0..self.size {
            let mut client = self.client.clone();
            let mut written = 0;
            while written < 3 && !self.machine(i).is_stopped {
                if self.during(client.write(i)).await {
                    written += 1;
                } else if self.now() < until && !self.found.any() {
                    self.pause(Duration::from_millis(500)).await;
                } else {
                    break;
                }
            }
        }
    }

    pub(super) async fn start_stopped(&mut self, members: &[usize]) {
        let mut stopped = members.to_vec();
        stopped.retain(|i| std::mem::take(&mut self.machine(*i).is_stopped));
        self.start(&stopped).await;
    }

    /// Cuts the links between `members` and all other machines, and heals the rest.
    pub(super) fn cut_links(&self, members: &[usize]) {
        let world = &self.world;
        world.network.heal_all();
        self.cut_off_drill();
        for other in (0..world.slots.len()).filter(|i| !members.contains(i)) {
            let other = &world.slots[other];
            for member in members.iter().map(|it| &world.slots[*it]) {
                world.network.cut(member.host, other.host);
                world.network.cut(other.host, member.host);
            }
        }
    }

    pub(super) fn partition(&self, members: &[usize]) {
        self.cut_links(members);
        for i in 0..self.size {
            self.machine(i).is_cut_off = members.contains(&i);
            self.oracle().disturb(i);
        }
        self.oracle().assess();
    }

    pub(super) fn set_full(&mut self, i: usize, is_full: bool) {
        let room = is_full.then(|| self.rng.between(4_000, 100_000));
        self.world.slots[i].disk.set_room(room);
        self.machine(i).is_full = is_full;
        // A member that runs short of space may delete old files.
        if is_full {
            self.put_back = None;
        }
        self.oracle().disturb(i);
    }

    pub(super) fn snapshot(&mut self, i: usize) {
        // The earlier snapshot may have excused the server for the loss of a copy.
        if self.snapshots.contains_key(&i) {
            self.audit();
        }
        let dir = self.shelf.path().join(name(i));
        files::copy(&self.world.slots[i].disk.data_dir(), &dir);
        let mut machine = self.machine(i).clone();
        let mut past = *machine.data_dir();
        past.is_damaged |= machine.volume_owner != i;
        let writes = self.read_dir(&dir).anywhere.traces;
        self.snapshots.insert(i, Snapshot { dir, taken: self.now(), past, writes });
    }

    fn revert(&self, i: usize, part: Option<Part>) {
        let snapshot = &self.snapshots[&i];
        let dir = self.world.slots[i].disk.data_dir();
        match part {
            Some(part) => files::copy(&folder(&snapshot.dir, part), &folder(&dir, part)),
            None => files::copy(&snapshot.dir, &dir),
        }
        // We don't follow what a server can know about a copy that was in doubt already, or that
        // stands in for an absent volume.
        if !snapshot.past.is_intact() || self.machine(i).is_unmounted {
            self.oracle().allow_fork(true);
        }
        let mut machine = self.machine(i);
        let past = machine.data_dir();
        match part {
            Some(Part::Store) => past.is_damaged = true,
            Some(Part::Log) => past.reverted_to = Some(snapshot.taken),
            None => *past = Past { reverted_to: Some(snapshot.taken), ..snapshot.past },
        }
    }

    pub(super) fn swap(&self, a: usize, b: usize) {
        self.world.slots[a].disk.swap_volume(&self.world.slots[b].disk);
        let mut oracle = self.oracle();
        oracle.directories[a] += 1;
        oracle.directories[b] += 1;
        oracle.due_after_recovery.clear();
        let [a, b] = oracle.machines.get_disjoint_mut([a, b]).expect("they are two members");
        std::mem::swap(&mut a.volume, &mut b.volume);
        std::mem::swap(&mut a.volume_owner, &mut b.volume_owner);
        a.has_mixed_files = true;
        b.has_mixed_files = true;
    }

    async fn backup(&mut self, i: usize) {
        let client = self.client.clone();
        let Some(bytes) = self.during(client.backup(i)).await else { return };
        let file = self.shelf.path().join(format!("backup {}", self.backups.len()));
        fs::write(&file, &bytes).expect(REAL_FILES);
        self.backups.push(Backup { file, writes: files::traces(&bytes) });
    }

    /// Does what `mainstayutl snapshot restore` does, for the member at `position` in its step.
    fn restore(&mut self, i: usize, source: Source, position: usize) {
        self.wipe(i);
        let count = self.backups.len();
        let backup = if source == Source::Mixed { position % count } else { count - 1 };
        let bump = if source.is_bumped() { Source::BUMP } else { 0 };
        if source.is_bumped() {
            self.oracle().jumps_allowed += 1;
        }
        let file = Files.open(&self.backups[backup].file, OpenMode::Read).expect(REAL_FILES);
        let image = Image::open(file, "the backup").expect("the backup is complete");
        let token = match source {
            Source::BumpedWithOtherToken => "restored".to_owned(),
            _ => self.world.token(),
        };
        let host = self.world.slots[i].disk.clone();
        let members: Vec<_> =
            (0..self.size).map(|it| (name(it), vec![self.world.peer_url(&name(it))])).collect();
        let (cluster_id, _, entries) = bootstrap_entries(&members, &token).expect("the IDs differ");
        let id = bootstrap_member_id(&members[i].1, &token);
        let member = NewMember { id, cluster_id, entries };
        let fill = |dir: &Path| {
            let restored = backup::restore(&image, dir, bump);
            Ok::<_, BootError>(restored.expect("the backup is sound").storage)
        };
        // On a full disk, the operator makes just enough room.
        host.set_room(None);
        let disk = host.boot();
        let paths = DataDirPaths::new(&host.data_dir(), None);
        let log =
            WalOptions { segment_bytes: self.world.plan.tuning.segment, ..WalOptions::default() };
        let held = datadir::take(&disk, &paths).expect("the directory is empty");
        datadir::restore(&disk, &paths, &member, log, || self.rng.next_u64(), |_| (), fill)
            .expect("the disk works");
        drop(held);
        host.freeze();
        let is_full = self.machine(i).is_full;
        self.set_full(i, is_full);
        *self.machine(i).data_dir() = Past { is_founder: true, ..Past::default() };
    }

    async fn start_duplicate(&mut self, original: usize, duplicate: Duplicate) {
        self.stop_duplicate().await;
        let world = self.world.clone();
        let spare = self.size;
        let Machine { wrong_flags, is_scratch, added_with, .. } = self.machine(original).clone();
        let machine = Machine { wrong_flags, is_scratch, added_with, ..Machine::new(original) };
        *self.machine(spare) = Machine { volume: Past::blank(), ..machine };
        world.slots[spare].disk.set_mounted(true);
        if duplicate.is_clone {
            files::copy(
                &world.slots[original].disk.data_dir(),
                &world.slots[spare].disk.data_dir(),
            );
            let past = *self.machine(original).data_dir();
            self.machine(spare).volume = past;
        }
        if duplicate.address == Address::Same {
            world
                .network
                .redirect_peers(Some((world.slots[original].host, world.slots[spare].host)));
        }
        self.oracle().duplicate = Some(duplicate);
        self.oracle().due_after_recovery.clear();
        self.oracle().directories[original] += 1;
        self.start(&[spare]).await;
    }

    pub(super) async fn stop_duplicate(&mut self) {
        if self.oracle().duplicate.is_none() {
            return;
        }
        let spare = self.size;
        self.kill(spare).await;
        self.world.network.redirect_peers(None);
        self.change_files(|this| this.world.slots[spare].disk.wipe());
        *self.machine(spare) = Machine { is_stopped: true, ..Machine::new(0) };
        self.oracle().duplicate = None;
    }

    async fn start_second_cluster(&mut self, unchanged: &[usize]) {
        if self.oracle().second_cluster_id.is_some() || unchanged.len() == self.size {
            return;
        }
        let slot =
            |member| if unchanged.contains(&member) { member } else { self.size + 1 + member };
        let url = |member| self.world.peer_url(&name(slot(member)));
        let members: Vec<_> = (0..self.size).map(|it| (name(it), vec![url(it)])).collect();
        let (id, ..) = bootstrap_entries(&members, &self.world.token()).expect("the IDs differ");
        self.oracle().second_cluster_id = Some(id.0);
        let listed: Vec<_> = (0..self.size).map(|it| format!("{}={}", name(it), url(it))).collect();
        for member in (0..self.size).filter(|it| !unchanged.contains(it)) {
            let flags = vec![("name", name(member)), ("initial-cluster", listed.join(","))];
            self.world.override_flags(slot(member), flags);
            self.world.start(slot(member)).await;
        }
    }

    pub(super) async fn stop_second_cluster(&mut self) {
        for i in self.size + 1..=2 * self.size {
            let mut client = self.client.clone();
            if self.world.phase(i) == Phase::Serving
                && let Some(read) = self.during(client.read(i)).await
                && read.identity.cluster_id == self.oracle().cluster_id
            {
                let text = format!("{} of the second cluster has joined the first", name(i));
                self.oracle().report("settings-outrank-callers", &text);
            }
            self.world.wipe(i).await;
        }
    }

    /// Returns the members other than `i` that can take a command.
    fn others(&self, i: usize) -> Vec<String> {
        let is_up = |it: usize| self.world.phase(it) == Phase::Serving;
        let others = (0..self.size).filter(|it| *it != i && is_up(*it));
        others.filter(|it| !self.machine(*it).is_scratch).map(name).collect()
    }

    /// Runs `member remove` for member `i`, and returns `true` if that succeeded.
    pub(super) async fn remove(&mut self, i: usize, id: u64) -> bool {
        let mut admin = self.client.admin.clone();
        for other in self.others(i) {
            self.oracle().has_removed = true;
            // Even after a timeout, the command may take effect at any later time.
            self.machine(i).volume.is_damaged = true;
            self.change_files(|_| ());
            if self.during(admin.member_remove(&other, id)).await.is_ok() {
                return true;
            }
        }
        false
    }

    /// Removes member `i` by its stored ID, with a second attempt. Returns `true` on success.
    pub(super) async fn remove_patiently(&mut self, i: usize) -> bool {
        if self.remove(i, self.stored_ids[i]).await {
            return true;
        }
        // The leader refuses until the voters have been connected for five seconds.
        self.pause(Action::DELAY).await;
        self.remove(i, self.stored_ids[i]).await
    }

    /// Runs `member add` for member `i`. If that succeeds, wipes it and starts it with the flags
    /// that the command prints.
    pub(super) async fn add_again(&mut self, i: usize, is_learner: bool) {
        let mut admin = self.client.admin.clone();
        let url = self.world.peer_url(&name(i));
        // The leader refuses until it has been connected to all voters for five seconds.
        for other in self.others(i).iter().cycle().take(8) {
            let Ok(added) = self.during(admin.member_add(other, &url, is_learner)).await else {
                self.pause(Duration::from_secs(1)).await;
                continue;
            };
            self.stored_ids[i] = added.member.map_or(0, |it| it.id);
            if is_learner {
                self.demoted.insert(i);
            } else {
                self.demoted.remove(&i);
            }
            self.set_initial_cluster(i, &added.members);
            return self.restart(Action::Wipe, &[i], 0).await;
        }
    }

    /// Gives a machine the flags for joining a cluster of `members`.
    pub(super) fn set_initial_cluster(&mut self, i: usize, members: &[pb::Member]) {
        let is_listed = |it: &String| {
            members.iter().any(|member| member.peer_urls == [self.world.peer_url(it)])
        };
        let names: Vec<String> = (0..self.size).map(name).filter(is_listed).collect();
        self.machine(i).added_with = Some(self.world.cluster_flag(&names));
    }
}

fn folder(data_dir: &Path, part: Part) -> PathBuf {
    data_dir.join(if part == Part::Log { "member/wal" } else { "member/snap" })
}
