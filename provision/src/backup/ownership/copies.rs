//! Two copies of one disk, such as a VM and its clone, store their backups under the same incarnation. This separates
//! their data, and says what the listing proves about them. Does no I/O.
//!
//! "Copies of a data directory" in `docs/concepts/stored-data.md` has these rules for operators.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::identity::HostIdentity;
use super::owners::{Owner, Place};
use crate::backup::stored::archive::{Segment, SegmentChain};
use crate::backup::stored::{BackupMeta, BackupName, Incarnation, UnixTime, UnusableBackup};
use crate::config::IncarnationId;

/// How long after its last backup another copy is reported. By default, it makes one every night.
const REPORTED_FOR: Duration = Duration::from_secs(2 * 24 * 3600);

/// What shows that a store runs on two machines.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum CloneSign {
    /// This machine has seen its original run.
    IsClone,
    /// A copy of this machine has made this backup.
    HasClone(String),
    /// The machine from which this disk has come has made this backup since.
    HasOriginal(String),
}

impl HostIdentity {
    pub(crate) fn is_clone(&self) -> bool {
        let machine = self.author.machine.as_ref();
        machine.is_some_and(|machine| machine.is_clone_of(self.incarnation.map(IncarnationId)))
    }

    /// Whether its disk has come from another machine during its incarnation, by a move or as a copy.
    pub(crate) fn has_arrived(&self) -> bool {
        let machine = self.author.machine.as_ref();
        machine.is_some_and(|machine| machine.has_arrived_in(self.incarnation.map(IncarnationId)))
    }

    /// Whether its findings and decisions must stay out of the bucket, where an original would take them for its own.
    ///
    /// That ends when it takes the log archive over, having seen no other writer, or else when its move is confirmed.
    pub(crate) fn may_be_clone(&self, now: UnixTime) -> bool {
        let Some(machine) = &self.author.machine else {
            return true;
        };
        let is_unconfirmed = self
            .unconfirmed_moves(Place::Shared, now)
            .is_none_or(|moves| !moves.is_empty());
        self.is_clone() || (self.has_arrived() && machine.archives_from.is_none() && is_unconfirmed)
    }

