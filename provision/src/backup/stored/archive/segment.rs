//! The names of segments.
//!
//! ```text
//! FIRST-ENTRIES-CLOCK-FROM-SECONDS-UNTIL-ENTRY-PREVIOUS-CHECKSUM.log.gz
//! ```
//!
//! The parts are the fields of [`Segment`].
//! `FROM` is in UTC, the rest is hexadecimal. Names are kept short: some stores derive a file name from the
//! whole key.

use std::fmt;
use std::num::{NonZeroU32, NonZeroU64};

use sha2::{Digest, Sha256};
use timespec::timeline::ClockId;

use super::format_v2;
use crate::backup::stored::name::{format_compact, parse_compact};
use crate::backup::stored::{LogIndex, UnixTime};

const SUFFIX: &str = ".log.gz";
const NO_CLOCK: &str = "none";
/// `FIRST` is padded to this width, so that names sort by it.
pub(crate) const INDEX_DIGITS: usize = 12;

/// A range of log entries whose timestamps come from one clock and do not decrease. Segments sort by their entry
/// indexes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Segment {
    /// The index of the first entry. It is `last + 1` in an empty segment, which only records that nothing was written.
    pub(crate) first: LogIndex,
    pub(crate) last: LogIndex,
    /// The clock that timestamped the requests, or `None` if they have no timestamps. A segment without requests
    /// inherits the clock and the times of the previous segment.
    pub(crate) clock: Option<ClockId>,
    /// `from` and `to` are the timestamps of the first and the last request.
    pub(crate) from: UnixTime,
    pub(crate) to: UnixTime,
    /// A quorum has confirmed that no entry after `last` was committed before this time.
    pub(crate) until: Option<UnixTime>,
    /// That of the entry at index `last`, if it is known.
    pub(crate) entry_checksum: Option<EntryChecksum>,
    /// `None` at the start of a chain.
    pub(crate) previous: Option<SegmentChecksum>,
    /// `None` until the segment is stored.
    pub(crate) checksum: Option<SegmentChecksum>,
    /// Only a segment of [`format_v2`] has a term. It has no checksums.
    pub(crate) legacy_term: Option<u64>,
}

/// The checksum of a log entry, which the member compares with its own log. Names and requests have 0 for none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EntryChecksum(NonZeroU32);

/// 48 bits of the SHA-256 over the directory name, the other fields and the content. Names have 0 for none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SegmentChecksum(NonZeroU64);

impl EntryChecksum {
    pub(crate) fn decode(number: u32) -> Option<EntryChecksum> {
        NonZeroU32::new(number).map(EntryChecksum)
    }

    pub(crate) fn encode(checksum: Option<EntryChecksum>) -> u32 {
        checksum.map_or(0, |checksum| checksum.0.get())
    }
}

impl SegmentChecksum {
    pub(crate) fn decode(number: u64) -> Option<SegmentChecksum> {
        NonZeroU64::new(number).map(SegmentChecksum)
    }

    fn encode(checksum: Option<SegmentChecksum>) -> u64 {
        checksum.map_or(0, |checksum| checksum.0.get())
    }
}

impl fmt::Display for Segment {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(term) = self.legacy_term {
            return write!(formatter, "{}{SUFFIX}", format_v2::name(self, term));
        }

        write!(
            formatter,
            "{:0INDEX_DIGITS$x}-{:x}-",
            self.first.0,
            self.last.next().0 - self.first.0
        )?;
        match self.clock {
            Some(clock) => write!(formatter, "{:x}", clock.0)?,
            None => formatter.write_str(NO_CLOCK)?,
        }
        write!(
            formatter,
            "-{}-{:x}-{:x}-{:x}-{:x}-{:x}{SUFFIX}",
            format_compact(self.from.0),
            self.to.since(self.from).as_secs(),
            self.until.unwrap_or_default().0,
            EntryChecksum::encode(self.entry_checksum),
            SegmentChecksum::encode(self.previous),
            SegmentChecksum::encode(self.checksum)
        )
    }
}

