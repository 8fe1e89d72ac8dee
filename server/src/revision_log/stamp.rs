//! The stamp that a leader appends to each request in the log: the time, and the cluster's incarnation.
//!
//! The stamp is an extra field of `InternalRaftRequest`. etcd ignores it, and it has no effect on the state machine.
//! Because it is part of the entry, every member and the log archive see the same stamp, however late they receive the
//! entry.

use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use proto::holdfastpb::LogStamp;
use state_machine::{STAMP_FIELD, stamp_of};
use timespec::timeline::{ClockId, ClockReading};

/// If the wall clock jumps by more than this relative to the monotonic clock, the wall clock was stepped. Slewing does
/// not count as a step, because it affects both clocks equally.
const STEP_MIN: Duration = Duration::from_millis(500);

/// Extracts the stamp from an encoded request, if it has one.
pub(crate) fn read(request: &[u8]) -> Option<LogStamp> {
    LogStamp::decode(stamp_of(request)?).ok()
}

/// Converts the stamp of an entry in `term` to a clock reading.
pub(crate) fn reading(stamp: &LogStamp, term: u64) -> ClockReading {
    ClockReading {
        clock: ClockId::for_leader(term, stamp.clock_steps),
        second: stamp.second,
    }
}

/// Generates the stamps of this process, and detects clock steps.
pub(crate) struct Stamper {
    /// The random half of the incarnation ID that this member proposes while the ID is unknown.
    random: u32,
    last: LogStamp,
    /// The wall clock and the monotonic clock at the last update.
    clocks: Option<(Duration, Instant)>,
}

/// A stamp that differs from the previous stamp.
pub(crate) struct NewStamp {
    /// The stamp, encoded as a protobuf field.
    pub(crate) field: Bytes,
    /// Whether the wall clock was stepped since the previous update.
    pub(crate) is_after_step: bool,
}

impl Stamper {
    pub(crate) fn new(random: u32) -> Stamper {
        Stamper {
            random,
            last: LogStamp::default(),
            clocks: None,
        }
    }

    /// Computes the stamp from the Unix time, the monotonic time of the same instant, and the incarnation if it is
    /// known. Returns `None` if the stamp is unchanged.
    pub(crate) fn update(&mut self, wall: Duration, monotonic: Instant, incarnation: Option<u64>) -> Option<NewStamp> {
        let before = self.clocks.replace((wall, monotonic));
        let expected = before.map_or(wall, |(wall, then)| wall + (monotonic - then));
        let is_after_step = wall.abs_diff(expected) > STEP_MIN;
        let second = wall.as_secs();
        let stamp = LogStamp {
            second,
            clock_steps: self.last.clock_steps.wrapping_add(is_after_step.into()),
            incarnation: incarnation.unwrap_or(second << 32 | u64::from(self.random)),
            is_proposal: incarnation.is_none(),
        };
        if stamp == std::mem::replace(&mut self.last, stamp) {
            return None;
        }
        let mut field = Vec::new();
        prost::encoding::message::encode(STAMP_FIELD, &stamp, &mut field);
        Some(NewStamp {
            field: field.into(),
            is_after_step,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::clock;

    #[test]
    fn wall_clock_jumps_count_as_clock_steps_but_idle_time_does_not() {
        let mut stamper = Stamper::new(7);
        let start = clock::monotonic();
        let mut update = |wall: u64, elapsed: u64| {
            let monotonic = start + Duration::from_millis(elapsed);
            let new = stamper.update(Duration::from_millis(wall), monotonic, Some(9))?;
            let stamp = read(&new.field).expect("a stamp");
            Some((stamp.second, stamp.clock_steps, new.is_after_step))
        };
        assert_eq!(update(100_000, 0), Some((100, 0, false)));
        assert_eq!(update(100_900, 900), None);
        assert_eq!(update(160_000, 60_000), Some((160, 0, false)));
        assert_eq!(update(900_000, 60_100), Some((900, 1, true)));
        assert_eq!(update(160_200, 60_200), Some((160, 2, true)));
    }
}
