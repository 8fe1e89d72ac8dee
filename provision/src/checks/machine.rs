//! Memory, CPUs and limits, from `/proc` and `/sys`.

use std::collections::BTreeMap;
use std::path::Path;

use procfs::{FromRead, Meminfo};
use provision_base::subprocess::Subprocess;

use crate::config::ByteSize;
use crate::host::systemd;

/// The machine's resources and settings; `None` if `/proc` or `/sys` does not report them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Machine {
    pub(crate) memory: Option<ByteSize>,
    /// The active swap devices, except compressed memory.
    pub(crate) swaps: Option<Vec<String>>,
    /// The active mode in `transparent_hugepage/enabled`.
    pub(crate) huge_pages: Option<String>,
    pub(crate) cpus: Option<usize>,
    /// The upper bound of any process's limit on open files.
    pub(crate) nofile_max: Option<u64>,
    /// The kernel's major and minor version.
    pub(crate) kernel: Option<(u32, u32)>,
    /// The systemd version; `None` if the host was not booted with systemd.
    pub(crate) systemd: Option<u32>,
    /// The sysctl `user.max_mnt_namespaces`.
    pub(crate) mount_namespaces_max: Option<u64>,
    /// The frequency governor of each CPU, keyed by its sysfs file; empty if the governor is not configurable.
    pub(crate) governors: BTreeMap<String, String>,
    pub(crate) virtualization: Option<Virtualization>,
    /// Whether a hypervisor was looked for and none was found. This also holds for a container on such a machine.
    pub(crate) is_physical: bool,
    /// The memory limit of the cgroup, if there is one.
    pub(crate) memory_limit: Option<ByteSize>,
    /// The state of systemd's time service. It is measured with the clock.
    pub(crate) time_service: Option<TimeService>,
}

/// The kind of host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Virtualization {
    BareMetal,
    Machine(String),
    Container(String),
}

/// The state of `timedatectl set-ntp`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TimeService {
    /// A time service is installed.
    pub(crate) is_installed: bool,
    pub(crate) is_enabled: bool,
}

/// Reads the machine's state; `proc` and `sys` are `/proc` and `/sys`.
pub(crate) fn machine(proc: &Path, sys: &Path) -> Machine {
    let read = |path: std::path::PathBuf| std::fs::read_to_string(path).ok();
    let sysctl = |name: &str| read(proc.join("sys").join(name))?.trim().parse().ok();
    let hypervisor = detect_virtualization("--vm");
    let memory = Meminfo::from_file(proc.join("meminfo")).ok();
    Machine {
        memory: memory.map(|info| ByteSize::from_bytes(info.mem_total)),
        swaps: read(proc.join("swaps")).map(|text| swaps(&text)),
        huge_pages: read(sys.join("kernel/mm/transparent_hugepage/enabled")).and_then(|text| bracketed_value(&text)),
        cpus: std::thread::available_parallelism().ok().map(usize::from),
        nofile_max: sysctl("fs/nr_open"),
        kernel: read(proc.join("sys/kernel/osrelease")).and_then(|text| kernel(&text)),
        systemd: systemd(),
        mount_namespaces_max: sysctl("user/max_mnt_namespaces"),
        governors: governors(sys),
        is_physical: hypervisor.as_deref() == Some("none"),
        virtualization: hypervisor.as_deref().and_then(virtualization),
        memory_limit: read(sys.join("fs/cgroup/memory.max"))
            .or_else(|| read(sys.join("fs/cgroup/memory/memory.limit_in_bytes")))
            .and_then(|text| memory_limit(&text)),
        time_service: None,
    }
}

fn governors(sys: &Path) -> BTreeMap<String, String> {
    let dir = sys.join("devices/system/cpu");
    let entries = std::fs::read_dir(dir).into_iter().flatten();
    let governor = |entry: std::io::Result<std::fs::DirEntry>| {
        let file = entry.ok()?.path().join("cpufreq/scaling_governor");
        let word = std::fs::read_to_string(&file).ok()?;
        Some((file.display().to_string(), word.trim().to_owned()))
    };
    entries.filter_map(governor).collect()
}

/// Parses a cgroup memory limit. No limit is written as `max` or, in cgroup v1, as a number larger than any memory.
fn memory_limit(text: &str) -> Option<ByteSize> {
    const NO_LIMIT: u64 = 1 << 60;
    let bytes: u64 = text.trim().parse().ok()?;
    (bytes < NO_LIMIT).then(|| ByteSize::from_bytes(bytes))
}

