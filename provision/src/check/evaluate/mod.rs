//! Turns measurements into verdicts. The functions are pure, so the tests cover every threshold.

mod certificates;
mod network;
mod sizing;
mod trend;

use std::time::Duration;

use serde_json::json;

use super::clock_sync::ClockSync;
use super::data::DataState;
use super::device::{Filesystem, LeafDevice, LeafKind, PathStorage};
use super::finding::{Finding, Verdict};
use super::fsync::{self, FsyncRound};
use super::machine::Virtualization;
use super::measure::{DiskSpace, Measurements};
use super::ports::PortUse;
use crate::spec::{ByteSize, CheckId, Day, Profile, Spec};

/// Synced writes per second: what a busy member needs, and the minimum for any member.
const FSYNC_IOPS_OK: f64 = 500.0;
const FSYNC_IOPS_MIN: f64 = 50.0;
/// No disk syncs faster than this; a cache acknowledges the writes.
const FSYNC_IMPLAUSIBLE: Duration = Duration::from_micros(10);
/// Memory that a member and its host need in addition to the database.
const MEMORY_SPARE: ByteSize = ByteSize::from_gib(1);
const MEMORY_MIN: ByteSize = ByteSize::from_gib(2);
/// Disk space for log segments and snapshots.
const DISK_SPARE: ByteSize = ByteSize::from_gib(1);
const QUOTA_ADVISED_MAX: ByteSize = ByteSize::from_gib(8);
const NOFILE_OK: u64 = 65_536;
const NOFILE_MIN: u64 = 4_096;
/// Schedulers that do not delay requests to divide the disk between processes.
pub(in crate::check) const LOW_LATENCY_SCHEDULERS: [&str; 3] = ["none", "mq-deadline", "kyber"];
/// Governors that keep a CPU slow while work is waiting.
pub(in crate::check) const SLOW_GOVERNORS: [&str; 3] = ["powersave", "ondemand", "conservative"];
const SYSTEMD_MIN: u32 = 249;
const KERNEL_MIN: (u32, u32) = (4, 19);

/// The findings in the order of the report.
pub(crate) fn evaluate(spec: &Spec, measured: &Measurements) -> Vec<Finding> {
    CheckId::ALL
        .into_iter()
        .map(|id| evaluate_check(id, spec, measured))
        .collect()
}

fn evaluate_check(id: CheckId, spec: &Spec, measured: &Measurements) -> Finding {
    let mut finding = match id {
        CheckId::DiskDevice => worst_storage(measured, device),
        CheckId::DiskEphemeral => worst_storage(measured, |storage| ephemeral(spec, storage)),
        CheckId::DiskFilesystem => worst_storage(measured, filesystem),
        CheckId::DiskFsyncP99 => fsync_p99(spec, measured),
        CheckId::DiskFsyncIops => fsync_iops(measured),
        CheckId::DiskCommitP99 => trend::commit_p99(measured),
        CheckId::DiskTrend => trend::trend(spec, measured),
        CheckId::DiskFree => free(spec, measured),
        CheckId::DiskShared => shared(measured),
        CheckId::DiskScheduler => worst_storage(measured, scheduler),
        CheckId::MemoryTotal => memory(spec, measured),
        CheckId::MemorySwap => swap(measured),
        CheckId::MemoryHugePages => huge_pages(measured),
        CheckId::CpuCount => cpus(measured),
        CheckId::CpuGovernor => governor(measured),
        CheckId::LimitNofile => nofile(spec, measured),
        CheckId::ClockSync => clock(measured),
        CheckId::ClockOffset => network::clock_offset(measured),
        CheckId::NetPorts => ports(measured),
        CheckId::NetFirewall => network::firewall(measured),
        CheckId::NetReach => network::reach(measured),
        CheckId::NetRoundTrip => network::round_trip(spec, measured),
        CheckId::NetLoss => network::loss(measured),
        CheckId::NetMtu => network::mtu(measured),
        CheckId::NameResolve => network::names(spec, measured),
        CheckId::NameSrv => network::srv(spec, measured),
        CheckId::NameSan => certificates::names(spec, measured),
        CheckId::TlsFiles => certificates::files(spec, measured),
        CheckId::TlsChain => certificates::chain(spec, measured),
        CheckId::TlsExpiry => certificates::expiry(spec, measured),
        CheckId::Quota => quota(spec, measured),
        CheckId::DataState => data(spec, measured),
        CheckId::SystemSystemd => systemd(measured),
        CheckId::SystemVirtual => virtualization(measured),
        CheckId::SystemSizing => sizing::sizing(spec, measured),
    };
    apply_skip(&mut finding, spec, measured.unix_seconds);
    finding
}

/// An override of the operator replaces the verdict until it expires.
fn apply_skip(finding: &mut Finding, spec: &Spec, now: u64) {
    let bad = matches!(
        finding.verdict,
        Verdict::Warn | Verdict::Fail | Verdict::Unknown
    );
    let skips = spec.skipped_checks.iter();
    let mut skips = skips.filter(|skip| bad && skip.id == finding.id);
    let is_in_effect = |until: Option<&Day>| until.is_none_or(|until| !until.is_over(now));
    // The last entry wins: the command line overrides the configuration.
    let Some(skip) = skips.next_back() else {
        downgrade_in_dev(finding, spec);
        return;
    };
    if is_in_effect(skip.until.as_ref()) {
        finding.verdict = Verdict::Skip;
        let until = skip.until.as_ref();
        let until = until.map(|until| format!(", until {until}"));
        finding.advice = format!("skipped: {}{}", skip.reason, until.unwrap_or_default());
        return;
    }
    if let Some(until) = &skip.until {
        finding.advice = format!("{}; skipped until {until}: {}", finding.advice, skip.reason);
    }
    downgrade_in_dev(finding, spec);
}

