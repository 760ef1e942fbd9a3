//! Finds out how much memory this process may use. We read `MemTotal` ourselves, because procfs
//! rejects a `meminfo` that lacks one of 17 fields, as that of a sandbox may.

use std::path::Path;

use procfs_core::process::MountInfo;
use procfs_core::{FromRead as _, ProcessCGroup, ProcessCGroups};

use crate::limits::{machine_page_bytes, sysconf};

/// The memory of a process, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// The memory of the whole machine.
    pub machine: usize,
    /// The lowest limit of the process's cgroup and its ancestors, if one is below the machine's
    /// memory.
    pub limit: Option<usize>,
}

/// The machine's memory to assume if the kernel does not tell it.
const UNKNOWN_MACHINE: usize = 8 << 30;

impl Memory {
    /// Reads the machine's memory and the cgroup limit of this process.
    #[must_use]
    pub fn of_this_process() -> Self {
        Self::of_process(Path::new("/proc/self"))
    }

    /// Reads the machine's memory and the cgroup limit of a process. `dir` is its `/proc/PID`.
    #[must_use]
    pub fn of_process(dir: &Path) -> Self {
        let groups = dir.join("cgroup");
        Self::read(&|path| {
            std::fs::read_to_string(if path.ends_with("self/cgroup") { &groups } else { path }).ok()
        })
    }

    /// Returns the cgroup limit, or the machine's memory if there is no limit.
    #[must_use]
    pub fn usable(self) -> usize {
        self.limit.unwrap_or(self.machine)
    }

    /// Reads the sizes from `/proc` and the cgroup files. `file` returns the contents of a path.
    fn read(file: &dyn Fn(&Path) -> Option<String>) -> Self {
        let text = |path: &str| file(Path::new(path)).unwrap_or_default();
        let total = |line: &str| {
            line.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse::<usize>().ok()
        };
        // Prefer the file, in which LXC shows a container's memory. `ProcSubset=pid` hides it.
        let machine = match text("/proc/meminfo").lines().find_map(total) {
            Some(kib) => kib << 10,
            None => sysconf(libc::_SC_PHYS_PAGES)
                .filter(|pages| *pages > 0)
                .map_or(UNKNOWN_MACHINE, |pages| pages.saturating_mul(machine_page_bytes())),
        };
        let groups = ProcessCGroups::from_read(text("/proc/self/cgroup").as_bytes());
        let groups = groups.map(|it| it.0).unwrap_or_default();
        let mounts = text("/proc/self/mountinfo");
        let mounts = mounts.lines().filter_map(|line| MountInfo::from_line(line).ok());
        let limits = mounts.filter_map(|mount| limit_under(&mount, &groups, file));
        Self { machine, limit: limits.min().filter(|limit| *limit < machine) }
    }
}

/// Returns the lowest memory limit of the process's cgroup and its ancestors under `mount`. See
/// proc(5) and cgroups(7).
fn limit_under(
    mount: &MountInfo,
    groups: &[ProcessCGroup],
    file: &dyn Fn(&Path) -> Option<String>,
) -> Option<usize> {
    let (group, files): (_, &[&str]) = match mount.fs_type.as_str() {
        // Treat `memory.high` as a limit too, because the kernel throttles the process above it.
        "cgroup2" => (groups.iter().find(|it| it.hierarchy == 0)?, &["memory.max", "memory.high"]),
        "cgroup" if mount.super_options.contains_key("memory") => {
            let has_memory = |it: &&ProcessCGroup| it.controllers.iter().any(|it| it == "memory");
            (groups.iter().find(has_memory)?, &["memory.limit_in_bytes"])
        }
        _ => return None,
    };
    let top = &mount.mount_point;
    // A container may mount only a subtree of the hierarchy, so make the cgroup's path relative to
    // the root of the mount.
    let own =
        top.join(Path::new(&group.pathname).strip_prefix(&mount.root).unwrap_or(Path::new("")));
    let dirs = own.ancestors().take_while(|dir| dir.starts_with(top));
    let files = dirs.flat_map(|dir| files.iter().map(move |name| dir.join(name)));
    files.filter_map(|path| file(&path)?.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(groups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<usize> {
        let fixed = [
            ("/proc/meminfo", "MemTotal:  1000 kB\n"),
            ("/proc/self/cgroup", groups),
            ("/proc/self/mountinfo", mounts),
        ];
        let file = |path: &Path| {
            fixed.iter().chain(files).find(|it| Path::new(it.0) == path).map(|it| it.1.to_owned())
        };
        let memory = Memory::read(&file);
        assert_eq!(memory.machine, 1000 << 10);
        memory.limit
    }

    #[test]
    fn the_lowest_limit_of_a_cgroup_and_its_ancestors_counts() {
        let v2 = "30 20 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw\n";
        let files = [
            ("/cg/a/b/memory.max", "max\n"),
            ("/cg/a/memory.max", "900\n"),
            ("/cg/c/memory.high", "7\n"),
        ];
        assert_eq!(limit("0::/a/b\n", v2, &files), Some(900));
        assert_eq!(limit("0::/c\n", v2, &files), Some(7));
        assert_eq!(limit("0::/\n", v2, &files), None);
        assert_eq!(limit("0::/\n", v2, &[("/cg/memory.max", "5\n")]), Some(5));

        let v1 = "40 36 0:36 /pod/x /cg/memory rw - cgroup cgroup rw,memory\n";
        let groups = "5:cpu,cpuacct:/other\n4:memory:/pod/x\n0::/\n";
        assert_eq!(limit(groups, v1, &[("/cg/memory/memory.limit_in_bytes", "800\n")]), Some(800));
        assert_eq!(
            limit(groups, v1, &[("/cg/memory/memory.limit_in_bytes", "9223372036854771712\n")]),
            None
        );
    }
}
