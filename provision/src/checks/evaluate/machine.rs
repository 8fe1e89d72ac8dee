//! Verdicts on the machine: memory, CPUs, limits, clock, ports, quota, data directory and operating system.

use serde_json::json;

use super::unknown;
use crate::checks::data::DataState;
use crate::checks::finding::{Finding, Verdict};
use crate::checks::machine::Virtualization;
use crate::checks::measure::Measurements;
use crate::checks::ports::{Port, PortUse};
use crate::config::{ByteSize, CheckId, Spec};
use crate::desired::sizing::{MemoryBasis, MemoryNeed, QUOTA_ADVISED_MAX};
use crate::host::clock::sync::ClockSync;

const NOFILE_OK: u64 = 65_536;
const NOFILE_MIN: u64 = 4_096;
/// Governors that keep a CPU slow while work is waiting.
pub(in crate::checks) const SLOW_GOVERNORS: [&str; 3] = ["powersave", "ondemand", "conservative"];
const SYSTEMD_MIN: u32 = 249;
const KERNEL_MIN: (u32, u32) = (4, 19);

pub(super) fn memory(spec: &Spec, measured: &Measurements) -> Finding {
    let id = CheckId::MemoryTotal;
    let MemoryNeed { size: good, basis } = MemoryNeed::of(spec);
    let threshold = format!("{} ({}), fails below half the quota", good.rounded(), basis.describe());
    let Some(memory) = measured.machine.memory else {
        return unknown(id, &threshold, "/proc/meminfo cannot be read");
    };
    let (verdict, advice) = if memory >= good {
        (Verdict::Ok, "")
    } else if basis == MemoryBasis::SmallestMachine && memory >= spec.quota {
        (Verdict::Warn, "add memory: this is only enough for a small load")
    } else if memory >= ByteSize::from_bytes(spec.quota.bytes() / 2) {
        (
            Verdict::Warn,
            "add memory, or lower storage.quota: a full database does not fit in memory",
        )
    } else {
        (Verdict::Fail, "add memory, or lower storage.quota")
    };
    Finding::new(id, verdict, memory.rounded(), threshold)
        .advice(advice)
        .numbers(json!({ "bytes": memory.bytes() }))
}

pub(super) fn swap(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "none, or compressed memory";
    let id = CheckId::MemorySwap;
    match &measured.machine.swaps {
        None => unknown(id, THRESHOLD, "/proc/swaps cannot be read"),
        Some(swaps) if swaps.is_empty() => Finding::new(id, Verdict::Ok, "none", THRESHOLD),
        Some(swaps) => Finding::new(id, Verdict::Warn, swaps.join(", "), THRESHOLD)
            .advice("disable it (swapoff -a, and /etc/fstab): a member that is swapped out misses heartbeats"),
    }
}

pub(super) fn huge_pages(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "madvise or never";
    let id = CheckId::MemoryHugePages;
    match measured.machine.huge_pages.as_deref() {
        None => unknown(id, THRESHOLD, "the kernel does not report it"),
        Some("always") => Finding::new(id, Verdict::Warn, "always", THRESHOLD).advice(
            "write madvise to /sys/kernel/mm/transparent_hugepage/enabled, or run: provision check --fix; huge pages cause pauses and use more memory",
        ),
        Some(word) => Finding::new(id, Verdict::Ok, word, THRESHOLD),
    }
}

pub(super) fn cpus(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "2";
    let id = CheckId::CpuCount;
    match measured.machine.cpus {
        None => unknown(id, THRESHOLD, "the kernel does not report it"),
        Some(count @ 0..=1) => Finding::new(id, Verdict::Warn, count.to_string(), THRESHOLD)
            .advice("add a CPU: writes to the log must not wait for network traffic"),
        Some(count) => Finding::new(id, Verdict::Ok, count.to_string(), THRESHOLD),
    }
}

