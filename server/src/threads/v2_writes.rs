//! Notices the keys of etcd's v2 API that other members replicate to this one, which skips them.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use consensus::{EntryKind, Index};
use member::{LogWrite, Marker, SkippedV2Keys, read_v2_keys_at_join, write_v2_keys_at_join};
use state_machine::{Command, V2Keys};
use storage::StorageError;
use storage::disk::Disk;

use crate::config::Config;

pub(crate) struct V2Writes {
    disk: Arc<dyn Disk>,
    data_dir: PathBuf,
    has_consent_flag: bool,
    /// The cluster's v2 keys, while this member joins.
    at_join: Mutex<Option<V2Keys>>,
}

impl V2Writes {
    /// With `may_be_joining`, the keys are collected until [`V2Writes::finish_join`].
    pub(crate) fn open(config: &Config, disk: Arc<dyn Disk>, may_be_joining: bool) -> Result<V2Writes, StorageError> {
        let at_join = may_be_joining.then(|| read_v2_keys_at_join(&*disk, &config.data_dir));
        Ok(V2Writes {
            data_dir: config.data_dir.clone(),
            has_consent_flag: config.drops_v2_data,
            at_join: Mutex::new(at_join.transpose()?),
            disk,
        })
    }

    /// Records v2 keys before they enter the log, so that the next start does not take them for data of etcd. Returns whether
    /// there are any.
    pub(super) fn record(&self, write: &LogWrite) -> Result<bool, StorageError> {
        self.collect_at_join(write)?;
        let Some(mut skipped) = apply(&mut V2Keys::default(), write) else {
            return Ok(false);
        };
        tracing::warn!(
            keys = skipped.names,
            "skipping keys of the v2 API: only members of etcd have them, and lose them with a snapshot from Holdfast; move \
             their clients to the v3 API"
        );

        // The operator has agreed to drop obsolete keys, but a client still writes them.
        Marker::v2_consent(&self.data_dir).remove(&*self.disk)?;

        // A new leader can overwrite the log, but a crash may keep the earlier entries.
        if let Some(earlier) = SkippedV2Keys::read(&*self.disk, &self.data_dir)? {
            skipped.index = skipped.index.max(earlier.index);
        }
        skipped.write(&*self.disk, &self.data_dir).map(|()| true)
    }

    /// After a crash, the leader sends this write again, and applying it twice gives the same keys.
    fn collect_at_join(&self, write: &LogWrite) -> Result<(), StorageError> {
        let mut at_join = self.at_join();
        let Some(keys) = at_join.as_mut() else {
            return Ok(());
        };
        if write.snapshot.is_none() && !write.entries.iter().any(|entry| Command::is_v2_request(&entry.data)) {
            return Ok(());
        }

        let before = keys.clone();
        apply(keys, write);
        if *keys == before {
            return Ok(());
        }
        write_v2_keys_at_join(&*self.disk, &self.data_dir, keys)
    }

    pub(crate) fn is_joining(&self) -> bool {
        self.at_join().is_some()
    }

    /// The names of the cluster's v2 keys, if it has any. The member must have caught up.
    pub(crate) fn names_at_join(&self) -> Option<String> {
        self.at_join().as_ref()?.names()
    }

    pub(crate) fn finish_join(&self) -> Result<(), StorageError> {
        match self.at_join().take() {
            Some(keys) if !keys.is_empty() => write_v2_keys_at_join(&*self.disk, &self.data_dir, &V2Keys::default()),
            _ => Ok(()),
        }
    }

    /// Whether the operator has agreed to drop v2 keys, on this member or on one that it has asked.
    pub(crate) fn has_consent(&self) -> Result<bool, StorageError> {
        Ok(self.has_consent_flag || Marker::v2_consent(&self.data_dir).read(&*self.disk)?.is_some())
    }

    pub(crate) fn record_consent(&self, names: &str) -> Result<(), StorageError> {
        Marker::v2_consent(&self.data_dir).write(&*self.disk, names)
    }

    fn at_join(&self) -> MutexGuard<'_, Option<V2Keys>> {
        self.at_join.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Applies `write` to `keys`. Returns the last place in it that has written a key.
fn apply(keys: &mut V2Keys, write: &LogWrite) -> Option<SkippedV2Keys> {
    let mut found = None;
    let mut note = |keys: &V2Keys, index: Index| {
        if let Some(names) = keys.names() {
            found = Some(SkippedV2Keys { index, names });
        }
    };

    if let Some(snapshot) = &write.snapshot {
        *keys = V2Keys::of_snapshot(&snapshot.data);
        note(keys, snapshot.mark.index);
    }
    for entry in &write.entries {
        if entry.kind == EntryKind::Normal && keys.apply(&entry.data) {
            note(keys, entry.index);
        }
    }
    found
}
