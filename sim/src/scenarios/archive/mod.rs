//! Archivers follow a cluster while they are repeatedly killed, the bucket fails, and members lose
//! power.
//!
//! The seed selects a [`Theme`] of additional faults, the number of archivers, and whether
//! compaction, retention and encryption are on. A run has `PHASES` fault phases, and the archive
//! must recover after each.
//!
//! - `source` is the only writer. It records every state of the cluster, and can restore the
//!   cluster from an older backup.
//! - `status` holds the main invariant, checked throughout: if `archive status` is green, a restore
//!   is correct.
//! - `damage` deletes, corrupts and forges objects.
//! - `judge` checks older restore points at the end.
//!
//! Encryption uses randomness from outside the simulation, so nothing here may depend on the bytes
//! or the length of an encrypted object, or the run would not be reproducible.

mod bucket;
mod damage;
mod judge;
mod source;
mod status;

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use madsim::task::JoinHandle;
use mainstay_archive::archiver::{self, Archiver};
use mainstay_archive::{Archive, Depth, Error, Keys};
use mainstay_client::{self as client, Client};

use self::bucket::{SimBucket, scratch, scratch_unless};
use self::damage::Harm;
use self::source::Source;
pub use self::status::Tally;
use self::status::Verdict;
use super::{Act, Scene, calm, must, play};
use crate::invariants::Violation;
use crate::run::{Failure, Options};
use crate::runtime::Machine;
use crate::runtime::disk::Persistence;
use crate::runtime::rng::Rng;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;
use crate::world::endpoint::CLIENT_PORT;

const PHASES: u64 = 3;

/// Archiver kills per phase.
const KILLS: u32 = 12;

/// How long the archive may take to recover once a phase's faults have stopped.
const RECOVERY_MAX_MS: u64 = 300_000;

/// Clock errors below `--max-lag`, which a reader can't tell from a slow bucket, and obvious ones.
const SMALL_JUMPS_MS: [i64; 3] = [2000, 8000, 25_000];
const LARGE_JUMPS_MS: [i64; 3] = [3_600_000, 86_400_000, 365 * 86_400_000];

/// The faults of a run, besides kills, power losses and a failing bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Theme {
    /// No additional faults.
    Kills,
    /// The cluster is restored from an older backup, and keeps its id.
    Restores,
    /// The archivers' clocks jump.
    Clocks,
    /// The archivers' temporary directories are full, and users and roles change.
    FullDirectories,
    /// Objects are deleted, corrupted and forged.
    Damage,
    /// Each phase has a random subset of the above.
    Mixed,
}

impl Theme {
    const ALL: [Self; 6] = [
        Self::Kills,
        Self::Restores,
        Self::Clocks,
        Self::FullDirectories,
        Self::Damage,
        Self::Mixed,
    ];

    /// Returns the seeds with this theme.
    pub fn seeds(self) -> impl Iterator<Item = u64> {
        (self as u64..).step_by(Self::ALL.len())
    }
}

struct Run {
    rng: Rng,
    theme: Theme,
    /// The seed's index among the seeds of its theme. Settings are derived from it rather than
    /// drawn, so that a few consecutive seeds cover them all.
    variant: u64,
    source: Source,
    bucket: SimBucket,
    /// The harm done to this bucket, and to the cluster since the bucket was created.
    harm: Harm,
    /// The text of the key file, if the archive is encrypted.
    key_file: Option<String>,
    keys: Keys,
    options: archiver::Options,
    hosts: Vec<Host>,
    /// Whether the archivers' temporary directories are full.
    is_full: Arc<AtomicBool>,
    /// The largest small clock errors so far, as `(ahead, behind)`. They widen the checks'
    /// tolerance.
    skew_ms: (u64, u64),
    tally: Tally,
}

/// The machine of an archiver.
#[derive(Default)]
struct Host {
    machine: Arc<Mutex<Machine>>,
    archiver: Option<JoinHandle<Result<(), Error>>>,
}

