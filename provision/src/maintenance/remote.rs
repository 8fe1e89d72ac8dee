//! Backups in a bucket: `PREFIX/CLUSTER-INCARNATION/NAME/{snapshot.db, provision.toml, meta.json, SHA256SUMS}`; an encrypted
//! snapshot is compressed first and named `snapshot.db.gz.age`.
//!
//! `SHA256SUMS` is written last, after everything else was read back and its hashes matched, and removed first: a
//! backup without it does not count. The hosts of a cluster share one folder. A backup that another host is still
//! writing has no `SHA256SUMS` yet, and is too recent to be pruned.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;

use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde::Serialize;
use sha2::{Digest, Sha256};

use super::MaintenanceError;
use super::backup::{
    CONFIG, DAMAGED, META, Meta, SNAPSHOT, SUMS, Stored, hash_file, look_inside, new_file,
    sums_text,
};
use super::backup_name::BackupName;
use super::retention::to_prune;
use crate::clock::{self, Deadline};
use crate::encryption::{self, EncryptionError};
use crate::host::{ServerTool, file_error, read_secret};
use crate::progress::Bar;
use crate::spec::{KeySource, Remote, Retention};
use crate::state::Sha256Hex;
use crate::store::{Object, Store, StoreError};

/// Size of a read.
const READ_BYTES: usize = 1 << 20;
/// Suffix of a compressed and encrypted snapshot. Earlier versions did not compress it.
const SEALED: &str = ".gz.age";

/// The backups in a bucket.
#[derive(Debug)]
pub(crate) struct RemoteBackups<'a> {
    store: Store,
    remote: &'a Remote,
    /// Shows the progress of transfers.
    bar: Bar,
}

/// A backup in a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct RemoteInfo {
    pub(crate) cluster: String,
    /// Its storage key: the cluster ID, and the incarnation if the member had one.
    pub(crate) directory: String,
    pub(crate) name: String,
    /// RFC 3339, UTC.
    pub(crate) time: String,
    /// Size of the snapshot as stored.
    pub(crate) size: u64,
    /// It was read back after the upload, and still has the same size.
    pub(crate) verified: bool,
    pub(crate) meta: Option<Meta>,
}

/// Opens the store of a remote.
///
/// # Errors
/// When the credentials cannot be read.
pub(super) fn open_store(remote: &Remote) -> Result<Store, MaintenanceError> {
    let keys = match &remote.credentials {
        KeySource::Instance => None,
        KeySource::Secret(source) => Some(read_secret(source)?),
    };
    Ok(Store::open(remote, keys.as_deref())?)
}

