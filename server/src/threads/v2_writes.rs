//! Notices the keys of etcd's v2 API that other members replicate to this one, which skips them.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use consensus::{EntryKind, Index};
use member::{LogWrite, SkippedV2Keys};
use state_machine::V2Keys;
use storage::StorageError;
use storage::disk::Disk;

pub(crate) struct V2Writes {
    disk: Arc<dyn Disk>,
    data_dir: PathBuf,
    /// The cluster's v2 keys, while this member joins.
    at_join: Mutex<Option<V2Keys>>,
}

impl V2Writes {
    /// With `checks_join`, the keys are collected until [`V2Writes::finish_join`].
    pub(crate) fn new(disk: Arc<dyn Disk>, data_dir: PathBuf, checks_join: bool) -> V2Writes {
        V2Writes {
            disk,
            data_dir,
            at_join: Mutex::new(checks_join.then(V2Keys::default)),
        }
    }

    /// Records v2 keys before they enter the log, so that the next start does not take them for data of etcd. Returns whether
    /// there are any.
    pub(super) fn record(&self, write: &LogWrite) -> Result<bool, StorageError> {
        let Some(mut skipped) = self.find(write) else {
            return Ok(false);
        };
        tracing::warn!(
            keys = skipped.names,
            "skipping keys of the v2 API: only members of etcd have them, and lose them with a snapshot from Holdfast; move \
             their clients to the v3 API"
        );

        // A new leader can overwrite the log, but a crash may keep the earlier entries.
        if let Some(earlier) = SkippedV2Keys::read(&*self.disk, &self.data_dir)? {
            skipped.index = skipped.index.max(earlier.index);
        }
        skipped.write(&*self.disk, &self.data_dir).map(|()| true)
    }

    fn find(&self, write: &LogWrite) -> Option<SkippedV2Keys> {
        let (mut at_join, mut in_write) = (self.at_join(), V2Keys::default());
        let keys = at_join.as_mut().unwrap_or(&mut in_write);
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

    pub(crate) fn checks_join(&self) -> bool {
        self.at_join().is_some()
    }

    /// The names of the cluster's v2 keys, if it has any. The member must have caught up.
    pub(crate) fn finish_join(&self) -> Option<String> {
        self.at_join().take()?.names()
    }

    fn at_join(&self) -> MutexGuard<'_, Option<V2Keys>> {
        self.at_join.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