/// Runs one seed. Returns how many times `archive status` was green and red during the faults.
pub fn run(seed: u64, options: &Options) -> Result<Tally, Box<Failure>> {
    let options = Options { scenario: Some(format!("archive --seed {seed}")), ..options.clone() };
    let (sender, result) = std::sync::mpsc::channel();
    let plan = calm(if seed % 7 == 5 { 3 } else { 1 }, seed);
    let report = play(plan, &options, async move |scene| {
        scene.unrecorded = true;
        scene.start_all().await?;
        let mut run = Run::new(scene, seed).await?;
        run.begin_archive(scene).await?;
        run.recover(scene, false).await?;
        for phase in 0..PHASES {
            run.inject_faults(scene, phase).await?;
            run.recover(scene, phase + 1 == PHASES).await?;
        }
        run.restart_at_edge_cases(scene).await?;
        run.hand_over().await?;
        let summary = run.judge().await?;
        sender.send((run.theme, run.tally, summary)).map_err(violation)
    })?;
    let (theme, tally, summary) = result.recv().expect("a run that holds has a result");
    println!("archive, seed {seed}, {theme:?}: {tally}; {summary}; trace {:016x}", report.hash.0);
    Ok(tally)
}

fn client(scene: &Scene, name: &str, machine: Arc<Mutex<Machine>>) -> Client {
    let endpoints = scene.names.iter().map(|name| format!("{name}:{CLIENT_PORT}")).collect();
    let options = client::Options { endpoints, ..client::Options::default() };
    Client::new(scene.world.endpoint_on(name, machine).runtime(), &options)
        .expect("the endpoints are valid")
}

fn violation(error: impl std::fmt::Display) -> Violation {
    Violation::new("scenario", error.to_string())
}

impl Run {
    async fn new(scene: &Scene, seed: u64) -> Result<Self, Violation> {
        let rng = Rng::new(seed, "archive");
        let themes = Theme::ALL.len() as u64;
        let theme = Theme::ALL[(seed % themes) as usize];
        let variant = seed / themes;
        let source = Source::new(scene, Rng::new(seed, "source"), variant % 2 == 1).await?;
        let is_encrypted = (variant % 4 == 1) != (theme == Theme::Damage);
        let key_file = is_encrypted.then(Keys::generate);
        let base_intervals: &[u64] = match theme {
            Theme::Clocks => &[10, 30],
            _ => &[10, 3600, 30],
        };
        let base_interval = base_intervals[variant as usize % base_intervals.len()];
        let expires = theme == Theme::Clocks || matches!(variant % 5, 2 | 3);
        Ok(Self {
            theme,
            variant,
            bucket: SimBucket::new(Rng::new(seed, "bucket"), source.client.runtime().clone()),
            source,
            harm: Harm::default(),
            keys: key_file
                .as_deref()
                .map_or(Ok(Keys::default()), Keys::parse)
                .map_err(violation)?,
            key_file,
            options: archiver::Options {
                interval: Duration::from_millis(800),
                base_interval: Duration::from_secs(base_interval),
                base_bytes: 0,
                new_base: false,
                verify_interval: Duration::from_secs(20),
                may_init: false,
                keep: expires.then_some(Duration::from_secs(30)),
            },
            hosts: (0..=(variant + 1) % 3).map(|_| Host::default()).collect(),
            is_full: Arc::default(),
            skew_ms: (0, 0),
            tally: Tally::default(),
            rng,
        })
    }

    /// Returns the true wall-clock time, unaffected by the archivers' clock jumps.
    fn now_ms(&self) -> u64 {
        self.source.now_ms()
    }

    async fn open(&self, bucket: &SimBucket) -> Result<Archive, Error> {
        Archive::open(Arc::new(bucket.clone()), self.keys.clone()).await
    }

    fn archiver(&self, client: Client, may_init: bool) -> Archiver {
        let options = archiver::Options { may_init, ..self.options.clone() };
        let bucket = self.bucket.clone();
        let scratch = scratch_unless(self.is_full.clone());
        Archiver::new(client, Arc::new(bucket), self.keys.clone(), scratch, options)
    }

    /// Starts an archiver on each host that has none.
    fn start_archivers(&mut self, scene: &Scene) {
        for at in 0..self.hosts.len() {
            if self.hosts[at].archiver.is_none() {
                let machine = self.hosts[at].machine.clone();
                let archiver =
                    self.archiver(client(scene, &format!("archiver{at}"), machine), false);
                let run = async move { archiver.run(pin!(std::future::pending())).await };
                self.hosts[at].archiver = Some(crate::runtime::spawn(run));
            }
        }
    }

    async fn kill(&mut self, at: usize) -> Act {
        let Some(archiver) = self.hosts[at].archiver.take() else { return Ok(()) };
        archiver.abort();
        match archiver.await {
            Ok(Err(Error::Rejected(_))) if self.harm.allows_rejection => Ok(()),
            Ok(ended) => must(false, format!("an archiver has ended by itself: {ended:?}")),
            Err(error) => must(error.is_cancelled(), "an archiver has panicked"),
        }
    }

