//! How much of a disk a default archive may take, and how it makes room for the newest writes. Does no I/O.
//!
//! The archive leaves free what a replay needs, which is more than the next backup does. Of the rest
//! it takes half: a recovery copies the segments that it replays, and other programs need space too.

use crate::desired::space::DATABASE_STEP;

/// A new base backup must make room for this much of the log, and for an eighth of the database. That bounds the bytes
/// that such backups write.
const GAIN_MIN: u64 = 4 << 20;
const GAIN_DIVISOR: u64 = 8;
/// What the segments may take even if a copy of the member's log does not fit beside them.
const SEGMENTS_FLOOR: u64 = 32 << 20;
/// The inodes that stay for the backups.
const INODES_RESERVED: u64 = 100;

/// A disk with a default archive. All sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ArchiveUsage {
    /// What neither files nor the server's growth take. The temporary files of a running job count as free.
    pub(crate) free: u64,
    pub(crate) free_inodes: u64,
    pub(crate) segments: u64,
    pub(crate) segment_count: u64,
    /// The backups that the archiver has made for itself.
    pub(crate) bases: u64,
    pub(crate) database: u64,
    /// The largest size of the database since the newest backup. A replay passes through it.
    pub(crate) peak: u64,
    /// The member's log. A recovery that reads the data of a stopped member copies it.
    pub(crate) log: u64,
}

impl ArchiveUsage {
    /// The bytes by which the segments may grow.
    pub(crate) fn room(&self) -> u64 {
        if self.free_inodes < self.segment_count + INODES_RESERVED {
            return 0;
        }
        let spare = (self.free + self.segments).saturating_sub(self.for_replay());
        let beside_log = spare.saturating_sub(self.log).max(SEGMENTS_FLOOR.max(self.gain_min()));
        (spare / 2).min(beside_log).saturating_sub(self.segments)
    }

    /// Whether a new base backup fits, and is worth making: in place of the present archive, it must leave room for `wanted`.
    pub(crate) fn allows_new_base(&self, wanted: u64) -> bool {
        if self.free < self.database + DATABASE_STEP.bytes() {
            return false;
        }
        let afterwards = ArchiveUsage {
            free: self.free + self.segments + self.bases - self.database,
            free_inodes: self.free_inodes.saturating_add(self.segment_count),
            segments: 0,
            segment_count: 0,
            peak: self.database,
            ..*self
        };
        afterwards.room() >= wanted.max(self.gain_min())
    }

    /// A working copy and the result. Each may be an eighth larger, because a replay delays its compactions.
    fn for_replay(&self) -> u64 {
        2 * (self.peak + self.peak / 8 + DATABASE_STEP.bytes())
    }

    fn gain_min(&self) -> u64 {
        GAIN_MIN.max(self.database / GAIN_DIVISOR)
    }
}

/// What [`make_room`] needs of an archive.
pub(crate) trait Shortenable {
    type Error;

    fn usage(&mut self) -> Result<ArchiveUsage, Self::Error>;

    /// Removes the oldest part that the newest backup does not need. Returns false if there is none.
    fn drop_oldest_part(&mut self) -> Result<bool, Self::Error>;

    fn make_base(&mut self) -> Result<(), Self::Error>;
}

