//! A run with resource [`Limits`] instead of faults. A [well-behaved client](WellBehaved) keeps
//! working while abusive clients, slow links or a snapshot transfer put the members under pressure.
//! The run stops at the first violation.
//!
//! | check | rule |
//! |---|---|
//! | `heap-within-budget` | a member's heap never exceeds its memory budget |
//! | `needless-election` | the term doesn't change |
//! | `large-write` | a maximum-size put succeeds over slow links |
//! | `catches-up` | a lagging member catches up in about twice the data's transmission time |
//! | `uses-long-link` | on a long link, a snapshot has over [`IN_FLIGHT_MIN`] bytes in flight |

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use mainstay_proto::{authpb, etcdserverpb as pb};
use tonic::Status;

use super::{Outcome, describe, report_of};
use crate::invariants::{Found, Violation};
use crate::plan::{Abuse, Limits, Link, Trouble};
use crate::runtime::network::Bandwidth;
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::workload::fleet::Fleet;
use crate::workload::neighbour::{Neighbour, put};
use crate::workload::well_behaved::WellBehaved;
use crate::world::admin::Admin;
use crate::world::endpoint::Endpoint;
use crate::world::{Phase, World};

/// The link between an abusive client and its member. The bandwidth limit also caps the cost of
/// simulating an endless response.
const NEIGHBOUR_LINK: Link =
    Link { bandwidth: Bandwidth { rate: 20 << 20, window: 256 << 10 }, round_trip: Duration::ZERO };

/// An abusive client gives up after this time.
const ABUSE_MAX: Duration = Duration::from_secs(20);

/// The timeout for requests that go through the Raft log. It is generous because entries are
/// applied in order, so one slow entry delays all later ones.
const REQUEST_LIMIT: Duration = Duration::from_secs(5);

/// How long the cluster may take to start and elect a leader.
const START_LIMIT: Duration = Duration::from_secs(30);

/// On a long link, a snapshot transfer must send more than this many bytes in at least one round
/// trip.
const IN_FLIGHT_MIN: usize = 2 << 20;