fn downgrade_in_dev(finding: &mut Finding, spec: &Spec) {
    if spec.profile == Profile::Dev && finding.verdict == Verdict::Fail {
        finding.verdict = Verdict::Warn;
    }
}

fn unknown(id: CheckId, threshold: &str, why: &str) -> Finding {
    Finding::new(
        id,
        Verdict::Unknown,
        format!("not determined: {why}"),
        threshold,
    )
}

/// The storage of a path, or why it is unknown.
type StorageResult = Result<PathStorage, String>;

/// If the log has its own directory, evaluates both locations and returns the worse finding.
fn worst_storage(measured: &Measurements, evaluate: impl Fn(&StorageResult) -> Finding) -> Finding {
    let rank = |finding: &Finding| match finding.verdict {
        Verdict::Ok | Verdict::Skip => 0,
        Verdict::Unknown => 1,
        Verdict::Warn => 2,
        Verdict::Fail => 3,
    };
    let wal_finding = evaluate(&measured.wal_storage);
    match measured.data_storage.as_ref().map(evaluate) {
        Some(mut data_finding) if rank(&data_finding) > rank(&wal_finding) => {
            data_finding.value = format!("node.data_dir: {}", data_finding.value);
            data_finding
        }
        _ => wal_finding,
    }
}

fn device(storage: &StorageResult) -> Finding {
    const THRESHOLD: &str = "a local SSD";
    let id = CheckId::DiskDevice;
    let storage = match storage {
        Ok(storage) => storage,
        Err(error) => return unknown(id, THRESHOLD, error),
    };
    let Some(worst) = storage.leaves.iter().max_by_key(|leaf| leaf.kind) else {
        return unknown(
            id,
            THRESHOLD,
            &format!("{} has no block device", storage.filesystem),
        )
        .advice("check the underlying disk yourself; disk.fsync_p99 shows how fast it is");
    };
    let (verdict, advice) = match worst.kind {
        // disk.ephemeral checks whether the data survives a stop of the instance.
        LeafKind::LocalSsd | LeafKind::LocalEphemeral => (Verdict::Ok, ""),
        LeafKind::Unknown => (
            Verdict::Unknown,
            "rely on disk.fsync_p99; if this is a local SSD, override the check in preflight.skip",
        ),
        LeafKind::LocalRotational => (
            Verdict::Warn,
            "put the data on an SSD: every write waits for the rotating disk",
        ),
        LeafKind::Remote => (
            Verdict::Fail,
            "put the data on a local disk: every write waits for the network",
        ),
        LeafKind::Memory => (
            Verdict::Fail,
            "put the data on a disk: data in memory is lost at a restart",
        ),
    };
    Finding::new(id, verdict, describe(&storage.leaves), THRESHOLD).advice(advice)
}

fn describe(leaves: &[LeafDevice]) -> String {
    let one =
        |leaf: &LeafDevice| format!("{}: {} ({})", leaf.name, leaf.kind.label(), leaf.evidence);
    leaves.iter().map(one).collect::<Vec<_>>().join("; ")
}

fn ephemeral(spec: &Spec, storage: &StorageResult) -> Finding {
    const THRESHOLD: &str = "data that survives a stop of the machine";
    let id = CheckId::DiskEphemeral;
    let storage = match storage {
        Ok(storage) => storage,
        Err(error) => return unknown(id, THRESHOLD, error),
    };
    let is_ephemeral = |leaf: &&LeafDevice| leaf.kind == LeafKind::LocalEphemeral;
    let Some(leaf) = storage.leaves.iter().find(is_ephemeral) else {
        return Finding::new(id, Verdict::Ok, "not an ephemeral disk", THRESHOLD);
    };
    let value = format!("{}: {}", leaf.name, leaf.evidence);
    if spec.backup.enabled {
        Finding::new(id, Verdict::Warn, value, THRESHOLD).advice(
            "the disk is erased when the instance stops: keep backups on another system and run three members",
        )
    } else {
        Finding::new(id, Verdict::Fail, value, THRESHOLD)
            .advice("set backup.enabled = true: the disk is erased when the instance stops")
    }
}

fn scheduler(storage: &StorageResult) -> Finding {
    const THRESHOLD: &str = "none, mq-deadline or kyber";
    let id = CheckId::DiskScheduler;
    let leaves = storage.as_ref().map_or(&[][..], |storage| &storage.leaves);
    let all: Vec<(&str, &str)> = leaves
        .iter()
        .filter_map(|leaf| Some((leaf.name.as_str(), leaf.scheduler.as_ref()?.active.as_str())))
        .collect();
    if all.is_empty() {
        return unknown(id, THRESHOLD, "no disk reports its scheduler");
    }
    let text = |(name, word): &(&str, &str)| format!("{word} on {name}");
    let value = all.iter().map(text).collect::<Vec<_>>().join(", ");
    let is_plain = |(_, word): &(&str, &str)| LOW_LATENCY_SCHEDULERS.contains(word);
    if all.iter().all(is_plain) {
        return Finding::new(id, Verdict::Ok, value, THRESHOLD);
    }
    Finding::new(id, Verdict::Warn, value, THRESHOLD).advice(
        "write mq-deadline to /sys/block/NAME/queue/scheduler, or run: provision check --fix",
    )
}

