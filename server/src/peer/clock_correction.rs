//! Clock correction: if this member's clock differs from the clocks of the majority, the member stamps log entries with
//! the majority's time.

/// Clock differences up to this many milliseconds are tolerated, because each change of the correction counts as a
/// clock step.
const TOLERANCE: u64 = 1_000;

/// Computes the correction to add to this member's clock, in milliseconds. `previous` is the current correction;
/// `offsets` says how far each other member's clock is ahead.
pub(super) fn next_correction(previous: i64, mut offsets: Vec<i64>) -> i64 {
    offsets.push(0);
    offsets.sort_unstable();
    // With an even number of offsets, pick the value between the two middle ones that is closest to this member's
    // clock.
    let median = 0.clamp(offsets[(offsets.len() - 1) / 2], offsets[offsets.len() / 2]);
    if median.abs_diff(previous) <= TOLERANCE {
        previous
    } else if median.unsigned_abs() <= TOLERANCE {
        0
    } else {
        median
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_is_corrected_only_if_majority_differs() {
        for (previous, offsets, expected) in [
            (0, &[][..], 0),
            (0, &[9_000], 0),
            (0, &[9_000, 3], 0),
            (0, &[9_000, -9_000], 0),
            (0, &[-9_000, -9_004], -9_000),
            (0, &[9_000, 9_000, 2], 0),
            (9_000, &[9_020, 9_030], 9_000),
            (9_000, &[20, 30], 0),
        ] {
            let correction = next_correction(previous, offsets.to_vec());
            assert_eq!(correction, expected, "{offsets:?}");
        }
    }
}
