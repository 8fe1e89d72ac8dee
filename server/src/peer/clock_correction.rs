//! A member whose clock differs from the majority's stamps entries with the majority's time.

/// Smaller differences are tolerated, in milliseconds. Each change of the correction is a step of the clock.
const TOLERANCE: u64 = 1_000;

/// The milliseconds to add to this member's clock, given the previous value and how far each other member is ahead.
pub(super) fn next_correction(previous: i64, mut offsets: Vec<i64>) -> i64 {
    offsets.push(0);
    offsets.sort_unstable();
    // Of two middle values, the one that is closer to this member's clock.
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
    fn only_a_majority_corrects_the_clock() {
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
            assert_eq!(
                next_correction(previous, offsets.to_vec()),
                expected,
                "{offsets:?}"
            );
        }
    }
}