fn filesystem(storage: &StorageResult) -> Finding {
    const THRESHOLD: &str = "ext4 or xfs";
    let id = CheckId::DiskFilesystem;
    let PathStorage {
        filesystem, mount, ..
    } = match storage {
        Ok(storage) => storage,
        Err(error) => return unknown(id, THRESHOLD, error),
    };
    let at = mount
        .as_ref()
        .map(|mount| format!(" on {}", mount.dir.display()));
    let value = format!("{filesystem}{}", at.unwrap_or_default());
    let (verdict, advice) = match filesystem {
        Filesystem::InPlace(_) => (Verdict::Ok, ""),
        Filesystem::CopyOnWrite(_) => (
            Verdict::Warn,
            "use ext4 or xfs: copy-on-write makes every sync slower",
        ),
        Filesystem::Memory(_) => (
            Verdict::Fail,
            "put the data on a disk: data in memory is lost at a restart",
        ),
        Filesystem::Network(_) => (
            Verdict::Fail,
            "put the data on a local disk: every write waits for the network",
        ),
        Filesystem::Overlay => (
            Verdict::Fail,
            "put the data on a volume: container layers are slow and are deleted with the container",
        ),
        Filesystem::Fuse | Filesystem::Other(_) => (
            Verdict::Unknown,
            "use ext4 or xfs, whose behaviour at a power failure is known",
        ),
    };
    Finding::new(id, verdict, value, THRESHOLD).advice(advice)
}

fn fsync_p99(spec: &Spec, measured: &Measurements) -> Finding {
    let id = CheckId::DiskFsyncP99;
    let (warn, fail) = (spec.fsync_p99_warn, spec.fsync_p99_fail);
    let threshold = format!("below {warn}, fails above {fail}");
    let (rounds, median) = match usable(&measured.fsync_rounds) {
        Ok(usable) => usable,
        Err(why) => return unknown(id, &threshold, &why),
    };
    let p99 = median.p99;
    let (verdict, advice) = if p99 > fail.as_duration() {
        (
            Verdict::Fail,
            "use a faster disk, or move other write load off this one",
        )
    } else if p99 > warn.as_duration() {
        (
            Verdict::Warn,
            "expect slow writes; look for other write load on this disk",
        )
    } else if p99 < FSYNC_IMPLAUSIBLE {
        (
            Verdict::Warn,
            "no disk is that fast: a cache acknowledges the writes, and may lose data at a power failure",
        )
    } else {
        (Verdict::Ok, "")
    };
    let each = rounds
        .iter()
        .map(|round| millis(round.p99))
        .collect::<Vec<_>>()
        .join(", ");
    let value = format!(
        "{} (rounds {each}; p50 {}, max {})",
        millis(p99),
        millis(median.p50),
        millis(median.max)
    );
    let number = |round: &FsyncRound| {
        json!({
            "writes": round.writes,
            "p50_us": micros(round.p50),
            "p99_us": micros(round.p99),
            "max_us": micros(round.max),
        })
    };
    Finding::new(id, verdict, value, threshold)
        .advice(advice)
        .numbers(json!({
            "p50_us": micros(median.p50),
            "p99_us": micros(median.p99),
            "rounds": rounds.iter().map(number).collect::<Vec<_>>(),
        }))
}

fn fsync_iops(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "500/s, fails below 50/s";
    let id = CheckId::DiskFsyncIops;
    let (_, median) = match usable(&measured.fsync_rounds) {
        Ok(usable) => usable,
        Err(why) => return unknown(id, THRESHOLD, &why),
    };
    let rate = fsync_rate(&median);
    let (verdict, advice) = if rate >= FSYNC_IOPS_OK {
        (Verdict::Ok, "")
    } else if rate >= FSYNC_IOPS_MIN {
        (
            Verdict::Warn,
            "sufficient for a small load; a busy cluster needs 500/s",
        )
    } else {
        (Verdict::Fail, "use a faster disk")
    };
    Finding::new(id, verdict, format!("{rate:.0}/s"), THRESHOLD)
        .advice(advice)
        .numbers(json!({ "per_second": rate }))
}

/// Synced writes per second.
fn fsync_rate(round: &FsyncRound) -> f64 {
    let writes = u32::try_from(round.writes).unwrap_or(u32::MAX);
    f64::from(writes) / round.total.as_secs_f64().max(f64::MIN_POSITIVE)
}

fn usable(rounds: &Result<Vec<FsyncRound>, String>) -> Result<(&[FsyncRound], FsyncRound), String> {
    let rounds = rounds.as_ref().map_err(Clone::clone)?;
    let median = fsync::median(rounds).ok_or("no round was measured")?;
    if median.writes == 0 {
        return Err("no write finished within the time limit of a round".to_owned());
    }
    Ok((rounds, median))
}

