//! Verdicts on the disk: device, file system, sync latency and free space.

use std::time::Duration;

use serde_json::json;

use super::{micros, millis, unknown};
use crate::checks::finding::{Finding, Verdict};
use crate::checks::fsync::{self, FsyncRound};
use crate::checks::machine::Machine;
use crate::checks::measure::Measurements;
use crate::checks::measure_error::MeasureError;
use crate::config::{ByteSize, CheckId, Cluster, Spec};
use crate::host::disk::device::{Filesystem, LeafDevice, LeafKind, PathStorage};

/// Synced writes per second: what a busy member needs, and the minimum for any member.
const FSYNC_IOPS_OK: f64 = 500.0;
const FSYNC_IOPS_MIN: f64 = 50.0;
/// No disk syncs faster than this; a shorter time means that a cache acknowledges the writes.
const FSYNC_IMPLAUSIBLE: Duration = Duration::from_micros(10);
/// Schedulers that do not delay requests to divide the disk between processes.
pub(in crate::checks) const LOW_LATENCY_SCHEDULERS: [&str; 3] = ["none", "mq-deadline", "kyber"];

/// The storage of a path, or why it is unknown.
pub(super) type StorageResult = Result<PathStorage, MeasureError>;

/// If the log has its own directory, evaluates both locations and returns the worse finding.
pub(super) fn worst_storage(measured: &Measurements, evaluate: impl Fn(&StorageResult) -> Finding) -> Finding {
    let rank = |finding: &Finding| match finding.verdict {
        Verdict::Ok => 0,
        Verdict::Skip => 1,
        Verdict::Unknown => 2,
        Verdict::Warn => 3,
        Verdict::Fail => 4,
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

pub(super) fn device(spec: &Spec, machine: &Machine, storage: &StorageResult) -> Finding {
    const THRESHOLD: &str = "a local SSD";
    let id = CheckId::DiskDevice;
    let storage = match storage {
        Ok(storage) => storage,
        Err(error) => return unknown(id, THRESHOLD, error),
    };
    let Some(worst) = storage.leaves.iter().max_by_key(|leaf| leaf.kind) else {
        return unknown(id, THRESHOLD, no_device(storage))
            .advice("check the underlying disk yourself; disk.fsync_p99 shows how fast it is");
    };

    // A hypervisor can give any storage the bus and the model of an SSD.
    let claims_ssd = |leaf: &LeafDevice| leaf.kind == LeafKind::LocalSsd;
    if worst.kind < LeafKind::Unknown && !machine.is_physical && storage.leaves.iter().any(claims_ssd) {
        let why = format!("a hypervisor may emulate {}", describe(&storage.leaves));
        return unknown(id, THRESHOLD, why).advice("disk.fsync_p99 shows how fast it is");
    }

    let (verdict, advice) = match worst.kind {
        // An ephemeral disk passes this check, because disk.ephemeral separately checks whether the data survives a
        // stop of the instance.
        LeafKind::LocalSsd | LeafKind::LocalEphemeral => (Verdict::Ok, ""),
        LeafKind::Unknown => (Verdict::Unknown, "disk.fsync_p99 shows how fast it is"),
        LeafKind::LocalRotational => (
            Verdict::Warn,
            "put the data on an SSD: every write waits for the rotating disk",
        ),
        LeafKind::MemoryCard => (
            Verdict::Warn,
            "put the data on an SSD: constant writes wear a memory card out",
        ),
        LeafKind::Remote if spec.required_checks.contains(&id) => (
            Verdict::Fail,
            "put the data on a local disk: every write waits for the network",
        ),
        LeafKind::Remote if spec.accepts_network_storage => (
            Verdict::Skip,
            "accepted by preflight.accept_network_storage; disk.fsync_p99 shows how fast it is",
        ),
        LeafKind::Remote => (
            Verdict::Fail,
            "put the data on a local disk: every write waits for the network. To accept that, set preflight.accept_network_storage = true",
        ),
        LeafKind::Memory => (
            Verdict::Fail,
            "put the data on a disk: data in memory is lost at a restart",
        ),
    };
    Finding::new(id, verdict, describe(&storage.leaves), THRESHOLD).advice(advice)
}

fn no_device(storage: &PathStorage) -> String {
    format!("no block device was found below {}", storage.filesystem)
}

fn describe(leaves: &[LeafDevice]) -> String {
    let one = |leaf: &LeafDevice| format!("{}: {} ({})", leaf.name, leaf.kind.label(), leaf.evidence);
    leaves.iter().map(one).collect::<Vec<_>>().join("; ")
}

pub(super) fn ephemeral(spec: &Spec, machine: &Machine, storage: &StorageResult) -> Finding {
    const THRESHOLD: &str = "data that survives a stop of the machine";
    let id = CheckId::DiskEphemeral;
    let storage = match storage {
        Ok(storage) => storage,
        Err(error) => return unknown(id, THRESHOLD, error),
    };
    let is_ephemeral = |leaf: &&LeafDevice| matches!(leaf.kind, LeafKind::LocalEphemeral | LeafKind::Memory);
    let Some(leaf) = storage.leaves.iter().find(is_ephemeral) else {
        if storage.leaves.is_empty() {
            return unknown(id, THRESHOLD, no_device(storage));
        }
        let is_opaque = |leaf: &&LeafDevice| match leaf.kind {
            LeafKind::Remote => false,
            LeafKind::Unknown => true,
            _ => !machine.is_physical,
        };
        return match storage.leaves.iter().find(is_opaque) {
            Some(leaf) => unknown(
                id,
                THRESHOLD,
                format!("the host cannot see what is behind {}", leaf.name),
            ),
            None => Finding::new(id, Verdict::Ok, "not an ephemeral disk", THRESHOLD),
        };
    };
    let value = format!("{}: {}", leaf.name, leaf.evidence);
    if spec.backup.enabled && spec.cluster == Cluster::Single && spec.backup.remote.is_none() {
        Finding::new(id, Verdict::Fail, value, THRESHOLD).advice(
            "the disk is erased when the instance stops: use another disk, set backup.remote, or run three members",
        )
    } else if spec.backup.enabled {
        Finding::new(id, Verdict::Warn, value, THRESHOLD)
            .advice("the disk is erased when the instance stops: keep backups on another system and run three members")
    } else {
        Finding::new(id, Verdict::Fail, value, THRESHOLD)
            .advice("set backup.enabled = true: the disk is erased when the instance stops")
    }
}

pub(super) fn scheduler(storage: &StorageResult) -> Finding {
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
        if let Some(leaf) = leaves.iter().find(|leaf| leaf.scheduler.is_none()) {
            return unknown(id, THRESHOLD, format!("no scheduler is reported for {}", leaf.name));
        }
        return Finding::new(id, Verdict::Ok, value, THRESHOLD);
    }
    Finding::new(id, Verdict::Warn, value, THRESHOLD)
        .advice("write mq-deadline to /sys/block/NAME/queue/scheduler, or run: provision check --fix")
}

pub(super) fn filesystem(measured: &Measurements) -> Finding {
    let Some(affected) = &measured.fast_commit else {
        return worst_storage(measured, filesystem_type);
    };
    let value = format!(
        "ext4 with fast_commit on {}, kernel {}",
        affected.device, affected.kernel
    );
    let threshold = "no fast_commit on kernels 5.10 to 5.16";
    let advice = format!("a power failure may lose synced data: {}", affected.remedy());
    Finding::new(CheckId::DiskFilesystem, Verdict::Fail, value, threshold).advice(advice)
}

fn filesystem_type(storage: &StorageResult) -> Finding {
    const THRESHOLD: &str = "ext4 or xfs";
    let id = CheckId::DiskFilesystem;
    let PathStorage { filesystem, mount, .. } = match storage {
        Ok(storage) => storage,
        Err(error) => return unknown(id, THRESHOLD, error),
    };
    let at = mount.as_ref().map(|mount| format!(" on {}", mount.dir.display()));
    let value = format!("{filesystem}{}", at.unwrap_or_default());
    let (verdict, advice) = match filesystem {
        Filesystem::InPlace(_) => (Verdict::Ok, ""),
        Filesystem::CopyOnWrite(_) => (Verdict::Warn, "use ext4 or xfs: copy-on-write makes every sync slower"),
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

pub(super) fn fsync_p99(spec: &Spec, measured: &Measurements) -> Finding {
    let id = CheckId::DiskFsyncP99;
    let (warn, fail) = (spec.fsync_p99_warn, spec.fsync_p99_fail);
    let threshold = if warn < fail {
        format!("below {warn}, fails above {fail}")
    } else {
        format!("below {fail}")
    };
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

pub(super) fn fsync_iops(measured: &Measurements) -> Finding {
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
        (Verdict::Warn, "sufficient for a small load; a busy cluster needs 500/s")
    } else {
        (Verdict::Fail, "use a faster disk")
    };
    Finding::new(id, verdict, format!("{rate:.0}/s"), THRESHOLD)
        .advice(advice)
        .numbers(json!({ "per_second": rate }))
}

/// Synced writes per second.
pub(super) fn fsync_rate(round: &FsyncRound) -> f64 {
    let writes = u32::try_from(round.writes).unwrap_or(u32::MAX);
    f64::from(writes) / round.total.as_secs_f64().max(f64::MIN_POSITIVE)
}

pub(super) fn usable(
    rounds: &Result<Vec<FsyncRound>, MeasureError>,
) -> Result<(&[FsyncRound], FsyncRound), MeasureError> {
    let rounds = rounds.as_ref().map_err(Clone::clone)?;
    let median = fsync::median(rounds).ok_or(MeasureError::NoRound)?;
    if median.writes == 0 {
        return Err(MeasureError::NoWrite);
    }
    Ok((rounds, median))
}

pub(super) fn free(spec: &Spec, measured: &Measurements) -> Finding {
    let id = CheckId::DiskFree;
    let usage = match &measured.space {
        Ok(usage) => usage,
        Err(error) => return unknown(id, "at least 2 times the quota", error),
    };
    let (available, good, least) = (usage.capacity(), usage.recommended_capacity(spec), spec.quota.times(2));
    let threshold = format!(
        "{} (a full store and its copies), fails below 2 times the quota",
        good.rounded()
    );
    let (verdict, advice) = if available >= good {
        (Verdict::Ok, String::new())
    } else if available >= least {
        // Both rounded sizes can look the same.
        let missing = ByteSize::from_bytes(good.bytes() - available.bytes()).rounded();
        let advice =
            format!("free {missing}, or lower storage.quota: a full store would leave too little for its copies");
        (Verdict::Warn, advice)
    } else {
        (Verdict::Fail, "free some space, or lower storage.quota".to_owned())
    };
    Finding::new(id, verdict, available.rounded(), threshold)
        .advice(advice)
        .numbers(json!({ "bytes": available.bytes(), "recommended_bytes": good.bytes() }))
}

pub(super) fn shared(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "a dedicated file system";
    let id = CheckId::DiskShared;
    let storage = measured.wal_storage.as_ref().ok();
    let Some(mount) = storage.and_then(|storage| storage.mount.as_ref()) else {
        return unknown(id, THRESHOLD, "the mount point is unknown");
    };
    let mut value = format!("on {}", mount.dir.display());
    if !mount.is_root_filesystem {
        return Finding::new(id, Verdict::Ok, value, THRESHOLD);
    }
    if mount.dir.as_os_str() != "/" {
        value.push_str(", a part of the root file system");
    }
    Finding::new(id, Verdict::Warn, value, THRESHOLD)
        .advice("put the data on a dedicated disk, so that logs and updates do not delay writes")
}
