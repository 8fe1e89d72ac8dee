use super::*;

const PAUSE: Duration = Duration::from_millis(2);
const STEP: usize = 500;

/// Runs full steps for ten seconds beside evenly spaced writes, and returns the deletions per second.
fn deletion_rate(pause: Duration, writes_per_second: usize, is_awaited: bool) -> usize {
    const SECONDS: usize = 10;
    let mut pacing = CompactionPacing::new(pause);
    let (mut written, mut deleted) = (0, 0);
    for millisecond in 1..=SECONDS * 1000 {
        let now = Duration::from_millis(millisecond as u64);
        let total = writes_per_second * millisecond / 1000;
        pacing.record_writes(total - written);
        written = total;
        if pacing.due(is_awaited).is_some_and(|due| due <= now) {
            pacing.start_pause(now, STEP);
            deleted += STEP;
        }
    }
    deleted / SECONDS
}

#[test]
fn idle_member_takes_only_the_configured_pause() {
    assert_eq!(deletion_rate(PAUSE, 0, false), 250_000);
}

#[test]
fn busy_member_spreads_its_deletions() {
    for writes in [100, 1000, 6000] {
        let rate = deletion_rate(PAUSE, writes, false);
        assert!((25_000..26_000).contains(&rate), "{writes} writes: {rate}");
    }
}

#[test]
fn deletions_outrun_the_writes_of_a_saturated_member() {
    for writes in [10_000, 25_000, 60_000] {
        let rate = deletion_rate(PAUSE, writes, false);
        assert!(rate >= writes * 5 / 2, "{writes} writes: {rate}");
    }
    assert_eq!(deletion_rate(PAUSE, 200_000, false), 250_000);
}

#[test]
fn awaited_compaction_is_not_slowed() {
    assert_eq!(deletion_rate(PAUSE, 1000, true), 250_000);
}

#[test]
fn configured_pause_is_never_shortened() {
    for is_awaited in [false, true] {
        assert_eq!(deletion_rate(Duration::from_millis(100), 60_000, is_awaited), 5000);
    }
}

#[test]
fn step_without_deletions_does_not_wait_for_writes() {
    let mut pacing = CompactionPacing::new(PAUSE);
    pacing.record_writes(1);
    pacing.start_pause(Duration::ZERO, 0);
    assert_eq!(pacing.due(false), Some(PAUSE));
    pacing.end_pause();
    assert_eq!(pacing.due(false), None);
}
