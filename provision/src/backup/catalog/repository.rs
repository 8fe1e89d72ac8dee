//! Lists the backups and the log archives, in the directory and in the bucket, as one host sees them.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use crate::backup::ownership::{HostIdentity, Lineage, Place, candidates};
use crate::backup::stored::archive::{self, ArchiveStore, Segment, SegmentChain};
use crate::backup::stored::{
    BackupError, BackupInfo, BackupMeta, BackupName, BaseBackup, Incarnation, ListedBackups, RemoteBackupInfo,
    RemoteBackups, UnixTime, UnusableBackup, snapshot, start_of,
};
use crate::config::{Backup, StoragePrefix};
use crate::host::disk::device::may_be_shared;
use crate::host::records::state_file;
use crate::progress::ProgressLine;

/// Where backups and log are stored: a directory, and optionally a bucket.
pub(crate) struct BackupRepository<'a> {
    pub(crate) settings: &'a Backup,
    pub(crate) directory: &'a Path,
    pub(crate) remote: Option<RemoteBackups<'a>>,
    local: Vec<BackupInfo>,
    /// The host whose clones, or whose original, are left out of each incarnation.
    viewer: Option<HostIdentity>,
    /// Without it, each listing is new.
    listed_chains: Option<ListedChains>,
}

type ListedChains = Arc<Mutex<BTreeMap<StoragePrefix, Vec<SegmentChain>>>>;

/// The listings of the bucket and of the log archive, for a command that needs only one view of them. Clones share the
/// listings. A listing that fails is not kept.
#[derive(Clone, Default)]
pub(crate) struct Listings {
    backups: ListedBackups,
    chains: ListedChains,
}

impl RemoteBackups<'_> {
    /// See [`BackupRepository::listing_once`].
    pub(crate) fn listing_once(mut self, listings: &Listings) -> Self {
        self.listed = Some(Arc::clone(&listings.backups));
        self
    }
}

impl Place {
    pub(crate) fn of_dir(dir: &Path) -> Place {
        if may_be_shared(dir) { Place::Shared } else { Place::Disk }
    }
}

