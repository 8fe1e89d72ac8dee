//! The records of backups that have given way for lack of space.

use std::fs::File;
use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::backup::catalog::LocalBackups;
use crate::backup::retention::{Item, Verdict};
use crate::backup::stored::{BackupError, snapshot};
use crate::desired::space::FileSystem;
use crate::host::disk::measure::allocated_bytes;
use crate::host::maintenance::runs::write_history;
use crate::host::records::state_file;
use crate::host::{file_error, remove_if_present};
use crate::output::{Output, StepStatus};

const PHASE: &str = "backup";
/// The file in the maintenance directory that has the [`Displacement`].
const RECORD: &str = "displaced.json";

/// The last removal of backups that the retention would have kept. A backup that displaces none deletes the record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Displacement {
    pub(crate) dir: String,
    pub(crate) names: Vec<String>,
    /// The path of the `FutileRemoval`, while there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) marker: Option<String>,
}

/// A removal that has made no space. It is an empty file with these numbers in its name, which fits on a full disk.
pub(crate) struct FutileRemoval {
    pub(crate) path: PathBuf,
    /// The free bytes and those of the host's backups, after the removal.
    capacity: u64,
    size: u64,
}

/// The names of the backups among `removed` that the retention would have kept.
pub(crate) fn displaced_backups(removed: &[Item]) -> Vec<String> {
    let displaced = removed
        .iter()
        .filter(|item| item.verdict == Verdict::Displaced && !item.is_of_archive());
    displaced.map(|item| item.subject.to_string()).collect()
}

impl LocalBackups<'_> {
    pub(super) fn record_displacement(&self, removed: &[Item], output: &Output) {
        let record = Displacement {
            dir: self.dir.display().to_string(),
            names: displaced_backups(removed),
            marker: None,
        };
        // The job that needs the space matters more than this record.
        if !record.names.is_empty()
            && let Err(error) = write_history(&self.state.join(RECORD), &record)
        {
            output.log(StepStatus::Warning, PHASE, &error.to_string(), json!({}));
        }
    }

    /// Nothing gives way until half of the `size` of the removed backup has come back.
    pub(super) fn record_futile_removal(&self, size: u64, output: &Output) -> Result<(), BackupError> {
        for earlier in self.markers()? {
            remove_if_present(&earlier.path)?;
        }
        let path = self
            .dir
            .join(format!("{}{}-{size}", self.marker_prefix(), self.capacity()?));
        File::create(&path).map_err(file_error("create", path.display()))?;
        let text = "that has made no space, so no further backup is removed; snapshots of the file system are the likely cause";
        output.log(StepStatus::Warning, PHASE, text, json!({}));
        Ok(())
    }

    pub(crate) fn displacement(&self) -> Result<Option<Displacement>, BackupError> {
        let recorded: Option<Displacement> = state_file::read(&self.state.join(RECORD))?;
        let Some(futile) = self.futile_removal()? else {
            return Ok(recorded);
        };
        Ok(Some(Displacement {
            dir: self.dir.display().to_string(),
            names: recorded.map(|record| record.names).unwrap_or_default(),
            marker: Some(futile.path.display().to_string()),
        }))
    }

    pub(crate) fn forget_displacement(&self) -> Result<(), BackupError> {
        Ok(remove_if_present(&self.state.join(RECORD))?)
    }

    /// The last removal that has made no space, until that space has come back.
    pub(crate) fn futile_removal(&self) -> Result<Option<FutileRemoval>, BackupError> {
        let Some(futile) = self.markers()?.pop() else {
            return Ok(None);
        };
        Ok((self.capacity()? < futile.capacity + futile.size / 2).then_some(futile))
    }

    fn markers(&self) -> Result<Vec<FutileRemoval>, BackupError> {
        let prefix = self.marker_prefix();
        let parse = |name: &String| {
            let (capacity, size) = name.strip_prefix(&prefix)?.split_once('-')?;
            Some(FutileRemoval {
                path: self.dir.join(name),
                capacity: capacity.parse().ok()?,
                size: size.parse().ok()?,
            })
        };
        Ok(snapshot::file_names(self.dir)?.iter().filter_map(parse).collect())
    }

    fn marker_prefix(&self) -> String {
        format!("unfreed-{}-", self.author().id)
    }

    fn capacity(&self) -> Result<u64, BackupError> {
        let backups: u64 = self
            .own()?
            .iter()
            .map(|backup| allocated_bytes(&self.dir.join(&backup.name)))
            .sum();
        Ok(FileSystem::of(self.dir)?.free() + backups)
    }
}
