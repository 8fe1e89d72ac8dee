//! How much memory this process may use.

use std::fs;

/// The memory available to this process: that of the machine, or the lowest limit of its cgroups.
pub(crate) fn available_bytes() -> u64 {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limits = groups
        .lines()
        .filter_map(|line| {
            let mut parts = line.splitn(3, ':').skip(1);
            match (parts.next()?, parts.next()?) {
                ("", path) => Some(("/sys/fs/cgroup", path, "memory.max")),
                ("memory", path) => Some(("/sys/fs/cgroup/memory", path, "memory.limit_in_bytes")),
                _ => None,
            }
        })
        .flat_map(|(root, path, file)| {
            let paths = std::path::Path::new(path).ancestors();
            paths.map(move |path| format!("{root}{}/{file}", path.display()))
        })
        .filter_map(|path| fs::read_to_string(path).ok()?.trim().parse().ok());
    limits.chain(machine_bytes()).min().unwrap_or(u64::MAX)
}

fn machine_bytes() -> Option<u64> {
    let meminfo = fs::read_to_string("/proc/meminfo").ok()?;
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kibibytes: u64 = total.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kibibytes << 10)
}

#[cfg(test)]
mod tests {
    #[test]
    fn available_memory_is_detected() {
        let known = super::available_bytes();
        assert!((64 << 20..1 << 60).contains(&known), "{known}");
    }
}
