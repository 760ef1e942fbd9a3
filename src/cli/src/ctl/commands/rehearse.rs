//! `rehearse`: finds out whether Mainstay can replace the etcd on this machine, while etcd keeps
//! running.
//!
//! The command checks etcd's settings with the real server, converts a live backup, and compares
//! the hashes. The conversion stays in `member/import`, which etcd ignores. So the real import
//! converts only what clients have written since.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{ArgMatches, Command};
use mainstay_client::Client;
use mainstay_config::{Config, PROGRAM, texts};
use mainstay_etcdfile::{Image, hash_kv};
use mainstay_proto::etcdserverpb::{HashKvRequest, StatusRequest};
use mainstay_runtime::{Memory, OpenMode};
use mainstay_store::datadir::import::{Import, Options};
use mainstay_store::datadir::takeover::{self, Progress};
use mainstay_store::datadir::{self, DataDirPaths};
use mainstay_store::mvcc::Store;

use super::{lossy, snapshot};
use crate::ctl::cli::{Args, arguments, command, integer, text};
use crate::ctl::failure::{Outcome, failed};
use crate::ctl::owner::KeepOwner;
use crate::ctl::restore::convert;
use crate::ctl::text::size;
use crate::ctl::unfinished::Unfinished;
use crate::ctl::{Shell, print};

/// How long etcd may take to hash its keys.
const HASH_LIMIT: Duration = Duration::from_secs(600);

pub(super) fn definition() -> Command {
    command("rehearse", "Checks and prepares the replacement of the etcd on this machine")
        .arg(arguments("flags of the server, after --; by default, those of the running etcd"))
        .arg(integer("pid", "the process of etcd, if this machine has several"))
        .arg(text("backup", "the file for the backup").default_value("before-mainstay.db"))
}

/// The flags and environment with which Mainstay will be started in place of etcd.
struct Launch {
    args: Vec<String>,
    environment: BTreeMap<String, String>,
    /// The `/proc/PID` directory of the process whose user, working directory and cgroup Mainstay
    /// will have.
    process: PathBuf,
}

impl Launch {
    /// Reads the flags and `ETCD_*` variables of the running etcd from `/proc`. Flags after `--`
    /// replace etcd's. If such flags are given without `--pid`, everything else is read from this
    /// process instead.
    fn find(matches: &ArgMatches) -> Outcome<Self> {
        let given: Vec<String> = matches.arguments().iter().map(|it| lossy(it)).collect();
        let process = match matches.number("pid") {
            0 if given.is_empty() => only_etcd()?,
            0 => PathBuf::from("/proc/self"),
            pid => PathBuf::from(format!("/proc/{pid}")),
        };
        let read = |name| -> Outcome<Vec<String>> {
            let path = process.join(name);
            let bytes = std::fs::read(&path).map_err(|error| {
                failed(format!("{}: {error}. Run this as etcd's user or as root", path.display()))
            })?;
            Ok(lossy(&bytes).split_terminator('\0').map(str::to_owned).collect())
        };
        let args =
            if given.is_empty() { read("cmdline")?.into_iter().skip(1).collect() } else { given };
        let variables = read("environ")?;
        let pairs = variables.iter().filter_map(|it| it.split_once('='));
        let settings = pairs.filter(|(name, _)| name.starts_with("ETCD_"));
        let environment = settings.map(|(name, value)| (name.into(), value.into())).collect();
        Ok(Self { args, environment, process })
    }

    /// Runs `mainstay check-config` with these settings, as etcd's user, and returns the parsed
    /// configuration. NB: It leaves this process in etcd's working directory.
    fn check(&self) -> Outcome<Config> {
        let beside = std::env::current_exe().ok().map(|tool| tool.with_file_name(PROGRAM));
        let server = beside.filter(|path| path.exists()).unwrap_or_else(|| PROGRAM.into());
        let user = self.process.metadata().map_err(failed)?;
        std::env::set_current_dir(self.process.join("cwd")).map_err(failed)?;
        let mut check = std::process::Command::new(&server);
        check.arg("check-config").args(&self.args).env_clear().envs(&self.environment);
        if rustix::process::geteuid().is_root() {
            check.uid(user.uid()).gid(user.gid());
        }
        let status = check.status().map_err(|error| {
            failed(format!("user {} cannot run {}: {error}", user.uid(), server.display()))
        })?;
        let args = [&[PROGRAM.to_owned()], &self.args[..]].concat();
        let parsed = mainstay_config::parse(&args, &self.environment).ok();
        let parsed = parsed.filter(|_| status.success());
        Ok(parsed.ok_or_else(|| failed("the server rejects its settings, as shown above"))?.config)
    }
}

/// Returns the `/proc` directory of the process named `etcd`. Fails unless there is exactly one.
fn only_etcd() -> Outcome<PathBuf> {
    let all = std::fs::read_dir("/proc").map_err(failed)?.flatten().map(|entry| entry.path());
    let is_etcd = |dir: &PathBuf| std::fs::read(dir.join("comm")).is_ok_and(|it| it == b"etcd\n");
    match Vec::from_iter(all.filter(is_etcd)).as_slice() {
        [one] => Ok(one.clone()),
        found => Err(failed(format!(
            "{} processes are called etcd. Name one with --pid, or give its flags after --",
            found.len()
        ))),
    }
}