impl<'a> RemoteBackups<'a> {
    /// Reads the credentials. Sends nothing yet.
    ///
    /// # Errors
    /// When the credentials cannot be read.
    pub(crate) fn open(
        remote: &'a Remote,
        bar: Bar,
    ) -> Result<RemoteBackups<'a>, MaintenanceError> {
        Ok(RemoteBackups {
            store: open_store(remote)?,
            remote,
            bar,
        })
    }

    /// The URL to show to the operator.
    pub(crate) fn shown(&self) -> String {
        format!("{}/{}", self.store.shown(), self.remote.prefix)
    }

    fn key(&self, cluster: &str, name: &str, file: &str) -> String {
        format!("{}{cluster}/{name}/{file}", self.remote.prefix)
    }

    /// Uploads a backup from the folder `local`, and reads it back.
    ///
    /// # Errors
    /// When the stored copy differs or the upload fails. An incomplete copy does not count as a backup.
    pub(crate) fn send(
        &self,
        local: &Path,
        meta: &Meta,
        deadline: Deadline,
    ) -> Result<Stored, MaintenanceError> {
        let key = |file: &str| self.key(&meta.filed_under(), &meta.name, file);
        if !self.store.list(&key(""))?.is_empty() {
            return Err(MaintenanceError::Refused(format!(
                "{} already has objects at {}, from another host of this cluster; run the command again",
                self.store.shown(),
                key("")
            )));
        }
        // 1. The snapshot.
        let encrypted = !self.remote.encrypt_to.is_empty();
        let file = match encrypted {
            true => format!("{SNAPSHOT}{SEALED}"),
            false => SNAPSHOT.to_owned(),
        };
        let snapshot = key(&file);
        let (size, sha256) = self.send_snapshot(&local.join(SNAPSHOT), &snapshot, deadline)?;
        let stored = Stored {
            file,
            size,
            sha256,
            encrypted,
        };
        // 2. The metadata and the configuration.
        let config = std::fs::read(local.join(CONFIG))
            .map_err(file_error("read", local.join(CONFIG).display()))?;
        let meta = Meta {
            stored: Some(stored.clone()),
            ..meta.clone()
        };
        let mut text = serde_json::to_vec_pretty(&meta).expect("strings and numbers serialize");
        text.push(b'\n');
        let sums = sums_text(&[
            (&stored.file, &stored.sha256),
            (META, &Sha256Hex::of(&text)),
            (CONFIG, &Sha256Hex::of(&config)),
        ]);
        for (file, content) in [(CONFIG, config), (META, text)] {
            self.store.put(&key(file), Bytes::from(content.clone()))?;
            if self.store.read_small(&key(file))? != content {
                return Err(self.differs(&key(file)));
            }
        }
        // 3. Compare the stored copy.
        self.read_back(&snapshot, &stored, deadline)?;
        // 4. From here on the backup counts.
        self.store.put(&key(SUMS), Bytes::from(sums))?;
        self.bar.clear();
        Ok(stored)
    }

    fn send_snapshot(
        &self,
        path: &Path,
        key: &str,
        deadline: Deadline,
    ) -> Result<(u64, Sha256Hex), MaintenanceError> {
        let file = File::open(path).map_err(file_error("read", path.display()))?;
        let whole = file.metadata().map_or(0, |metadata| metadata.len());
        let told = |done| self.bar.bytes("sending", done, whole);
        let mut upload = self.store.upload(key);
        let copied = match &self.remote.encrypt_to[..] {
            [] => copy(file, &mut upload, deadline, told),
            // Compress first: encrypted data does not compress.
            recipients => encryption::encrypt(recipients, &mut upload).and_then(|writer| {
                let mut writer = GzEncoder::new(writer, Compression::fast());
                copy(file, &mut writer, deadline, told)?;
                writer.finish()?.finish()?;
                Ok(())
            }),
        };
        if let Err(error) = copied {
            return Err(match upload.into_failure() {
                Some(failure) => failure.into(),
                None if error.kind() == std::io::ErrorKind::TimedOut => too_slow("the upload"),
                None => file_error("read", path.display())(error).into(),
            });
        }
        let sent = upload.finish()?;
        Ok((sent.size, sent.sha256))
    }

    fn read_back(
        &self,
        key: &str,
        stored: &Stored,
        deadline: Deadline,
    ) -> Result<(), MaintenanceError> {
        if self.store.size(key)? != Some(stored.size) {
            return Err(self.differs(key));
        }
        let mut hasher = Sha256::new();
        let mut done = 0;
        let read = self.store.read(key, |piece| {
            hasher.update(piece);
            done += piece.len() as u64;
            self.bar.bytes("reading the upload back", done, stored.size);
            in_time(deadline)
        });
        read.map_err(|error| slow("reading the upload back", error))?;
        match Sha256Hex::from_digest(&hasher.finalize()) == stored.sha256 {
            true => Ok(()),
            false => Err(self.differs(key)),
        }
    }

    fn differs(&self, key: &str) -> MaintenanceError {
        MaintenanceError::Damaged {
            backup: format!("{}/{key}", self.store.shown()),
            damage: "the stored copy differs from what was uploaded".to_owned(),
        }
    }

    /// The storage keys of all clusters with backups in the bucket.
    pub(crate) fn clusters(&self) -> Result<Vec<String>, MaintenanceError> {
        Ok(self.store.numbered_folders(&self.remote.prefix)?)
    }

    /// The backups of one cluster or of all, the newest last.
    pub(crate) fn list(&self, cluster: Option<&str>) -> Result<Vec<RemoteInfo>, MaintenanceError> {
        let prefix = &self.remote.prefix;
        let clusters = match cluster {
            Some(cluster) => vec![cluster.to_owned()],
            None => self.clusters()?,
        };
        let mut objects = Vec::new();
        for cluster in clusters {
            objects.extend(self.store.list(&format!("{prefix}{cluster}/"))?);
        }
        let mut groups: Vec<_> = grouped(&objects, &self.remote.prefix).into_iter().collect();
        let now = clock::unix_seconds();
        groups.sort_by_key(|((name, _), _)| name.age(now));
        let mut backups = Vec::new();
        for ((name, cluster), files) in groups {
            backups.push(self.info(name, cluster, &files)?);
        }
        Ok(backups)
    }

    fn info(
        &self,
        name: BackupName,
        cluster: String,
        files: &BTreeMap<String, u64>,
    ) -> Result<RemoteInfo, MaintenanceError> {
        let meta = match files.contains_key(META) {
            true => {
                let content =
                    self.store
                        .read_small(&self.key(&cluster, &name.to_string(), META))?;
                serde_json::from_slice::<Meta>(&content).ok()
            }
            false => None,
        };
        let stored = meta.as_ref().and_then(|meta| meta.stored.as_ref());
        let size = stored.and_then(|stored| files.get(&stored.file).copied());
        let verified = stored.is_some_and(|stored| size == Some(stored.size))
            && files.contains_key(SUMS)
            && !files.contains_key(DAMAGED);
        Ok(RemoteInfo {
            cluster: cluster.split('-').next().unwrap_or_default().to_owned(),
            directory: cluster,
            name: name.to_string(),
            time: moment::shown(name.unix_seconds),
            size: size.unwrap_or(0),
            verified,
            meta,
        })
    }

    /// Downloads and decrypts a snapshot to the new file `to`, and compares its hashes.
    ///
    /// # Errors
    /// When the stored copy is damaged, or this host cannot decrypt it.
    pub(crate) fn fetch(
        &self,
        backup: &RemoteInfo,
        to: &Path,
        deadline: Deadline,
    ) -> Result<Meta, MaintenanceError> {
        let damaged = |damage: String| MaintenanceError::Damaged {
            backup: format!("{}{}/{}", self.shown(), backup.directory, backup.name),
            damage,
        };
        let known = backup.meta.as_ref();
        let Some((meta, stored)) = known.and_then(|meta| Some((meta, meta.stored.as_ref()?)))
        else {
            return Err(damaged(format!("{META} is missing or damaged")));
        };
        let identity = match (stored.encrypted, &self.remote.identity) {
            (false, _) => None,
            (true, Some(identity)) => Some(read_secret(identity)?),
            (true, None) => return Err(EncryptionError::IdentityMissing.into()),
        };
        let key = |file: &str| self.key(&backup.directory, &backup.name, file);
        let sums = String::from_utf8_lossy(&self.store.read_small(&key(SUMS))?).into_owned();
        let line = format!("{}  {}", stored.sha256.as_str(), stored.file);
        if !sums.lines().any(|other| other == line) {
            return Err(damaged(format!("{SUMS} and {META} do not match")));
        }
        let sealed = match identity {
            Some(_) => to.with_extension("sealed"),
            None => to.to_owned(),
        };
        let found = self.download(&key(&stored.file), stored.size, &sealed, deadline)?;
        self.bar.say("verifying the snapshot");
        if found != stored.sha256 {
            return Err(damaged(format!(
                "the SHA-256 of {} is {}, but {SUMS} has another",
                stored.file,
                found.as_str()
            )));
        }
        if let Some(identity) = identity {
            let is_compressed = stored.file.ends_with(SEALED);
            decrypt(&sealed, to, &identity, is_compressed, deadline)?;
            std::fs::remove_file(&sealed).map_err(file_error("remove", sealed.display()))?;
        }
        let plain = hash_file(to).map_err(file_error("read", to.display()))?;
        match plain == meta.sha256 {
            true => {
                self.bar.clear();
                Ok(meta.clone())
            }
            false => Err(damaged(
                "the decrypted snapshot has another SHA-256".to_owned(),
            )),
        }
    }

    fn download(
        &self,
        key: &str,
        size: u64,
        to: &Path,
        deadline: Deadline,
    ) -> Result<Sha256Hex, MaintenanceError> {
        let mut file = new_file(to)?;
        let mut hasher = Sha256::new();
        let mut done = 0;
        let read = self.store.read(key, |piece| {
            done += piece.len() as u64;
            if done > size {
                return Err(std::io::Error::other(format!(
                    "the store sends more than the {size} bytes that were uploaded"
                )));
            }
            hasher.update(piece);
            file.write_all(piece)?;
            self.bar.bytes("fetching", done, size);
            in_time(deadline)
        });
        read.map_err(|error| match error {
            StoreError::Sink(error) if error.kind() != std::io::ErrorKind::TimedOut => {
                file_error("write", to.display())(error).into()
            }
            error => slow("the download", error),
        })?;
        Ok(Sha256Hex::from_digest(&hasher.finalize()))
    }

    /// Downloads a backup to the new file `to`, and opens it as a restore would. A damaged one is marked and no
    /// longer counts.
    ///
    /// # Errors
    /// When it is damaged, or could not be examined.
    pub(crate) fn verify(
        &self,
        backup: &RemoteInfo,
        to: &Path,
        tool: &ServerTool,
        deadline: Deadline,
    ) -> Result<Meta, MaintenanceError> {
        let looked = self.fetch(backup, to, deadline).and_then(|meta| {
            look_inside(to, meta, tool, deadline)?.map_err(|damage| MaintenanceError::Damaged {
                backup: format!("{}{}/{}", self.shown(), backup.directory, backup.name),
                damage,
            })
        });
        self.bar.clear();
        if let Err(MaintenanceError::Damaged { damage, .. }) = &looked {
            let key = self.key(&backup.directory, &backup.name, DAMAGED);
            self.store.put(&key, Bytes::from(format!("{damage}\n")))?;
        }
        looked
    }

    /// Removes the backups of `cluster` that `retention` does not keep, oldest first; never the last verified one, nor
    /// those in `needed`, which the log archive depends on. With `dry_run`, removes nothing and only returns the names.
    pub(crate) fn prune(
        &self,
        cluster: &str,
        retention: Retention,
        needed: &BTreeSet<String>,
        only_named: bool,
    ) -> Result<Vec<String>, MaintenanceError> {
        let backups: BTreeMap<BackupName, bool> = self
            .list(Some(cluster))?
            .iter()
            .filter_map(|backup| Some((BackupName::parse(&backup.name)?, backup.verified)))
            .collect();
        let mut removed = Vec::new();
        for name in to_prune(&backups, retention, clock::unix_seconds()) {
            if needed.contains(&name.to_string()) {
                continue;
            }
            if !only_named {
                self.remove(cluster, &name.to_string())?;
            }
            removed.push(name.to_string());
        }
        Ok(removed)
    }

    fn remove(&self, cluster: &str, name: &str) -> Result<(), MaintenanceError> {
        self.store.remove(&self.key(cluster, name, SUMS))?;
        for object in self.store.list(&self.key(cluster, name, ""))? {
            self.store.remove(&object.key)?;
        }
        Ok(())
    }
}

