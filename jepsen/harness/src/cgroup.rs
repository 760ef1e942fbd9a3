//! Limits a server's disk I/O and memory with cgroups v1 or v2. Requires root.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result};

const ROOT: &str = "/sys/fs/cgroup";

/// A cgroup for servers. Drop it only after they have exited, or its directory can't be removed.
pub struct Cgroup {
    path: PathBuf,
    is_v2: bool,
}

impl Cgroup {
    /// Creates a cgroup. `controller` is the v1 name, and is ignored under v2.
    fn new(controller: &str) -> Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let is_v2 = Path::new(ROOT).join("cgroup.controllers").exists();
        // Under v1, we nest below our own cgroup so that its limits still apply. Under v2 we use
        // the root, because a cgroup that contains processes can't enable controllers for its
        // children.
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        let own = groups.lines().find_map(|line| line.split_once(&format!(":{controller}:")));
        let top = Path::new(ROOT).join(if is_v2 { "" } else { controller });
        let own = own.map(|(_, own)| top.join(own.trim_start_matches('/')));
        // In a container, our own cgroup may be mounted as the root.
        let parent = own.filter(|own| own.exists()).unwrap_or(top);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let name = format!("jepsen-{}-{number}", std::process::id());
        let path = parent.join(name);
        fs::create_dir(&path).with_context(|| format!("{} cannot be created", path.display()))?;
        Ok(Self { path, is_v2 })
    }

    /// Makes a group for [`Self::limit_writes`].
    pub fn for_disks() -> Result<Self> {
        Self::new("blkio")
    }

    /// Creates a cgroup limited to `bytes` of memory, including page cache, with swap disabled.
    pub fn with_memory(bytes: u64) -> Result<Self> {
        let group = Self::new("memory")?;
        let file = if group.is_v2 { "memory.max" } else { "memory.limit_in_bytes" };
        group.set(file, &bytes.to_string())?;
        // Ignore errors from here on, because not every kernel has these files.
        if group.is_v2 {
            let _ = group.set("memory.swap.max", "0");
        } else {
            let _ = group.set("memory.memsw.limit_in_bytes", &bytes.to_string());
            let _ = group.set("memory.swappiness", "0");
            // v1 accounts for socket buffers only if they have their own limit, so set a huge one.
            let _ = group.set("memory.kmem.tcp.limit_in_bytes", &(1_u64 << 40).to_string());
        }
        Ok(group)
    }

    /// Throttles writes to `device` (such as `7:0`) to `[IOPS, bytes per second]`. `None` removes
    /// the limits.
    pub fn limit_writes(&self, device: &str, limits: Option<[u64; 2]>) -> Result<()> {
        let none = if self.is_v2 { "max" } else { "0" };
        let [iops, bytes] =
            limits.map_or([none; 2].map(String::from), |it| it.map(|n| n.to_string()));
        if self.is_v2 {
            return self.set("io.max", &format!("{device} wiops={iops} wbps={bytes}"));
        }
        self.set("blkio.throttle.write_iops_device", &format!("{device} {iops}"))?;
        self.set("blkio.throttle.write_bps_device", &format!("{device} {bytes}"))
    }

    /// Returns the command prefix that runs a program in this cgroup.
    pub fn launcher(&self) -> Vec<String> {
        let script = r#"echo $$ >"$0/cgroup.procs" && exec "$@""#;
        ["sh", "-c", script, &self.path.to_string_lossy()].map(String::from).into()
    }

    /// Returns the bytes in use, including the page cache.
    pub fn used(&self) -> u64 {
        self.number(if self.is_v2 { "memory.current" } else { "memory.usage_in_bytes" }, "")
    }

    /// Returns the bytes in socket buffers. Only v2 counts them towards the memory limit.
    pub fn sockets(&self) -> u64 {
        if self.is_v2 {
            self.number("memory.stat", "sock ")
        } else {
            self.number("memory.kmem.tcp.usage_in_bytes", "")
        }
    }

    /// Returns the number of OOM kills in this cgroup.
    pub fn kills(&self) -> u64 {
        self.number(if self.is_v2 { "memory.events" } else { "memory.oom_control" }, "oom_kill ")
    }

    fn number(&self, file: &str, label: &str) -> u64 {
        let text = fs::read_to_string(self.path.join(file)).unwrap_or_default();
        text.lines().find_map(|line| line.strip_prefix(label)?.parse().ok()).unwrap_or(0)
    }

    fn set(&self, file: &str, text: &str) -> Result<()> {
        fs::write(self.path.join(file), text)
            .with_context(|| format!("{file} cannot be set; enable its cgroup controller"))
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.path);
    }
}