/// The [`Situation`](super::Situation) of a run with limits.
pub(super) async fn run(world: Arc<World>, found: Found, limits: Limits) -> Outcome {
    let names: Vec<String> = (1..=world.plan.members).map(|i| format!("m{i}")).collect();
    let operator = world.endpoint("operator");
    let admin = Admin::new(operator.clone(), REQUEST_LIMIT);
    let mut run = Run {
        world: world.clone(),
        found: found.clone(),
        limits,
        names: names.clone(),
        operator,
        admin,
        leader: 0,
        member: 0,
        term: 0,
    };
    let peaks = || heap_peaks(&world);
    let budget = run.limits.budget;
    let stops = async {
        while !found.any() && peaks().iter().all(|peak| *peak <= budget) {
            sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    };
    let result = tokio::select! {
        biased;
        result = stops => result,
        result = run.strain() => result,
    };
    for (name, peak) in names.iter().zip(peaks()).filter(|(_, peak)| *peak > budget) {
        let text = format!("{name} had {peak} bytes allocated, and its budget is {budget}");
        found.add(Violation::new("heap-within-budget", text));
    }
    result.unwrap_or_else(|violation| found.add(violation));
    let mut report = report_of(&world);
    report.heap_peak = peaks().into_iter().max();
    // Check this even after another violation: an election often shows first as a failed request.
    run.has_same_term().await.unwrap_or_else(|violation| found.add(violation));
    Outcome { report, states: describe(&world, &names).await, ..Outcome::default() }
}

/// Returns each member's peak heap usage, in bytes.
fn heap_peaks(world: &World) -> Vec<usize> {
    world.slots.iter().filter_map(|slot| Some(lock(&slot.machine).cpu?.heap.usage().peak)).collect()
}

struct Run {
    world: Arc<World>,
    found: Found,
    limits: Limits,
    names: Vec<String>,
    operator: Endpoint,
    admin: Admin,
    /// The slot of the leader.
    leader: usize,
    /// The slot of the member that the clients use.
    member: usize,
    /// The first leader's term, or 0 until one is elected.
    term: u64,
}

impl Run {
    async fn strain(&mut self) -> Result<(), Violation> {
        let failed =
            |why: String| Violation::new("liveness", format!("the cluster does not start: {why}"));
        within(START_LIMIT, self.start()).await.ok_or_else(|| failed("no leader".to_owned()))?;
        let token = self.enable_auth().await.map_err(|status| failed(status.to_string()))?;
        for slot in &self.world.slots {
            lock(&slot.machine).cpu.iter_mut().for_each(|cpu| cpu.unit = self.limits.work_unit);
        }
        let trouble = self.limits.trouble.clone();
        let (pause, limit) = match trouble {
            Trouble::Neighbours(_) | Trouble::Fleet(..) => {
                (Duration::from_millis(100), REQUEST_LIMIT)
            }
            Trouble::SlowLinks(link) => {
                (Duration::from_millis(100), REQUEST_LIMIT + link.time_for(self.limits.request_max))
            }
            Trouble::CatchUp(bytes, link) => {
                (Duration::from_millis(100) + link.time_for(bytes) / 300, REQUEST_LIMIT)
            }
        };
        let endpoint = self.world.endpoint("well-behaved");
        let member = self.names[self.member].clone();
        let client = WellBehaved { endpoint, member, term: self.term, pause, limit };
        let troubled = async {
            sleep(Duration::from_millis(200)).await;
            match trouble {
                Trouble::Neighbours(abuses) => self.abuse(&abuses, token).await,
                Trouble::Fleet(load, machines) => {
                    let world = self.world.clone();
                    let slot = self.member;
                    let budget = self.limits.budget;
                    Fleet { world, slot, budget, load, machines }.run().await?
                }
                Trouble::SlowLinks(link) => self.write_over(link).await?,
                Trouble::CatchUp(bytes, link) => self.catch_up(bytes, link).await?,
            }
            // Keep the well-behaved client running, so that a request still in flight can time out.
            sleep(limit).await;
            Ok(())
        };
        tokio::select! {
            biased;
            violation = client.run() => Err(violation),
            result = troubled => result,
        }
    }

    /// Starts the members, and waits until they serve and have a leader.
    async fn start(&mut self) {
        let count = self.names.len();
        for i in 0..count {
            self.world.start(i).await;
        }
        while self.term == 0 {
            sleep(Duration::from_millis(100)).await;
            if (0..count).all(|i| self.world.phase(i) == Phase::Serving)
                && let Some(leader) = self.admin.leader(&self.names).await
                && let Ok(status) = self.admin.status(&leader).await
            {
                self.leader = self.world.slot(&leader).expect("the leader is a member");
                self.member = (self.leader + usize::from(!self.limits.at_leader)) % count;
                self.term = status.raft_term;
            }
        }
    }

    /// Enables authentication if the plan asks for it, and returns a token for the abusive clients.
    async fn enable_auth(&mut self) -> Result<Option<String>, Status> {
        if !self.limits.has_auth {
            return Ok(None);
        }
        let mut auth = self.operator.auth(&self.names[self.member]);
        for name in ["root", "neighbour"] {
            auth.user_add(pb::AuthUserAddRequest {
                name: name.into(),
                password: name.into(),
                ..Default::default()
            })
            .await?;
            auth.role_add(pb::AuthRoleAddRequest { name: name.into() }).await?;
            auth.user_grant_role(pb::AuthUserGrantRoleRequest {
                user: name.into(),
                role: name.into(),
            })
            .await?;
        }
        let perm_type = authpb::permission::Type::Readwrite.into();
        let perm = Some(authpb::Permission { perm_type, key: "a".into(), range_end: "z".into() });
        auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest {
            name: "neighbour".into(),
            perm,
        })
        .await?;
        auth.auth_enable(pb::AuthEnableRequest {}).await?;
        let login =
            |name: &str| pb::AuthenticateRequest { name: name.into(), password: name.into() };
        let token = auth.authenticate(login("neighbour")).await?.into_inner().token;
        self.operator.root_token().set(&auth.authenticate(login("root")).await?.into_inner().token);
        Ok(Some(token))
    }

    /// Runs the abusive clients, each kind on its own machine, and waits for all of them.
    async fn abuse(&self, abuses: &[Abuse], token: Option<String>) {
        let (running, mut done) = tokio::sync::mpsc::unbounded_channel::<()>();
        for &abuse in abuses {
            let runtime = self.world.endpoint(abuse.name()).runtime().clone();
            let host = self.world.client_host(abuse.name());
            self.world.limit_link(host, self.world.slots[self.member].host, NEIGHBOUR_LINK);
            for copy in 0..if abuse.is_costly() { 1 } else { self.limits.copies } {
                let neighbour = Neighbour {
                    runtime: runtime.clone(),
                    member: self.names[self.member].clone(),
                    token: token.clone(),
                    limits: self.limits.clone(),
                    rng: Rng::new(self.world.plan.seed, &format!("{abuse} {copy}")),
                    found: self.found.clone(),
                };
                let running = running.clone();
                self.world.background(async move {
                    within(ABUSE_MAX, neighbour.run(abuse)).await;
                    drop(running);
                });
            }
        }
        drop(running);
        done.recv().await;
    }

    /// Applies `link` between `member` and each of its peers.
    fn limit_links(&self, member: usize, link: Link) {
        for other in (0..self.names.len()).filter(|other| *other != member) {
            self.world.limit_link(
                self.world.slots[member].host,
                self.world.slots[other].host,
                link,
            );
        }
    }

    async fn write_over(&mut self, link: Link) -> Result<(), Violation> {
        (0..self.names.len()).for_each(|member| self.limit_links(member, link));
        for i in 0..3 {
            self.put_large(self.member, i).await?;
            sleep(Duration::from_secs(2)).await;
        }
        Ok(())
    }

    /// Puts a value of nearly the maximum size through `member`, and returns its revision.
    async fn put_large(&mut self, member: usize, number: usize) -> Result<i64, Violation> {
        let name = &self.names[member];
        let size = self.limits.request_max - 1_000;
        let response = within(
            2 * REQUEST_LIMIT,
            self.operator.kv(name).put(put(format!("large/{number}"), size)),
        )
        .await;
        match response {
            Some(Ok(response)) => Ok(response.into_inner().header.unwrap_or_default().revision),
            _ => Err(Violation::new(
                "large-write",
                format!("a put of {size} bytes at {name} got {response:?}"),
            )),
        }
    }

    /// Kills a follower, writes `bytes`, and checks that the follower catches up over `link` in
    /// time.
    async fn catch_up(&mut self, bytes: usize, link: Link) -> Result<(), Violation> {
        let world = self.world.clone();
        let away = (self.leader + 2) % self.names.len();
        world.kill(away).await;
        let mut revision = 0;
        for i in 0..bytes / self.limits.request_max {
            revision = self.put_large(self.leader, i).await?;
        }
        // Meanwhile, the puts of the well-behaved client make the leader trim its log.
        sleep(REQUEST_LIMIT).await;
        self.limit_links(away, link);
        world.start(away).await;

        let limit = 2 * link.time_for(bytes) + 40 * link.round_trip + Duration::from_secs(10);
        let name = self.names[away].clone();
        let began = world.time.elapsed();
        // `sent` holds the last five samples of the link's byte counter. On a long link they span
        // 4/5 of a round trip, so their difference is a lower bound on the bytes in flight.
        let mut sent = VecDeque::from([0; 5]);
        let mut in_flight = 0;
        let pause = if link.is_long() { link.round_trip / 5 } else { Duration::from_secs(1) };
        while world.phase(away) != Phase::Serving || self.revision(&name).await < revision {
            if world.time.elapsed() - began > limit {
                let text = format!(
                    "{name} has not reached r{revision} in {limit:?}, and its link needs {:?}",
                    link.time_for(bytes)
                );
                return Err(Violation::new("catches-up", text));
            }
            sleep(pause).await;
            sent.pop_front();
            sent.push_back(
                world.network.sent(world.slots[self.leader].host, world.slots[away].host),
            );
            in_flight = in_flight.max(sent[4] - sent[0]);
        }
        if link.is_long() && in_flight <= IN_FLIGHT_MIN {
            let text = format!("{name} got at most {in_flight} bytes in a round trip");
            return Err(Violation::new("uses-long-link", text));
        }
        Ok(())
    }

    async fn revision(&mut self, member: &str) -> i64 {
        self.admin
            .status(member)
            .await
            .ok()
            .and_then(|status| status.header)
            .map_or(0, |header| header.revision)
    }

    async fn has_same_term(&mut self) -> Result<(), Violation> {
        for name in self.names.iter().filter(|_| self.term > 0) {
            let term = self.admin.status(name).await.map_or(0, |status| status.raft_term);
            if term > self.term {
                let text =
                    format!("there was no fault, but {name} went from t{} to t{term}", self.term);
                return Err(Violation::new("needless-election", text));
            }
        }
        Ok(())
    }
}