/// Groups the objects by backup, with the size of each file. Objects with other names are ignored.
fn grouped(
    objects: &[Object],
    prefix: &str,
) -> BTreeMap<(BackupName, String), BTreeMap<String, u64>> {
    let mut backups: BTreeMap<_, BTreeMap<String, u64>> = BTreeMap::new();
    for object in objects {
        let parts: Option<Vec<&str>> = object
            .key
            .strip_prefix(prefix)
            .map(|rest| rest.split('/').collect());
        if let Some([cluster, name, file]) = parts.as_deref()
            && let Some(name) = BackupName::parse(name)
        {
            let files = backups.entry((name, (*cluster).to_owned())).or_default();
            files.insert((*file).to_owned(), object.size);
        }
    }
    backups
}

/// Copies in chunks; fails with `TimedOut` at the deadline. `on_progress` is called with the number of bytes copied so
/// far.
fn copy(
    mut from: impl Read,
    mut to: impl Write,
    deadline: Deadline,
    told: impl Fn(u64),
) -> std::io::Result<()> {
    let mut piece = vec![0; READ_BYTES];
    let mut done = 0;
    loop {
        match from.read(&mut piece)? {
            0 => return to.flush(),
            read => {
                to.write_all(&piece[..read])?;
                done += read as u64;
                told(done);
            }
        }
        in_time(deadline)?;
    }
}

