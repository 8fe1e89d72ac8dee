//! Buffers the log entries that a member streams, and stores them as segments.

use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message;
use proto::holdfastpb::{PastLogResponse, PastMoment};
use timespec::timeline::{ClockId, ClockReading};

use crate::backup::stored::archive::{ArchiveStore, EntryChecksum, Segment, SegmentChecksum};
use crate::backup::stored::{BackupError, LogIndex, UnixTime};

/// Appends segments to a chain.
pub(crate) struct SegmentWriter<'s> {
    storage: &'s ArchiveStore<'s>,
    /// The last segment that was stored.
    head: Segment,
    /// The segment being built. Its checksum is not computed yet.
    open: Segment,
    content: Vec<u8>,
    /// Whether `open` contains requests. While `open` has no requests, it inherits the clock and end time of `head`.
    has_requests: bool,
    /// The checksums of the segments that were stored since the last call to [`SegmentWriter::take_stored`].
    stored: Vec<SegmentChecksum>,
}

impl<'s> SegmentWriter<'s> {
    pub(crate) fn after(storage: &'s ArchiveStore<'s>, head: Segment) -> SegmentWriter<'s> {
        SegmentWriter {
            storage,
            head,
            open: Segment {
                first: head.last.next(),
                from: head.to,
                previous: head.checksum,
                ..head
            },
            content: Vec::new(),
            has_requests: false,
            stored: Vec::new(),
        }
    }

    /// Starts a new chain after the log entry `index`, which was written before `time`.
    ///
    /// # Errors
    /// When the chain's first segment cannot be stored.
    pub(crate) fn start_chain(
        storage: &'s ArchiveStore<'s>,
        index: LogIndex,
        time: UnixTime,
    ) -> Result<SegmentWriter<'s>, BackupError> {
        let before = Segment {
            last: index,
            clock: Some(ClockId::LOCAL),
            to: time,
            ..Segment::default()
        };
        let mut writer = SegmentWriter::after(storage, before);
        writer.seal()?;
        Ok(writer)
    }

    pub(crate) fn head(&self) -> Segment {
        self.head
    }

    pub(crate) fn take_stored(&mut self) -> Vec<SegmentChecksum> {
        std::mem::take(&mut self.stored)
    }

    /// Buffers a message from the member. A clock change ends the current segment, which is then stored.
    ///
    /// # Errors
    /// When a segment cannot be stored. The writer must then be discarded.
    pub(crate) fn push(&mut self, mut message: PastLogResponse) -> Result<(), BackupError> {
        for moment in std::mem::take(&mut message.moments) {
            let time = reading(&moment);
            let last = self.open.clock.map(|clock| ClockReading {
                clock,
                second: self.open.to.0,
            });
            let continues = match (last, time) {
                (Some(last), Some(time)) => time.continues(last),
                (last, time) => last == time,
            };

            // The name of a segment has one clock, and one range of times.
            if self.has_requests && !continues {
                self.append(&split_off_up_to(&mut message, moment.after_index));
                self.seal()?;
            }

            let second = time.map_or(self.open.to, |time| UnixTime(time.second));
            if !std::mem::replace(&mut self.has_requests, true) {
                self.open.clock = time.map(|time| time.clock);
                self.open.from = second;
            }
            (self.open.to, self.open.until) = (second, None);
            message.moments.push(moment);
        }
        self.append(&message);
        Ok(())
    }

    fn append(&mut self, message: &PastLogResponse) {
        if let Some(last) = message.entries.last() {
            self.open.last = LogIndex(last.index);
            self.open.entry_checksum = EntryChecksum::decode(message.last_checksum);
        }
        if message.complete_until != 0 {
            self.open.until = Some(UnixTime(message.complete_until));
        }
        self.content.extend(message.encode_length_delimited_to_vec());
    }

    /// Whether any entries are buffered.
    pub(crate) fn has_entries(&self) -> bool {
        self.open.last > self.head.last
    }

    pub(crate) fn buffered_bytes(&self) -> usize {
        self.content.len()
    }

    /// Stores the open segment if it has entries, or if the time up to which the archive is complete has changed.
    ///
    /// # Errors
    /// When the segment cannot be stored. The writer must then be discarded.
    pub(crate) fn flush(&mut self) -> Result<(), BackupError> {
        if self.has_entries() || self.open.until != self.head.until {
            self.seal()?;
        }
        Ok(())
    }

    fn seal(&mut self) -> Result<(), BackupError> {
        let (open, head) = (self.open, self.head);
        assert_eq!(
            (open.first, open.previous),
            (head.last.next(), head.checksum),
            "a segment leaves a gap"
        );

        // Use the fastest compression level: in a busy cluster, a higher one would take CPU time from the leader's
        // host.
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        let compressed = encoder
            .write_all(&self.content)
            .and_then(|()| encoder.finish())
            .expect("memory can always be written");
        let segment = self.storage.put(self.open, &compressed)?;
        let mut stored = self.take_stored();
        stored.extend(segment.checksum);
        *self = SegmentWriter {
            stored,
            ..SegmentWriter::after(self.storage, segment)
        };
        Ok(())
    }
}