pub(super) fn governor(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "performance or schedutil";
    let id = CheckId::CpuGovernor;
    if let Some(Virtualization::Machine(_)) = measured.machine.virtualization {
        return Finding::new(id, Verdict::Ok, "the hypervisor decides", THRESHOLD);
    }
    let governors = &measured.machine.governors;
    if governors.is_empty() {
        return Finding::new(id, Verdict::Ok, "not adjustable", THRESHOLD);
    }
    let mut words: Vec<&str> = governors.values().map(String::as_str).collect();
    words.sort_unstable();
    words.dedup();
    let value = format!("{} on {} CPUs", words.join(", "), governors.len());
    if words.iter().any(|word| SLOW_GOVERNORS.contains(word)) {
        return Finding::new(id, Verdict::Warn, value, THRESHOLD)
            .advice("write performance to cpufreq/scaling_governor of each CPU, or run: provision check --fix");
    }
    Finding::new(id, Verdict::Ok, value, THRESHOLD)
}

pub(super) fn nofile(spec: &Spec, measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "65536, fails below 4096";
    let id = CheckId::LimitNofile;
    let wanted = spec.resources.nofile;
    let Some(kernel) = measured.machine.nofile_max else {
        return unknown(id, THRESHOLD, "/proc/sys/fs/nr_open cannot be read");
    };
    let limit = wanted.min(kernel);
    let advice = if wanted > kernel {
        "raise fs.nr_open, or run: provision check --fix; the kernel allows less than resources.nofile"
    } else {
        "raise resources.nofile: each client uses a file descriptor"
    };
    let verdict = match limit {
        NOFILE_OK.. => Verdict::Ok,
        NOFILE_MIN.. => Verdict::Warn,
        _ => Verdict::Fail,
    };
    let advice = if verdict == Verdict::Ok { "" } else { advice };
    let value = format!("{limit} for the server's unit");
    Finding::new(id, verdict, value, THRESHOLD)
        .advice(advice)
        .numbers(json!({ "files": limit }))
}

pub(super) fn clock(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "synchronised";
    let id = CheckId::ClockSync;
    match measured.clock {
        ClockSync::Synchronised => Finding::new(id, Verdict::Ok, "synchronised", THRESHOLD),
        ClockSync::NotSynchronised => {
            Finding::new(id, Verdict::Warn, "not synchronised", THRESHOLD).advice(
                "check that a time service runs and reaches its servers (chronyc sources, timedatectl timesync-status); if there is none, install chrony, or let provision check --fix enable systemd-timesyncd. Leases and certificates depend on the clock",
            )
        }
        ClockSync::Unknown => unknown(id, THRESHOLD, "the time service does not report its state")
            .advice("install chrony or enable systemd-timesyncd"),
    }
}

pub(super) fn ports(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "free, or used by holdfast";
    let id = CheckId::NetPorts;
    let Some(ports) = &measured.ports else {
        return unknown(id, THRESHOLD, "/proc/net/tcp cannot be read");
    };
    let taken = ports.iter().find_map(|port| match &port.usage {
        PortUse::Taken(by) => Some((port.number, by)),
        PortUse::Free | PortUse::Ours => None,
    });
    match taken {
        Some((number, by)) => Finding::new(
            id,
            Verdict::Fail,
            format!("{number} is taken by {by}"),
            THRESHOLD,
        )
        .advice(if by.contains("etcd.service") {
            "stop it: systemctl disable --now etcd.service; its data stays in /var/lib/etcd. Installing etcd's package may have started it"
        } else {
            "stop it (systemctl disable --now UNIT), or set other ports in [listen]"
        }),
        None => {
            let word = |port: &Port| match port.usage {
                PortUse::Ours => format!("{} used by holdfast", port.number),
                PortUse::Free | PortUse::Taken(_) => format!("{} free", port.number),
            };
            let value = ports.iter().map(word).collect::<Vec<_>>().join(", ");
            Finding::new(id, Verdict::Ok, value, THRESHOLD)
        }
    }
}