pub(super) async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let report = rehearse(shell, matches).await;
    print(report.map_err(|it| it.with_context("not ready: ", ". etcd is unchanged"))?.as_bytes())
}

/// Checks etcd's settings, saves a backup, converts it to Mainstay's format, and compares the
/// hashes. Returns the report to print.
async fn rehearse(shell: &Shell, matches: &ArgMatches) -> Outcome<String> {
    let (runtime, disk) = (&shell.runtime, &*shell.runtime.disk());
    let (launch, here) = (Launch::find(matches)?, std::env::current_dir().map_err(failed)?);
    let config = launch.check()?;
    let absolute = |path: &Path| std::path::absolute(path).map_err(failed);
    let wal_dir = config.wal_dir.as_deref().map(absolute).transpose()?;
    let paths = DataDirPaths::new(&absolute(&config.data_dir)?, wal_dir.as_deref());
    std::env::set_current_dir(here).map_err(failed)?;
    if datadir::exists(disk, &paths) {
        return Ok(format!("{} runs Mainstay already.\n", config.name));
    }
    if takeover::progress(disk, &paths).map_err(failed)? != Progress::Pending {
        return Err(failed(format!(
            "{} has no data of etcd. If a container has other paths, give the flags with those of \
             this machine after --",
            paths.member.display()
        )));
    }
    let (endpoint, client, id) = connect(shell, &config).await?;
    let (backup, unfinished) = (Path::new(matches.string("backup")), Unfinished::new(runtime)?);
    let owner = KeepOwner::of(&paths);
    // When `owner` is dropped, it chowns the files that root has created to the data directory's
    // owner. This no-op cleanup step only takes ownership of it, so that a signal drops it too.
    unfinished.hold().add(move || Ok::<_, ()>(_ = &owner));
    let _lock = datadir::take(disk, &paths).map_err(failed)?;
    snapshot::measure(shell, &client, backup).await?;
    snapshot::fetch(shell, &endpoint, backup, &unfinished).await?;
    snapshot::publish(shell, backup)?;

    let options = Options {
        quota_bytes: config.quota_backend_bytes,
        drops_v2_keys: config.drops_v2_keys,
        v2_setting: config.v2_setting.clone(),
        ..Options::new(config.supported_level(), Memory::of_process(&launch.process))
    };
    let image = || {
        let file = disk.open(backup, OpenMode::Read).map_err(failed)?;
        Image::open(file, backup.display().to_string()).map_err(failed)
    };
    let pass = || {
        let import =
            Import::rehearse(disk, &paths, options.clone(), image()?, runtime.random_u64());
        match import.map_err(failed)? {
            import if import.member().id.0 == id => convert(runtime, import),
            _ => Err(failed(format!("the member at {endpoint} has another data directory"))),
        }
    };
    drop(pass()?);
    // Time a second pass to estimate the downtime. Like the real import, it finds the rows already
    // converted.
    let began = runtime.now();
    let import = pass()?;
    let pause = runtime.now() - began + config.election_timeout;

    let storage = import.result().expect("the conversion is complete");
    let ours = Store::open(storage.clone()).map_err(failed)?.hash_kv(0).map_err(failed)?;
    let revision = ours.hash_revision;
    let (hash, witness) = match client.hash_kv(HashKvRequest { revision }, Some(HASH_LIMIT)).await {
        Ok(live) if live.compact_revision == ours.compact_revision => (live.hash, "etcd"),
        // If etcd has compacted since the backup, it cannot give a comparable hash. Hash the backup
        // instead.
        _ => (hash_kv(&image()?, 0).map_err(failed)?.hash, "the backup"),
    };
    if hash != ours.hash {
        return Err(failed(format!(
            "{witness} has the hash {hash}, and the conversion {}",
            ours.hash
        )));
    }
    let (before, after) = (size(import.source_bytes()), size(storage.used_bytes()));
    Ok(format!(
        "{} is ready for Mainstay.\n\
         Size:   {before} in etcd, {after} in Mainstay\n\
         Hash:   {hash} at revision {revision}, as in {witness}\n\
         Pause:  about {:.1} s. Later writes add to it, so switch soon or rehearse again.\n\
         Backup: {}\n",
        config.name,
        pause.as_secs_f64(),
        backup.display()
    ))
}

/// Returns the first URL at which the member responds, a client for it, and the member's id.
async fn connect(shell: &Shell, config: &Config) -> Outcome<(String, Client, u64)> {
    let mut failure = failed("the member has no client URL");
    for url in [texts(&config.listen_client_urls), texts(&config.advertise_client_urls)].concat() {
        let url = url.replace("//0.0.0.0:", "//127.0.0.1:");
        let client = shell.client_of(vec![url.clone()])?;
        match client.status(StatusRequest {}, shell.limit()).await {
            Ok(status) => return Ok((url, client, status.header.unwrap_or_default().member_id)),
            Err(error) => {
                let advice = "Check --cacert, --cert, --key and --user";
                failure = failed(format!("{url}: {}. {advice}", error.detail()));
            }
        }
    }
    Err(failure)
}
