//! Whose backup it is, in a directory or in a bucket. [`Owners::whose`] decides that for every job, restore and report.
//! Does no I/O.
//!
//! "Whose backup it is" in `docs/concepts/stored-data.md` has these rules for operators.

use std::collections::BTreeSet;
use std::time::Duration;

use super::identity::HostIdentity;
use crate::backup::stored::{BackupInfo, BackupMeta, Incarnation, Move, OVERLAP_MAX, UnixTime, is_same_log, start_of};
use crate::config::StoragePrefix;

/// How long the machine that a disk has left must be silent before its backups are removed from a shared place.
pub(crate) const MOVE_CONFIRMED_AFTER: Duration = Duration::from_secs(30 * 24 * 3600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    ThisHost,
    /// Another member of this host's cluster.
    Peer,
    /// This host's store, but the disk has moved since, and the machine that it has left may still need the backup.
    BeforeMove,
    /// A store with this host's names, which the host does not remember: its own before a reinstallation, or that of
    /// another host from the same image.
    Namesake,
    OtherStore,
    /// A machine that runs a copy of this host's disk.
    Clone,
    /// The machine of whose disk this host has a copy.
    Original,
    /// The metadata is missing or unreadable.
    Unknown,
}

/// Where backups are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// A disk of this host, of which a clone has its own copy.
    Disk,
    /// A bucket or a network share.
    Shared,
}

/// The owners of the backups in one listing, as one host sees them.
pub(crate) struct Owners<'a> {
    host: &'a HostIdentity,
    metas: &'a [&'a BackupMeta],
    place: Place,
    /// The incarnations of this host, and their predecessors.
    lineage: BTreeSet<StoragePrefix>,
    moves: Vec<&'a Move>,
    /// This disk's moves, the first one first. Its backups also have those that its record has dropped.
    own_moves: Vec<&'a Move>,
    /// Whether anything shows that another host uses the place.
    is_shared: bool,
    has_original: bool,
}

/// The backups of a directory, each list with the oldest first.
#[derive(Debug, Default)]
pub(crate) struct Division {
    /// Those that a job may remove.
    pub(crate) own: Vec<BackupInfo>,
    pub(crate) others: Vec<BackupInfo>,
    /// Those that the host's reports, drills and verifications cover.
    pub(crate) relied_on: Vec<BackupInfo>,
    /// Whether anything shows that another host uses the directory.
    pub(crate) is_shared: bool,
}

