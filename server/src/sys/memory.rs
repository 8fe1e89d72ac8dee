//! How much memory this process may use, and the limits that follow from it.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use nix::sys::sysinfo::sysinfo;

use super::memory_budget::MemoryBudget;

/// The memory available to this process: that of the machine, or the lowest limit of its cgroups. It is read once, so
/// that all limits agree with the log.
pub(crate) fn available_bytes() -> u64 {
    static BYTES: LazyLock<u64> = LazyLock::new(|| detect(Path::new("/")));
    *BYTES
}

/// The default limit for responses that clients have not read yet.
pub(crate) fn response_bytes() -> u64 {
    available_bytes() / 4
}

/// The limit for clients' requests that have not arrived completely.
pub(crate) fn unfinished_request_bytes() -> usize {
    share(8)
}

/// The budget for them. A user's large requests do not cause the refusal of its ordinary ones.
pub(crate) fn unfinished_requests() -> MemoryBudget {
    MemoryBudget::new("unfinished requests", unfinished_request_bytes(), 128 << 10)
}

/// The limit for handshakes in progress, for each kind of listener.
pub(crate) fn handshake_bytes() -> usize {
    share(8)
}

/// The limit for the state of watchers.
pub(crate) fn watcher_bytes() -> usize {
    share(4)
}

/// The limit for the entries that a leader keeps while a follower receives a snapshot. It grows with the memory,
/// because a larger database takes longer to send, and has a larger host.
pub(crate) fn snapshot_log_bytes() -> usize {
    share(4).max(consensus::Limits::DEFAULT.log_bytes_for_snapshot)
}

fn share(divisor: u64) -> usize {
    usize::try_from(available_bytes() / divisor).unwrap_or(usize::MAX)
}

/// `root` contains `proc` and `sys`. A sandbox may hide `/proc/meminfo`, but not sysinfo(2). The file still counts,
/// because LXCFS reports a container's limit in it.
fn detect(root: &Path) -> u64 {
    let machine = sysinfo().ok().map(|info| info.ram_total());
    let limits = [machine, meminfo_total(root), cgroup_limit(root)];
    limits.into_iter().flatten().min().unwrap_or(u64::MAX)
}

fn meminfo_total(root: &Path) -> Option<u64> {
    let meminfo = fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kibibytes: u64 = total.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kibibytes << 10)
}

/// The lowest limit of the process's cgroup and its ancestors, in cgroup v2 or v1.
fn cgroup_limit(root: &Path) -> Option<u64> {
    let groups = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    groups
        .lines()
        .filter_map(|line| {
            let mut parts = line.splitn(3, ':').skip(1);
            match (parts.next()?, parts.next()?) {
                ("", group) => Some(("sys/fs/cgroup", group, "memory.max")),
                ("memory", group) => Some(("sys/fs/cgroup/memory", group, "memory.limit_in_bytes")),
                _ => None,
            }
        })
        .flat_map(|(mount, group, file)| {
            let ancestors = Path::new(group.trim_start_matches('/')).ancestors();
            ancestors.map(move |group| root.join(mount).join(group).join(file))
        })
        .filter_map(|path| fs::read_to_string(path).ok()?.trim().parse().ok())
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn detect_with(files: &[(&str, &str)]) -> u64 {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        detect(root.path())
    }

    #[test]
    fn memory_is_detected_without_meminfo() {
        let machine = detect_with(&[]);
        assert!((64 << 20..1 << 50).contains(&machine), "{machine}");
        assert!(available_bytes() <= machine);
    }

    #[test]
    fn lowest_limit_of_container_and_cgroups_counts() {
        assert_eq!(detect_with(&[("proc/meminfo", "MemTotal:   2 kB\n")]), 2048);

        let version_2 = |slice, unit| {
            detect_with(&[
                ("proc/self/cgroup", "0::/system.slice/holdfast.service\n"),
                ("sys/fs/cgroup/system.slice/memory.max", slice),
                ("sys/fs/cgroup/system.slice/holdfast.service/memory.max", unit),
            ])
        };
        assert_eq!(version_2("max\n", "4096\n"), 4096);
        assert_eq!(version_2("1024\n", "4096\n"), 1024);
        assert_eq!(version_2("max\n", "max\n"), detect_with(&[]));

        // A container sees its own cgroup as the root of the hierarchy.
        let version_1 = [
            ("proc/self/cgroup", "5:cpu:/docker/a\n4:memory:/docker/a\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "8192\n"),
        ];
        assert_eq!(detect_with(&version_1), 8192);
    }
}
