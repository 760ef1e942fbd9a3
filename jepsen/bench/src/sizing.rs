//! Measures a store many times its memory, with incompressible objects of Kubernetes' sizes.
//!
//! Both servers get the same memory for each member, including its page cache. They run one after
//! the other, and `--skip` leaves out a server ("sizing of etcd") or a step ("Backup"). A step that
//! fails or takes too long gets that as its result, and the following steps are still tried.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use harness::{Cgroup, Plan, Process, flags};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::cluster_client::ClusterClient;
use tokio::task::JoinSet;

use super::corpus::random_bytes;
use super::large::free_bytes;
use super::links::status;
use super::subject::{Subject, get, list_key, put, until_steady};
use super::volumes::compact_meanwhile;
use super::{Bench, NAMES};

pub(super) const SIZING_CASE: &str = "sizing";

const HEADING: &str = "| sizing | step | result |\n|---|---|---|";

/// The sizes of the objects, from a lease to a large pod.
const OBJECT_BYTES: [usize; 8] = [500, 1_500, 4_000, 7_000, 8_000, 9_000, 12_000, 16_000];

/// The steady load sends one update and one read in each period.
const PERIOD: Duration = Duration::from_millis(5);
const STEADY_TIME: Duration = Duration::from_secs(120);

/// Nine of ten updates go to this many keys, as to the leases of nodes. The rest go to any key.
const HOT_KEYS: u64 = 5_000;

#[derive(Clone, Copy, Debug)]
enum Step {
    Load,
    FirstCompaction,
    CompactionOfTenWrites,
    SteadyLoad,
    StartAfterKill,
    Defragmentation,
    NewMember,
    Repair,
    Backup,
    Restore,
}

const STEPS: [Step; 10] = [
    Step::Load,
    Step::FirstCompaction,
    Step::CompactionOfTenWrites,
    Step::SteadyLoad,
    Step::StartAfterKill,
    Step::Defragmentation,
    Step::NewMember,
    Step::Repair,
    Step::Backup,
    Step::Restore,
];

/// One server's run.
struct Run {
    subject: Subject,
    newcomer: Option<Newcomer>,
    /// One for each member, and a last one for the newcomer and the restore. Must be declared after
    /// the processes, because a cgroup with a process cannot be removed.
    groups: Vec<Cgroup>,
    keys: u64,
}

struct Newcomer {
    id: u64,
    plan: Plan,
    process: Process,
}

impl Bench {
    pub(super) async fn sizing(&mut self, directory: &Path) -> Result<()> {
        let limit = Duration::from_secs(self.options.sizing_step_seconds);
        let servers = [self.options.server.clone(), self.options.reference.clone()];
        for (binary, who) in servers.iter().zip(NAMES) {
            let case = format!("{SIZING_CASE} of {who}");
            if !self.only_filter_mentions(&[SIZING_CASE]) || !self.wants(&case) {
                continue;
            }
            let own = directory.join(SIZING_CASE);
            let mut run = self.start_run(binary, &own).await?;
            for step in STEPS {
                if !self.wants(&format!("{case}: {step:?}")) {
                    continue;
                }
                // A server may delete an old store gradually, which must not count for this step.
                until_steady(async || Ok(run.store_bytes() / 100_000_000)).await?;
                let began = Instant::now();
                let done = tokio::time::timeout(limit, run.take(step)).await;
                let seconds = began.elapsed().as_secs_f64();
                let result = match done {
                    Ok(Ok(details)) => format!("{seconds:.1} s{details}"),
                    Ok(Err(error)) => format!("failed after {seconds:.0} s: {error:#}"),
                    Err(_) => format!("not done after {seconds:.0} s"),
                };
                let result = result.lines().next().unwrap_or_default();
                self.report(HEADING, format!("| {who} | {step:?} | {result}{} |", run.state()));
            }
            drop(run);
            fs::remove_dir_all(&own)?;
        }
        Ok(())
    }

    async fn start_run(&self, binary: &Path, own: &Path) -> Result<Run> {
        let quota = flags(&[("quota-backend-bytes", "100000000000")]);
        let mut plans = match self.options.sizing_members {
            1 => vec![Plan::single(binary, &own.join("m0"), &quota)?],
            _ => Plan::cluster(binary, own, &quota)?,
        };
        let memory = self.options.large_memory_megabytes * 1_000_000;
        let groups = (0..=plans.len()).map(|_| Cgroup::with_memory(memory));
        let groups = groups.collect::<Result<Vec<_>>>()?;
        for (plan, group) in plans.iter_mut().zip(&groups) {
            plan.launcher = group.launcher();
        }
        let mean_bytes = OBJECT_BYTES.iter().sum::<usize>() / OBJECT_BYTES.len();
        let keys = self.options.large_megabytes * 1_000_000 / mean_bytes as u64;
        Ok(Run { subject: Subject::launch(plans, own).await?, newcomer: None, groups, keys })
    }
}

