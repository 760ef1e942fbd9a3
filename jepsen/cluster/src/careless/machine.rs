//! A machine with a root disk, a volume and one supervised server.
//!
//! All machines use the same paths, as real ones do, so a server can't tell a duplicate or a
//! swapped volume by its path. To that end each process gets a mount namespace, in which its root
//! disk is mounted at [`ROOT`] and its volume at [`DATA_DIR`].

use std::fs::{self, File};
use std::net::SocketAddrV4;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use harness::{Disk, ENDS_WITH_PARENT, Endpoint, Plan, flags};
use operator::{Flag, Part, Source};

use super::supervisor::Supervisor;
use super::{Job, tool};
use crate::hosts::{self, Network};
use crate::members::name;

const ROOT: &str = "/run/machine";
const DATA_DIR: &str = "/run/machine/data";

pub(super) struct Machine<'a> {
    /// `None` while the server is down. Must be declared before the disks, which it uses.
    pub supervisor: Option<Supervisor>,
    pub settings: Settings,
    pub volume: Disk,
    pub is_mounted: bool,
    /// Whether this machine has replaced all data on its volume since it got that volume.
    pub has_refilled: bool,
    /// Whether the operator has stopped the server, so that [`Self::start`] does nothing.
    pub is_stopped: bool,
    root: Disk,
    pub host: usize,
    job: &'a Job,
}

/// What a server's flags are made from.
#[derive(Clone)]
pub(super) struct Settings {
    /// The member whose name the server has.
    pub member: usize,
    /// The host of each member in `--initial-cluster`, or `None` if the member is not listed.
    pub hosts: Vec<Option<usize>>,
    /// Whether the correct `--initial-cluster-state` is `existing`.
    pub is_joining: bool,
    pub mistakes: Vec<Flag>,
    /// Whether the machine runs a scratch cluster of one.
    pub is_scratch: bool,
}

impl<'a> Machine<'a> {
    pub(super) fn create(job: &'a Job, host: usize, settings: Settings) -> Result<Self> {
        fs::create_dir_all(ROOT)?;
        let disk = |kind: &str| -> Result<Disk> {
            // The random part keeps a new duplicate off the images of the previous one.
            let root = format!("/run/{kind}{host}-{:x}", rand::random::<u32>());
            let disk = hosts::disk(Path::new(&root))?;
            fs::create_dir(disk.path("data"))?;
            Ok(disk)
        };
        let root = disk("root")?;
        let volume = disk("volume")?;
        Ok(Self {
            supervisor: None,
            settings,
            volume,
            is_mounted: true,
            has_refilled: false,
            is_stopped: false,
            root,
            host,
            job,
        })
    }

    pub(super) fn kill(&mut self) {
        self.supervisor = None;
    }

    /// Starts the server with the current flags and mounts, unless it runs or is stopped.
    pub(super) fn start(&mut self) -> Result<()> {
        if self.is_stopped || self.supervisor.is_some() {
            return Ok(());
        }
        let settings = &self.settings;
        let name = name(self.settings.member);
        let advertised = settings.advertised_host();
        let copy = if self.host == settings.member { "" } else { "-copy" };
        let has = |flag| settings.mistakes.contains(&flag);
        let is_joining = (settings.is_joining && !settings.is_scratch) != has(Flag::OtherState);
        let mut arguments = settings.identity();
        arguments.extend(flags(&[
            ("initial-cluster-state", if is_joining { "existing" } else { "new" }),
            ("listen-peer-urls", "http://0.0.0.0:2380"),
            ("listen-client-urls", "http://0.0.0.0:2379"),
            ("advertise-client-urls", &format!("http://{}", endpoint(advertised).address)),
        ]));
        arguments.extend(has(Flag::WrongWalDir).then(|| format!("--wal-dir={ROOT}/wrong-wal")));
        arguments.extend(has(Flag::ForceNewCluster).then(|| "--force-new-cluster".to_owned()));
        self.supervisor = Some(Supervisor::start(Plan {
            launcher: self.launcher(),
            binary: self.job.server.clone(),
            arguments,
            log: self.job.directory.join(format!("{name}{copy}.log")),
            name,
            endpoint: endpoint(self.host),
            peer_url: peer_url(advertised),
        })?);
        Ok(())
    }