fn detect_virtualization(kind: &str) -> Option<String> {
    // systemd-detect-virt exits with code 1 when it prints "none", so that code is not a failure.
    let result = Subprocess::new("systemd-detect-virt").arg(kind).run_unchecked().ok()?;
    Some(result.text())
}

fn virtualization(hypervisor: &str) -> Option<Virtualization> {
    let container = detect_virtualization("--container")?;
    if container != "none" {
        return Some(Virtualization::Container(container));
    }
    Some(match hypervisor {
        "none" => Virtualization::BareMetal,
        machine => Virtualization::Machine(machine.to_owned()),
    })
}

pub(super) fn time_service() -> Option<TimeService> {
    // The query below has to start a service.
    if Path::new("/run/chrony/chronyd.pid").exists() {
        return Some(TimeService {
            is_installed: true,
            is_enabled: true,
        });
    }
    let query = Subprocess::new("timedatectl").args(["show", "--property=CanNTP,NTP"]);
    parse_time_service(&query.run().ok()?.stdout_text())
}

fn parse_time_service(output: &str) -> Option<TimeService> {
    let value = |key: &str| {
        output
            .lines()
            .find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
    };
    Some(TimeService {
        is_installed: value("CanNTP")? == "yes",
        is_enabled: value("NTP")? == "yes",
    })
}

fn swaps(text: &str) -> Vec<String> {
    text.lines()
        .skip(1)
        .filter_map(|line| line.split_whitespace().next())
        .filter(|name| !name.starts_with("/dev/zram"))
        .map(str::to_owned)
        .collect()
}

/// Extracts the bracketed word from a text such as `always [madvise] never`.
fn bracketed_value(text: &str) -> Option<String> {
    let (_, rest) = text.split_once('[')?;
    Some(rest.split_once(']')?.0.to_owned())
}

fn kernel(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|character: char| !character.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

fn systemd() -> Option<u32> {
    if !Path::new("/run/systemd/system").is_dir() {
        return None;
    }
    let result = systemd::control().arg("--version").run().ok()?;
    systemd_version(&result.stdout_text())
}

/// Parses the version number from a line such as `systemd 252 (252.38-1~deb12u1)`.
fn systemd_version(output: &str) -> Option<u32> {
    output
        .strip_prefix("systemd ")?
        .split(|c: char| !c.is_ascii_digit())
        .next()?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_kernel_and_systemd_output() {
        assert_eq!(bracketed_value("always [madvise] never\n").as_deref(), Some("madvise"));
        assert_eq!(kernel("6.1.0-28-cloud-amd64\n"), Some((6, 1)));
        assert_eq!(systemd_version("systemd 252 (252.38-1~deb12u1)\n+PAM\n"), Some(252));
        assert_eq!(memory_limit("max\n"), None);
        assert_eq!(memory_limit("9223372036854771712\n"), None);
        assert_eq!(memory_limit("1048576\n"), Some(ByteSize::from_mib(1)));
        let service = parse_time_service("CanNTP=yes\nNTP=no\n").expect("both");
        assert!(service.is_installed && !service.is_enabled);
        assert_eq!(parse_time_service("Timezone=UTC\n"), None);
        let text = "Filename Type Size\n/dev/zram0 partition 1\n/swapfile file 1\n";
        assert_eq!(swaps(text), ["/swapfile"]);
    }

    #[test]
    fn governor_is_read_for_each_cpu_that_has_one() {
        let sys = tempfile::tempdir().expect("temporary directory");
        for (cpu, word) in [("cpu0", Some("powersave")), ("cpuidle", None)] {
            let dir = sys.path().join(format!("devices/system/cpu/{cpu}/cpufreq"));
            std::fs::create_dir_all(&dir).expect("directory");
            if let Some(word) = word {
                std::fs::write(dir.join("scaling_governor"), format!("{word}\n")).expect("file");
            }
        }
        let words: Vec<String> = governors(sys.path()).into_values().collect();
        assert_eq!(words, ["powersave"]);
    }

    #[test]
    fn memory_is_counted_in_bytes() {
        let memory = machine(Path::new("/proc"), Path::new("/sys")).memory;
        assert!(memory > Some(ByteSize::from_mib(256)), "{memory:?}");
    }

    #[test]
    fn missing_proc_files_give_unknown_values() {
        let nothing = Path::new("/no/such/directory");
        let machine = machine(nothing, nothing);
        assert_eq!(machine.memory, None);
        assert_eq!(machine.swaps, None);
        assert_eq!(machine.kernel, None);
    }
}