impl<'a> BackupRepository<'a> {
    /// Opens the repository: lists the backup directory, and reads the credentials of the bucket.
    pub(crate) fn open(
        settings: &'a Backup,
        directory: &'a Path,
        bar: ProgressLine,
    ) -> Result<BackupRepository<'a>, BackupError> {
        let remote = settings.remote.as_ref();
        Ok(BackupRepository {
            settings,
            directory,
            remote: remote.map(|remote| RemoteBackups::open(remote, bar)).transpose()?,
            local: if state_file::may_exist(directory) {
                snapshot::list(directory)?
            } else {
                Vec::new()
            },
            viewer: None,
            listed_chains: None,
        })
    }

    /// Lists only what `listings` lacks, so later backups and segments may stay unseen.
    pub(crate) fn listing_once(mut self, listings: &Listings) -> BackupRepository<'a> {
        self.listed_chains = Some(Arc::clone(&listings.chains));
        self.remote = self.remote.map(|remote| remote.listing_once(listings));
        self
    }

    /// Leaves out what other machines with a copy of the disk of `host` have stored.
    pub(crate) fn seen_by(mut self, host: &HostIdentity) -> BackupRepository<'a> {
        self.viewer = Some(host.clone());
        self
    }

    /// The verified backups in the directory, oldest first.
    pub(crate) fn local_metas(&self) -> impl DoubleEndedIterator<Item = &BackupMeta> {
        self.local.iter().filter_map(BackupInfo::verified_meta)
    }

    pub(crate) fn storage(&self, id: StoragePrefix) -> Result<ArchiveStore<'a>, BackupError> {
        archive::open(self.settings, self.directory, id)
    }

    /// Whether the directory has a backup of `id`, which may be damaged.
    pub(crate) fn has_local_files_of(&self, id: StoragePrefix) -> bool {
        let mut metas = self.local.iter().flat_map(|backup| &backup.meta);
        metas.any(|meta| meta.storage_prefix() == id)
    }

    fn local_ids(&self) -> impl Iterator<Item = StoragePrefix> {
        self.local_metas().map(BackupMeta::storage_prefix)
    }

    /// The incarnations of the local backups that `host` has made or continues.
    pub(crate) fn own_ids(&self, host: &HostIdentity) -> BTreeSet<StoragePrefix> {
        let own = host.divide(&self.local, Place::of_dir(self.directory)).own;
        let metas = own.iter().filter_map(BackupInfo::verified_meta);
        metas.map(BackupMeta::storage_prefix).collect()
    }

    /// A host that remembers no store gets those that it may have had, unless they cannot all be from one host.
    fn local_ids_of(&self, host: &HostIdentity) -> Result<BTreeSet<StoragePrefix>, BackupError> {
        let backups = host.divide(&self.local, Place::of_dir(self.directory)).relied_on;
        let metas = backups.iter().filter_map(BackupInfo::verified_meta);
        let ids = BTreeSet::from_iter(metas.map(BackupMeta::storage_prefix));
        if !host.is_new() || !self.own_ids(host).is_empty() {
            return Ok(ids);
        }

        let stores = host.possible_stores(&self.with_predecessors(Vec::from_iter(ids))?);
        let open = candidates(&stores, &host.cluster_name);
        if open.iter().any(|one| open.iter().any(|other| one.ran_beside(other))) {
            return Ok(BTreeSet::new());
        }
        Ok(stores.iter().map(|store| store.id).collect())
    }

    /// The storage prefixes of the incarnations that have backups in this repository.
    pub(crate) fn ids(&self) -> Result<BTreeSet<StoragePrefix>, BackupError> {
        let remote = self
            .remote
            .as_ref()
            .map(RemoteBackups::clusters)
            .transpose()?
            .unwrap_or_default();
        Ok(self.local_ids().chain(remote).collect())
    }

    /// The verified backups and the log of one incarnation.
    pub(crate) fn incarnation(&self, id: StoragePrefix) -> Result<Incarnation, BackupError> {
        let whole = self.whole_incarnation(id)?;
        Ok(match &self.viewer {
            Some(host) => host.without_copies(whole),
            None => whole,
        })
    }

    /// The incarnation of `backup`, as the machine that has made it sees it.
    pub(crate) fn incarnation_of(&self, backup: &BackupMeta) -> Result<Incarnation, BackupError> {
        let id = backup.storage_prefix();
        let maker = HostIdentity {
            running: Some(id),
            incarnation: id.incarnation,
            author: backup.host.clone().unwrap_or_default(),
            ..HostIdentity::default()
        };
        let mut incarnation = maker.without_copies(self.whole_incarnation(id)?);
        incarnation.unusable.clear();
        Ok(incarnation)
    }

    fn whole_incarnation(&self, id: StoragePrefix) -> Result<Incarnation, BackupError> {
        let remote = self
            .remote
            .as_ref()
            .map(|remote| remote.list(Some(id)))
            .transpose()?
            .unwrap_or_default();
        let unusable = self.unusable_backups(id, &remote);

        let remote = remote
            .into_iter()
            .filter(|backup| backup.verified)
            .filter_map(|backup| {
                Some(BaseBackup {
                    meta: backup.meta.clone()?,
                    remote: Some(backup),
                })
            });
        let local = self
            .local
            .iter()
            .filter_map(BackupInfo::verified_meta)
            .filter(|meta| meta.storage_prefix() == id)
            .map(|meta| BaseBackup {
                meta: meta.clone(),
                remote: None,
            });

        let chains = self.chains(id)?;
        let mut incarnation = Incarnation::new(id, remote.chain(local).collect(), chains, UnixTime::now());
        incarnation.unusable = unusable;
        Ok(incarnation)
    }

    /// The size of each segment of `id`. After [`BackupRepository::listing_once`], its chains come from the same listing.
    pub(crate) fn segment_sizes(&self, id: StoragePrefix) -> Result<BTreeMap<Segment, u64>, BackupError> {
        let sizes = self.storage(id)?.sizes()?;
        if let Some(listed) = &self.listed_chains {
            let chains = SegmentChain::all(&Vec::from_iter(sizes.keys().copied()));
            listed.lock().unwrap_or_else(PoisonError::into_inner).insert(id, chains);
        }
        Ok(sizes)
    }

    fn chains(&self, id: StoragePrefix) -> Result<Vec<SegmentChain>, BackupError> {
        // Another thread that needs the same listing waits for this one.
        let listed = self.listed_chains.clone().unwrap_or_default();
        let mut listed = listed.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(match listed.entry(id) {
            Entry::Occupied(entry) => entry.get().clone(),
            Entry::Vacant(entry) => entry.insert(SegmentChain::all(&self.storage(id)?.list()?)).clone(),
        })
    }

    fn unusable_backups(&self, id: StoragePrefix, remote: &[RemoteBackupInfo]) -> Vec<UnusableBackup> {
        // Without its metadata, a local backup may be of any incarnation that had begun by then.
        let may_belong = |backup: &BackupInfo| match &backup.meta {
            Some(meta) => meta.storage_prefix() == id,
            None => id.incarnation.map(start_of) <= Some(UnixTime(backup.unix_seconds())),
        };
        let local = self
            .local
            .iter()
            .filter(|backup| !backup.verified && may_belong(backup))
            .map(|backup| (&backup.name, None));
        let remote = remote
            .iter()
            .filter(|backup| !backup.verified && backup.is_complete)
            .map(|backup| (&backup.name, backup.unreadable.as_deref()));
        let describe = |(name, why): (&String, Option<&str>)| {
            Some(UnusableBackup {
                name: BackupName::parse(name)?,
                why: why.unwrap_or("it is damaged").to_owned(),
            })
        };
        local.chain(remote).filter_map(describe).collect()
    }

    /// The lineage of this host.
    pub(crate) fn lineage(&self, host: &HostIdentity) -> Result<Lineage, BackupError> {
        let current = match (host.running, host.incarnation) {
            (Some(id), _) => Some(id),
            (None, Some(_)) => self
                .ids()?
                .iter()
                .chain(&host.recorded)
                .copied()
                .find(|id| host.is_member_of(*id)),
            (None, None) => None,
        };
        let ids = self
            .local_ids_of(host)?
            .into_iter()
            .chain(host.recorded.iter().copied());
        let incarnations = self.with_predecessors(ids.chain(current).collect())?;
        let started_at = host.incarnation.map(start_of);
        Ok(Lineage::new(incarnations, current, started_at))
    }

    /// The lineage of the incarnation `id`, which the operator has named: that incarnation and its predecessors.
    pub(crate) fn lineage_of(&self, id: StoragePrefix) -> Result<Lineage, BackupError> {
        let incarnations = self.with_predecessors(vec![id])?;
        Ok(Lineage::new(incarnations, Some(id), None))
    }

    fn with_predecessors(&self, mut open: Vec<StoragePrefix>) -> Result<Vec<Incarnation>, BackupError> {
        let mut found: Vec<Incarnation> = Vec::new();
        while let Some(id) = open.pop() {
            if found.iter().all(|known| known.id != id) {
                let incarnation = self.incarnation(id)?;
                open.extend(incarnation.predecessors());
                found.push(incarnation);
            }
        }
        Ok(found)
    }

    /// All incarnations that have a verified backup, oldest first.
    pub(crate) fn incarnations(&self) -> Result<Vec<Incarnation>, BackupError> {
        let mut all = self.all_incarnations()?;
        all.retain(|incarnation| !incarnation.bases.is_empty());
        Ok(all)
    }

    /// Also those whose backups are all unusable.
    pub(crate) fn all_incarnations(&self) -> Result<Vec<Incarnation>, BackupError> {
        let mut ids = self.ids()?;
        ids.extend(
            self.local
                .iter()
                .flat_map(|backup| &backup.meta)
                .map(BackupMeta::storage_prefix),
        );
        let mut all = ids
            .into_iter()
            .map(|id| self.incarnation(id))
            .collect::<Result<Vec<_>, _>>()?;
        all.sort_by_key(Incarnation::start);
        Ok(all)
    }
}
