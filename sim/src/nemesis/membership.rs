//! Faults that change the membership: a lost disk whose member is replaced, and a cluster that
//! moves.

use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;

use super::Injection;
use crate::invariants::Violation;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;
use crate::world::Phase;
use crate::world::admin::Admin;

/// How long a membership change may take from its first step to its last.
const CHANGE_LIMIT: Duration = Duration::from_secs(120);

impl Injection {
    /// Loses a member's disk. Either the member rejoins by itself, or its repairs are off. Then it
    /// must not be accepted under its old id, and an operator replaces it.
    pub(super) async fn wipe(&mut self) -> Option<()> {
        let nemesis = self.nemesis.clone();
        let _change = nemesis.membership.try_lock().ok()?;
        if self.slots().len() < 3 || !self.all_well().await {
            return None;
        }
        let i = self.any()?;
        let name = self.world().slots[i].name.clone();
        let mut admin = self.nemesis.admin();
        let status = admin.status(&name).await.ok()?;
        let id = status.header?.member_id;
        if self.can_heal(i).await && self.rng.below(3) > 0 {
            self.world().wipe(i).await;
            // A member with `--initial-cluster-state=existing` exits while it reaches nobody.
            lock(&self.nemesis.removed).insert(i);
            self.await_repair(i).await;
            lock(&self.nemesis.removed).remove(&i);
            return Some(());
        }
        self.world().set_auto_repair(i, false);
        lock(&self.nemesis.removed).insert(i);
        self.world().wipe(i).await;
        lock(&self.nemesis.members).retain(|other| *other != name);
        let others = lock(&self.nemesis.members).clone();
        if self.rng.below(2) == 0 {
            self.try_to_come_back(i).await;
        }
        if self.world().plan.rare.lagging && others.len() >= 4 {
            self.miss_a_replacement(i, id, &others).await;
        } else {
            self.leave(&others, id).await;
        }
        self.join(i, &others).await;
        Some(())
    }

    /// Starts a wiped member with its old command line. It must not serve.
    async fn try_to_come_back(&mut self, i: usize) {
        self.world().start(i).await;
        let until = self.world().time.elapsed() + Duration::from_secs(5);
        while self.world().time.elapsed() < until {
            sleep(Duration::from_millis(50)).await;
            if self.world().phase(i) == Phase::Serving {
                let name = &self.world().slots[i].name;
                let text = format!("{name} lost its disk and serves under its old id");
                self.nemesis.found.add(Violation::new("wiped-voter-rejected", text));
                break;
            }
        }
        self.world().wipe(i).await;
    }

    /// Makes a membership change through any member that accepts it.
    pub(super) async fn change<T>(
        &mut self,
        through: &[String],
        act: impl AsyncFn(&mut Admin, &str) -> Result<T, String>,
    ) -> Option<T> {
        let until = self.world().time.elapsed() + CHANGE_LIMIT;
        let mut admin = self.nemesis.admin();
        let mut last = String::new();
        while self.world().time.elapsed() < until && !self.nemesis.found.any() {
            let member = self.rng.pick(through).clone();
            match act(&mut admin, &member).await {
                Ok(done) => return Some(done),
                Err(text) => last = text,
            }
            sleep(Duration::from_millis(200)).await;
        }
        if !self.nemesis.found.any() {
            let text =
                format!("a membership change was not completed within {CHANGE_LIMIT:?}: {last}");
            self.nemesis.found.add(Violation::new("membership-liveness", text));
        }
        None
    }

    /// Removes a member.
    pub(super) async fn leave(&mut self, through: &[String], id: u64) {
        let gone =
            async |admin: &mut Admin, member: &str| match admin.member_remove(member, id).await {
                // An earlier attempt worked, but its response was lost.
                Err(text) if text.contains("member not found") => Ok(()),
                other => other,
            };
        self.change(through, gone).await;
    }

    /// Adds a member that does not run yet. Returns the list of members.
    pub(super) async fn add(
        &mut self,
        url: &str,
        others: &[String],
        learner: bool,
    ) -> Option<Vec<pb::Member>> {
        let listed = self.change(others, async |admin, member| {
            // An earlier attempt may have worked although its response was lost, so look first.
            let members = admin.member_list(member).await?;
            if members.iter().any(|m| m.peer_urls.iter().any(|known| known == url)) {
                return Ok(members);
            }
            admin.member_add(member, url, learner).await.map(|reply| reply.members)
        });
        listed.await
    }

