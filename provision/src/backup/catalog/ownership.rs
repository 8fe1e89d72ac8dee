//! Which backups in a directory are this host's own. Other hosts may use the same directory, and a job may count, test
//! and remove only its own. Does no I/O.
//!
//! "A shared directory" in `docs/concepts/retention.md` has these rules for operators.

use std::collections::BTreeSet;

use super::HostIdentity;
use super::incarnation::{OVERLAP_MAX, start_of};
use crate::backup::newest::is_same_log;
use crate::backup::{BackupInfo, BackupMeta};
use crate::config::StoragePrefix;

/// The backups of a directory, each list with the oldest first.
#[derive(Debug, Default)]
pub(crate) struct Division {
    pub(crate) own: Vec<BackupInfo>,
    pub(crate) others: Vec<BackupInfo>,
    /// Whether anything shows that another host uses the directory.
    pub(crate) is_shared: bool,
}

impl HostIdentity {
    pub(crate) fn divide(&self, backups: &[BackupInfo]) -> Division {
        let metas = Vec::from_iter(backups.iter().filter_map(|backup| backup.meta.as_ref()));
        let lineage = self.lineage_in(&metas);

        // A reinstalled host has another ID, but continues the store under its former name.
        let is_by_this_host = |meta: &BackupMeta| {
            let has_continued = meta.host.as_ref().is_some_and(|host| host.name == self.author.name)
                && lineage.contains(&meta.storage_prefix());
            (self.has_id_of(meta) || has_continued) && !self.is_source_of_clone(meta.storage_prefix(), &metas)
        };
        let is_shared = backups.iter().any(|backup| backup.is_denied)
            || metas.iter().any(|meta| meta.host.is_some() && !is_by_this_host(meta))
            || has_two_stores(&metas);

        // Releases before 0.5.0 name no host, and list every store of their directory as a predecessor.
        let is_of_own_store = |meta: &BackupMeta| {
            let id = meta.storage_prefix();
            let is_unidentified = self.incarnation.is_none() || id.incarnation.is_none();
            let has_own_name = meta.cluster_name.as_ref().is_none_or(|name| *name == self.cluster_name);
            let is_likely = lineage.contains(&id) || (is_unidentified && has_own_name);
            (self.was_member_of(id) || (is_likely && !is_shared)) && !self.is_source_of_clone(id, &metas)
        };
        let is_own = |backup: &BackupInfo| match &backup.meta {
            Some(meta) if meta.host.is_some() => is_by_this_host(meta),
            Some(meta) => is_of_own_store(meta),
            None => !is_shared,
        };

        let (own, others) = backups.iter().cloned().partition(is_own);
        Division { own, others, is_shared }
    }

    /// The backups that may be from this host before a reinstallation: those with its member's name, or else all.
    pub(crate) fn possibly_own(&self, backups: &[BackupInfo]) -> Vec<BackupInfo> {
        let has_own_names = |meta: &BackupMeta| {
            meta.host.as_ref().is_some_and(|host| host.name == self.author.name)
                && meta.cluster_name.as_ref() == Some(&self.cluster_name)
        };
        let is_named = |backup: &&BackupInfo| backup.verified_meta().is_some_and(has_own_names);
        match Vec::from_iter(backups.iter().filter(is_named).cloned()) {
            named if named.is_empty() => backups.to_vec(),
            named => named,
        }
    }

    fn has_id_of(&self, meta: &BackupMeta) -> bool {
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
    use crate::backup::{Author, BackupName, example_meta};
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
        let own = host.divide(backups).own;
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
    fn backup_without_metadata_is_own_only_in_a_directory_of_its_own() {
        let own = host("a", "1", &[1]);
        let damaged = BackupInfo {
            meta: None,
            ..backup(2, None, 1, &[])
        };
        let denied = BackupInfo {
            is_denied: true,
            ..damaged.clone()
        };
        check(&own, std::slice::from_ref(&damaged), &[2]);
        check(&own, &[damaged, backup(3, Some(&host("b", "2", &[2])), 2, &[])], &[]);
        check(&own, &[denied], &[]);
    }
}