impl Run {
    /// Takes one step, and returns what it has measured besides its time.
    async fn take(&mut self, step: Step) -> Result<String> {
        match step {
            Step::Load => {
                let puts = (0..self.keys).map(object);
                self.subject.load(puts.map(|put| (put.key, Some(put.value)))).await?;
            }
            Step::FirstCompaction => self.compact().await?,
            Step::CompactionOfTenWrites => return self.compact_ten_writes().await,
            Step::SteadyLoad => return self.steady_load().await,
            Step::StartAfterKill => _ = self.subject.restart(Duration::from_secs(86_400)).await?,
            Step::Defragmentation => {
                self.check_room()?;
                self.subject.maintenance().defragment(pb::DefragmentRequest {}).await?;
            }
            Step::NewMember => self.add_newcomer().await?,
            Step::Repair => self.repair_newcomer().await?,
            Step::Backup => self.back_up().await?,
            Step::Restore => self.restore().await?,
        }
        Ok(String::new())
    }

    fn store_bytes(&self) -> u64 {
        let snap = self.subject.plans[0].log.with_file_name("data/member/snap");
        let du = Command::new("du").arg("-sB1").arg(snap).output();
        let text = du.map(|it| String::from_utf8_lossy(&it.stdout).into_owned());
        text.ok().and_then(|it| it.split_whitespace().next()?.parse().ok()).unwrap_or(0)
    }

    fn state(&self) -> String {
        let gigabytes = self.store_bytes() as f64 / 1e9;
        let (_, anonymous) = self.subject.processes[0].memory();
        let kills: u64 = self.groups.iter().map(Cgroup::kills).sum();
        format!(" (store {gigabytes:.1} GB, heap {} MB, {kills} OOM kills)", anonymous / 1_000_000)
    }

    fn check_room(&self) -> Result<()> {
        let free = free_bytes(&self.subject.directory)?;
        ensure!(free > self.store_bytes() / 20 * 21, "the disk has no room for another copy");
        Ok(())
    }

    /// Returns the megabytes that member 0 has read from the disk, and has written to it.
    fn disk_megabytes(&self) -> Result<[f64; 2]> {
        let text = fs::read_to_string(format!("/proc/{}/io", self.subject.processes[0].id()))?;
        let field = |name| -> Result<f64> {
            let bytes = text.lines().find_map(|line| line.strip_prefix(name));
            Ok(bytes.context("no I/O statistics")?.parse::<f64>()? / 1e6)
        };
        Ok([field("read_bytes: ")?, field("write_bytes: ")?])
    }

    /// Compacts, and waits for a second without reads. The response to a physical compaction does
    /// not wait if a hash is holding its rows.
    async fn compact(&self) -> Result<()> {
        self.subject.compact().await?;
        loop {
            let [before, _] = self.disk_megabytes()?;
            tokio::time::sleep(Duration::from_secs(1)).await;
            let [after, _] = self.disk_megabytes()?;
            if after - before < 1.0 {
                return Ok(());
            }
        }
    }

    async fn compact_ten_writes(&self) -> Result<String> {
        let [before, _] = self.disk_megabytes()?;
        for _ in 0..10 {
            self.subject.kv().put(object(rand::random_range(0..self.keys))).await?;
        }
        self.compact().await?;
        let [after, _] = self.disk_megabytes()?;
        Ok(format!(", {:.1} MB read", after - before))
    }

    async fn steady_load(&self) -> Result<String> {
        // The present revision is compacted already.
        self.subject.kv().put(object(0)).await?;
        let before = self.disk_megabytes()?;
        let compactions = compact_meanwhile(&self.subject, STEADY_TIME);
        let (puts, gets, errors) = tokio::join!(self.p99(true), self.p99(false), compactions);
        let after = self.disk_megabytes()?;
        let [read, written] = [0, 1].map(|it| (after[it] - before[it]) / STEADY_TIME.as_secs_f64());
        Ok(format!(
            ", updates {puts}, reads {gets}, {} compactions failed, {read:.1} MB/s read, \
             {written:.1} MB/s written",
            errors?
        ))
    }

