//! Gives each member a host: a network namespace with an address, a small file system, and a clock.
//!
//! The process that tests a cluster runs in a *sandbox* (fresh mount and network namespaces), and
//! creates all hosts inside it. The kernel therefore cleans them up when the processes exit, even
//! after `kill -9`.

mod clock;
mod network;

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
pub(crate) use clock::Clock;
use harness::Disk;
pub(crate) use network::{Link, Network, address};

/// The command prefix that runs a program in a new sandbox.
pub(crate) const SANDBOX: [&str; 4] = ["unshare", "--net", "--mount", "--propagation=private"];

/// The hosts of one cluster, numbered from 0.
pub(crate) struct Hosts {
    pub network: Network,
    pub disks: Vec<Disk>,
    pub clocks: Vec<Clock>,
}

impl Hosts {
    /// Creates the hosts. Fails outside a sandbox.
    pub(crate) fn create(count: usize) -> Result<Self> {
        prepare_sandbox()?;
        let disk = |host| disk(Path::new(&format!("/run/disk{host}")));
        let clock = |host| Clock::create(Path::new(&format!("/run/clock{host}")));
        Ok(Self {
            network: Network::create(count)?,
            disks: (0..count).map(disk).collect::<Result<_>>()?,
            clocks: (0..count).map(clock).collect::<Result<_>>()?,
        })
    }

    /// Returns the command prefix that runs a program on `host`.
    pub(crate) fn launcher(&self, host: usize) -> Vec<String> {
        let enter = Network::launcher(host).into_iter().chain(["env".into()]);
        enter.chain(self.clocks[host].environment()).collect()
    }
}

/// Gives this process its own `/run` and `/dev/shm`. Fails outside a sandbox.
pub(crate) fn prepare_sandbox() -> Result<()> {
    let parent = std::os::unix::process::parent_id();
    for kind in ["mnt", "net"] {
        let of = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/{kind}"));
        ensure!(of("self")? != of(&parent.to_string())?, "hosts need a sandbox");
    }
    // `ip netns` and libfaketime leave files in these directories.
    run("mount -t tmpfs tmpfs /run")?;
    run("mount -t tmpfs tmpfs /dev/shm")
}

/// Creates a disk and mounts it at `root`, which should be under `/run` to keep the image in
/// memory.
pub(crate) fn disk(root: &Path) -> Result<Disk> {
    // Must fit the two 64 MB WAL segments that etcd preallocates at startup.
    const BYTES: u64 = 400 << 20;
    Disk::with_options(&root.with_extension("img"), root, BYTES, &["-m0", "-b4096", "-N2048"])
}

/// Runs a short command whose arguments contain no blanks.
pub(crate) fn run(line: &str) -> Result<()> {
    let mut words = line.split(' ');
    harness::run(Command::new(words.next().unwrap_or_default()).args(words))
}