    /// Returns the command prefix that runs a program on this machine.
    fn launcher(&self) -> Vec<String> {
        let mut script = format!("mount --bind {} {ROOT}", self.root.path("").display());
        if self.is_mounted {
            script += &format!(" && mount --bind {} {DATA_DIR}", self.data().display());
        }
        // A mostly idle etcd needs less CPU time if Go's scheduler has no threads to spin.
        script += r#" && GOMAXPROCS=1 exec "$0" "$@""#;
        let words = ENDS_WITH_PARENT.into_iter().chain(["unshare", "--mount", "sh", "-c", &script]);
        Network::launcher(self.host).into_iter().chain(words.map(String::from)).collect()
    }

    /// Returns the disk that is visible at the correct `--data-dir`.
    fn disk(&self) -> &Disk {
        if self.is_mounted { &self.volume } else { &self.root }
    }

    /// Returns our own path to what the server sees at the correct `--data-dir`.
    pub(super) fn data(&self) -> PathBuf {
        self.disk().path("data")
    }

    /// Returns the path of this machine's snapshot, which may not exist.
    pub(super) fn snapshot(&self) -> PathBuf {
        format!("/run/snapshot{}", self.host).into()
    }

    /// Replaces `target` with an atomic copy of the data directory.
    pub(super) fn copy_data(&self, target: &Path) -> Result<()> {
        match &self.supervisor {
            Some(supervisor) => supervisor.while_suspended(|| replace(target, &self.data())),
            None => replace(target, &self.data()),
        }
    }

    pub(super) fn wipe(&mut self) -> Result<()> {
        self.has_refilled |= self.is_mounted;
        fs::remove_dir_all(self.data())?;
        Ok(fs::create_dir(self.data())?)
    }

    /// Returns to the correct flags. A member that was created with the wrong `--wal-dir` has its
    /// only log there, so the log moves too. Otherwise, the correction would be a new mistake.
    pub(super) fn fix_flags(&mut self) -> Result<()> {
        let had_wrong_dir = self.settings.mistakes.contains(&Flag::WrongWalDir);
        self.settings.mistakes.clear();
        if std::mem::take(&mut self.settings.is_scratch) {
            return self.wipe();
        }
        let data = self.data();
        let stray = self.root.path("wrong-wal");
        let mut files = fs::read_dir(&stray).into_iter().flatten().flatten();
        if had_wrong_dir
            && files.any(|it| is_segment(&it.path()))
            && folder(&data, Part::Store).is_some()
            && folder(&data, Part::Log).is_none()
        {
            replace(&data.join("member/wal"), &stray)?;
            fs::remove_dir_all(stray)?;
        }
        Ok(())
    }

    /// Replaces the folder `path` of the data directory (all of it for "") with the snapshot's.
    pub(super) fn revert(&mut self, path: &str) -> Result<()> {
        self.has_refilled |= self.is_mounted && path.is_empty();
        replace(&self.data().join(path), &self.snapshot().join(path))
    }

    /// Overwrites the start of the file that [`main_file`] names.
    pub(super) fn zero_header(&self, part: Part) -> Result<()> {
        if let Some(path) = main_file(&self.data(), part) {
            File::options().write(true).open(path)?.write_all_at(&[0; 8192], 0)?;
        }
        Ok(())
    }

    /// Leaves about 100 kB free on the disk of the data directory.
    pub(super) fn fill(&self) -> Result<()> {
        self.disk().fill()?;
        let ballast = File::options().write(true).open(self.disk().path("ballast"))?;
        Ok(ballast.set_len(ballast.metadata()?.len().saturating_sub(100_000))?)
    }

    pub(super) fn is_full(&self) -> bool {
        self.disk().path("ballast").exists()
    }

    pub(super) fn free(&mut self) -> Result<()> {
        self.root.heal()?;
        self.volume.heal()
    }

    /// Wipes the data directory, and restores `backup` into it with the correct flags, except for
    /// those that `source` changes.
    pub(super) fn restore(&mut self, backup: &Path, source: Source) -> Result<()> {
        self.wipe()?;
        let mut correct =
            Settings { mistakes: Vec::new(), is_scratch: false, ..self.settings.clone() };
        if source == Source::BumpedWithOtherToken {
            correct.mistakes.push(Flag::OtherToken);
        }
        let mut command = harness::command(&self.launcher(), &tool(&self.job.server, "utl"));
        command.args(["snapshot", "restore"]).arg(backup).args(correct.identity());
        if source.is_bumped() {
            command.arg(format!("--bump-revision={}", Source::BUMP)).arg("--mark-compacted");
        }
        harness::run(&mut command)
    }

