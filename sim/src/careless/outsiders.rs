//! Processes that are near our cluster without being part of it: the bystander cluster, the copy of
//! a drill, and a removed member. Neither side may harm the other (promise A).

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_store::machine::bootstrap_entries;
use operator::{Action, Likeness, Rehearsal};

use super::Operator;
use super::clients::name;
use super::files;
use super::guard::{Guard, Ward};
use super::oracle::Identity;
use super::recover::{Command, run_command};
use crate::runtime::time::within;

/// The machines after those of the second cluster: two for the bystanders, and one for the drill.
pub(crate) const OUTSIDER_MACHINES: u32 = 3;

/// The prefix of the keys that are written to the copy of a drill.
pub(super) const DRILL_PREFIX: &str = "drill/";

/// The host on which the operator runs `recover` in a drill. It stays in the closed network.
const DRILL_HOST: &str = "drill";

pub(super) struct Bystander {
    /// The member whose machine it has.
    lent: usize,
    guard: Guard,
}

pub(super) struct Drill {
    guard: Guard,
}

impl Operator {
    fn bystander_spares(&self) -> [usize; 2] {
        [2 * self.size + 1, 2 * self.size + 2]
    }

    fn drill_slot(&self) -> usize {
        2 * self.size + 3
    }

    /// Executes [`Action::Bystander`], or with `removes` [`Action::HandOver`].
    pub(super) async fn start_bystander(&mut self, lent: usize, likeness: Likeness, removes: bool) {
        let has_duplicate = self.oracle().duplicate.is_some();
        if self.bystander.is_some() || has_duplicate || !self.machine(lent).is_plain() {
            return;
        }
        if removes {
            self.remove_patiently(lent).await;
        }
        self.kill(lent).await;
        self.change_files(|this| this.change(Action::Reuse, lent, 0));
        self.machine(lent).is_lent = true;
        self.machine(lent).is_stopped = false;

        let spares = self.bystander_spares();
        let slots = vec![lent, spares[0], spares[1]];
        let cluster_id = self.configure_bystanders(&slots, likeness);
        self.oracle().bystander_cluster_id = Some(cluster_id);
        self.slow_down(lent, Duration::ZERO);
        self.world.start(lent).await;
        self.pause(Action::DELAY).await;
        for spare in spares {
            self.world.start(spare).await;
        }
        let prefix = Some("bystander/");
        let guard = self.guard(Ward { title: "the bystander cluster", slots, cluster_id, prefix });
        self.await_round(&guard).await;
        self.bystander = Some(Bystander { lent, guard });
    }

    /// Gives `slots` the flags of the bystander cluster, and returns its ID.
    fn configure_bystanders(&self, slots: &[usize], likeness: Likeness) -> u64 {
        let names: Vec<String> = match likeness {
            Likeness::Twin => (0..3).map(|it| name((slots[0] + it) % self.size.max(3))).collect(),
            Likeness::Unrelated => (1..=3).map(|it| format!("x{it}")).collect(),
        };
        let token = match likeness {
            Likeness::Twin => self.world.token(),
            Likeness::Unrelated => "bystander".to_owned(),
        };
        let urls = self.peer_urls(slots.iter().copied());
        let mut members = Vec::new();
        let mut listed = Vec::new();
        for (name, url) in names.iter().zip(urls) {
            listed.push(format!("{name}={url}"));
            members.push((name.clone(), vec![url]));
        }
        for (slot, name) in slots.iter().zip(names) {
            let flags = vec![
                ("name", name),
                ("initial-cluster", listed.join(",")),
                ("initial-cluster-token", token.clone()),
            ];
            self.world.override_flags(*slot, flags);
        }
        let (cluster_id, ..) = bootstrap_entries(&members, &token).expect("the IDs differ");
        cluster_id.0
    }

    /// Checks the bystander cluster a last time, and shuts it down. Our machine is left as a
    /// scratch server that is down, so that [`Action::FixFlags`] wipes it.
    pub(super) async fn stop_bystander(&mut self) {
        let Some(Bystander { lent, guard }) = self.bystander.take() else { return };
        self.await_round(&guard).await;
        drop(guard);
        for spare in self.bystander_spares() {
            self.world.wipe(spare).await;
        }
        self.kill(lent).await;
        self.machine(lent).is_lent = false;
    }