impl Owners<'_> {
    pub(crate) fn whose(&self, meta: Option<&BackupMeta>) -> Owner {
        let Some(meta) = meta else {
            return Owner::Unknown;
        };
        if let Some(copy) = self.other_copy(meta) {
            return copy;
        }

        let (host, id) = (self.host, meta.storage_prefix());
        let has_cluster_name = meta.cluster_name.as_ref().is_none_or(|name| *name == host.cluster_name);
        let has_member_name = meta
            .host
            .as_ref()
            .is_none_or(|author| host.is_member_name(&author.name));
        let is_by_this_host = if meta.host.is_some() {
            self.is_signed_by_this_host(meta)
        } else {
            // Releases before 0.5.0 name no host, and list every store of their directory as a predecessor.
            let is_unidentified = host.incarnation.is_none() || id.incarnation.is_none();
            let is_likely = self.lineage.contains(&id) || (is_unidentified && has_cluster_name);
            host.was_member_of(id) || (is_likely && !self.is_shared)
        };

        if host.is_source_of_clone(id, self.metas) {
            Owner::Original
        } else if (is_by_this_host || host.was_member_of(id)) && self.may_be_needed_by_original(meta, is_by_this_host) {
            Owner::BeforeMove
        } else if is_by_this_host {
            Owner::ThisHost
        } else if host.was_member_of(id) {
            Owner::Peer
        } else if has_cluster_name && has_member_name {
            Owner::Namesake
        } else {
            Owner::OtherStore
        }
    }

    /// Whether the backup has this host's names, but may be that of an unrelated machine with the same ones.
    pub(crate) fn is_of_other_machine(&self, meta: &BackupMeta) -> bool {
        let machines = meta.machine().zip(self.host.author.machine.as_ref());
        self.host.is_single
            && self.whose(Some(meta)) == Owner::Namesake
            && machines.is_some_and(|(its, own)| its.id != own.id)
    }

    /// [`Owner::Clone`] or [`Owner::Original`], if the backup is from another machine with a copy of this host's disk.
    pub(crate) fn other_copy(&self, meta: &BackupMeta) -> Option<Owner> {
        let (own, its) = (self.host.author.machine.as_ref(), meta.machine());
        let is_same_machine = own.zip(its).is_some_and(|(own, its)| own.id == its.id);
        if own.is_some_and(|own| own.is_clone_of(meta.incarnation)) {
            return (!is_same_machine || !meta.is_of_clone()).then_some(Owner::Original);
        }
        if meta.is_of_clone() {
            return Some(Owner::Clone);
        }
        if is_same_machine {
            return None;
        }

        let (own, its) = own.zip(its)?;
        let has_own_id = self.host.has_id_of(meta);
        let applies = |moved: &Move| has_own_id || moved.incarnation == meta.incarnation;
        let left = self.moves.iter().filter(|moved| moved.from == its.id && applies(moved));
        if let Some(left_at) = left.map(|moved| moved.at).max() {
            return (meta.started() > left_at).then_some(Owner::Original);
        }

        // A disk that has moved on and back again is no copy.
        let has_kept_running = |moved: &Move| {
            self.metas.iter().any(|other| {
                let is_left_machine = other.machine().is_some_and(|machine| {
                    machine.id == moved.from && machine.moves.iter().all(|back| back.from != its.id)
                });
                is_left_machine && other.incarnation == meta.incarnation && other.started() > moved.at
            })
        };
        let has_run_on = |machine: &str| machine == own.id || self.moves.iter().any(|moved| moved.from == machine);
        let is_copy = |moved: &Move| applies(moved) && (has_run_on(&moved.from) || has_kept_running(moved));
        its.moves.iter().any(is_copy).then_some(Owner::Clone)
    }

    /// A reinstalled host has another ID, but continues the store under its former name.
    fn is_signed_by_this_host(&self, meta: &BackupMeta) -> bool {
        let has_own_name = meta
            .host
            .as_ref()
            .is_some_and(|host| host.name == self.host.author.name);
        self.host.has_id_of(meta) || (has_own_name && self.lineage.contains(&meta.storage_prefix()))
    }

    /// Whether a backup of this host's store must stay, because a move may yet turn out to be a copy.
    fn may_be_needed_by_original(&self, meta: &BackupMeta, is_by_this_host: bool) -> bool {
        let Some(own) = &self.host.author.machine else {
            return self.place == Place::Shared;
        };
        if is_by_this_host && meta.machine().is_some_and(|its| its.id == own.id) {
            return false;
        }

        // If a whole cluster was copied, the later backups of a peer may be those of its original too.
        let next_move = self.own_moves.iter().copied().find(|moved| meta.started() <= moved.at);
        let Some(moved) = own.moves.last().map(|last| next_move.unwrap_or(last)) else {
            return false;
        };
        let is_confirmed = self
            .metas
            .iter()
            .any(|later| later.started() > moved.at + MOVE_CONFIRMED_AFTER);
        self.has_original || (self.place == Place::Shared && !is_confirmed)
    }
}