    /// Sends updates or reads at a fixed rate, whether or not earlier ones have completed.
    async fn p99(&self, is_update: bool) -> String {
        let mut ticks = tokio::time::interval(PERIOD);
        let mut sent = JoinSet::new();
        for count in 0..STEADY_TIME.as_millis() / PERIOD.as_millis() {
            ticks.tick().await;
            let keys = if is_update && count % 10 != 0 { HOT_KEYS } else { self.keys };
            let object = object(rand::random_range(0..keys));
            let mut kv = self.subject.kv();
            sent.spawn(async move {
                let began = Instant::now();
                let is_ok = if is_update {
                    kv.put(object).await.is_ok()
                } else {
                    kv.range(get(object.key, /* serializable */ false)).await.is_ok()
                };
                is_ok.then(|| began.elapsed())
            });
        }
        let results = sent.join_all().await;
        let mut latencies = Vec::from_iter(results.iter().flatten());
        latencies.sort_unstable();
        let p99 = latencies.get(latencies.len() * 99 / 100).map_or(f64::NAN, |it| it.as_secs_f64());
        format!("p99 {:.1} ms with {} errors", p99 * 1e3, results.len() - latencies.len())
    }

    fn spare_launcher(&self) -> Vec<String> {
        self.groups[self.groups.len() - 1].launcher()
    }

    async fn add_newcomer(&mut self) -> Result<()> {
        self.check_room()?;
        let directory = self.subject.directory.join("newcomer");
        let (id, mut plan) = self.subject.plan_learner("newcomer", &directory).await?;
        plan.launcher = self.spare_launcher();
        self.newcomer = Some(Newcomer { id, process: plan.start()?, plan });
        self.await_newcomer().await
    }

    async fn await_newcomer(&mut self) -> Result<()> {
        let revision = self.subject.revision().await?;
        let newcomer = self.newcomer.as_mut().context("there is no new member")?;
        loop {
            let header = status(&newcomer.plan).await.ok().and_then(|it| it.header);
            if header.is_some_and(|it| it.revision >= revision) {
                return Ok(());
            }
            ensure!(newcomer.process.runs(), "it has exited: {}", newcomer.process.log_tail());
            // After a large snapshot, etcd serves only when it has applied another entry.
            let _ = self.subject.kv().put(put("tick".to_owned())).await;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Deletes the newcomer's store, and waits until it has a new one.
    async fn repair_newcomer(&mut self) -> Result<()> {
        let newcomer = self.newcomer.as_mut().context("there is no new member")?;
        let store = newcomer.plan.log.with_file_name("data/member/snap/store");
        if !store.exists() {
            bail!("this server has no repair");
        }
        newcomer.process.kill();
        fs::remove_dir_all(store)?;
        newcomer.process = newcomer.plan.start()?;
        self.await_newcomer().await
    }

    async fn back_up(&mut self) -> Result<()> {
        let leader = &self.subject.plans[0];
        if let Some(Newcomer { id, plan, mut process }) = self.newcomer.take() {
            process.kill();
            fs::remove_dir_all(plan.log.with_file_name("data"))?;
            let channel = leader.endpoint.connect(Duration::from_secs(5)).await?;
            ClusterClient::new(channel).member_remove(pb::MemberRemoveRequest { id }).await?;
        }
        self.check_room()?;
        self.tool("ctl", &["--endpoints", &leader.endpoint.address, "snapshot", "save", "backup"])
            .await
    }

    async fn restore(&mut self) -> Result<()> {
        for (process, plan) in self.subject.processes.iter_mut().zip(&self.subject.plans) {
            process.kill();
            fs::remove_dir_all(plan.log.with_file_name("data"))?;
        }
        self.tool("utl", &["snapshot", "restore", "backup", "--data-dir", "restored"]).await
    }

    /// Runs one of the server's tools, such as `etcdutl`, with a member's memory.
    async fn tool(&self, suffix: &str, arguments: &[&str]) -> Result<()> {
        let mut program = std::path::absolute(&self.subject.plans[0].binary)?.into_os_string();
        program.push(suffix);
        let command = harness::command(&self.spare_launcher(), program.as_ref());
        let mut command = tokio::process::Command::from(command);
        command.args(arguments).current_dir(&self.subject.directory).kill_on_drop(true);
        let output = command.output().await?;
        let errors = String::from_utf8_lossy(&output.stderr);
        let last_line = errors.lines().next_back().unwrap_or_default();
        ensure!(output.status.success(), "{}: {last_line}", output.status);
        Ok(())
    }
}

/// Returns a put of a new value for the object with this `number`.
fn object(number: u64) -> pb::PutRequest {
    let value = random_bytes(OBJECT_BYTES[number as usize % OBJECT_BYTES.len()]);
    pb::PutRequest { key: list_key("objects", number).into(), value, ..Default::default() }
}
