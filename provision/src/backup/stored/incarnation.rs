//! The backups and the log archive of one incarnation, and when it ran. Does no I/O.

use std::time::Duration;

use super::archive::{Segment, SegmentChain, format_v2};
use super::name::BackupName;
use super::remote::RemoteBackupInfo;
use super::{BackupMeta, LogIndex, UnixTime};
use crate::config::StoragePrefix;

/// A timestamp that is further ahead of this host's clock is assumed to come from a wrong clock.
const AHEAD_MAX: Duration = Duration::from_secs(5);
/// How long after the start of its successor an incarnation's files may be dated, to allow for clock skew.
pub(crate) const OVERLAP_MAX: Duration = Duration::from_secs(60);

/// A verified backup.
#[derive(Clone, Debug)]
pub(crate) struct BaseBackup {
    pub(crate) meta: BackupMeta,
    /// The backup's location in the bucket; `None` for a local backup.
    pub(crate) remote: Option<RemoteBackupInfo>,
}

/// A backup that was completed, but is damaged or cannot be read.
#[derive(Clone, Debug)]
pub(crate) struct UnusableBackup {
    pub(crate) name: BackupName,
    pub(crate) why: String,
}

/// One lifetime of a cluster. It starts with a bootstrap, a restore or a forced new cluster, and ends with the next
/// such event.
#[derive(Clone, Debug)]
pub(crate) struct Incarnation {
    /// The incarnation's storage prefix.
    pub(crate) id: StoragePrefix,
    /// The verified backups, oldest first. Future-dated backups sort before all others. If a backup has a remote and a
    /// local copy, the local copy comes last.
    pub(crate) bases: Vec<BaseBackup>,
    pub(crate) unusable: Vec<UnusableBackup>,
    /// The verified backups of other machines with a copy of the host's disk. They are not in `bases`.
    pub(crate) of_copies: Vec<BaseBackup>,
    /// The segment chains of the log archive, newest last.
    pub(crate) chains: Vec<SegmentChain>,
    /// When the next incarnation in the lineage started. Later times are restored from that successor.
    pub(crate) replaced_at: Option<UnixTime>,
    /// The latest plausible time: now plus [`AHEAD_MAX`]. Later timestamps count as future-dated.
    pub(crate) horizon: UnixTime,
}

/// A backup onto which a chain can be replayed.
#[derive(Clone, Copy)]
pub(crate) struct ReplayStart<'a> {
    pub(crate) base: &'a BaseBackup,
    /// The position in the chain of the first segment to replay.
    pub(crate) position: usize,
}

impl ReplayStart<'_> {
    pub(crate) fn time(&self) -> UnixTime {
        self.base.meta.usable_from()
    }
}

/// When an incarnation started, which is stored in the upper 32 bits of its ID.
pub(crate) fn start_of(incarnation: u64) -> UnixTime {
    UnixTime(incarnation >> 32)
}

/// Whether indexes and revisions of both can be compared. etcd and earlier releases report no incarnation.
pub(crate) fn is_same_log(first: StoragePrefix, second: StoragePrefix) -> bool {
    let incarnations = first.incarnation.zip(second.incarnation);
    first.cluster == second.cluster && incarnations.is_none_or(|(first, second)| first == second)
}

/// Whether the incarnation `first` is known to have begun after `second`.
pub(crate) fn began_after(first: StoragePrefix, second: StoragePrefix) -> bool {
    let incarnations = first.incarnation.zip(second.incarnation);
    incarnations.is_some_and(|(first, second)| start_of(first) > start_of(second))
}

impl Incarnation {
    pub(crate) fn new(
        id: StoragePrefix,
        mut bases: Vec<BaseBackup>,
        chains: Vec<SegmentChain>,
        now: UnixTime,
    ) -> Incarnation {
        assert!(
            chains.is_sorted_by_key(|chain| chain.head().end()),
            "the newest chain is not the last"
        );

        let horizon = now + AHEAD_MAX;
        bases.sort_by_key(|base| {
            let time = base.meta.usable_from();
            (time <= horizon, time, base.remote.is_none())
        });
        Incarnation {
            id,
            bases,
            unusable: Vec::new(),
            of_copies: Vec::new(),
            chains,
            replaced_at: None,
            horizon,
        }
    }

    pub(crate) fn metas(&self) -> impl DoubleEndedIterator<Item = &BackupMeta> {
        self.bases.iter().map(|base| &base.meta)
    }