impl HostIdentity {
    pub(crate) fn owners<'a>(&'a self, metas: &'a [&'a BackupMeta], place: Place) -> Owners<'a> {
        // A reinstalled host has the moves of its machine only in the backups.
        let own = self.author.machine.as_ref();
        let machines = metas.iter().filter_map(|meta| meta.machine());
        let earlier = machines.filter(|its| self.is_new() && own.is_some_and(|own| own.id == its.id));
        let mut owners = Owners {
            host: self,
            metas,
            place,
            lineage: self.lineage_in(metas),
            moves: earlier.chain(own).flat_map(|machine| &machine.moves).collect(),
            own_moves: Vec::new(),
            is_shared: false,
            has_original: false,
        };

        let own_past = metas
            .iter()
            .filter(|meta| self.has_id_of(meta) && owners.other_copy(meta).is_none());
        let machines = own_past.filter_map(|meta| meta.machine()).chain(own);
        let mut own_moves = Vec::from_iter(machines.flat_map(|machine| &machine.moves));
        own_moves.sort_by_key(|moved| moved.at);
        owners.own_moves = own_moves;

        let is_by_other_host = |meta: &&BackupMeta| {
            let is_own = owners.is_signed_by_this_host(meta)
                && owners.other_copy(meta).is_none()
                && !self.is_source_of_clone(meta.storage_prefix(), metas);
            meta.host.is_some() && !is_own
        };
        let is_shared = metas.iter().any(is_by_other_host) || has_two_stores(metas);
        let has_original = metas
            .iter()
            .any(|meta| owners.other_copy(meta) == Some(Owner::Original));
        (owners.is_shared, owners.has_original) = (is_shared, has_original);
        owners
    }

    pub(crate) fn divide(&self, backups: &[BackupInfo], place: Place) -> Division {
        let metas = Vec::from_iter(backups.iter().filter_map(|backup| backup.meta.as_ref()));
        let mut owners = self.owners(&metas, place);
        owners.is_shared |= backups.iter().any(|backup| backup.is_denied);
        // An unreadable backup may be the only sign of an original.
        owners.has_original |= backups.iter().any(|backup| backup.unreadable.is_some());

        let whose = Vec::from_iter(backups.iter().map(|backup| owners.whose(backup.meta.as_ref())));
        let select = |is_wanted: &dyn Fn(Owner, &BackupInfo) -> bool| {
            let wanted = backups
                .iter()
                .zip(&whose)
                .filter(|(backup, owner)| is_wanted(**owner, backup));
            Vec::from_iter(wanted.map(|(backup, _)| backup.clone()))
        };
        let is_reinstalled = self.is_new() && !whose.contains(&Owner::ThisHost);
        Division {
            own: select(&|owner, _| owner == Owner::ThisHost),
            others: select(&|owner, _| owner != Owner::ThisHost),
            relied_on: select(&|owner, backup| match owner {
                Owner::ThisHost => true,
                Owner::BeforeMove => backup.meta.as_ref().is_some_and(|meta| self.has_id_of(meta)),
                Owner::Namesake => is_reinstalled,
                Owner::Unknown => !owners.is_shared,
                Owner::Peer | Owner::OtherStore | Owner::Clone | Owner::Original => false,
            }),
            is_shared: owners.is_shared,
        }
    }

    /// Whether this host may restore `store` although the operator has not named it.
    pub(crate) fn may_take(&self, store: &Incarnation) -> bool {
        let metas = Vec::from_iter(store.metas());
        let owners = self.owners(&metas, Place::Shared);
        let is_foreign = |meta: &&BackupMeta| {
            matches!(
                owners.whose(Some(meta)),
                Owner::OtherStore | Owner::Clone | Owner::Original
            )
        };
        metas.is_empty() || self.was_member_of(store.id) || !metas.iter().all(is_foreign)
    }

    /// Whether only its names connect `store` with this host, so that it may be that of another host from the same image.
    pub(crate) fn shares_only_names_with(&self, store: &Incarnation) -> bool {
        let metas = Vec::from_iter(store.metas());
        let owners = self.owners(&metas, Place::Shared);
        metas.last().is_some_and(|newest| owners.is_of_other_machine(newest))
    }

    /// Those of `all` that may be this host's, and the stores that were made from them.
    pub(crate) fn possible_stores(&self, all: &[Incarnation]) -> Vec<Incarnation> {
        let (namesakes, mut own): (Vec<_>, Vec<_>) = all
            .iter()
            .filter(|store| self.may_take(store))
            .partition(|store| self.shares_only_names_with(store));

        // A machine that has run beside this one is another host, and so were its predecessors.
        let beside = Vec::from_iter(
            namesakes
                .iter()
                .filter(|other| own.iter().any(|own| own.ran_beside(other))),
        );
        let is_other_host =
            |store: &Incarnation| beside.iter().any(|other| other.id == store.id || other.follows(store));
        own.extend(namesakes.iter().copied().filter(|store| !is_other_host(store)));

        let is_related = |store: &&Incarnation| own.iter().any(|own| own.id == store.id || store.follows(own));
        all.iter().filter(is_related).cloned().collect()
    }

    /// The times of the moves whose former machine may still use `place`. `None` if the host cannot read its record of them.
    pub(crate) fn unconfirmed_moves(&self, place: Place, now: UnixTime) -> Option<Vec<UnixTime>> {
        if place == Place::Disk {
            return Some(Vec::new());
        }
        let times = self.author.machine.as_ref()?.moves.iter().map(|moved| moved.at);
        Some(times.filter(|at| now.since(*at) < MOVE_CONFIRMED_AFTER).collect())
    }

    fn is_member_name(&self, name: &str) -> bool {
        name == self.author.name || self.member_names.as_ref().is_none_or(|names| names.contains(name))
    }

    pub(crate) fn has_id_of(&self, meta: &BackupMeta) -> bool {
        meta.host.as_ref().is_some_and(|host| host.id == self.author.id)
    }

    fn was_member_of(&self, id: StoragePrefix) -> bool {
        self.is_member_of(id) || self.recorded.contains(&id)
    }

    /// The incarnations of this host, and their predecessors.
    fn lineage_in(&self, metas: &[&BackupMeta]) -> BTreeSet<StoragePrefix> {
        let own = metas
            .iter()
            .filter(|meta| self.has_id_of(meta) || self.was_member_of(meta.storage_prefix()));
        let listed = own.flat_map(|meta| meta.predecessors.iter().copied().chain([meta.storage_prefix()]));
        listed.chain(self.recorded.iter().copied()).collect()
    }

    /// Whether the incarnation `id` has kept running after this host has left it. A cloned machine has the ID and the
    /// records of its source.
    fn is_source_of_clone(&self, id: StoragePrefix, metas: &[&BackupMeta]) -> bool {
        let Some(left_at) = self.incarnation.map(start_of) else {
            return false;
        };
        let is_later = |meta: &&BackupMeta| meta.storage_prefix() == id && meta.started() > left_at + OVERLAP_MAX;
        let is_earlier_incarnation = id.incarnation.is_some_and(|other| start_of(other) <= left_at);
        !self.is_member_of(id) && is_earlier_incarnation && metas.iter().any(is_later)
    }
}

