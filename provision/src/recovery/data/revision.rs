//! The revision at which a restored or recovered cluster continues. It must be above every revision that a client has
//! seen, or that client's watch would miss changes.
//!
//! An earlier restore may have left no trace, so the revision is taken from the clock. "Revisions after a restore" in
//! `docs/concepts/stored-data.md` has the rule and its limits for operators.

use std::time::Duration;

use crate::backup::catalog::BackupRepository;
use crate::backup::ownership::BUMP_MIN;
use crate::backup::stored::Incarnation;

/// lua-cjson, which APISIX uses, writes 14 significant digits, and so rounds revisions from here on.
const EXACT_LIMIT: u64 = 100_000_000_000_000;
/// The Unix time of tick 0: 2026-01-01T00:00:00Z.
const EPOCH: Duration = Duration::from_secs(1_767_225_600);
/// The ticks outrun any cluster that averages fewer than 50,000 writes a second.
const TICK: Duration = Duration::from_micros(20);
/// A later clock, from the year 2083 on, counts as wrong: it would leave too few revisions below [`EXACT_LIMIT`].
const TICKS_MAX: u64 = EXACT_LIMIT / 10 * 9;

/// The highest revision in the backups of the cluster `name`, as far as they can be read.
pub(crate) fn highest_saved_revision(repository: &BackupRepository<'_>, name: &str) -> u64 {
    let incarnations = repository.incarnations().unwrap_or_default();
    let own = incarnations.iter().filter(|it| it.may_be_named(name));
    own.map(Incarnation::revision).max().unwrap_or(0)
}

/// `known` is the highest revision in any data or backup that is at hand, and `now` the Unix time.
pub(crate) fn next_revision(known: u64, now: Duration) -> u64 {
    let time = if known < EXACT_LIMIT {
        ticks(now)
    } else {
        // Release 0.1.0 restored to the Unix time in microseconds. Only that scale is sure to be above its restores.
        u64::try_from(now.as_micros()).ok()
    };
    // Never go beyond the time needlessly: the next restore relies on it.
    time.filter(|time| *time > known.max(BUMP_MIN))
        .unwrap_or(known.saturating_add(BUMP_MIN))
}

/// The ticks since [`EPOCH`]; `None` if the clock is certainly wrong.
fn ticks(now: Duration) -> Option<u64> {
    let ticks = now.checked_sub(EPOCH)?.as_micros() / TICK.as_micros();
    u64::try_from(ticks).ok().filter(|ticks| *ticks <= TICKS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(1_800_000_000);
    const SECOND: Duration = Duration::from_secs(1);
    const YEAR: Duration = Duration::from_secs(31_557_600);

    #[test]
    fn revision_rises_without_a_trace_of_the_previous_restore() {
        let first = next_revision(7, NOW);
        assert_eq!(first, 1_638_720_000_000);
        for known in [7, first, first + 49_999] {
            assert_eq!(next_revision(known, NOW + SECOND), first + 50_000);
        }
    }

    #[test]
    fn revision_rises_and_keeps_14_digits_with_any_clock() {
        let restored = next_revision(7, NOW);
        let years = (0..300).map(|years| YEAR * years);
        for now in years.chain([EPOCH, EPOCH + SECOND, NOW, Duration::MAX]) {
            for known in [0, 7, BUMP_MIN, restored, TICKS_MAX] {
                let next = next_revision(known, now);
                assert!(next > known && next >= BUMP_MIN, "{known} at {now:?}: {next}");
                assert!(next < EXACT_LIMIT, "{known} at {now:?}: {next}");
            }
        }
    }

    #[test]
    fn wrong_clock_raises_the_revision_by_the_fixed_step() {
        let restored = next_revision(7, NOW);
        for now in [Duration::ZERO, NOW - SECOND, NOW + YEAR * 60] {
            assert_eq!(next_revision(restored, now), restored + BUMP_MIN);
        }
    }

    #[test]
    fn cluster_above_the_limit_keeps_rising() {
        let restored_by_0_1 = 1_800_000_000_000_000;
        // The backup knows nothing of a second restore by that release, a day later.
        let day = SECOND * 86_400;
        let untraced = restored_by_0_1 + 86_400_000_000;
        assert!(next_revision(restored_by_0_1, NOW + day + SECOND) > untraced);
        assert_eq!(next_revision(untraced, Duration::ZERO), untraced + BUMP_MIN);
        for known in [EXACT_LIMIT - 1, EXACT_LIMIT] {
            assert!(next_revision(known, NOW) > known);
        }
    }
}