pub(super) fn quota(spec: &Spec, measured: &Measurements) -> Finding {
    let id = CheckId::Quota;
    let threshold = "at most 16 GiB, and half the disk";
    let quota = spec.quota;
    let disk = measured.space.as_ref().ok().map(|space| space.file_system.size);
    let (verdict, advice) = if disk.is_some_and(|disk| quota.bytes() > disk.bytes() / 2) {
        (
            Verdict::Fail,
            "lower storage.quota below half the disk: a copy of the database must fit on it",
        )
    } else if quota > QUOTA_ADVISED_MAX {
        (
            Verdict::Warn,
            "lower storage.quota: larger databases are not tested, and backups and joining members get slower with size",
        )
    } else {
        (Verdict::Ok, "")
    };
    Finding::new(id, verdict, quota.to_string(), threshold)
        .advice(advice)
        .numbers(json!({ "bytes": quota.bytes() }))
}

pub(super) fn data(spec: &Spec, measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "empty, or a complete member";
    let id = CheckId::DataState;
    let dir = &spec.data_dir;
    match &measured.data {
        DataState::Empty => Finding::new(id, Verdict::Ok, "empty", THRESHOLD),
        DataState::Member => Finding::new(id, Verdict::Ok, "a complete member", THRESHOLD),
        DataState::Incomplete(part) => {
            Finding::new(id, Verdict::Fail, format!("{dir} lacks {part}"), THRESHOLD).advice(
                "restore a backup, or move the directory away to start over with an empty member; do not delete it before you have a copy",
            )
        }
        DataState::NotADatabase => {
            let value = format!("{dir}/member/snap/db is not a database of etcd or holdfast");
            Finding::new(id, Verdict::Fail, value, THRESHOLD).advice(
                "restore a backup, or set node.data_dir to the right directory; do not delete it before you have a copy",
            )
        }
        DataState::Unreadable => unknown(id, THRESHOLD, format!("no permission to read {dir}"))
            .advice("run the check as root"),
    }
}

pub(super) fn systemd(measured: &Measurements) -> Finding {
    let id = CheckId::SystemSystemd;
    let threshold = "systemd 249, Linux 4.19";
    let kernel = measured.machine.kernel;
    let kernel_text = kernel.map_or("Linux of unknown version".to_owned(), |(a, b)| format!("Linux {a}.{b}"));
    let Some(version) = measured.machine.systemd else {
        let value = format!("not booted with systemd, {kernel_text}");
        return Finding::new(id, Verdict::Fail, value, threshold)
            .advice("run this on a host that was booted with systemd; for an image use apply --root DIR");
    };

    // `ProtectSystem=` needs a mount namespace.
    if measured.machine.mount_namespaces_max == Some(0) {
        return Finding::new(id, Verdict::Fail, "user.max_mnt_namespaces = 0", "more than 0")
            .advice("raise the sysctl user.max_mnt_namespaces; the sandbox of the units needs mount namespaces");
    }

    let value = format!("systemd {version}, {kernel_text}");
    let old = version < SYSTEMD_MIN || kernel.is_some_and(|kernel| kernel < KERNEL_MIN);
    if !old {
        return Finding::new(id, Verdict::Ok, value, threshold);
    }
    Finding::new(id, Verdict::Warn, value, threshold)
        .advice("use a newer release of the distribution; parts of the sandbox may not work")
}

pub(super) fn virtualization(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "a machine, or a container with a memory limit";
    let id = CheckId::SystemVirtual;
    let value = match &measured.machine.virtualization {
        None => return unknown(id, THRESHOLD, "systemd-detect-virt failed"),
        Some(Virtualization::BareMetal) => "bare metal".to_owned(),
        Some(Virtualization::Machine(kind)) => format!("a virtual machine ({kind})"),
        Some(Virtualization::Container(kind)) => match measured.machine.memory_limit {
            Some(limit) => format!("a container ({kind}) with {} of memory", limit.rounded()),
            None => {
                let value = format!("a container ({kind}) without a memory limit");
                return Finding::new(id, Verdict::Warn, value, THRESHOLD).advice(
                    "set a memory limit above the quota; otherwise the kernel may kill the member when other processes need memory",
                );
            }
        },
    };
    Finding::new(id, Verdict::Ok, value, THRESHOLD)
}