    /// Executes [`Action::Drill`].
    pub(super) async fn start_drill(&mut self, original: usize, rehearsal: Rehearsal) {
        if self.drill.is_some() {
            return;
        }
        let world = self.world.clone();
        let slot = self.drill_slot();
        let machine = self.machine(original).clone();
        let must_succeed = machine.is_healthy && machine.is_plain() && machine.has_sound_files();
        world.slots[slot].disk.set_mounted(true);
        files::copy(&world.slots[original].disk.data_dir(), &world.slots[slot].disk.data_dir());
        let url = world.peer_url(&name(slot));
        let listed = format!("{}={url}", name(original));
        world.override_flags(slot, vec![("name", name(original)), ("initial-cluster", listed)]);
        let runtime = world.endpoint(DRILL_HOST).runtime().clone();
        self.is_drill_closed = true;
        self.cut_off_drill();
        world.start(slot).await;
        self.pause(Duration::from_secs(4)).await;

        let command = Command { peer_urls: vec![url], ..Command::default() };
        let recovery = within(Action::KEEP_LIMIT, run_command(runtime, &command, drop));
        let result = self.during(recovery).await;
        let read = if result == Some(Ok(())) { self.read_patiently(slot).await } else { None };
        let Some(read) = read else {
            // After removals, the original may be the only voter, whose copy has a quorum.
            let has_quorum = matches!(&result, Some(Err(it)) if it.contains("nothing to recover"));
            let is_sole_voter = has_quorum && self.oracle().has_removed;
            if must_succeed && !is_sole_voter && self.oracle().fork.is_none() {
                let text = format!("a copy of the healthy {} does not recover", name(original));
                self.oracle().report("promise-c", &format!("{text}: {result:?}"));
            }
            return world.wipe(slot).await;
        };
        let guard = self.guard(Ward {
            title: "the drill",
            slots: vec![slot],
            cluster_id: read.identity.cluster_id,
            prefix: (rehearsal == Rehearsal::Written).then_some(DRILL_PREFIX),
        });
        self.await_round(&guard).await;
        self.drill = Some(Drill { guard });
    }

    /// Cuts the drill's links, unless it has been opened. Call it again after `heal_all`.
    pub(super) fn cut_off_drill(&self) {
        if !self.is_drill_closed {
            return;
        }
        let world = &self.world;
        let copy = world.slots[self.drill_slot()].host;
        for outside in world.slots.iter().map(|it| it.host).filter(|it| *it != copy) {
            for inside in [copy, world.client_host(DRILL_HOST)] {
                world.network.cut(inside, outside);
                world.network.cut(outside, inside);
            }
        }
    }

    /// Executes [`Action::OpenDrill`].
    pub(super) async fn open_drill(&mut self) {
        if self.drill.is_none() || !self.is_drill_closed {
            return;
        }
        let before = self.identities_if_calm(None).await;
        self.is_drill_closed = false;
        self.oracle().is_drill_open = true;
        let cut_off = Vec::from_iter((0..self.size).filter(|i| self.machine(*i).is_cut_off));
        self.cut_links(&cut_off);
        // A process that starts calls more peers than one that has been running.
        if self.rng.below(4) > 0 {
            self.world.kill(self.drill_slot()).await;
            self.world.start(self.drill_slot()).await;
        }
        self.pause(Action::WAIT).await;
        self.check_unharmed(&before, "the copy of a drill").await;
    }

    /// Checks the copy of the drill a last time, and deletes it.
    pub(super) async fn stop_drill(&mut self) {
        let Some(Drill { guard }) = self.drill.take() else { return };
        self.await_round(&guard).await;
        drop(guard);
        self.world.wipe(self.drill_slot()).await;
    }

    /// Executes [`Action::Comeback`].
    pub(super) async fn come_back(&mut self, i: usize) {
        self.machine(i).is_stopped = true;
        self.kill(i).await;
        let is_removed = self.remove_patiently(i).await;
        self.write().await;
        let before = self.identities_if_calm(Some(i)).await;
        self.start_stopped(&[i]).await;
        self.pause(Action::WAIT).await;
        if is_removed {
            self.check_unharmed(&before, "a removed member").await;
        }
    }

    /// Returns the identities of all members but `except`. The result is empty unless all of them
    /// are healthy and serve, because they could otherwise change for reasons of their own.
    async fn identities_if_calm(&mut self, except: Option<usize>) -> BTreeMap<usize, Identity> {
        let mut identities = BTreeMap::new();
        let mut client = self.client.clone();
        for i in (0..self.size).filter(|i| Some(*i) != except) {
            let Some(read) = self.during(client.read(i)).await else { return BTreeMap::new() };
            let oracle = self.oracle();
            let is_healthy = oracle.machines[i].is_healthy && oracle.machines[i].is_plain();
            if !is_healthy || oracle.fork.is_some() || oracle.duplicate.is_some() {
                return BTreeMap::new();
            }
            identities.insert(i, read.identity);
        }
        identities
    }

    /// Checks that the members in `before` still serve as they did before they met `outsider`.
    async fn check_unharmed(&mut self, before: &BTreeMap<usize, Identity>, outsider: &str) {
        for (&i, identity) in before {
            let harm = match self.read_patiently(i).await {
                Some(read) if read.identity == *identity => continue,
                Some(_) => "has another ID or history",
                None => "does not serve",
            };
            let text = format!("{} {harm} since it has met {outsider}", name(i));
            self.oracle().report("promise-a", &text);
        }
    }
}