fn free(spec: &Spec, measured: &Measurements) -> Finding {
    let id = CheckId::DiskFree;
    let good = spec.quota.times(3).plus(DISK_SPARE);
    let least = spec.quota.times(2);
    let threshold = format!(
        "{} (3 times the quota plus 1 GiB), fails below 2 times the quota",
        good.rounded()
    );
    let DiskSpace { available, .. } = match &measured.space {
        Ok(space) => *space,
        Err(error) => return unknown(id, &threshold, error),
    };
    let (verdict, advice) = if available >= good {
        (Verdict::Ok, "")
    } else if available >= least {
        (
            Verdict::Warn,
            "free some space: a copy of the database, the log and snapshots need it",
        )
    } else {
        (Verdict::Fail, "free some space, or lower storage.quota")
    };
    Finding::new(id, verdict, available.rounded(), threshold)
        .advice(advice)
        .numbers(json!({ "bytes": available.bytes() }))
}

fn shared(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "a dedicated file system";
    let id = CheckId::DiskShared;
    let Ok(PathStorage {
        mount: Some(mount), ..
    }) = &measured.wal_storage
    else {
        return unknown(id, THRESHOLD, "the mount point is unknown");
    };
    let is_root = mount.dir.as_os_str() == "/";
    let verdict = if is_root { Verdict::Warn } else { Verdict::Ok };
    let advice = if is_root {
        "put the data on a dedicated disk, so that logs and updates do not delay writes"
    } else {
        ""
    };
    Finding::new(
        id,
        verdict,
        format!("on {}", mount.dir.display()),
        THRESHOLD,
    )
    .advice(advice)
}

fn memory(spec: &Spec, measured: &Measurements) -> Finding {
    let id = CheckId::MemoryTotal;
    let good = MEMORY_MIN.max(spec.quota.plus(MEMORY_SPARE));
    let threshold = format!(
        "{} (the quota plus 1 GiB), fails below half the quota",
        good.rounded()
    );
    let Some(memory) = measured.machine.memory else {
        return unknown(id, &threshold, "/proc/meminfo cannot be read");
    };
    let (verdict, advice) = if memory >= good {
        (Verdict::Ok, "")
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

fn swap(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "none, or compressed memory";
    let id = CheckId::MemorySwap;
    match &measured.machine.swaps {
        None => unknown(id, THRESHOLD, "/proc/swaps cannot be read"),
        Some(swaps) if swaps.is_empty() => Finding::new(id, Verdict::Ok, "none", THRESHOLD),
        Some(swaps) => Finding::new(id, Verdict::Warn, swaps.join(", "), THRESHOLD)
            .advice("disable it (swapoff -a, and /etc/fstab): a member that is swapped out misses heartbeats"),
    }
}

fn huge_pages(measured: &Measurements) -> Finding {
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

fn cpus(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "2";
    let id = CheckId::CpuCount;
    match measured.machine.cpus {
        None => unknown(id, THRESHOLD, "the kernel does not report it"),
        Some(count @ 0..=1) => Finding::new(id, Verdict::Warn, count.to_string(), THRESHOLD)
            .advice("add a CPU: writes to the log must not wait for network traffic"),
        Some(count) => Finding::new(id, Verdict::Ok, count.to_string(), THRESHOLD),
    }
}

fn governor(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "performance or schedutil";
    let id = CheckId::CpuGovernor;
    if matches!(
        measured.machine.virtualization,
        Some(Virtualization::Machine(_))
    ) {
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
        return Finding::new(id, Verdict::Warn, value, THRESHOLD).advice(
            "write performance to cpufreq/scaling_governor of each CPU, or run: provision check --fix",
        );
    }
    Finding::new(id, Verdict::Ok, value, THRESHOLD)
}

fn nofile(spec: &Spec, measured: &Measurements) -> Finding {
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
    Finding::new(
        id,
        verdict,
        format!("{limit} for the server's unit"),
        THRESHOLD,
    )
    .advice(advice)
    .numbers(json!({ "files": limit }))
}

fn clock(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "synchronised";
    let id = CheckId::ClockSync;
    match measured.clock {
        ClockSync::Synchronised => Finding::new(id, Verdict::Ok, "synchronised", THRESHOLD),
        ClockSync::NotSynchronised => {
            Finding::new(id, Verdict::Warn, "not synchronised", THRESHOLD).advice(
                "check that a time service runs and reaches its servers (chronyc sources, timedatectl timesync-status); if there is none, install chrony, or let provision check --fix enable systemd-timesyncd. Leases and certificates depend on the clock",
            )
        }
        ClockSync::Unknown => unknown(id, THRESHOLD, "neither timedatectl nor chronyc responds")
            .advice("install chrony or enable systemd-timesyncd"),
    }
}

fn ports(measured: &Measurements) -> Finding {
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
            "stop it: systemctl disable --now etcd.service; its data stays in /var/lib/etcd. Installing Debian's etcd-server starts it"
        } else {
            "stop it (systemctl disable --now UNIT), or set other ports in [listen]"
        }),
        None => {
            let word = |port: &super::ports::Port| match port.usage {
                PortUse::Ours => format!("{} used by holdfast", port.number),
                PortUse::Free | PortUse::Taken(_) => format!("{} free", port.number),
            };
            let value = ports.iter().map(word).collect::<Vec<_>>().join(", ");
            Finding::new(id, Verdict::Ok, value, THRESHOLD)
        }
    }
}