/// Shortens `archive` until it has room for `wanted` bytes, if that is possible. Returns its usage afterwards.
pub(crate) fn make_room<A: Shortenable>(archive: &mut A, wanted: u64) -> Result<ArchiveUsage, A::Error> {
    let mut has_made_base = false;
    loop {
        let usage = archive.usage()?;
        if usage.room() >= wanted {
            return Ok(usage);
        }
        if archive.drop_oldest_part()? {
            continue;
        }

        // A second backup would gain nothing, as when snapshots of the file system keep the removed files.
        if has_made_base || !usage.allows_new_base(wanted) {
            return Ok(usage);
        }
        archive.make_base()?;
        has_made_base = true;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::convert::Infallible;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// A backup, and the segments up to the next one.
    #[derive(Clone, Copy, Debug, Default)]
    struct Part {
        /// 0 for a regular backup, which is no part of the archive.
        base: u64,
        segments: u64,
        count: u64,
    }

    #[derive(Debug)]
    struct Model {
        /// What the regular backups and other programs leave.
        capacity: u64,
        inodes: u64,
        database: u64,
        log: u64,
        /// Never empty.
        parts: VecDeque<Part>,
        /// Whether snapshots keep the blocks of removed files.
        has_snapshots: bool,
        new_bases: u64,
    }

    impl Model {
        fn random(random: &mut fastrand::Rng) -> Model {
            let scale = MIB << random.u32(5..15);
            Model {
                capacity: random.u64(0..scale),
                inodes: if random.bool() { random.u64(0..400) } else { u64::MAX },
                database: random.u64(0..scale >> random.clone().u32(1..8)),
                log: random.u64(64..704) * MIB,
                parts: VecDeque::from([Part::default()]),
                has_snapshots: random.u8(..10) == 0,
                new_bases: 0,
            }
        }

        fn sum(&self, field: fn(&Part) -> u64) -> u64 {
            self.parts.iter().map(field).sum()
        }

        fn free(&self) -> u64 {
            self.capacity - self.sum(|part| part.base + part.segments)
        }
    }

    impl Shortenable for Model {
        type Error = Infallible;

        fn usage(&mut self) -> Result<ArchiveUsage, Infallible> {
            Ok(ArchiveUsage {
                free: self.free(),
                free_inodes: self.inodes - self.sum(|part| part.count),
                segments: self.sum(|part| part.segments),
                segment_count: self.sum(|part| part.count),
                bases: self.sum(|part| part.base),
                database: self.database,
                peak: self.database,
                log: self.log,
            })
        }

        fn drop_oldest_part(&mut self) -> Result<bool, Infallible> {
            if self.parts.len() == 1 {
                return Ok(false);
            }
            let part = self.parts.pop_front().expect("a part");
            if self.has_snapshots {
                self.capacity -= part.base + part.segments;
            }
            Ok(true)
        }

        fn make_base(&mut self) -> Result<(), Infallible> {
            assert!(self.free() >= self.database, "the backup does not fit: {self:?}");
            self.parts.push_back(Part {
                base: self.database,
                ..Part::default()
            });
            self.new_bases += 1;
            Ok(())
        }
    }

    #[test]
    fn archive_takes_the_newest_writes_and_leaves_space_for_a_recovery() {
        let (mut new_bases, mut refusals) = (0, 0);
        for seed in 0..2000 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut disk = Model::random(&mut random);
            let mut written = 0;
            for _ in 0..300 {
                if random.u8(..100) == 0 {
                    disk.parts.push_back(Part::default());
                }
                let (wanted, before) = (random.u64(1..=GAIN_MIN), disk.parts.len());
                let had_room = disk.usage().is_ok_and(|usage| usage.room() >= wanted);
                let Ok(usage) = make_room(&mut disk, wanted);
                assert!(!had_room || disk.parts.len() == before, "seed {seed}: shortened early");

                if usage.room() < wanted {
                    let is_large = disk.capacity >= 4 * disk.database + 40 * MIB && disk.inodes >= INODES_RESERVED;
                    assert!(!is_large || disk.has_snapshots, "seed {seed}: no room on {disk:?}");
                    refusals += 1;
                    continue;
                }
                let newest = disk.parts.back_mut().expect("a part");
                (newest.segments, newest.count) = (newest.segments + wanted, newest.count + 1);
                written += wanted;

                let for_recovery = 2 * (disk.database + DATABASE_STEP.bytes()) + disk.sum(|part| part.segments);
                assert!(disk.free() >= for_recovery, "seed {seed}: {disk:?}");
            }

            // Each new base backup follows at least half of the writes that it must make room for.
            if disk.inodes == u64::MAX {
                let bound = 1 + 2 * written / (disk.database / GAIN_DIVISOR).max(1);
                assert!(disk.new_bases <= bound, "seed {seed}: {disk:?}");
            }
            new_bases += disk.new_bases;
        }
        assert!(new_bases > 1000 && refusals > 1000, "{new_bases} {refusals}");
    }
}
