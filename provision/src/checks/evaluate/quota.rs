//! The checks `mem.total`, `disk.free` and `quota` in reverse: a quota that fits a machine.

use super::disk::{DATABASE_COPIES, DISK_SPARE};
use super::machine::MEMORY_SPARE;
use crate::checks::measure::Measurements;
use crate::config::ByteSize;

/// Quotas are multiples of this size.
const STEP: u64 = ByteSize::from_mib(128).bytes();
/// The quota of a machine that is too small to pass the checks with any quota.
const SMALLEST: u64 = 2 * STEP;
/// The reported memory varies with the firmware and the kernel's version.
const MEMORY_MARGIN: ByteSize = ByteSize::from_mib(64);

/// The largest quota up to `limit` with which the machine passes the checks. An existing database overrides both: it
/// can always grow by a quarter.
pub(crate) fn fitting_quota(measured: &Measurements, limit: ByteSize) -> ByteSize {
    let space = measured.space.as_ref().ok();
    let reserved = MEMORY_SPARE.plus(MEMORY_MARGIN).bytes();
    let by_memory = measured
        .machine
        .memory
        .map(|memory| memory.bytes().saturating_sub(reserved));
    // Leave a quarter for the log, the journal and backups, so that the check still passes once they have grown.
    let usable = space.map(|space| space.available.bytes() / 4 * 3);
    let by_disk = usable.map(|usable| usable.saturating_sub(DISK_SPARE.bytes()) / DATABASE_COPIES);
    let fitting = by_memory.into_iter().chain(by_disk).fold(limit.bytes(), u64::min);
    let database = space.map_or(0, |space| space.database.bytes());
    let needed = (database + database / 4).next_multiple_of(STEP);
    ByteSize::from_bytes((fitting / STEP * STEP).max(SMALLEST).max(needed))
}

#[cfg(test)]
mod tests {
    use super::super::evaluate;
    use super::super::tests::healthy_host;
    use super::*;
    use crate::checks::finding::Verdict;
    use crate::checks::measure::DiskSpace;
    use crate::config::CheckId;

    /// `sizes` are the memory, the disk and the existing database in MiB. `not_ok` are the expected findings.
    #[track_caller]
    fn check(sizes: [u64; 3], quota: &str, not_ok: &[(CheckId, Verdict)]) {
        let [memory, disk, database] = sizes.map(ByteSize::from_mib);
        let mut measured = healthy_host();
        measured.machine.memory = Some(memory);
        measured.space = Ok(DiskSpace {
            total: disk,
            available: disk,
            database,
        });
        let found = fitting_quota(&measured, ByteSize::from_gib(2));
        assert_eq!(found.to_string(), quota);
        let config = format!("[storage]\nquota = \"{quota}\"\n");
        let spec = crate::config::parse(&config, None).expect("configuration");
        let ids = [CheckId::DiskFree, CheckId::MemoryTotal, CheckId::Quota];
        let verdicts: Vec<_> = evaluate(&spec, &measured)
            .into_iter()
            .map(|finding| (finding.id, finding.verdict))
            .filter(|(id, verdict)| ids.contains(id) && *verdict != Verdict::Ok)
            .collect();
        assert_eq!(verdicts, not_ok);
    }

    #[test]
    fn fitting_quota_passes_the_checks() {
        check([64_000, 500_000, 0], "2GiB", &[]);
        check([1_970, 7_000, 0], "768MiB", &[]);
        check([64_000, 7_000, 0], "1408MiB", &[]);
        check([64_000, 2_000, 0], "256MiB", &[]);
        check([960, 7_000, 0], "256MiB", &[(CheckId::MemoryTotal, Verdict::Warn)]);
    }

    #[test]
    fn fitting_quota_exceeds_existing_database() {
        check([1_970, 50_000, 100], "768MiB", &[]);
        check([64_000, 500_000, 4_096], "5GiB", &[]);
        check(
            [1_970, 50_000, 1_000],
            "1280MiB",
            &[(CheckId::MemoryTotal, Verdict::Warn)],
        );
    }
}
