//! The renewal's record of the clock. A certificate that is issued while the clock is in doubt is valid for both times.

use super::{CertDir, PkiError};
use crate::config::{LeafRole, Tls};
use crate::host::clock::doubt::{CLOCK_RECORD, ClockReading, ClockRecord, TIME_ZONE_ERROR};

/// Judges the time `now` by the record in `dir`.
pub(crate) fn read_clock(dir: &CertDir, tls: &Tls, now: u64) -> ClockReading {
    current_record(dir, tls, now).reading(now)
}

/// Without a record, an expired certificate is no evidence against the clock.
pub(crate) fn recorded_clock_jump(dir: &CertDir, now: u64) -> Option<i64> {
    ClockRecord::current(dir.path(), now, || now).reading(now).jump()
}

/// Like [`read_clock`], and records the result for the next run.
pub(super) fn read_and_record(dir: &CertDir, tls: &Tls, now: u64) -> ClockReading {
    let record = current_record(dir, tls, now);
    // On a full disk, the earlier record stays as good as it was.
    let _ = dir.write_record(CLOCK_RECORD, &record.to_bytes());
    record.reading(now)
}

/// Ends the doubt, because the operator says that the time `now` is right.
pub(crate) fn confirm_clock(dir: &CertDir, now: u64) -> Result<(), PkiError> {
    dir.write_record(CLOCK_RECORD, &ClockRecord::confirmed(now).to_bytes())
}

fn current_record(dir: &CertDir, tls: &Tls, now: u64) -> ClockRecord {
    // Without a readable record, as after an upgrade, the timer has at least kept the certificate from being due.
    ClockRecord::current(dir.path(), now, || {
        let leaf = dir.leaf(LeafRole::Server).ok().flatten();
        leaf.map_or(now, |leaf| {
            let [from, until] =
                [leaf.not_before, super::due_on_host(&leaf, tls)].map(|time| time.max(0).cast_unsigned());
            now.min(until + 2 * TIME_ZONE_ERROR).max(from)
        })
    })
}
