//! The findings and decisions of one incarnation, in the backup directory and in the bucket.
//!
//! ```text
//! ahead/INCARNATION/
//!     archive-TIME-INDEX.json    an `Ahead`
//!     backup-TIME-INDEX.json
//!     kept-TIME                  the operator has given up all that was ahead up to this Unix time
//! ```
//!
//! Files are only added. So processes need no lock, two copies are merged by their union, and the bucket may refuse
//! overwrites and deletes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::{Ahead, Stored};
use crate::backup::BackupError;
use crate::backup::remote::open_store;
use crate::backup::store::Store;
use crate::config::{Backup, IncarnationId, Remote};
use crate::host::{Ownership, chown_like, file_error, parent_dir, replace_file, sync_parent};

const DIRECTORY: &str = "ahead";
const DECISION_PREFIX: &str = "kept-";

pub(crate) struct Records {
    path: PathBuf,
    incarnation: IncarnationId,
    /// The names of the valid files in `path`.
    names: BTreeSet<String>,
    findings: Vec<Ahead>,
    kept_at: Option<u64>,
}

impl Records {
    /// Reads the records in the backup directory `dir`.
    pub(crate) fn read(dir: &Path, incarnation: u64) -> Records {
        let incarnation = IncarnationId(incarnation);
        let mut records = Records {
            path: dir.join(DIRECTORY).join(incarnation.to_string()),
            incarnation,
            names: BTreeSet::new(),
            findings: Vec::new(),
            kept_at: None,
        };
        for name in file_names(&records.path) {
            let content = std::fs::read(records.path.join(&name)).unwrap_or_default();
            if records.load(&name, &content) {
                records.names.insert(name);
            }
        }
        records
    }

    /// The Unix time up to which nothing may be pruned. A host that does not know its incarnation honours the findings
    /// of all.
    pub(crate) fn protected_until(dir: &Path, own: impl FnOnce() -> Option<u64>) -> Option<u64> {
        let mut incarnations: Vec<u64> = file_names(&dir.join(DIRECTORY))
            .iter()
            .filter_map(|name| u64::from_str_radix(name, 16).ok())
            .collect();
        if !incarnations.is_empty()
            && let Some(own) = own()
        {
            incarnations = vec![own];
        }
        let last_discovery = |incarnation| Records::read(dir, incarnation).open().map(|ahead| ahead.found_at).max();
        incarnations.into_iter().filter_map(last_discovery).max()
    }

    /// The undecided finding that reaches furthest.
    pub(crate) fn undecided(&self) -> Option<&Ahead> {
        self.open().max_by_key(|ahead| ahead.reach())
    }

    /// The Unix time at which the operator has last kept the serving data.
    pub(crate) fn kept_at(&self) -> Option<u64> {
        self.kept_at
    }

    /// Whether the operator has decided about data from the Unix time `time`.
    pub(crate) fn is_decided(&self, time: u64) -> bool {
        Some(time) <= self.kept_at
    }

    pub(crate) fn add(&mut self, ahead: Ahead) -> Result<(), BackupError> {
        let name = file_name(&ahead);
        if self.names.contains(&name) {
            return Ok(());
        }
        let content = serde_json::to_vec(&ahead).expect("strings and numbers serialize");
        self.findings.push(ahead);
        self.write(name, &content)
    }

    /// Gives up all that is ahead now, also if the rollback has set the clock back.
    pub(crate) fn keep(&mut self, now: u64) -> Result<(), BackupError> {
        self.add_decision(self.findings.iter().map(|ahead| ahead.time).fold(now, u64::max))
    }

    pub(super) fn add_decision(&mut self, time: u64) -> Result<(), BackupError> {
        if self.is_decided(time) {
            return Ok(());
        }
        self.kept_at = Some(time);
        // An empty file usually fits on a full disk.
        self.write(format!("{DECISION_PREFIX}{time}"), b"")
    }

    /// Exchanges the records with the bucket, if there is one. That takes one request unless something is new.
    pub(crate) fn share(&mut self, settings: &Backup) -> Result<(), BackupError> {
        let Some(remote) = &settings.remote else {
            return Ok(());
        };
        let (store, prefix) = (open_store(remote)?, self.prefix_in(remote));
        let in_bucket = self.download(&store, &prefix)?;
        for name in self.names.difference(&in_bucket) {
            let path = self.path.join(name);
            let content = std::fs::read(&path).map_err(file_error("read", path.display()))?;
            store.put(&format!("{prefix}{name}"), content.into())?;
        }
        Ok(())
    }

    /// Like [`Records::share`], but uploads nothing, so it also works with a full bucket.
    pub(crate) fn fetch(&mut self, settings: &Backup) -> Result<(), BackupError> {
        if let Some(remote) = &settings.remote {
            self.download(&open_store(remote)?, &self.prefix_in(remote))?;
        }
        Ok(())
    }

    fn prefix_in(&self, remote: &Remote) -> String {
        format!("{}{DIRECTORY}/{}/", remote.prefix, self.incarnation)
    }

    /// Returns the names in the bucket.
    fn download(&mut self, store: &Store, prefix: &str) -> Result<BTreeSet<String>, BackupError> {
        let in_bucket: BTreeSet<String> = store
            .list(prefix)?
            .iter()
            .filter_map(|object| Some(object.key.strip_prefix(prefix)?.to_owned()))
            .collect();

        for name in &in_bucket - &self.names {
            let content = if name.starts_with(DECISION_PREFIX) {
                Vec::new()
            } else {
                store.read_small(&format!("{prefix}{name}"))?
            };
            if self.load(&name, &content) {
                self.write(name, &content)?;
            }
        }
        Ok(in_bucket)
    }

    fn open(&self) -> impl Iterator<Item = &Ahead> {
        self.findings.iter().filter(|ahead| !self.is_decided(ahead.time))
    }

    /// Returns whether the file is a record. Its name is then safe to use in a path.
    fn load(&mut self, name: &str, content: &[u8]) -> bool {
        if let Some(Ok(time)) = name.strip_prefix(DECISION_PREFIX).map(str::parse) {
            self.kept_at = self.kept_at.max(Some(time));
            return true;
        }
        match serde_json::from_slice(content) {
            Ok(ahead) if file_name(&ahead) == name => {
                self.findings.push(ahead);
                true
            }
            _ => false,
        }
    }

    fn write(&mut self, name: String, content: &[u8]) -> Result<(), BackupError> {
        if !self.path.exists() {
            std::fs::create_dir_all(&self.path).map_err(file_error("create", self.path.display()))?;
            // Both root and the service's user add records.
            let all = parent_dir(&self.path);
            chown_like(all, parent_dir(all))?;
            sync_parent(&self.path)?;
            sync_parent(all)?;
        }
        let file = self.path.join(&name);
        replace_file(&file, content, Ownership::from_parent_dir(&file, 0o600)?)?;
        self.names.insert(name);
        Ok(())
    }
}

/// Hosts that find the same data choose the same name.
fn file_name(ahead: &Ahead) -> String {
    let kind = match ahead.stored {
        Stored::Backup { .. } => "backup",
        Stored::Archive { .. } => "archive",
    };
    format!("{kind}-{}-{}.json", ahead.time, ahead.index)
}

fn file_names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}