fn in_time(deadline: Deadline) -> std::io::Result<()> {
    match deadline.remaining().is_zero() {
        true => Err(std::io::ErrorKind::TimedOut.into()),
        false => Ok(()),
    }
}

fn too_slow(what: &str) -> MaintenanceError {
    MaintenanceError::TooSlow {
        what: what.to_owned(),
        key: "backup.timeout",
    }
}

fn slow(what: &str, error: StoreError) -> MaintenanceError {
    match error {
        StoreError::Sink(error) if error.kind() == std::io::ErrorKind::TimedOut => too_slow(what),
        other => other.into(),
    }
}

fn decrypt(
    sealed: &Path,
    to: &Path,
    identity: &str,
    is_compressed: bool,
    deadline: Deadline,
) -> Result<(), MaintenanceError> {
    let input = File::open(sealed).map_err(file_error("read", sealed.display()))?;
    let reader = encryption::decrypt(std::io::BufReader::new(input), identity)?;
    let mut output = new_file(to)?;
    let copied = match is_compressed {
        true => copy(GzDecoder::new(reader), &mut output, deadline, |_| {}),
        false => copy(reader, &mut output, deadline, |_| {}),
    };
    match copied {
        Err(error) if error.kind() == std::io::ErrorKind::TimedOut => Err(too_slow("decrypting")),
        other => Ok(other.map_err(file_error("decrypt to", to.display()))?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_grouped_by_backup_and_strangers_left_alone() {
        let object = |key: &str| Object {
            key: key.to_owned(),
            size: 1,
        };
        let objects = [
            object("p/c1/holdfast-20260131T020000Z-r1/meta.json"),
            object("p/c1/holdfast-20260131T020000Z-r1/snapshot.db"),
            object("p/c2/holdfast-20260131T020000Z-r1/snapshot.db"),
            object("p/c1/holdfast-20260131T020000Z-r1/deeper/snapshot.db"),
            object("p/c1/notes/snapshot.db"),
            object("p2/c1/holdfast-20260131T020000Z-r1/snapshot.db"),
        ];
        let groups = grouped(&objects, "p/");
        let counts: Vec<(&str, usize)> = groups
            .iter()
            .map(|((_, cluster), files)| (&**cluster, files.len()))
            .collect();
        assert_eq!(counts, [("c1", 2), ("c2", 1)]);
    }
}