fn quota(spec: &Spec, measured: &Measurements) -> Finding {
    let id = CheckId::Quota;
    let threshold = "at most 8 GiB, the size of memory, and half the disk";
    let quota = spec.quota;
    let disk = measured.space.as_ref().ok().map(|space| space.total);
    let (verdict, advice) = if measured.machine.memory.is_some_and(|memory| quota > memory) {
        (
            Verdict::Fail,
            "lower storage.quota below the size of memory: otherwise reads wait for the disk",
        )
    } else if disk.is_some_and(|disk| quota.bytes() > disk.bytes() / 2) {
        (
            Verdict::Fail,
            "lower storage.quota below half the disk: a copy of the database must fit on it",
        )
    } else if quota > QUOTA_ADVISED_MAX {
        (
            Verdict::Warn,
            "lower storage.quota: startup, backups and joining members get slower with size",
        )
    } else {
        (Verdict::Ok, "")
    };
    Finding::new(id, verdict, quota.to_string(), threshold)
        .advice(advice)
        .numbers(json!({ "bytes": quota.bytes() }))
}

fn data(spec: &Spec, measured: &Measurements) -> Finding {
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
        DataState::Foreign(name) => {
            Finding::new(id, Verdict::Warn, format!("{dir} contains {name}"), THRESHOLD)
                .advice("use a separate directory for the database")
        }
        DataState::Unreadable => unknown(id, THRESHOLD, &format!("no permission to read {dir}"))
            .advice("run the check as root"),
    }
}

fn systemd(measured: &Measurements) -> Finding {
    let id = CheckId::SystemSystemd;
    let threshold = "systemd 249, Linux 4.19";
    let kernel = measured.machine.kernel;
    let kernel_text = kernel.map_or("Linux of unknown version".to_owned(), |(a, b)| {
        format!("Linux {a}.{b}")
    });
    let Some(version) = measured.machine.systemd else {
        let value = format!("not booted with systemd, {kernel_text}");
        return Finding::new(id, Verdict::Fail, value, threshold).advice(
            "run this on a host that was booted with systemd; for an image use apply --root DIR",
        );
    };
    let value = format!("systemd {version}, {kernel_text}");
    let old = version < SYSTEMD_MIN || kernel.is_some_and(|kernel| kernel < KERNEL_MIN);
    let verdict = if old { Verdict::Warn } else { Verdict::Ok };
    let advice = if old {
        "use Debian 12, Ubuntu 22.04 or newer; parts of the sandbox may not work"
    } else {
        ""
    };
    Finding::new(id, verdict, value, threshold).advice(advice)
}