    async fn kill_all(&mut self) -> Act {
        for at in 0..self.hosts.len() {
            self.kill(at).await?;
        }
        Ok(())
    }

    /// Returns the number of archivers that have exited on their own.
    fn ended(&self) -> usize {
        self.hosts.iter().flat_map(|host| &host.archiver).filter(|it| it.is_finished()).count()
    }

    /// Runs `archive init` on a new, empty bucket, and restarts the archivers on it.
    async fn begin_archive(&mut self, scene: &Scene) -> Act {
        self.kill_all().await?;
        let rng = Rng::new(self.rng.next_u64(), "bucket");
        self.bucket = SimBucket::new(rng, self.source.client.runtime().clone());
        self.harm = Harm::default();
        self.archiver(self.source.client.clone(), true).init().await.map_err(violation)?;
        self.start_archivers(scene);
        Ok(())
    }

    /// Makes `count` random changes to the cluster, with random pauses.
    async fn write(&mut self, count: u64) -> Act {
        for _ in 0..count {
            self.source.write().await?;
            sleep(self.rng.duration(Duration::ZERO, Duration::from_millis(700))).await;
        }
        Ok(())
    }

    async fn inject_faults(&mut self, scene: &mut Scene, phase: u64) -> Act {
        let is_mixed = self.theme == Theme::Mixed;
        let [restores, jumps, fills, damages] =
            [Theme::Restores, Theme::Clocks, Theme::FullDirectories, Theme::Damage]
                .map(|theme| self.theme == theme || (is_mixed && self.rng.chance(500_000)));
        lock(&self.bucket.0).faults = *self.rng.pick(&[0, 10_000, 30_000]);
        if restores {
            self.restore_source(scene, (self.variant + phase) % 3).await?;
        }
        // User changes also turn the status red, which would mask an overdue base, so some phases
        // have none.
        self.source.changes_users =
            if is_mixed { self.rng.chance(500_000) } else { fills && phase > 0 };
        self.is_full.store(fills && (is_mixed || phase != 1), Ordering::Relaxed);
        let damaged_at = damages.then(|| self.rng.below(u64::from(KILLS) / 2));
        for round in 0..u64::from(KILLS) {
            if damaged_at == Some(round) {
                self.damage_archive(scene, self.variant * PHASES + phase).await?;
            }
            if self.jump_clocks(jumps) {
                // Stay idle for a moment, so that the archiver has only the new clock to date the
                // next revisions by.
                sleep(Duration::from_secs(2)).await;
                let time_ms = self.now_ms() + 2000;
                self.source.put("jumped").await?;
                sleep(Duration::from_secs(3)).await;
                self.restore_time(&self.bucket.frozen(), time_ms).await?;
            }
            let count = self.rng.below(14);
            self.write(count).await?;
            if let Verdict::Red(problems) = self.sample(damages).await?
                && problems.contains("has a gap")
                && !damages
            {
                // Acknowledge the gap, or the status would stay red and the invariant would go
                // unchecked for the rest of the phase.
                self.acknowledge().await;
            }
            let at = self.rng.index(self.hosts.len());
            self.kill(at).await?;
            self.jump_clocks(jumps);
            let count = *self.rng.pick(&[0, 0, 1, 12]);
            self.write(count).await?;
            self.start_archivers(scene);
            if count > 1 {
                // Sample right after the restart, when the archiver knows the least about the
                // cluster.
                for _ in 0..3 {
                    sleep(Duration::from_millis(150)).await;
                    self.sample(false).await?;
                }
            }
            if self.rng.chance(50_000) {
                let member = self.rng.pick(&scene.names).clone();
                scene.power_cycle(&[member], Persistence::Nothing).await?;
                self.source.reconnect(scene);
            }
        }
        Ok(())
    }

