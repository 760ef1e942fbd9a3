//! The `operator` subcommand: runs a careless operator's mistakes on real clusters of two servers,
//! checks the promises of repair, and shows how both end.
//!
//! There are two modes. [`sequences`] draws from the crate `operator`, as the simulator does, and
//! [`trials`] damages one member's files under load. Each cluster is a [`site`] of [`machine`]s,
//! which a child process runs in a sandbox of its own.

mod clients;
mod machine;
mod outsiders;
mod sequences;
mod site;
mod supervisor;
mod trials;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use harness::ENDS_WITH_PARENT;
use operator::Sequence;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, Semaphore};

use crate::hosts::SANDBOX;
use crate::store::Store;

/// The flags of `jepsen operator`.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// The server under test, with mainstayctl and mainstayutl in the same directory. A binary
    /// whose name starts with "etcd" is treated as etcd.
    #[arg(long, default_value = "target/release/mainstay")]
    server: PathBuf,
    /// The etcd to compare with, with etcdctl and etcdutl in the same directory.
    #[arg(long)]
    reference: PathBuf,
    /// How many sequences to draw.
    #[arg(long, default_value_t = 300)]
    sequences: u64,
    /// The seed of the first sequence.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Runs this sequence instead of random ones, and keeps its logs. May be repeated.
    #[arg(long, value_name = "SEQUENCE")]
    replay: Vec<Sequence>,
    /// How many repeats must all confirm that a promise is broken.
    #[arg(long, default_value_t = 2)]
    repeats: usize,
    /// How many of the sequences that break a promise to shrink, shortest first.
    #[arg(long, default_value_t = 1)]
    shrink: usize,
    /// Runs this many damage trials instead of sequences.
    #[arg(long, value_name = "TRIALS", conflicts_with = "replay")]
    damage_trials: Option<usize>,
    /// Runs only the damage trials whose fault contains this text, such as "stale" or "log".
    #[arg(long, value_name = "TEXT", requires = "damage_trials")]
    only: Option<String>,
    /// The seconds that Mainstay gets to recover by itself. etcd gets half as many, because it has
    /// no repairs to wait for.
    #[arg(long, default_value_t = 44)]
    patience: u64,
    /// How many clusters run concurrently.
    #[arg(long, default_value_t = 28, value_parser = clap::value_parser!(u16).range(1..))]
    jobs: u16,
    /// The directory for the logs of failed runs.
    #[arg(long, default_value = "target/operator")]
    output: PathBuf,
    /// The `Job` that this process runs for its parent, in JSON.
    #[arg(long, hide = true)]
    job: Option<String>,
}

/// One run of one cluster.
#[derive(Serialize, Deserialize)]
struct Job {
    task: Task,
    server: PathBuf,
    patience: Duration,
    /// Holds the members' logs, the operator's own log, and [`OUTCOME`].
    directory: PathBuf,
}

#[derive(Clone, Serialize, Deserialize)]
enum Task {
    /// A [`Sequence::spec`].
    Sequence(String),
    Trial(trials::Trial),
}

const OUTCOME: &str = "outcome.json";

/// Returns `true` if the test passed.
pub(crate) async fn run(options: Options) -> Result<bool> {
    if let Some(job) = &options.job {
        return run_job(&serde_json::from_str(job)?).await.map(|()| true);
    }
    for server in [&options.server, &options.reference] {
        for program in [server.clone(), tool(server, "ctl"), tool(server, "utl")] {
            ensure!(program.is_file(), "there is no program {}", program.display());
        }
    }
    harness::run(&mut harness::command(&SANDBOX, Path::new("true")))
        .context("this test needs root")?;
    let begun = Instant::now();
    let slots = Semaphore::new(options.jobs.into());
    let runner = Runner { options, slots, launch: Mutex::new(()) };
    let has_passed = match runner.options.damage_trials {
        Some(count) => trials::compare(&runner, count).await?,
        None => sequences::compare(&runner).await?,
    };
    println!("{} after {:.0?}", if has_passed { "passed" } else { "FAILED" }, begun.elapsed());
    Ok(has_passed)
}

async fn run_job(job: &Job) -> Result<()> {
    let outcome = match &job.task {
        Task::Sequence(spec) => {
            let sequence = spec.parse().map_err(|error: String| anyhow!(error))?;
            serde_json::to_string(&sequences::run(job, &sequence).await?)?
        }
        Task::Trial(trial) => serde_json::to_string(&trial.run(job).await?)?,
    };
    Ok(fs::write(job.directory.join(OUTCOME), outcome)?)
}

/// Returns the path of the tool that belongs to `server`, such as `etcdctl` for the `suffix` "ctl".
fn tool(server: &Path, suffix: &str) -> PathBuf {
    server.with_file_name(format!("{:?}{suffix}", Store::of(server)).to_lowercase())
}

/// The outcomes of one task on both servers.
struct Pair<T> {
    server: T,
    reference: T,
}

/// Runs jobs in child processes, at most `--jobs` at a time.
struct Runner {
    options: Options,
    slots: Semaphore,
    /// Spaces out the launches. A cluster needs most of its CPU time while it starts, so launching
    /// all jobs together would starve the first ones of heartbeats.
    launch: Mutex<()>,
}

impl Runner {
    /// Runs `task` on both servers, with the logs under [`Self::directory`].
    async fn run<T: DeserializeOwned>(&self, task: Task, name: &str) -> Result<Pair<T>> {
        let side = async |server: &Path, side: &str| {
            let patience = Duration::from_secs(self.options.patience);
            let job = Job {
                task: task.clone(),
                server: server.to_owned(),
                patience: if Store::of(server) == Store::Etcd { patience / 2 } else { patience },
                directory: self.directory(name).join(side),
            };
            self.spawn(&job).await.with_context(|| job.directory.display().to_string())
        };
        let (server, reference) = tokio::join!(
            side(&self.options.server, "server"),
            side(&self.options.reference, "reference")
        );
        Ok(Pair { server: server?, reference: reference? })
    }

    async fn spawn<T: DeserializeOwned>(&self, job: &Job) -> Result<T> {
        let _slot = self.slots.acquire().await?;
        let launch = self.launch.lock().await;
        tokio::time::sleep(Duration::from_millis(400)).await;
        drop(launch);
        if job.directory.exists() {
            fs::remove_dir_all(&job.directory)?;
        }
        fs::create_dir_all(&job.directory)?;
        let launcher = [&ENDS_WITH_PARENT[..], &SANDBOX].concat();
        let mut command = harness::command(&launcher, &std::env::current_exe()?);
        command.args(std::env::args_os().skip(1)).arg("--job").arg(serde_json::to_string(job)?);
        let log = job.directory.join("operator.log");
        let file = File::create(&log)?;
        command.stdout(file.try_clone()?).stderr(file);
        if !tokio::process::Command::from(command).status().await?.success() {
            let log = fs::read_to_string(log)?;
            return Err(anyhow!("the test itself failed: {}", log.lines().last().unwrap_or("")));
        }
        Ok(serde_json::from_slice(&fs::read(job.directory.join(OUTCOME))?)?)
    }

    fn directory(&self, name: &str) -> PathBuf {
        self.options.output.join(name)
    }

    fn delete_logs(&self, name: &str) -> Result<()> {
        Ok(fs::remove_dir_all(self.directory(name))?)
    }

    /// Returns the servers' names, for the heads of tables.
    fn names(&self) -> Pair<&'static str> {
        let name = |server| if Store::of(server) == Store::Etcd { "etcd" } else { "Mainstay" };
        Pair { server: name(&self.options.server), reference: name(&self.options.reference) }
    }
}
