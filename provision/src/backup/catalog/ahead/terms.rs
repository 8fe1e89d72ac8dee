//! When a member's revisions were written, summarised for each leader. Two histories of one cluster use the same
//! revisions, and may use the same terms, but not at the same time. So the summaries show where they part.
//!
//! The server's `revision_log/times.rs` writes the files, and describes their format.

use std::fs::File;
use std::io::{BufReader, Read};
use std::path::Path;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use timespec::timeline::ClockId;

const FILES: [&str; 2] = ["member/times.old", "member/times"];
const RECORD_BYTES: usize = 48;
/// The clock of a record that only marks the start of an incarnation.
const MARKER: u64 = u64::MAX;
/// Bounds the size of a survey. A rollback across more elections is reported without numbers.
const TERMS_MAX: usize = 1000;

/// The consecutive entries that one leader has accepted without a step of its clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct TermWrites {
    clock: u64,
    /// The Unix time of the first entry.
    pub(crate) from: u64,
    revision_before: u64,
    pub(crate) last: Moment,
}

/// The revision that a store had at a Unix time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Moment {
    pub(crate) revision: u64,
    pub(crate) time: u64,
}

/// The files are optional, so whatever cannot be read is left out.
pub(crate) fn read(data_dir: &Path) -> Vec<TermWrites> {
    let mut terms: Vec<TermWrites> = Vec::new();
    for file in FILES.iter().flat_map(|name| File::open(data_dir.join(name))) {
        let (mut reader, mut bytes) = (BufReader::new(file), [0; RECORD_BYTES]);
        while reader.read_exact(&mut bytes).is_ok() {
            match (parse(&bytes), terms.last_mut()) {
                (Some(record), Some(term)) if record.clock == term.clock => term.last = record.last,
                (record, _) => terms.extend(record),
            }
        }
    }
    terms.split_off(terms.len().saturating_sub(TERMS_MAX))
}

fn parse(bytes: &[u8; RECORD_BYTES]) -> Option<TermWrites> {
    let numbers: [u64; 6] = std::array::from_fn(|position| u64::from_le_bytes(bytes.as_chunks().0[position]));
    let [time, clock, _index, revision_before, revision, checksum] = numbers;
    let is_intact = checksum == u64::from(crc32c::crc32c(&bytes[..RECORD_BYTES - size_of::<u64>()]));

    // Each member dates the entries of an etcd leader with its own clock.
    let has_leader_time = ![ClockId::LOCAL.0, MARKER].contains(&clock);
    (is_intact && has_leader_time).then_some(TermWrites {
        clock,
        from: time,
        revision_before,
        last: Moment { revision, time },
    })
}

/// The last write that two diverged members have in common.
pub(crate) fn last_common(first: &[TermWrites], second: &[TermWrites]) -> Option<Moment> {
    let (own, its) = first.iter().rev().find_map(|own| {
        let is_same =
            |its: &&TermWrites| its.clock == own.clock && its.from <= own.last.time && own.from <= its.last.time;
        Some((own, second.iter().rfind(is_same)?))
    })?;

    // A snapshot with a VM's memory resumes the same leader. The histories then part somewhere within its term.
    let has_later_leader = first.last() != Some(own) || second.last() != Some(its);
    has_later_leader.then(|| own.last.min(its.last))
}

/// The last write of a member before its rollback, given that the lost history ran until the Unix time `end`.
pub(crate) fn last_before(terms: &[TermWrites], end: u64) -> Option<Moment> {
    let last = terms.iter().rfind(|term| term.from <= end)?.last;
    (last.time <= end).then_some(last)
}

/// Whether two members of one log have written a revision at different times, which one history cannot do.
pub(crate) fn conflict(first: &[TermWrites], second: &[TermWrites]) -> bool {
    let contradicts = |own: &TermWrites, its: &TermWrites| {
        let shares_revision = own.revision_before.max(its.revision_before) < own.last.revision.min(its.last.revision);
        shares_revision && (own.last.time < its.from || its.last.time < own.from)
    };
    first.iter().any(|own| second.iter().any(|its| contradicts(own, its)))
}

/// Whether a member has written a revision only after `stored` already had it.
pub(crate) fn has_rewritten(terms: &[TermWrites], stored: Moment) -> bool {
    // The search ends at an earlier time, so a former leader whose clock was ahead does not count.
    let mut later = terms.iter().rev().take_while(|term| term.from > stored.time);
    later.any(|term| term.revision_before < term.last.revision.min(stored.revision))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn term(clock: u64, from: u64, time: u64, revision: u64) -> TermWrites {
        TermWrites {
            clock,
            from,
            revision_before: 1,
            last: Moment { revision, time },
        }
    }

    fn after(revision_before: u64, term: TermWrites) -> TermWrites {
        TermWrites {
            revision_before,
            ..term
        }
    }

    #[test]
    fn only_a_revision_that_was_written_twice_is_a_conflict() {
        let original = [term(2, 10, 30, 50), after(50, term(3, 31, 40, 70))];
        let lagging = [term(2, 10, 20, 36)];
        let restarted = [lagging[0], after(36, term(3, 50, 50, 36))];
        let after_snapshot = [lagging[0], after(70, term(4, 50, 60, 90))];
        let rolled_back = [lagging[0], after(36, term(3, 50, 60, 38))];

        let backup = Moment { revision: 70, time: 41 };
        for same in [&original[..], &lagging, &restarted, &after_snapshot] {
            assert!(!conflict(&original, same) && !has_rewritten(same, backup), "{same:?}");
        }
        assert!(conflict(&original, &rolled_back) && conflict(&rolled_back, &original));
        assert!(has_rewritten(&rolled_back, backup));
    }

    #[test]
    fn term_that_is_used_twice_is_not_common() {
        let original = [term(2, 10, 30, 50), term(3, 31, 40, 70)];
        let rolled_back = [term(2, 10, 20, 36), term(3, 50, 60, 90)];
        let common = Some(Moment { revision: 36, time: 20 });
        assert_eq!(last_common(&original, &rolled_back), common);
        assert_eq!(last_common(&rolled_back, &original), common);
        assert_eq!(last_before(&rolled_back, 40), common);
    }

    #[test]
    fn rollback_within_one_term_has_no_known_position() {
        let resumed = [term(2, 10, 60, 90)];
        assert_eq!(last_common(&[term(2, 10, 30, 50)], &resumed), None);
        assert_eq!(last_before(&resumed, 30), None);
    }
}