    /// With probability 1/4, sets the clock offset of one archiver or all of them, often back to
    /// zero. Returns `true` if it did.
    fn jump_clocks(&mut self, may_jump: bool) -> bool {
        if !may_jump || !self.rng.chance(250_000) {
            return false;
        }
        // Small errors widen the tolerance of all checks, so we limit them to half of the variants.
        let is_small = self.variant % 4 >= 2 && self.rng.chance(500_000);
        let size = *self.rng.pick(if is_small { &SMALL_JUMPS_MS } else { &LARGE_JUMPS_MS });
        let offset_ms = size * self.rng.pick(&[-1, 0, 0, 1, 1]);
        if is_small {
            let skew = if offset_ms > 0 { &mut self.skew_ms.0 } else { &mut self.skew_ms.1 };
            *skew = offset_ms.unsigned_abs().max(*skew);
        }
        let only = self.rng.chance(300_000).then(|| self.rng.index(self.hosts.len()));
        for (at, host) in self.hosts.iter().enumerate() {
            if only.is_none_or(|only| only == at) {
                lock(&host.machine).clock.offset_ms = offset_ms;
            }
        }
        true
    }

    /// Stops all faults and follows the operator's runbook, until the status is green, a
    /// verification has succeeded, and a recent time is restorable. With `awaits_expiry` in a
    /// `Clocks` run, the older bases must also have expired.
    async fn recover(&mut self, scene: &Scene, awaits_expiry: bool) -> Act {
        lock(&self.bucket.0).faults = 0;
        self.is_full.store(false, Ordering::Relaxed);
        self.source.changes_users = false;
        self.hosts.iter().for_each(|host| lock(&host.machine).clock.offset_ms = 0);
        if self.remove_strays() {
            self.kill_all().await?;
            self.start_archivers(scene);
        }
        let awaits_expiry = awaits_expiry && self.theme == Theme::Clocks;
        let began_ms = self.now_ms();
        let tally = self.tally;
        loop {
            if self.ended() > 0 {
                self.begin_archive(scene).await?;
            }
            self.write(2).await?;
            sleep(Duration::from_secs(2)).await;
            let now_ms = self.now_ms();
            let bucket = self.bucket.frozen();
            let lacks = match self.sample(false).await? {
                Verdict::Red(problems) => {
                    self.acknowledge().await;
                    problems
                }
                Verdict::Green { verified_ms } if !(began_ms..=now_ms).contains(&verified_ms) => {
                    "no verification succeeds".to_owned()
                }
                _ if !self.restore_time(&bucket, now_ms - 2000).await? => {
                    "a recent time cannot be restored".to_owned()
                }
                _ if awaits_expiry && bucket.stored("bases")[0].1 < began_ms => {
                    "old bases do not expire".to_owned()
                }
                _ => break,
            };
            let newest = ["log", "bases"].map(|folder| bucket.stored(folder).pop());
            must(
                now_ms < began_ms + RECOVERY_MAX_MS,
                format!("long after the faults: {lacks}; the newest objects are {newest:?}"),
            )?;
        }
        self.tally = tally;
        Ok(())
    }

    /// Acknowledges lost history, but only if a fault can explain the loss. A false alarm is left
    /// in place, so that it fails the run.
    async fn acknowledge(&mut self) {
        if (self.harm.is_damaged || self.harm.is_restored || self.source.compacts)
            && let Ok(archive) = self.open(&self.bucket).await
        {
            // This fails until the archiver has written a base; the caller tries again.
            let _ = archive.acknowledge(Depth::Latest, &scratch()).await;
        }
    }

    /// Restarts the archivers in a state that random faults rarely reach: the archive's last hash
    /// is at exactly the compact revision, and the cluster has an old lease that no archiver has
    /// seen.
    async fn restart_at_edge_cases(&mut self, scene: &Scene) -> Act {
        if self.source.compacts {
            self.source.compact(self.source.revision()).await?;
            sleep(Duration::from_secs(2)).await;
            self.source.put("after").await?;
        }
        sleep(Duration::from_secs(2)).await;
        self.kill_all().await?;
        self.source.grant().await?;
        sleep(Duration::from_secs(12)).await;
        self.start_archivers(scene);
        let last = self.bucket.stored("log").pop();
        let began_ms = self.now_ms();
        while self.bucket.stored("log").pop() == last {
            must(self.now_ms() < began_ms + 10_000, "the archivers do not continue")?;
            sleep(Duration::from_millis(100)).await;
        }
        self.sample(false).await?;
        sleep(Duration::from_secs(2)).await;
        Ok(())
    }

    /// Kills all archivers but the first, which must take over from whichever one was writing.
    async fn hand_over(&mut self) -> Act {
        for at in 1..self.hosts.len() {
            self.kill(at).await?;
        }
        self.source.put("last").await?;
        sleep(Duration::from_secs(8)).await;
        self.kill(0).await
    }
}
