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
//!
//! A finding that cannot be read stays a finding. Its name has its time, so a decision ends it like any other.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::{Ahead, Stored};
use crate::backup::retention::Protection;
use crate::backup::stored::store::Store;
use crate::backup::stored::{BackupError, open_store};
use crate::clock;
use crate::config::{Backup, IncarnationId, Remote, StoragePrefix};
use crate::host::records::state_file;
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
    /// The names of the findings that cannot be read, each with the cause.
    damaged: BTreeMap<String, String>,
    /// Why `path` cannot be listed.
    listing_error: Option<String>,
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
            damaged: BTreeMap::new(),
            listing_error: None,
        };
        match file_names(dir, &records.path) {
            Err(why) => records.listing_error = Some(why.to_string()),
            Ok(names) => {
                for name in names {
                    let content = state_file::read_bytes(&records.path.join(&name));
                    let is_valid = records.load(&name, content.iter().flatten().next().map_or(&[], Vec::as_slice));
                    if is_valid {
                        records.names.insert(name);
                    } else if let Err(error) = content {
                        records.note_damage(name, error.to_string());
                    }
                }
            }
        }
        records
    }

    /// What may not be pruned. A host that does not know its incarnation honours the findings of all.
    pub(crate) fn protection(dir: &Path, own: impl FnOnce() -> Option<u64>) -> Protection {
        let mut incarnations: Vec<u64> = match file_names(dir, &dir.join(DIRECTORY)) {
            Ok(names) => Vec::from_iter(names.iter().flat_map(|name| u64::from_str_radix(name, 16))),
            Err(error) => return Protection::Unknown(error.to_string()),
        };
        if !incarnations.is_empty()
            && let Some(own) = own()
        {
            incarnations = vec![own];
        }

        let all = Vec::from_iter(incarnations.into_iter().map(|id| Records::read(dir, id)));
        if let Some((_, why)) = all.iter().find_map(Records::damage) {
            return Protection::Unknown(why.to_owned());
        }
        let last_discovery = all.iter().flat_map(Records::open).map(|ahead| ahead.found_at).max();
        last_discovery.map_or(Protection::None, Protection::Until)
    }

    /// What the operator of the incarnation `serving` has to decide about, also if its record cannot be read.
    pub(crate) fn finding(&self, serving: StoragePrefix) -> Option<Ahead> {
        let unreadable = || self.damage().map(|(time, why)| Ahead::of_damage(why, time, serving));
        self.undecided().cloned().or_else(unreadable)
    }

    /// Whether there is a [`Records::finding`].
    pub(crate) fn needs_decision(&self) -> bool {
        self.undecided().is_some() || self.damage().is_some()
    }

    /// The time of an undecided finding that cannot be read, and the cause.
    fn damage(&self) -> Option<(u64, &str)> {
        if let Some(why) = &self.listing_error {
            return Some((clock::unix_seconds(), why));
        }
        self.damaged
            .iter()
            .filter_map(|(name, why)| Some((finding_time(name)?, why.as_str())))
            .find(|(time, _)| !self.is_decided(*time))
    }

    /// Other files, such as temporary ones, are no records.
    fn note_damage(&mut self, name: String, why: String) {
        if finding_time(&name).is_some() {
            self.damaged.insert(name, why);
        }
    }

    /// Of the undecided findings that can be read, the one that reaches furthest.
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
        self.damaged.remove(&name);
        self.write(name, &content)
    }

    /// Gives up all that is ahead now, also if the rollback has set the clock back.
    pub(crate) fn keep(&mut self, now: u64) -> Result<(), BackupError> {
        let damaged = self.damaged.keys().filter_map(|name| finding_time(name));
        let times = self.findings.iter().map(|ahead| ahead.time).chain(damaged);
        self.add_decision(times.fold(now, u64::max))
    }

    pub(crate) fn add_decision(&mut self, time: u64) -> Result<(), BackupError> {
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

        // The decisions come first, because they may settle a finding that cannot be read.
        let (decisions, findings): (Vec<_>, Vec<_>) = (&in_bucket - &self.names)
            .into_iter()
            .partition(|name| name.starts_with(DECISION_PREFIX));
        for name in decisions {
            if self.load(&name, b"") {
                self.write(name, b"")?;
            }
        }
        for name in findings {
            let content = store
                .read_small(&format!("{prefix}{name}"))
                .inspect_err(|error| self.note_damage(name.clone(), error.to_string()))?;
            if self.load(&name, &content) {
                self.write(name, &content)?;
            } else if finding_time(&name).is_some_and(|time| !self.is_decided(time)) {
                // Pruning reads only the directory, so that gets the damaged record too.
                self.write(name.clone(), &content)?;
                self.names.remove(&name);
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
                self.damaged.remove(name);
                true
            }
            _ => {
                self.note_damage(
                    name.to_owned(),
                    format!("{} is damaged", self.path.join(name).display()),
                );
                false
            }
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
        Stored::Unreadable { .. } => "unreadable",
    };
    format!("{kind}-{}-{}.json", ahead.time, ahead.index)
}

/// The time in a [`file_name`]. A name that has one is safe to use in a path.
fn finding_time(name: &str) -> Option<u64> {
    let mut parts = name.strip_suffix(".json")?.rsplitn(3, '-');
    let (index, time, kind) = (parts.next()?, parts.next()?, parts.next()?);
    let is_plain = |character: char| character.is_ascii_lowercase() || character == '-';
    if !kind.chars().all(is_plain) || index.parse::<u64>().is_err() {
        return None;
    }
    time.parse().ok()
}

/// The names in `dir`, which is below `backup_dir`. If that fails as a whole, nothing suggests a rollback. Its own
/// listing then reports the error, and nothing can be pruned.
fn file_names(backup_dir: &Path, dir: &Path) -> Result<Vec<String>, BackupError> {
    match state_file::list(dir) {
        Err(_) if state_file::list(backup_dir).is_err() => Ok(Vec::new()),
        names => Ok(names?.unwrap_or_default()),
    }
}