fn reading(moment: &PastMoment) -> Option<ClockReading> {
    (moment.second > 0).then_some(ClockReading {
        clock: ClockId(moment.clock),
        second: moment.second.cast_unsigned(),
    })
}

/// Moves the entries up to `index` and all timestamps (`moments`) out of `message`, and returns them as a new message.
fn split_off_up_to(message: &mut PastLogResponse, index: u64) -> PastLogResponse {
    let count = message.entries.partition_point(|entry| entry.index <= index);
    PastLogResponse {
        entries: message.entries.drain(..count).collect(),
        moments: std::mem::take(&mut message.moments),
        incarnation: message.incarnation,
        last_index: index,
        ..PastLogResponse::default()
    }
}

#[cfg(test)]
mod tests {
    use proto::holdfastpb::PastEntry;

    use super::*;
    use crate::backup::stored::archive::SegmentChain;

    /// A message with consecutive entries from index `first`. `times` has one pair per entry: the number of clock steps
    /// so far, and the Unix time (0 for an entry without a timestamp).
    fn message(first: u64, times: &[(u32, i64)], complete_until: u64) -> PastLogResponse {
        let mut message = PastLogResponse {
            complete_until,
            ..PastLogResponse::default()
        };
        for (index, &(steps, second)) in (first..).zip(times) {
            message.entries.push(PastEntry {
                index,
                ..PastEntry::default()
            });
            message.moments.push(PastMoment {
                second,
                after_index: index - 1,
                clock: ClockId::for_leader(2, steps).0,
            });
        }
        message
    }

    #[test]
    fn restorable_times_include_idle_time_but_skip_clock_jumps_and_untimed_entries() {
        let directory = tempfile::tempdir().expect("a directory");
        let storage = ArchiveStore::local(directory.path(), "c-1");
        let mut writer = SegmentWriter::start_chain(&storage, LogIndex(4), UnixTime(100)).expect("stored");
        let mut spans_after = |message| {
            writer.push(message).and_then(|()| writer.flush()).expect("stored");
            let chains = SegmentChain::all(&storage.list().expect("listed"));
            assert_eq!(chains.len(), 1);
            crate::backup::stored::numbers::to_seconds(&chains[0].spans())
        };
        assert_eq!(spans_after(message(5, &[], 105)), [101..=105]);
        let stepped = [(0, 106), (0, 108), (1, 200), (1, 202)];
        assert_eq!(spans_after(message(5, &stepped, 0)), [101..=108, 201..=202]);
        let untimed = [(0, 0), (1, 210)];
        let expected = [101..=108, 201..=202, 211..=215];
        assert_eq!(spans_after(message(9, &untimed, 215)), expected);

        let segments = storage.list().expect("listed");
        assert!(storage.read(segments[2]).is_ok());
        let path = directory.path().join(format!("log/c-1/{}", segments[2]));
        std::fs::write(path, storage.read(segments[3]).expect("read")).expect("written");
        let refused = storage.read(segments[2]).expect_err("other content");
        assert!(refused.to_string().contains("checksum"), "{refused}");
    }
}