/// Whether the backups have two names, or one store's are on both sides of another's.
fn has_two_stores(metas: &[&BackupMeta]) -> bool {
    let names: BTreeSet<&String> = metas.iter().flat_map(|meta| &meta.cluster_name).collect();
    let mut runs = Vec::from_iter(metas.iter().map(|meta| meta.storage_prefix()));
    runs.dedup_by(|left, right| is_same_log(*left, *right));
    names.len() > 1 || BTreeSet::from_iter(&runs).len() < runs.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::stored::{Author, BackupName, example_meta};
    use crate::config::IncarnationId;

    const DAY: u64 = 86_400;

    /// The incarnation that has begun on this day.
    fn store(day: u64) -> StoragePrefix {
        StoragePrefix {
            cluster: "c".parse().expect("an ID"),
            incarnation: Some((day * DAY) << 32),
        }
    }

    /// The host `name` with the ID `id`, which has run the stores of these days.
    fn host(name: &str, id: &str, days: &[u64]) -> HostIdentity {
        HostIdentity {
            incarnation: days.last().and_then(|day| store(*day).incarnation),
            recorded: days.iter().map(|day| store(*day)).collect(),
            author: Author {
                name: name.to_owned(),
                id: id.to_owned(),
                machine: None,
            },
            ..HostIdentity::default()
        }
    }

    /// Without `by`, it is from an earlier release.
    fn backup(day: u64, by: Option<&HostIdentity>, of: u64, predecessors: &[u64]) -> BackupInfo {
        let name = BackupName {
            unix_seconds: day * DAY + 1000,
            revision: day,
        };
        let meta = BackupMeta {
            incarnation: store(of).incarnation.map(IncarnationId),
            host: by.map(|host| host.author.clone()),
            predecessors: predecessors.iter().map(|day| store(*day)).collect(),
            ..example_meta("c", &name.to_string())
        };
        BackupInfo {
            name: meta.name.clone(),
            time: String::new(),
            size: 1,
            revision: day,
            verified: true,
            is_denied: false,
            meta: Some(meta),
            unreadable: None,
        }
    }

    #[track_caller]
    fn check(host: &HostIdentity, backups: &[BackupInfo], own_days: &[u64]) {
        let own = host.divide(backups, Place::Disk).own;
        assert_eq!(Vec::from_iter(own.iter().map(|backup| backup.revision)), own_days);
    }

    #[test]
    fn no_backup_has_two_owners() {
        // Two single hosts of one name, and two members of one cluster.
        let hosts = [
            host("a", "1", &[1]),
            host("a", "2", &[2]),
            host("b", "3", &[3]),
            host("c", "4", &[3]),
        ];
        let made = |day: u64| backup(day, Some(&hosts[day as usize % 4]), [1, 2, 3, 3][day as usize % 4], &[]);
        let backups = Vec::from_iter((4..12).map(made));
        for (index, host) in (0..).zip(&hosts) {
            check(host, &backups, &[4 + index, 8 + index]);
        }
    }

    #[test]
    fn renamed_and_reinstalled_hosts_keep_their_backups() {
        let backups = [backup(2, Some(&host("a", "1", &[1])), 1, &[])];
        check(&host("renamed", "1", &[1]), &backups, &[2]);
        check(&host("a", "reinstalled", &[1, 3]), &backups, &[2]);
        check(&host("a", "with-an-empty-store", &[3]), &backups, &[]);
        check(&host("staging", "restored-from-it", &[1, 3]), &backups, &[]);
    }

    #[test]
    fn clone_leaves_the_backups_of_its_running_source() {
        let (source, clone) = (host("a", "1", &[1]), host("a", "1", &[1, 3]));
        let backups = [2, 4].map(|day| backup(day, Some(&source), 1, &[]));
        check(&clone, &backups, &[]);
    }

    #[test]
    fn backups_of_earlier_releases_expire_in_a_directory_of_their_own() {
        let own = HostIdentity {
            recorded: Vec::new(),
            ..host("a", "1", &[3])
        };
        let alone = [backup(2, None, 1, &[]), backup(4, None, 3, &[1])];
        check(&own, &alone, &[2, 4]);
        check(&own, &[&alone[..], &[backup(5, None, 1, &[3])]].concat(), &[4]);
        check(
            &own,
            &[&alone[..], &[backup(5, Some(&host("b", "2", &[5])), 5, &[])]].concat(),
            &[4],
        );
        check(&own, &[backup(2, None, 1, &[]), backup(4, Some(&own), 3, &[])], &[4]);
    }

    #[test]
    fn backup_without_metadata_is_never_removed() {
        let own = host("a", "1", &[1]);
        let damaged = BackupInfo {
            meta: None,
            ..backup(2, None, 1, &[])
        };
        let denied = BackupInfo {
            is_denied: true,
            ..damaged.clone()
        };
        check(&own, std::slice::from_ref(&damaged), &[]);
        assert_eq!(
            own.divide(std::slice::from_ref(&damaged), Place::Disk).relied_on.len(),
            1
        );
        check(&own, &[damaged, backup(3, Some(&host("b", "2", &[2])), 2, &[])], &[]);
        check(&own, &[denied], &[]);
    }
}