    /// Restores the member from what is left of its own data directory, and starts it.
    pub(super) fn salvage(&mut self) -> Result<()> {
        self.kill();
        let remains = Path::new("/run/remains");
        self.copy_data(remains)?;
        self.restore(remains, Source::Newest)?;
        self.start()
    }
}

impl Settings {
    /// Returns the correct settings of a founding member.
    pub(super) fn founder(member: usize, hosts: Vec<Option<usize>>) -> Self {
        Self { member, hosts, is_joining: false, mistakes: Vec::new(), is_scratch: false }
    }

    pub(super) fn are_correct(&self) -> bool {
        self.mistakes.is_empty() && !self.is_scratch
    }

    fn advertised_host(&self) -> usize {
        self.hosts[self.member].expect("a member lists itself")
    }

    /// Returns the flags that the server shares with `snapshot restore`.
    fn identity(&self) -> Vec<String> {
        let has = |flag| self.mistakes.contains(&flag);
        let is_listed = |member: usize| match member.cmp(&self.member) {
            std::cmp::Ordering::Less => !self.is_scratch,
            std::cmp::Ordering::Equal => true,
            std::cmp::Ordering::Greater => !self.is_scratch && !has(Flag::StaleCluster),
        };
        let entries: Vec<_> = (0..self.hosts.len())
            .filter(|member| is_listed(*member))
            .filter_map(|it| Some(format!("{}={}", name(it), peer_url(self.hosts[it]?))))
            .collect();
        let token = match (self.is_scratch, has(Flag::OtherToken)) {
            (true, _) => "scratch",
            (false, true) => "other",
            (false, false) => "production",
        };
        let wrong_dir = format!("{ROOT}/wrong-data");
        flags(&[
            ("name", &name(self.member)),
            ("data-dir", if has(Flag::WrongDataDir) { &wrong_dir } else { DATA_DIR }),
            ("initial-advertise-peer-urls", &peer_url(self.advertised_host())),
            ("initial-cluster", &entries.join(",")),
            ("initial-cluster-token", token),
        ])
    }
}

pub(super) fn endpoint(host: usize) -> Endpoint {
    Endpoint::plaintext(&format!("{}:2379", hosts::address(host)))
}

pub(super) fn peer_address(host: usize) -> SocketAddrV4 {
    SocketAddrV4::new(hosts::address(host), 2380)
}

pub(super) fn peer_url(host: usize) -> String {
    format!("http://{}", peer_address(host))
}

/// Returns the folder of `data` that holds `part`, relative to `data`, if it exists.
pub(super) fn folder(data: &Path, part: Part) -> Option<&'static str> {
    let name = match part {
        Part::Log => "member/wal",
        Part::Store => "member/snap",
    };
    data.join(name).is_dir().then_some(name)
}

/// Tells whether a file belongs to the Raft log.
fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|it| it == "wal")
}

/// Returns the newest log segment, or the database file.
pub(super) fn main_file(data: &Path, part: Part) -> Option<PathBuf> {
    let folder = data.join(folder(data, part)?);
    let entries = fs::read_dir(folder.join("store")).or_else(|_| fs::read_dir(&folder));
    let entries = entries.ok()?.flatten().map(|entry| entry.path());
    match part {
        Part::Log => entries.filter(|path| is_segment(path)).max(),
        Part::Store => {
            let generations = entries.filter(|path| !path.ends_with("quarantine"));
            let newest = generations.map(|it| it.join("data.mdb")).filter(|it| it.is_file()).max();
            newest.or(Some(folder.join("db")).filter(|it| it.is_file()))
        }
    }
}

/// Replaces the directory `target` with a copy of `source`.
fn replace(target: &Path, source: &Path) -> Result<()> {
    fs::create_dir_all(target)?;
    fs::remove_dir_all(target)?;
    harness::run(Command::new("cp").args(["-aT", "--sparse=always"]).arg(source).arg(target))
}