fn virtualization(measured: &Measurements) -> Finding {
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

fn millis(duration: Duration) -> String {
    format!("{:.2} ms", duration.as_secs_f64() * 1000.0)
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
pub(in crate::check) mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::super::device::Scheduler;
    use super::super::firewall::{Firewall, FirewallManager};
    use super::super::machine::Machine;
    use super::super::ports::Port;
    use super::*;

    /// A host without any problem.
    pub(in crate::check) fn healthy_host() -> Measurements {
        Measurements {
            unix_seconds: 1_800_000_000,
            wal_storage: Ok(PathStorage {
                filesystem: Filesystem::InPlace("ext4"),
                mount: None,
                leaves: vec![leaf(LeafKind::LocalSsd)],
            }),
            data_storage: None,
            fsync_rounds: Ok(vec![round(2); 3]),
            commits: Ok(vec![round(2); 3]),
            baseline: None,
            space: Ok(DiskSpace {
                total: ByteSize::from_gib(100),
                available: ByteSize::from_gib(50),
            }),
            machine: Machine {
                memory: Some(ByteSize::from_gib(8)),
                swaps: Some(Vec::new()),
                huge_pages: Some("madvise".to_owned()),
                cpus: Some(4),
                nofile_max: Some(1 << 20),
                kernel: Some((6, 1)),
                systemd: Some(252),
                governors: BTreeMap::new(),
                virtualization: Some(Virtualization::BareMetal),
                memory_limit: None,
                time_service: None,
            },
            clock: ClockSync::Synchronised,
            ports: Some(vec![Port {
                number: 2379,
                usage: PortUse::Free,
            }]),
            firewall: Firewall::Absent,
            data: DataState::Empty,
            peers: Vec::new(),
            names: Vec::new(),
            own_addresses: BTreeSet::new(),
            host_name: None,
            srv: None,
            certificates: None,
            load: None,
        }
    }

    fn leaf(kind: LeafKind) -> LeafDevice {
        LeafDevice {
            name: "sda".to_owned(),
            kind,
            evidence: "a test".to_owned(),
            scheduler: Some(scheduled("none")),
        }
    }

    fn scheduled(word: &str) -> Scheduler {
        Scheduler {
            active: word.to_owned(),
            available: vec!["none".to_owned(), word.to_owned()],
        }
    }

    fn round(p99_millis: u64) -> FsyncRound {
        let p99 = Duration::from_millis(p99_millis);
        FsyncRound {
            writes: 1000,
            p50: p99,
            p99,
            max: p99,
            total: p99 * 1000,
        }
    }

    #[track_caller]
    pub(in crate::check) fn check(
        id: CheckId,
        expected: Verdict,
        change: impl FnOnce(&mut Measurements),
    ) {
        check_with("", Profile::Prod, id, expected, change);
    }

    #[track_caller]
    pub(in crate::check) fn check_with(
        config: &str,
        profile: Profile,
        id: CheckId,
        expected: Verdict,
        change: impl FnOnce(&mut Measurements),
    ) {
        let finding = finding_of(config, profile, id, change);
        assert_eq!(finding.verdict, expected, "{finding:?}");
        // Every warning and failure has advice.
        let needs_advice = matches!(finding.verdict, Verdict::Warn | Verdict::Fail);
        assert!(!needs_advice || !finding.advice.is_empty(), "{finding:?}");
    }

    pub(in crate::check) fn finding_of(
        config: &str,
        profile: Profile,
        id: CheckId,
        change: impl FnOnce(&mut Measurements),
    ) -> Finding {
        let spec = crate::spec::parse(config, Some(profile)).expect("configuration");
        let mut measured = healthy_host();
        change(&mut measured);
        evaluate(&spec, &measured)
            .into_iter()
            .find(|finding| finding.id == id)
            .expect("every check")
    }

    fn storage_mut(measured: &mut Measurements) -> &mut PathStorage {
        measured
            .wal_storage
            .as_mut()
            .expect("the good host has one")
    }

    #[test]
    fn healthy_host_passes_all_checks() {
        let findings = evaluate(&Spec::defaults(Profile::Prod), &healthy_host());
        let bad = |finding: &&Finding| {
            finding.verdict != Verdict::Ok && finding.id != CheckId::DiskShared
        };
        assert_eq!(findings.iter().find(bad), None);
    }

    #[test]
    fn the_worst_device_decides() {
        let id = CheckId::DiskDevice;
        let with =
            |kind| move |measured: &mut Measurements| storage_mut(measured).leaves.push(leaf(kind));
        check(id, Verdict::Ok, with(LeafKind::LocalSsd));
        check(id, Verdict::Unknown, with(LeafKind::Unknown));
        check(id, Verdict::Warn, with(LeafKind::LocalRotational));
        check(id, Verdict::Ok, with(LeafKind::LocalEphemeral));
        check(id, Verdict::Fail, with(LeafKind::Remote));
        check(id, Verdict::Fail, with(LeafKind::Memory));
        check(id, Verdict::Unknown, |measured| {
            storage_mut(measured).leaves.clear();
        });
        check(id, Verdict::Unknown, |measured| {
            measured.wal_storage = Err("no".to_owned());
        });
    }

    #[test]
    fn ephemeral_disk_fails_without_backups() {
        let id = CheckId::DiskEphemeral;
        let cloud = |measured: &mut Measurements| {
            storage_mut(measured)
                .leaves
                .push(leaf(LeafKind::LocalEphemeral));
        };
        check(id, Verdict::Ok, |_| {});
        check(id, Verdict::Warn, cloud);
        let without = "[backup]\nenabled = false\n";
        check_with(without, Profile::Prod, id, Verdict::Fail, cloud);
        check_with(without, Profile::Prod, id, Verdict::Ok, |_| {});
        check(id, Verdict::Unknown, |m| {
            m.wal_storage = Err("no".to_owned());
        });
    }

    #[test]
    fn fair_queueing_scheduler_warns() {
        let id = CheckId::DiskScheduler;
        let with = |word| {
            move |measured: &mut Measurements| {
                let mut leaf = leaf(LeafKind::LocalSsd);
                leaf.scheduler = Some(scheduled(word));
                storage_mut(measured).leaves.push(leaf);
            }
        };
        for word in ["none", "mq-deadline", "kyber"] {
            check(id, Verdict::Ok, with(word));
        }
        check(id, Verdict::Warn, with("bfq"));
        check(id, Verdict::Warn, with("cfq"));
        check(id, Verdict::Unknown, |m| {
            storage_mut(m).leaves[0].scheduler = None;
        });
    }

    #[test]
    fn power_saving_governor_warns_on_bare_metal() {
        let id = CheckId::CpuGovernor;
        let with = |word: &'static str, virtualization: Virtualization| {
            move |m: &mut Measurements| {
                m.machine.governors = BTreeMap::from([("cpu0".to_owned(), word.to_owned())]);
                m.machine.virtualization = Some(virtualization);
            }
        };
        check(id, Verdict::Ok, |_| {});
        check(
            id,
            Verdict::Ok,
            with("performance", Virtualization::BareMetal),
        );
        check(
            id,
            Verdict::Ok,
            with("schedutil", Virtualization::BareMetal),
        );
        for word in ["powersave", "ondemand", "conservative"] {
            check(id, Verdict::Warn, with(word, Virtualization::BareMetal));
            let machine = Virtualization::Machine("kvm".to_owned());
            check(id, Verdict::Ok, with(word, machine));
        }
    }

    #[test]
    fn container_without_memory_limit_warns() {
        let id = CheckId::SystemVirtual;
        let with = |virtualization, limit: Option<u64>| {
            move |m: &mut Measurements| {
                m.machine.virtualization = virtualization;
                m.machine.memory_limit = limit.map(ByteSize::from_gib);
            }
        };
        let container = || Some(Virtualization::Container("docker".to_owned()));
        check(id, Verdict::Ok, with(Some(Virtualization::BareMetal), None));
        let machine = Virtualization::Machine("kvm".to_owned());
        check(id, Verdict::Ok, with(Some(machine), None));
        check(id, Verdict::Ok, with(container(), Some(4)));
        check(id, Verdict::Warn, with(container(), None));
        check(id, Verdict::Unknown, with(None, None));
    }

    #[test]
    fn skip_expires_after_its_until_date() {
        let id = CheckId::DiskFilesystem;
        let tmpfs = |m: &mut Measurements| {
            storage_mut(m).filesystem = Filesystem::Memory("tmpfs");
            // 2027-01-15
            m.unix_seconds = 1_800_000_000;
        };
        let skip = |until: &str| {
            format!(
                "[preflight]\nskip = [{{ name = \"disk.filesystem\", reason = \"a toy\", until = {until} }}]\n"
            )
        };
        check_with(&skip("2027-01-15"), Profile::Prod, id, Verdict::Skip, tmpfs);
        check_with(&skip("2027-01-14"), Profile::Prod, id, Verdict::Fail, tmpfs);
        check_with(&skip("2027-01-14"), Profile::Dev, id, Verdict::Warn, tmpfs);
        let finding = finding_of(&skip("2027-01-14"), Profile::Prod, id, tmpfs);
        assert!(
            finding.advice.ends_with("skipped until 2027-01-14: a toy"),
            "{finding:?}"
        );
        let finding = finding_of(&skip("2027-01-15"), Profile::Prod, id, tmpfs);
        assert_eq!(finding.advice, "skipped: a toy, until 2027-01-15");
    }

    #[test]
    fn skip_argument_needs_check_name_and_reason() {
        use crate::spec::SkippedCheck;
        let skip = SkippedCheck::from_argument("disk.device= a local SSD = here").expect("skip");
        assert_eq!(
            (skip.id, skip.reason.as_str()),
            (CheckId::DiskDevice, "a local SSD = here")
        );
        let error = |text| SkippedCheck::from_argument(text).expect_err("refused");
        assert!(error("disk.devize=x").contains("\"disk.device\""));
        assert!(error("disk.device").contains("reason"));
        assert!(error("disk.device= ").contains("reason"));
    }

    #[test]
    fn file_system_type_determines_verdict() {
        let id = CheckId::DiskFilesystem;
        let with = |filesystem| {
            move |measured: &mut Measurements| storage_mut(measured).filesystem = filesystem
        };
        check(id, Verdict::Ok, with(Filesystem::InPlace("xfs")));
        check(id, Verdict::Warn, with(Filesystem::CopyOnWrite("btrfs")));
        check(id, Verdict::Fail, with(Filesystem::Memory("tmpfs")));
        check(id, Verdict::Fail, with(Filesystem::Network("nfs")));
        check(id, Verdict::Fail, with(Filesystem::Overlay));
        check(id, Verdict::Unknown, with(Filesystem::Fuse));
        // The log has its own disk, and the database is on network storage.
        check(id, Verdict::Fail, |measured| {
            let mut elsewhere = storage_mut(measured).clone();
            elsewhere.filesystem = Filesystem::Network("nfs");
            measured.data_storage = Some(Ok(elsewhere));
        });
    }

    #[test]
    fn median_fsync_p99_has_warn_and_fail_thresholds() {
        let id = CheckId::DiskFsyncP99;
        let with = |p99: [u64; 3]| {
            move |measured: &mut Measurements| {
                measured.fsync_rounds = Ok(p99.into_iter().map(round).collect());
            }
        };
        check(id, Verdict::Ok, with([9, 10, 400]));
        check(id, Verdict::Warn, with([11, 11, 2]));
        check(id, Verdict::Warn, with([150, 150, 150]));
        check(id, Verdict::Fail, with([151, 151, 2]));
        check(id, Verdict::Unknown, |measured| {
            measured.fsync_rounds = Err("denied".to_owned());
        });
        let stricter = "[preflight]\nfsync_p99_warn = \"1ms\"\nfsync_p99_fail = \"5ms\"\n";
        check_with(stricter, Profile::Prod, id, Verdict::Fail, with([6, 6, 6]));
        // An instant sync suggests a volatile write cache.
        check(id, Verdict::Warn, with([0, 0, 0]));
    }

    #[test]
    fn the_rate_of_synced_writes_has_two_thresholds() {
        let id = CheckId::DiskFsyncIops;
        let with = |millis| {
            move |measured: &mut Measurements| measured.fsync_rounds = Ok(vec![round(millis); 3])
        };
        check(id, Verdict::Ok, with(2));
        check(id, Verdict::Warn, with(3));
        check(id, Verdict::Warn, with(20));
        check(id, Verdict::Fail, with(21));
    }

    #[test]
    fn space_and_memory_thresholds_scale_with_quota() {
        let available = |gib| {
            move |measured: &mut Measurements| {
                measured.space = Ok(DiskSpace {
                    total: ByteSize::from_gib(100),
                    available: ByteSize::from_gib(gib),
                });
            }
        };
        check(CheckId::DiskFree, Verdict::Ok, available(7));
        check(CheckId::DiskFree, Verdict::Warn, available(6));
        check(CheckId::DiskFree, Verdict::Warn, available(4));
        check(CheckId::DiskFree, Verdict::Fail, available(3));
        let memory = |mib| {
            move |measured: &mut Measurements| {
                measured.machine.memory = Some(ByteSize::from_mib(mib));
            }
        };
        check(CheckId::MemoryTotal, Verdict::Ok, memory(3072));
        check(CheckId::MemoryTotal, Verdict::Warn, memory(3071));
        check(CheckId::MemoryTotal, Verdict::Warn, memory(1024));
        check(CheckId::MemoryTotal, Verdict::Fail, memory(1023));
    }

    #[test]
    fn quota_is_checked_against_8_gib_memory_and_disk() {
        let id = CheckId::Quota;
        let quota = |text: &str| format!("[storage]\nquota = \"{text}\"\n");
        let with = |gib: u64| {
            move |measured: &mut Measurements| {
                measured.machine.memory = Some(ByteSize::from_gib(gib));
            }
        };
        check_with(&quota("8GiB"), Profile::Prod, id, Verdict::Ok, with(64));
        check_with(&quota("9GiB"), Profile::Prod, id, Verdict::Warn, with(64));
        check_with(&quota("9GiB"), Profile::Prod, id, Verdict::Fail, with(8));
        check_with(&quota("51GiB"), Profile::Prod, id, Verdict::Fail, with(64));
    }

    #[test]
    fn bad_machine_settings_are_reported() {
        check(CheckId::CpuCount, Verdict::Warn, |m| {
            m.machine.cpus = Some(1);
        });
        check(CheckId::MemorySwap, Verdict::Warn, |m| {
            m.machine.swaps = Some(vec!["/swapfile".to_owned()]);
        });
        check(CheckId::MemorySwap, Verdict::Unknown, |m| {
            m.machine.swaps = None;
        });
        check(CheckId::MemoryHugePages, Verdict::Warn, |m| {
            m.machine.huge_pages = Some("always".to_owned());
        });
        check(CheckId::LimitNofile, Verdict::Warn, |m| {
            m.machine.nofile_max = Some(65_535);
        });
        check(CheckId::LimitNofile, Verdict::Fail, |m| {
            m.machine.nofile_max = Some(4_095);
        });
        check(CheckId::ClockSync, Verdict::Warn, |m| {
            m.clock = ClockSync::NotSynchronised;
        });
        check(CheckId::ClockSync, Verdict::Unknown, |m| {
            m.clock = ClockSync::Unknown;
        });
        check(CheckId::SystemSystemd, Verdict::Fail, |m| {
            m.machine.systemd = None;
        });
        check(CheckId::SystemSystemd, Verdict::Warn, |m| {
            m.machine.systemd = Some(248);
        });
        check(CheckId::SystemSystemd, Verdict::Warn, |m| {
            m.machine.kernel = Some((4, 18));
        });
    }

    #[test]
    fn taken_port_firewall_and_bad_data_dir_are_reported() {
        let port = |use_| {
            move |m: &mut Measurements| {
                m.ports = Some(vec![Port {
                    number: 2379,
                    usage: use_,
                }]);
            }
        };
        check(CheckId::NetPorts, Verdict::Ok, port(PortUse::Ours));
        check(
            CheckId::NetPorts,
            Verdict::Fail,
            port(PortUse::Taken("etcd".to_owned())),
        );
        check(CheckId::NetPorts, Verdict::Unknown, |m| m.ports = None);
        let firewall = |found| move |m: &mut Measurements| m.firewall = found;
        let ufw = FirewallManager::Ufw;
        let id = CheckId::NetFirewall;
        check(id, Verdict::Ok, firewall(Firewall::Active(ufw, vec![])));
        check(
            id,
            Verdict::Warn,
            firewall(Firewall::Active(ufw, vec![2380])),
        );
        check(id, Verdict::Unknown, firewall(Firewall::Unreadable(ufw)));
        check(CheckId::DataState, Verdict::Ok, |m| {
            m.data = DataState::Member;
        });
        check(CheckId::DataState, Verdict::Fail, |m| {
            m.data = DataState::Incomplete("the log");
        });
        check(CheckId::DataState, Verdict::Fail, |m| {
            m.data = DataState::NotADatabase;
        });
        check(CheckId::DataState, Verdict::Warn, |m| {
            m.data = DataState::Foreign("notes".to_owned());
        });
        check(CheckId::DataState, Verdict::Unknown, |m| {
            m.data = DataState::Unreadable;
        });
    }

    #[test]
    fn dev_profile_and_skip_override_a_failure() {
        let id = CheckId::DiskFilesystem;
        let tmpfs = |m: &mut Measurements| storage_mut(m).filesystem = Filesystem::Memory("tmpfs");
        check_with("", Profile::Dev, id, Verdict::Warn, tmpfs);
        let skip = "[preflight]\nskip = [{ name = \"disk.filesystem\", reason = \"a toy\" }]\n";
        check_with(skip, Profile::Prod, id, Verdict::Skip, tmpfs);
        // A check that passes is not reported as skipped.
        check_with(skip, Profile::Prod, id, Verdict::Ok, |_| {});
    }
}
