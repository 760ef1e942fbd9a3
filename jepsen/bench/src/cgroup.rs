//! Limits for a server's disk and memory, with cgroups of version 1 or 2. This needs root.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

const ROOT: &str = "/sys/fs/cgroup";

/// A cgroup for servers. Drop it after they have ended.
pub(crate) struct Cgroup {
    path: PathBuf,
    is_v2: bool,
}

impl Cgroup {
    /// Makes a group for a controller, which has its name of version 1.
    fn new(controller: &str) -> Result<Self> {
        let is_v2 = Path::new(ROOT).join("cgroup.controllers").exists();
        // In version 1, the limits of this program's own group stay in force. Version 2 permits no
        // limits below a group that has processes.
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        let own = groups.lines().find_map(|line| line.split_once(&format!(":{controller}:")));
        let parent = own.map_or(String::new(), |(_, own)| format!("{controller}{own}"));
        let path =
            Path::new(ROOT).join(parent).join(format!("bench-{:08x}", rand::random::<u32>()));
        fs::create_dir(&path).with_context(|| format!("{} cannot be created", path.display()))?;
        Ok(Self { path, is_v2 })
    }

    /// Makes a group for [`Self::limit_writes`].
    pub(crate) fn for_disks() -> Result<Self> {
        Self::new("blkio")
    }

    /// Makes a group whose processes have this much memory together. Their part of the page cache
    /// counts too.
    pub(crate) fn with_memory(bytes: u64) -> Result<Self> {
        let group = Self::new("memory")?;
        let file = if group.is_v2 { "memory.max" } else { "memory.limit_in_bytes" };
        group.set(file, &bytes.to_string())?;
        Ok(group)
    }

    /// Limits the operations and bytes per second that the group writes to a device, such as `7:0`.
    /// `None` ends the limits.
    pub(crate) fn limit_writes(&self, device: &str, limits: Option<[u64; 2]>) -> Result<()> {
        let none = if self.is_v2 { "max" } else { "0" };
        let [iops, bytes] =
            limits.map_or([none; 2].map(String::from), |it| it.map(|n| n.to_string()));
        if self.is_v2 {
            return self.set("io.max", &format!("{device} wiops={iops} wbps={bytes}"));
        }
        self.set("blkio.throttle.write_iops_device", &format!("{device} {iops}"))?;
        self.set("blkio.throttle.write_bps_device", &format!("{device} {bytes}"))
    }

    /// Returns the words before a command that start it in this group.
    pub(crate) fn launcher(&self) -> Vec<String> {
        let script = r#"echo $$ >"$0/cgroup.procs" && exec "$@""#;
        ["sh", "-c", script, &self.path.to_string_lossy()].map(String::from).into()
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