impl Segment {
    /// Parses a segment's file name. Returns `None` unless the name has exactly the form that [`Segment`] writes.
    pub(crate) fn parse(name: &str) -> Option<Segment> {
        let parts: Vec<&str> = name.strip_suffix(SUFFIX)?.split('-').collect();
        let [first, entries, clock, from, seconds, until, entry, previous, checksum] = parts[..] else {
            return format_v2::parse(&parts).filter(|segment| segment.to_string() == name);
        };

        let number = |text| parse_hex(text, 1);
        let (first, from) = (parse_hex(first, INDEX_DIGITS)?, parse_compact(from)?);
        Some(Segment {
            first: LogIndex(first),
            last: LogIndex(first.checked_add(number(entries)?)?.checked_sub(1)?),
            clock: if clock == NO_CLOCK {
                None
            } else {
                Some(ClockId(number(clock)?))
            },
            from: UnixTime(from),
            to: UnixTime(from.checked_add(number(seconds)?)?),
            until: NonZeroU64::new(number(until)?).map(|until| UnixTime(until.get())),
            entry_checksum: EntryChecksum::decode(u32::try_from(number(entry)?).ok()?),
            previous: SegmentChecksum::decode(number(previous)?),
            checksum: SegmentChecksum::decode(number(checksum)?),
            legacy_term: None,
        })
    }

    /// Returns this segment with its checksum, computed over `content` and the directory name `cluster`.
    pub(crate) fn with_checksum(self, cluster: &str, content: &[u8]) -> Segment {
        let unsealed = Segment { checksum: None, ..self };
        let hash = Sha256::new_with_prefix(format!("{cluster}/{unsealed}"))
            .chain_update(content)
            .finalize();
        Segment {
            checksum: SegmentChecksum::decode(u64::from_be_bytes(*hash.first_chunk().expect("32 bytes")) >> 16),
            ..self
        }
    }

    /// The latest time that the segment covers.
    pub(crate) fn end(&self) -> UnixTime {
        self.to.max(self.until.unwrap_or_default())
    }

    pub(crate) fn has_entries(&self) -> bool {
        self.first <= self.last
    }

    /// Whether no entry is missing between a log that ends at `index` and this segment.
    pub(crate) fn follows(&self, index: LogIndex) -> bool {
        self.first <= index.next()
    }
}

/// Parses a number in lower case that is padded with zeros to exactly `width`, or is longer and has no padding.
fn parse_hex(text: &str, width: usize) -> Option<u64> {
    let has_width = text.len() == width || (text.len() > width && !text.starts_with('0'));
    if !has_width || text.bytes().any(|byte| !matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
        return None;
    }
    u64::from_str_radix(text, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two names for one segment would let a listing show a segment that cannot be read.
    #[test]
    fn edited_name_is_rejected_or_is_the_name_of_its_segment() {
        for name in [
            "00000000a001-1f-20000-20240229T235959Z-9-65e11a80-c0ffee-0-123456789abc.log.gz",
            "1000000000000-0-none-19700101T000000Z-0-0-ffffffff-1-ffffffffffffffff.log.gz",
        ] {
            assert_eq!(Segment::parse(name).expect("valid").to_string(), name);
            for position in 0..name.len() {
                for text in ["", "0", "1", "6", "f", "A", "+", "-", " ", "é"] {
                    for rest in [&name[position..], &name[position + 1..]] {
                        let edited = format!("{}{text}{rest}", &name[..position]);
                        let parsed = Segment::parse(&edited);
                        assert!(parsed.is_none_or(|segment| segment.to_string() == edited), "{edited}");
                    }
                }
            }
        }
    }

    #[test]
    fn segment_names_round_trip_in_both_formats() {
        let old = "0000000000000001-0000000000001234-11-20260131T020000Z.log.gz";
        let parsed = Segment::parse(old).expect("version 2");
        assert_eq!((parsed.last.0, parsed.to.0), (0x1234, 1_769_824_800));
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
