//! A cgroup of version 1 or 2 that limits the memory of one member, as a container does.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

const ROOT: &str = "/sys/fs/cgroup";

/// A cgroup without swap. Drop it after its processes have ended.
pub(crate) struct Cgroup {
    path: PathBuf,
    is_v2: bool,
}

impl Cgroup {
    /// Creates a cgroup with a limit in bytes.
    pub(crate) fn new(name: &str, limit: u64) -> Result<Self> {
        let is_v2 = Path::new(ROOT).join("cgroup.controllers").exists();
        let name = format!("jepsen-{}-{name}", std::process::id());
        let path = Path::new(ROOT).join(if is_v2 { "" } else { "memory" }).join(name);
        fs::create_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let group = Self { path, is_v2 };
        let set = |file: &str, value: u64| fs::write(group.path.join(file), value.to_string());
        set(if is_v2 { "memory.max" } else { "memory.limit_in_bytes" }, limit)
            .context("the cgroup has no memory controller")?;
        // A kernel may lack the remaining files.
        if is_v2 {
            let _ = set("memory.swap.max", 0);
        } else {
            let _ = set("memory.memsw.limit_in_bytes", limit);
            let _ = set("memory.swappiness", 0);
            // Version 1 counts the buffers of sockets only if they have a limit of their own.
            let _ = set("memory.kmem.tcp.limit_in_bytes", 1 << 40);
        }
        Ok(group)
    }

    /// Returns the words that run a program in the cgroup, from its first instruction on.
    pub(crate) fn launcher(&self) -> [String; 4] {
        let members = self.path.join("cgroup.procs").display().to_string();
        ["sh", "-c", r#"echo $$ >"$0" && exec "$@""#, &members].map(str::to_owned)
    }

    /// Returns the bytes in use, including the page cache.
    pub(crate) fn used(&self) -> u64 {
        self.number(if self.is_v2 { "memory.current" } else { "memory.usage_in_bytes" }, "")
    }

    /// Returns the bytes in the buffers of sockets. Only version 2 counts them towards the limit.
    pub(crate) fn sockets(&self) -> u64 {
        if self.is_v2 {
            self.number("memory.stat", "sock ")
        } else {
            self.number("memory.kmem.tcp.usage_in_bytes", "")
        }
    }

    /// Returns how many processes the kernel has killed for lack of memory.
    pub(crate) fn kills(&self) -> u64 {
        self.number(if self.is_v2 { "memory.events" } else { "memory.oom_control" }, "oom_kill ")
    }

    fn number(&self, file: &str, label: &str) -> u64 {
        let text = fs::read_to_string(self.path.join(file)).unwrap_or_default();
        text.lines().find_map(|line| line.strip_prefix(label)?.parse().ok()).unwrap_or(0)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.path);
    }
}
