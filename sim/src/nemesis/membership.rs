//! Faults that change the membership: replacing a member that lost its disk, and moving a member to
//! another machine.

use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;

use super::Injection;
use crate::invariants::Violation;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;
use crate::world::Phase;
use crate::world::admin::Admin;

/// The timeout for each step of a membership change, including retries.
const CHANGE_LIMIT: Duration = Duration::from_secs(120);

impl Injection {
    /// Wipes a member's disk. With auto-repair, the member must rejoin on its own. Without it, the
    /// member must not be accepted under its old id, and we replace it as an operator would.
    pub(super) async fn wipe(&mut self) -> Option<()> {
        let nemesis = self.nemesis.clone();
        let _change = nemesis.membership.try_lock().ok()?;
        if self.slots().len() < 3 || !self.cluster_is_healthy().await {
            return None;
        }
        let i = self.random_serving()?;
        let name = self.world().slots[i].name.clone();
        let mut admin = self.nemesis.admin();
        let status = admin.status(&name).await.ok()?;
        let id = status.header?.member_id;
        if self.can_heal(i) && self.rng.below(3) > 0 {
            self.world().wipe(i).await;
            // With `--initial-cluster-state=existing`, the member exits if it can't reach a peer.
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
            self.check_wiped_member_is_rejected(i).await;
        }
        if self.world().plan.rare.lagging && others.len() >= 4 {
            self.miss_a_replacement(i, id, &others).await;
        } else {
            self.remove_member(&others, id).await;
        }
        self.join(i, &others).await;
        Some(())
    }

    /// Starts a wiped member with its old command line. It must not serve.
    async fn check_wiped_member_is_rejected(&mut self, i: usize) {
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

    /// Retries `act` on random members of `through` until it succeeds. After `CHANGE_LIMIT`,
    /// reports a liveness violation and returns `None`.
    pub(super) async fn retry_admin<T>(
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

    pub(super) async fn remove_member(&mut self, through: &[String], id: u64) {
        let gone =
            async |admin: &mut Admin, member: &str| match admin.member_remove(member, id).await {
                // An earlier attempt worked, but its response was lost.
                Err(text) if text.contains("member not found") => Ok(()),
                other => other,
            };
        self.retry_admin(through, gone).await;
    }

    /// Adds `url` to the membership without starting a process. Returns the new member list.
    pub(super) async fn add(
        &mut self,
        url: &str,
        others: &[String],
        learner: bool,
    ) -> Option<Vec<pb::Member>> {
        let listed = self.retry_admin(others, async |admin, member| {
            // Check first, because an earlier attempt may have succeeded and lost its response.
            let members = admin.member_list(member).await?;
            if members.iter().any(|m| m.peer_urls.iter().any(|known| known == url)) {
                return Ok(members);
            }
            admin.member_add(member, url, learner).await.map(|reply| reply.members)
        });
        listed.await
    }

    /// Adds a member in the empty slot `i`, starts it, and waits until it is a caught-up voter.
    pub(super) async fn join(&mut self, i: usize, others: &[String]) {
        let name = self.world().slots[i].name.clone();
        let url = self.world().peer_url(&name);
        // The new member may refuse to start at first, because the peers that it asks may be down
        // or may not have applied its addition yet.
        lock(&self.nemesis.removed).insert(i);
        // A one-member cluster must add a learner. A second voter would be needed for the quorum
        // immediately, so the linearizable read with which `add` confirms the change would hang.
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
        // The new member asks its peers in this order, and we want it to ask the lagging one first.
        cluster.sort_by_key(|(host, _)| Some(*host) != late.as_deref());
        let cluster: Vec<String> =
            cluster.iter().map(|(host, url)| format!("{host}={url}")).collect();
        if listed.iter().any(|m| m.id == id && m.is_learner) && self.rng.below(2) == 0 {
            self.check_early_promotion_fails(others, id, &url).await;
        }
        // Wipe again: another injection may have started this slot with its old flags, which would
        // have bootstrapped a data directory.
        self.world().wipe(i).await;
        self.world().set_auto_repair(i, true);
        self.world().prepare_to_join(i, cluster.join(","));
        self.world().start(i).await;
        if listed.iter().any(|m| m.id == id && m.is_learner) {
            if self.world().has_read_replicas() {
                self.serve_as_replica(i).await;
            }
            let promoted = self.retry_admin(others, async |admin, member| {
                let members = admin.member_list(member).await?;
                if members.iter().any(|m| m.id == id && !m.is_learner) {
                    return Ok(());
                }
                admin.member_promote(member, id).await
            });
            promoted.await;
        }
        self.wait_until_serving(i).await;
        lock(&self.nemesis.removed).remove(&i);
        lock(&self.nemesis.members).push(name);
        let until = self.world().time.elapsed() + CHANGE_LIMIT;
        while !self.cluster_is_healthy().await
            && self.world().time.elapsed() < until
            && !self.nemesis.found.any()
        {
            sleep(Duration::from_millis(300)).await;
        }
    }

    /// Exposes the learner in slot `i` to clients and to other faults for a while.
    async fn serve_as_replica(&mut self, i: usize) {
        self.wait_until_serving(i).await;
        let name = self.world().slots[i].name.clone();
        lock(&self.nemesis.members).push(name.clone());
        if self.world().time.elapsed() < self.nemesis.faults_end() {
            self.nemesis.count_situation("read-replica");
        }
        self.nemesis.hold(self.rng.duration(Duration::from_secs(3), Duration::from_secs(15))).await;
        lock(&self.nemesis.members).retain(|other| *other != name);
        // A fault may have killed it, and faults only restart slots that are in `members`.
        self.world().start(i).await;
    }

    /// Waits until slot `i` is serving, or `CHANGE_LIMIT` has passed.
    pub(super) async fn wait_until_serving(&self, i: usize) {
        let until = self.world().time.elapsed() + CHANGE_LIMIT;
        while self.world().phase(i) != Phase::Serving && self.world().time.elapsed() < until {
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Checks that a learner that has never run can't become a voter, either through
    /// `MemberPromote` or as a side effect of `MemberUpdate`.
    async fn check_early_promotion_fails(&mut self, others: &[String], id: u64, url: &str) {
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

    /// Adds a member in a spare slot, then removes a random member.
    pub(super) async fn grow(&mut self) -> Option<()> {
        let nemesis = self.nemesis.clone();
        let _change = nemesis.membership.try_lock().ok()?;
        let foreign_members = self.world().foreign_members();
        let mut places = 0..self.world().slots.len();
        let spare = places.find(|i| !self.slots().contains(i) && !foreign_members.contains(i))?;
        if !self.cluster_is_healthy().await {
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
        self.remove_member(&through, id).await;
        lock(&self.nemesis.members).retain(|other| *other != name);
        self.nemesis.hold(self.length).await;
        if self.world().plan.rare.returning {
            self.return_removed(leaver).await;
        }
        self.world().wipe(leaver).await;
        Some(())
    }
}