    /// Those of `metas` that are of this host's incarnation, and belong to `owner`.
    fn made_by<'m>(&self, owner: Owner, metas: &[&'m BackupMeta]) -> Vec<&'m BackupMeta> {
        let owners = self.owners(metas, Place::Shared);
        let is_wanted =
            |meta: &&BackupMeta| self.is_member_of(meta.storage_prefix()) && owners.whose(Some(meta)) == owner;
        metas.iter().copied().filter(is_wanted).collect()
    }

    /// Whether a server has run without a break from before this disk's move until a later backup.
    pub(crate) fn has_running_original(&self, metas: &[&BackupMeta]) -> bool {
        let Some(moved) = self.author.machine.as_ref().and_then(|machine| machine.moves.last()) else {
            return false;
        };
        let originals = self.made_by(Owner::Original, metas);
        originals.iter().any(|meta| meta.has_run_at(moved.at))
    }

    /// Whether a copy of this disk was the last to take the log archive over.
    pub(crate) fn is_taken_over(&self, metas: &[&BackupMeta]) -> bool {
        let own = self.author.machine.as_ref().and_then(|machine| machine.archives_from);
        let clones = self.made_by(Owner::Clone, metas);
        clones.iter().any(|meta| archives_from(meta) > own)
    }

    /// The newest backup of a copy that may have replaced this machine, with the time at which the copy began. This host's
    /// server has run without a break since `server_start`.
    pub(crate) fn possible_replacement<'m>(
        &self,
        metas: &[&'m BackupMeta],
        server_start: Option<UnixTime>,
    ) -> Option<(&'m BackupMeta, UnixTime)> {
        let own = self.made_by(Owner::ThisHost, metas);
        let has_run_at =
            |time| server_start.is_some_and(|start| start < time) || own.iter().any(|meta| meta.has_run_at(time));

        let clones = self.made_by(Owner::Clone, metas);
        let newest = *clones.iter().max_by_key(|meta| meta.started())?;
        let began = newest.machine()?.moves.last()?.at;
        (!newest.is_of_clone() && !has_run_at(began)).then_some((newest, began))
    }

    pub(crate) fn clone_sign(&self, metas: &[&BackupMeta], now: UnixTime) -> Option<CloneSign> {
        if self.is_clone() || self.has_running_original(metas) {
            return Some(CloneSign::IsClone);
        }
        let recent = |owner| {
            let newest = self
                .made_by(owner, metas)
                .into_iter()
                .max_by_key(|meta| meta.started())?;
            (now.since(newest.started()) < REPORTED_FOR).then(|| newest.name.clone())
        };
        let clone = recent(Owner::Clone).map(CloneSign::HasClone);
        clone.or_else(|| recent(Owner::Original).map(CloneSign::HasOriginal))
    }

    /// Removes the backups and the segments of other copies from `incarnation`.
    pub(crate) fn without_copies(&self, mut incarnation: Incarnation) -> Incarnation {
        let all = std::mem::take(&mut incarnation.bases);
        let metas = Vec::from_iter(all.iter().map(|base| &base.meta));
        let owners = self.owners(&metas, Place::Shared);
        let is_of_copy = |meta: &BackupMeta| owners.other_copy(meta).is_some();

        // A store in which this host has no part stays whole, for an operator who names it.
        let is_member = self.is_member_of(incarnation.id);
        let has_part = is_member || !metas.iter().all(|meta| is_of_copy(meta));
        (incarnation.of_copies, incarnation.bases) =
            all.iter().cloned().partition(|base| has_part && is_of_copy(&base.meta));
        if is_member && self.is_clone() {
            incarnation.chains.clear();
            return incarnation;
        }
        if incarnation.of_copies.is_empty() {
            return incarnation;
        }

        // A segment is from the machine that has last taken the archive over.
        let takeovers = metas
            .iter()
            .filter_map(|meta| Some((archives_from(meta)?, is_of_copy(meta))));
        let own = self.author.machine.as_ref().and_then(|machine| machine.archives_from);
        let takeovers = Vec::from_iter(takeovers.chain(own.filter(|_| is_member).map(|time| (time, false))));
        let is_own = |segment: &Segment| {
            let last = takeovers.iter().filter(|(time, _)| *time <= segment.end()).max();
            last.is_none_or(|(_, is_of_copy)| !is_of_copy)
        };
        let chains = incarnation.chains.iter();
        let segments = chains.flat_map(|chain| chain.segments().iter().chain(chain.branches()));
        incarnation.chains = SegmentChain::all(&Vec::from_iter(segments.copied().filter(is_own)));

        // A reinstalled host cannot tell which of two identical machines it has been.
        let may_be_real = |meta: &&BackupMeta| {
            let is_identical = meta.machine().is_some_and(|machine| machine.moves.is_empty());
            !meta.is_of_clone() || (is_identical && self.is_new())
        };
        let copies = incarnation.of_copies.iter().map(|base| &base.meta);
        let furthest = copies.filter(may_be_real).max_by_key(|meta| meta.revision);
        let unusable = furthest.and_then(|meta| BackupName::parse(&meta.name));
        incarnation.unusable.extend(unusable.map(|name| UnusableBackup {
            name,
            why: format!(
                "it is from another machine with a copy of this store, which is a clone or its replacement. To take that \
                 machine's data, run: provision restore {name} --at latest"
            ),
        }));
        incarnation
    }
}

fn archives_from(meta: &BackupMeta) -> Option<UnixTime> {
    meta.machine()?.archives_from
}

impl BackupMeta {
    /// Whether the server that has made this backup had run without a break since before `time`.
    fn has_run_at(&self, time: UnixTime) -> bool {
        let start = self.machine().and_then(|machine| machine.server_start);
        start.is_some_and(|start| start < time) && time < self.started()
    }
}
