//! The checks `mem.total`, `disk.free` and `quota` in reverse: a quota that fits a machine, or a database.

use super::machine::MEMORY_SPARE;
use crate::checks::measure::Measurements;
use crate::config::{ByteSize, Spec};

/// Quotas are multiples of this size.
const STEP: u64 = ByteSize::from_mib(128).bytes();
/// The quota of a machine that is too small to pass the checks with any quota.
const SMALLEST: u64 = 2 * STEP;
/// The reported memory varies with the firmware and the kernel's version.
const MEMORY_MARGIN: ByteSize = ByteSize::from_mib(64);
/// The server disarms NOSPACE only below this share of the quota.
const USED_PERCENT_MAX: u64 = 90;

/// Whether a database of `size` would refuse writes with `quota`, at once or soon.
pub(crate) fn is_quota_too_low(quota: ByteSize, size: ByteSize) -> bool {
    size.bytes() > quota.bytes() / 100 * USED_PERCENT_MAX
}

/// A round quota of which a file of this size fills at most two thirds. Neither the alarm nor the guard acts there.
pub(crate) fn sufficient_quota(size: ByteSize) -> ByteSize {
    let bytes = size.bytes().saturating_add(size.bytes() / 2);
    let step = if size >= ByteSize::from_gib(1) {
        ByteSize::from_gib(1)
    } else {
        ByteSize::from_mib(16)
    };
    step.times(bytes.div_ceil(step.bytes()))
}

/// The largest quota up to that of `spec` with which the machine passes the checks. An existing database overrides both: it
/// can always grow by a quarter.
pub(crate) fn fitting_quota(measured: &Measurements, spec: &Spec) -> ByteSize {
    let space = measured.space.as_ref().ok();
    let reserved = MEMORY_SPARE.plus(MEMORY_MARGIN).bytes();
    let by_memory = measured
        .machine
        .memory
        .map(|memory| memory.bytes().saturating_sub(reserved));
    let largest = by_memory.unwrap_or(u64::MAX).min(spec.quota.bytes());

    // Leave a quarter for the journal and for updates, so that the check still passes once they have grown.
    let fits_disk = |bytes: &u64| {
        let spec = Spec {
            quota: ByteSize::from_bytes(*bytes),
            ..spec.clone()
        };
        space.is_none_or(|space| space.recommended_capacity(&spec).bytes() <= space.capacity().bytes() / 4 * 3)
    };
    let fitting = (1..=largest / STEP)
        .map(|steps| steps * STEP)
        .rfind(fits_disk)
        .unwrap_or(0);

    let database = space.and_then(|space| space.database).map_or(0, ByteSize::bytes);
    let needed = (database + database / 4).next_multiple_of(STEP);
    ByteSize::from_bytes(fitting.max(SMALLEST).max(needed))
}

#[cfg(test)]
mod tests {
    use super::super::evaluate;
    use super::super::tests::healthy_host;
    use super::*;
    use crate::checks::finding::Verdict;
    use crate::config::{CheckId, Profile};
    use crate::desired::space::DiskUsage;

    /// `sizes` are the memory, the disk and the existing database in MiB. `not_ok` are the expected findings.
    #[track_caller]
    fn check(sizes: [u64; 3], quota: &str, not_ok: &[(CheckId, Verdict)]) {
        let [memory, disk, database] = sizes.map(ByteSize::from_mib);
        let mut measured = healthy_host();
        measured.machine.memory = Some(memory);
        measured.space = Ok(DiskUsage::example(disk, database));
        let found = fitting_quota(&measured, &Spec::defaults(Profile::Prod));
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
        check([64_000, 7_000, 0], "1GiB", &[]);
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