    /// The verified backups, including those of copies.
    pub(crate) fn all_metas(&self) -> Vec<&BackupMeta> {
        self.bases
            .iter()
            .chain(&self.of_copies)
            .map(|base| &base.meta)
            .collect()
    }

    /// When it started. One that has neither a time in its ID nor a backup sorts after all others.
    pub(crate) fn start(&self) -> UnixTime {
        self.known_start().unwrap_or(UnixTime::MAX)
    }

    pub(crate) fn known_start(&self) -> Option<UnixTime> {
        self.metas()
            .map(BackupMeta::started)
            .chain(self.id.incarnation.map(start_of))
            .min()
    }

    pub(crate) fn predecessors(&self) -> impl Iterator<Item = StoragePrefix> {
        self.metas().flat_map(|meta| &meta.predecessors).copied()
    }

    /// The last time at which the cluster is known to have run. A member without a quorum proves nothing, nor does a
    /// future-dated file.
    pub(crate) fn last_seen(&self) -> UnixTime {
        self.last_seen_by(self.horizon)
    }

    /// Like [`Incarnation::last_seen`], for a comparison with the stored time `other`. If that is in the future too, it
    /// is this host's clock that is behind, and it must hide no file.
    pub(crate) fn last_seen_beside(&self, other: UnixTime) -> UnixTime {
        self.last_seen_by(if other > self.horizon {
            UnixTime::MAX
        } else {
            self.horizon
        })
    }

    fn last_seen_by(&self, limit: UnixTime) -> UnixTime {
        let backups = self
            .metas()
            .filter(|meta| !meta.lacks_quorum())
            .map(BackupMeta::started);

        // The head of a growing archive is in the future of any clock that is a few seconds behind.
        let archive = self.chains.iter().filter_map(|chain| {
            let mut ends = chain.segments().iter().map(Segment::end);
            ends.rfind(|end| *end <= limit)
        });
        backups
            .filter(|time| *time <= limit)
            .chain(archive)
            .max()
            .unwrap_or_default()
    }

    pub(crate) fn has_ended_by(&self, time: UnixTime) -> bool {
        self.last_seen_beside(time) <= time + OVERLAP_MAX
    }

    /// Whether its successor in the lineage is a copy, so that its later data is that of another cluster.
    pub(crate) fn has_outlived_successor(&self) -> bool {
        self.replaced_at.is_some_and(|time| !self.has_ended_by(time))
    }

    /// The backup that is furthest ahead in the log, whatever its time.
    pub(crate) fn newest_backup(&self) -> Option<&BaseBackup> {
        let has_outlived = self.has_outlived_successor();
        self.bases
            .iter()
            .filter(|base| !has_outlived || Some(base.meta.started()) <= self.replaced_at)
            .filter(|base| !self.is_given_up(&base.meta))
            .max_by_key(|base| (base.meta.revision, base.meta.log_index))
    }

    /// Whether the operator has decided against this backup after a rollback. Only its name then restores it.
    pub(crate) fn is_given_up(&self, backup: &BackupMeta) -> bool {
        self.metas().any(|meta| meta.overrules(backup))
    }

    /// The backups that `chain` continues, oldest first.
    pub(crate) fn starts_of(&self, chain: &SegmentChain) -> Vec<ReplayStart<'_>> {
        let position = |meta: &BackupMeta| chain.after_backup(meta.log_index?, meta.usable_from());
        self.bases
            .iter()
            .filter(|base| !format_v2::contradicts(&base.meta, chain))
            .filter_map(|base| {
                Some(ReplayStart {
                    base,
                    position: position(&base.meta)?,
                })
            })
            .collect()
    }

    /// The index of the entry that was archived last.
    pub(crate) fn archive_end(&self) -> Option<LogIndex> {
        Some(self.chains.last()?.head().last)
    }

    /// Continues as if the archive lacked `unreadable`.
    pub(crate) fn forget_segment(&mut self, unreadable: Segment) {
        let all = self
            .chains
            .iter()
            .flat_map(|chain| chain.segments().iter().chain(chain.branches()));
        let rest: Vec<Segment> = all.copied().filter(|segment| *segment != unreadable).collect();
        self.chains = SegmentChain::all(&rest);
    }

    /// Whether the log archive extends to `time` or beyond. Future-dated chains are ignored.
    pub(crate) fn has_log_from(&self, time: UnixTime) -> bool {
        self.chains
            .iter()
            .any(|chain| (time..=self.horizon).contains(&chain.head().end()))
    }
}
