//! The names of segments.
//!
//! ```text
//! FIRST-ENTRIES-CLOCK-FROM-SECONDS-UNTIL-ENTRY-PREVIOUS-CHECKSUM.log.gz    see the fields of `Segment`
//! FIRST-LAST-TERM-TIME.log.gz                                              format version 2, in log/CLUSTER
//! ```
//!
//! `FROM` and `TIME` are in UTC, the rest is hexadecimal. Names are kept short: some stores derive a file name from the
//! whole key.

use std::fmt;

use sha2::{Digest, Sha256};
use timespec::timeline::ClockId;

use super::super::name::{format_compact, parse_compact};

const SUFFIX: &str = ".log.gz";
const NO_CLOCK: &str = "none";

/// A range of log entries whose timestamps come from one clock and do not decrease. Segments sort by their entry
/// indexes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Segment {
    /// The index of the first entry. It is `last + 1` in an empty segment, which only records that nothing was written.
    pub(crate) first: u64,
    pub(crate) last: u64,
    /// The clock that timestamped the requests, or `None` if they have no timestamps. A segment without requests
    /// inherits the clock and the times of the previous segment.
    pub(crate) clock: Option<ClockId>,
    /// `from` and `to` are the timestamps of the first and the last request, in Unix seconds.
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// The Unix time before which no entry after `last` was committed; 0 if unknown.
    pub(crate) until: u64,
    /// The checksum of the entry at index `last`, which the member compares with its own log; 0 if unknown.
    pub(crate) entry_checksum: u32,
    /// The checksum of the previous segment; 0 at the start of the archive.
    pub(crate) previous: u64,
    /// This segment's checksum: 48 bits of the SHA-256 over the directory name, the other fields and the content.
    pub(crate) checksum: u64,
    /// The Raft term in the name of a format version 2 segment; `None` in the current format. Version 2 has no
    /// checksums, and its only timestamp is the time at which one member applied the last entry.
    pub(crate) legacy_term: Option<u64>,
}

impl fmt::Display for Segment {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Segment {
            first, last, from, to, ..
        } = *self;
        if let Some(term) = self.legacy_term {
            return write!(
                formatter,
                "{first:016x}-{last:016x}-{term:x}-{}{SUFFIX}",
                format_compact(to)
            );
        }
        write!(formatter, "{first:012x}-{:x}-", last + 1 - first)?;
        match self.clock {
            Some(clock) => write!(formatter, "{:x}", clock.0)?,
            None => formatter.write_str(NO_CLOCK)?,
        }
        write!(
            formatter,
            "-{}-{:x}-{:x}-{:x}-{:x}-{:x}{SUFFIX}",
            format_compact(from),
            to - from,
            self.until,
            self.entry_checksum,
            self.previous,
            self.checksum
        )
    }
}

impl Segment {
    /// Parses a segment's file name. Returns `None` unless the name has exactly the form that [`Segment`] writes.
    pub(crate) fn parse(name: &str) -> Option<Segment> {
        let number = |text| u64::from_str_radix(text, 16).ok();
        let parts: Vec<&str> = name.strip_suffix(SUFFIX)?.split('-').collect();
        let segment = match parts[..] {
            [first, last, term, time] => Segment {
                first: number(first)?,
                last: number(last)?,
                clock: Some(ClockId::LOCAL),
                from: parse_compact(time)?,
                to: parse_compact(time)?,
                legacy_term: Some(number(term)?),
                ..Segment::default()
            },
            [first, entries, clock, from, seconds, until, entry, previous, checksum] => Segment {
                first: number(first)?,
                last: number(first)?.checked_add(number(entries)?)?.checked_sub(1)?,
                clock: number(clock).map(ClockId),
                from: parse_compact(from)?,
                to: parse_compact(from)?.checked_add(number(seconds)?)?,
                until: number(until)?,
                entry_checksum: u32::from_str_radix(entry, 16).ok()?,
                previous: number(previous)?,
                checksum: number(checksum)?,
                legacy_term: None,
            },
            _ => return None,
        };
        (segment.to_string() == name).then_some(segment)
    }

    /// Returns this segment with its checksum, computed over `content` and the directory name `cluster`.
    pub(crate) fn with_checksum(self, cluster: &str, content: &[u8]) -> Segment {
        let unsealed = Segment { checksum: 0, ..self };
        let hash = Sha256::new_with_prefix(format!("{cluster}/{unsealed}"))
            .chain_update(content)
            .finalize();
        Segment {
            checksum: u64::from_be_bytes(*hash.first_chunk().expect("32 bytes")) >> 16,
            ..self
        }
    }

    /// The latest Unix time that the segment covers.
    pub(crate) fn end(&self) -> u64 {
        self.to.max(self.until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_names_round_trip_in_both_formats() {
        let old = "0000000000000001-0000000000001234-11-20260131T020000Z.log.gz";
        let parsed = Segment::parse(old).expect("version 2");
        assert_eq!((parsed.last, parsed.to), (0x1234, 1_769_824_800));
        for clock in [None, Some(ClockId::for_leader(2, 1))] {
            let segment = Segment {
                clock,
                legacy_term: None,
                ..parsed
            };
            let sealed = segment.with_checksum("a-1", b"content");
            assert_eq!(Segment::parse(&sealed.to_string()), Some(sealed));
            assert_ne!(sealed, segment.with_checksum("a-2", b"content"));
            assert_ne!(sealed, segment.with_checksum("a-1", b"other"));
        }
        for other in [
            "0000000000000001-0000000000001234-11-20260131T020000Z.log",
            "1-1234-11-20260131T020000Z.log.gz",
            "notes",
        ] {
            assert_eq!(Segment::parse(other), None, "{other}");
        }
    }
}
