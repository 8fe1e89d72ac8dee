//! A quota that fits a database, or a machine.

use super::machine::MemoryNeed;
use crate::config::{ByteSize, Spec};
use crate::desired::space::DiskUsage;

pub(crate) const QUOTA_ADVISED_MAX: ByteSize = ByteSize::from_gib(16);
/// The quotas for machines are multiples of this size.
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

/// The largest quota up to that of `spec` with which a machine passes the checks. An existing database overrides both: it
/// can always grow by a quarter.
pub(crate) fn fitting_quota(memory: Option<ByteSize>, space: Option<&DiskUsage>, spec: &Spec) -> ByteSize {
    let fits = |bytes: &u64| {
        let spec = Spec {
            quota: ByteSize::from_bytes(*bytes),
            ..spec.clone()
        };
        let fits_memory = |memory| MemoryNeed::of_database(&spec).size.plus(MEMORY_MARGIN) <= memory;
        // Leave a quarter for the journal and for updates, so that the check still passes once they have grown.
        let fits_disk =
            |space: &DiskUsage| space.recommended_capacity(&spec).bytes() <= space.capacity().bytes() / 4 * 3;
        memory.is_none_or(fits_memory) && space.is_none_or(fits_disk)
    };
    let quotas = (1..=spec.quota.bytes() / STEP).map(|steps| steps * STEP);
    let fitting = quotas.rev().find(fits).unwrap_or(0);

    let database = space.and_then(|space| space.database).map_or(0, ByteSize::bytes);
    let needed = (database + database / 4).next_multiple_of(STEP);
    ByteSize::from_bytes(fitting.max(SMALLEST).max(needed))
}