    /// Adds a member in an empty slot, starts it, and waits until it is a voter and has caught up.
    pub(super) async fn join(&mut self, i: usize, others: &[String]) {
        let name = self.world().slots[i].name.clone();
        let url = self.world().peer_url(&name);
        // Until the new member serves, it may refuse to start. The members that it asks may be
        // down, or not know it yet.
        lock(&self.nemesis.removed).insert(i);
        // A single member that adds a voter needs that voter for a quorum. Until the voter runs, it
        // cannot even confirm the change.
        let learner =
            self.rng.below(2) == 0 || others.len() == 1 || self.world().has_read_replicas();
        let Some(listed) = self.add(&url, others, learner).await else { return };
        let id = listed.iter().find(|m| m.peer_urls.contains(&url)).map_or(0, |m| m.id);
        let late = lock(&self.nemesis.lagging).take();
        let mut cluster: Vec<(&str, &String)> = listed
            .iter()
            .filter_map(|m| {
                let url = m.peer_urls.first()?;
                Some((url.split_once("://")?.1.split(':').next()?, url))
            })
            .collect();
        // The new member asks the others in this order, so it asks the one that lags first.
        cluster.sort_by_key(|(host, _)| Some(*host) != late.as_deref());
        let cluster: Vec<String> =
            cluster.iter().map(|(host, url)| format!("{host}={url}")).collect();
        if listed.iter().any(|m| m.id == id && m.is_learner) && self.rng.below(2) == 0 {
            self.promote_too_soon(others, id, &url).await;
        }
        // Another injection may have started the process with its old command line. Then it
        // bootstrapped a directory, which must go.
        self.world().wipe(i).await;
        self.world().set_auto_repair(i, true);
        self.world().prepare_to_join(i, cluster.join(","));
        self.world().start(i).await;
        if listed.iter().any(|m| m.id == id && m.is_learner) {
            if self.world().has_read_replicas() {
                self.serve_as_replica(i).await;
            }
            let promoted = self.change(others, async |admin, member| {
                let members = admin.member_list(member).await?;
                if members.iter().any(|m| m.id == id && !m.is_learner) {
                    return Ok(());
                }
                admin.member_promote(member, id).await
            });
            promoted.await;
        }
        self.wait_until_it_serves(i).await;
        lock(&self.nemesis.removed).remove(&i);
        lock(&self.nemesis.members).push(name);
        let until = self.world().time.elapsed() + CHANGE_LIMIT;
        while !self.all_well().await
            && self.world().time.elapsed() < until
            && !self.nemesis.found.any()
        {
            sleep(Duration::from_millis(300)).await;
        }
    }

    /// Lets the clients and the other faults use a learner for a while.
    async fn serve_as_replica(&mut self, i: usize) {
        self.wait_until_it_serves(i).await;
        let name = self.world().slots[i].name.clone();
        lock(&self.nemesis.members).push(name.clone());
        if self.world().time.elapsed() < self.nemesis.over() {
            self.nemesis.happened("read-replica");
        }
        self.nemesis.hold(self.rng.duration(Duration::from_secs(3), Duration::from_secs(15))).await;
        lock(&self.nemesis.members).retain(|other| *other != name);
        // Other faults start only those processes again that are on the list.
        self.world().start(i).await;
    }

    /// Waits until a process serves, at most as long as a membership change may take.
    pub(super) async fn wait_until_it_serves(&self, i: usize) {
        let until = self.world().time.elapsed() + CHANGE_LIMIT;
        while self.world().phase(i) != Phase::Serving && self.world().time.elapsed() < until {
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// A learner whose process was never started must not become a voter, neither by a promotion
    /// nor by an update of its URLs.
    async fn promote_too_soon(&mut self, others: &[String], id: u64, url: &str) {
        let mut admin = self.nemesis.admin();
        let through = self.rng.pick(others).clone();
        let asked = if self.rng.below(2) == 0 {
            admin.member_promote(&through, id).await
        } else {
            admin.member_update(&through, id, url).await
        };
        let listed = admin.member_list(&through).await.unwrap_or_default();
        if listed.iter().any(|m| m.id == id && !m.is_learner) {
            let text =
                format!("{id:x} became a voter although it never ran; the response was {asked:?}");
            self.nemesis.found.add(Violation::new("promotion", text));
        }
    }

    /// Adds a member in a spare slot and removes another one, so that the cluster moves.
    pub(super) async fn grow(&mut self) -> Option<()> {
        let nemesis = self.nemesis.clone();
        let _change = nemesis.membership.try_lock().ok()?;
        let foreign_members = self.world().foreign_members();
        let mut places = 0..self.world().slots.len();
        let spare = places.find(|i| !self.slots().contains(i) && !foreign_members.contains(i))?;
        if !self.all_well().await {
            return None;
        }
        let others = lock(&self.nemesis.members).clone();
        self.world().wipe(spare).await;
        self.join(spare, &others).await;
        let leaver = *self.rng.pick(&self.slots());
        let name = self.world().slots[leaver].name.clone();
        let mut admin = self.nemesis.admin();
        let status = admin.status(&name).await.ok()?;
        let id = status.header?.member_id;
        lock(&self.nemesis.removed).insert(leaver);
        let through = lock(&self.nemesis.members).clone();
        self.leave(&through, id).await;
        lock(&self.nemesis.members).retain(|other| *other != name);
        self.nemesis.hold(self.length).await;
        if self.world().plan.rare.returning {
            self.return_removed(leaver).await;
        }
        self.world().wipe(leaver).await;
        Some(())
    }
}
