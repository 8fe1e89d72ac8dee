//! Backups in a bucket: `PREFIX/CLUSTER-INCARNATION/NAME/{snapshot.db, provision.toml, meta.json, SHA256SUMS}`; an
//! encrypted snapshot is compressed first and named `snapshot.db.gz.age`, and its configuration `provision.toml.age`. Only
//! an encrypted backup has the CA, in `ca-copy.json.age`.
//!
//! A backup counts only if it has a `SHA256SUMS`. An upload writes that file last, after all other files were read back
//! and their hashes matched; a removal deletes that file first. The hosts of a cluster share one directory. A backup
//! that another host is still writing has no `SHA256SUMS` yet, and is too recent to be pruned.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::error::BackupError;
use super::name::BackupName;
use super::snapshot::{
    CONFIG, DAMAGED, META, SNAPSHOT, SUMS, VerifiedBackup, hash_file, new_file, sums_text, verify_snapshot,
};
use super::store::{Object, Store, StoreError};
use super::{BackupMeta, StoredSnapshot};
use crate::client::{for_each_concurrently, map_concurrently};
use crate::clock::{self, Deadline};
use crate::command::Failure;
use crate::config::{ClusterId, KeySource, Remote, StoragePrefix};
use crate::host::records::state::Sha256Hex;
use crate::host::{ServerTool, file_error, read_secret, remove_if_present};
use crate::pki::encryption::{self, EncryptionError};
use crate::progress::ProgressLine;

/// Size of the read buffer.
const READ_BYTES: usize = 1 << 20;
/// The suffix of a compressed and encrypted snapshot. Earlier versions did not compress encrypted snapshots.
const ENCRYPTED_SUFFIX: &str = ".gz.age";
const ENCRYPTED_CONFIG: &str = "provision.toml.age";
const ENCRYPTED_CA: &str = "ca-copy.json.age";
/// The extension of a download that has not been decrypted yet.
const ENCRYPTED_EXTENSION: &str = "sealed";

/// The backups in a bucket.
#[derive(Debug)]
pub(crate) struct RemoteBackups<'a> {
    store: Store,
    remote: &'a Remote,
    /// Shows the progress of transfers.
    bar: ProgressLine,
    /// Without it, each listing is new.
    pub(crate) listed: Option<ListedBackups>,
}

/// The backups of each cluster that has been listed.
pub(crate) type ListedBackups = Arc<Mutex<BTreeMap<StoragePrefix, Vec<RemoteBackupInfo>>>>;

/// A backup as a listing shows it.
struct BackupFiles {
    name: BackupName,
    cluster: StoragePrefix,
    /// The common prefix of its keys.
    dir: String,
    /// The size of each file.
    files: BTreeMap<String, u64>,
}

/// A backup in a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct RemoteBackupInfo {
    #[schemars(with = "String")]
    pub(crate) cluster: ClusterId,
    /// The backup's storage prefix: the cluster ID, followed by the incarnation if the member had one.
    pub(crate) directory: StoragePrefix,
    pub(crate) name: String,
    /// The time of the backup, in RFC 3339 format and UTC.
    pub(crate) time: String,
    /// Size of the snapshot as stored.
    pub(crate) size: u64,
    /// Whether the backup was read back after the upload, and still has the same size.
    pub(crate) verified: bool,
    /// Whether the upload has ended.
    #[serde(skip)]
    pub(crate) is_complete: bool,
    pub(crate) meta: Option<BackupMeta>,
    /// Why `meta.json` cannot be read or parsed. Such a backup is not verified, but it may be intact.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) unreadable: Option<String>,
}

impl RemoteBackupInfo {
    /// Whether the backup is verified, or might be if it could be read.
    pub(crate) fn may_be_valid(&self) -> bool {
        self.verified || (self.is_complete && self.unreadable.is_some())
    }

    /// Why a complete backup cannot be read.
    pub(crate) fn read_error(&self) -> Option<String> {
        let why = self.unreadable.as_ref().filter(|_| self.is_complete)?;
        Some(format!("{} cannot be read: {why}", self.name))
    }
}

/// Opens the store of a remote.
///
/// # Errors
/// When the credentials cannot be read.
pub(crate) fn open_store(remote: &Remote) -> Result<Store, BackupError> {
    let keys = match &remote.credentials {
        KeySource::Instance => None,
        KeySource::Secret(source) => Some(read_secret(source)?),
    };
    Ok(Store::open(remote, keys.as_deref())?)
}

impl<'a> RemoteBackups<'a> {
    /// Reads the credentials of the remote. No request is sent yet.
    ///
    /// # Errors
    /// When the credentials cannot be read.
    pub(crate) fn open(remote: &'a Remote, bar: ProgressLine) -> Result<RemoteBackups<'a>, BackupError> {
        Ok(RemoteBackups {
            store: open_store(remote)?,
            remote,
            bar,
            listed: None,
        })
    }

    /// The URL to show to the operator.
    pub(crate) fn display_url(&self) -> String {
        format!("{}/{}", self.store.display_url(), self.remote.prefix)
    }

    /// A warning, if the requests so far have shown that removing backups frees no space.
    pub(crate) fn versioning_warning(&self) -> Option<&'static str> {
        self.store.keeps_versions().then_some(
            "the bucket has versioning or Object Lock, so it keeps removed backups until a lifecycle rule expires them; \
             see \"Versioned and locked buckets\" in the guide on backups",
        )
    }

    fn key(&self, cluster: StoragePrefix, name: &str, file: &str) -> String {
        format!("{}{cluster}/{name}/{file}", self.remote.prefix)
    }

    /// Uploads a backup from the directory `local`, with the ciphertext of the `ca`, and reads it back.
    ///
    /// # Errors
    /// When the stored copy differs or the upload fails. An incomplete copy does not count as a backup.
    pub(crate) fn upload(
        &self,
        local: &Path,
        meta: &BackupMeta,
        ca: Option<Vec<u8>>,
        deadline: Deadline,
    ) -> Result<StoredSnapshot, BackupError> {
        let key = |file: &str| self.key(meta.storage_prefix(), &meta.name, file);
        if !self.store.list(&key(""))?.is_empty() {
            return Err(BackupError::NameTaken {
                store: self.store.display_url().to_owned(),
                key: key(""),
            });
        }
        // 1. Upload the snapshot.
        let encrypted = !self.remote.encrypt_to.is_empty();
        let file = if encrypted {
            format!("{SNAPSHOT}{ENCRYPTED_SUFFIX}")
        } else {
            SNAPSHOT.to_owned()
        };
        let snapshot = key(&file);
        let (size, sha256) = self.upload_snapshot(&local.join(SNAPSHOT), &snapshot, deadline)?;
        let stored = StoredSnapshot {
            file,
            size,
            sha256,
            encrypted,
            has_ca: ca.is_some(),
        };
        // 2. Upload the metadata, the configuration and the CA.
        let (config_file, config) = self.stored_config(&local.join(CONFIG))?;
        let meta = BackupMeta {
            stored: Some(stored.clone()),
            // With the hash of the clear text, a password in the configuration could be guessed.
            config_sha256: Sha256Hex::of(&config),
            ..meta.clone()
        };
        let mut text = serde_json::to_vec_pretty(&meta).expect("strings and numbers serialize");
        text.push(b'\n');
        let mut sums = sums_text(&[
            (&stored.file, &stored.sha256),
            (META, &Sha256Hex::of(&text)),
            (config_file, &meta.config_sha256),
        ]);
        sums.extend(ca.as_ref().map(|ca| sums_text(&[(ENCRYPTED_CA, &Sha256Hex::of(ca))])));
        let ca = ca.map(|ca| (ENCRYPTED_CA, ca));
        for (file, content) in ca.into_iter().chain([(config_file, config), (META, text)]) {
            self.store.put(&key(file), Bytes::from(content.clone()))?;
            if self.store.read_small(&key(file))? != content {
                return Err(self.mismatch_error(&key(file)));
            }
        }
        // 3. Read the stored copy back, and compare it with what was uploaded.
        self.read_back(&snapshot, &stored, deadline)?;
        // 4. Write `SHA256SUMS`, which marks the backup as complete.
        self.store.put(&key(SUMS), Bytes::from(sums))?;
        self.bar.clear();
        Ok(stored)
    }

    /// The ciphertext of the CA in `backup`.
    pub(crate) fn read_ca(&self, backup: &BackupMeta) -> Result<Vec<u8>, BackupError> {
        let key = self.key(backup.storage_prefix(), &backup.name, ENCRYPTED_CA);
        Ok(self.store.read_small(&key)?.to_vec())
    }

    /// The name and the content that the configuration at `path` has in the bucket.
    fn stored_config(&self, path: &Path) -> Result<(&'static str, Vec<u8>), BackupError> {
        let config = std::fs::read(path).map_err(file_error("read", path.display()))?;
        Ok(match &self.remote.encrypt_to[..] {
            [] => (CONFIG, config),
            recipients => (ENCRYPTED_CONFIG, encryption::encrypt_bytes(recipients, &config)?),
        })
    }

    fn upload_snapshot(&self, path: &Path, key: &str, deadline: Deadline) -> Result<(u64, Sha256Hex), BackupError> {
        let file = File::open(path).map_err(file_error("read", path.display()))?;
        let total = file.metadata().map_or(0, |metadata| metadata.len());
        let on_progress = |done| self.bar.bytes("sending", done, total);
        let mut upload = self.store.upload(key);
        let copied = match &self.remote.encrypt_to[..] {
            [] => copy(file, &mut upload, deadline, on_progress),
            // Compress first: encrypted data does not compress.
            recipients => encryption::encrypt(recipients, &mut upload).and_then(|writer| {
                let mut writer = GzEncoder::new(writer, Compression::fast());
                copy(file, &mut writer, deadline, on_progress)?;
                writer.finish()?.finish()?;
                Ok(())
            }),
        };
        if let Err(error) = copied {
            return Err(match upload.into_failure() {
                Some(failure) => failure.into(),
                None if error.kind() == ErrorKind::TimedOut => timeout_error("the upload"),
                None => file_error("read", path.display())(error).into(),
            });
        }
        let sent = upload.finish()?;
        Ok((sent.size, sent.sha256))
    }

    fn read_back(&self, key: &str, stored: &StoredSnapshot, deadline: Deadline) -> Result<(), BackupError> {
        if self.store.size(key)? != Some(stored.size) {
            return Err(self.mismatch_error(key));
        }
        let mut hasher = Sha256::new();
        let mut done = 0;
        let read = self.store.read(key, |chunk| {
            hasher.update(chunk);
            done += chunk.len() as u64;
            self.bar.bytes("reading the upload back", done, stored.size);
            check_deadline(deadline)
        });
        read.map_err(|error| map_store_error("reading the upload back", error))?;
        if Sha256Hex::from_digest(&hasher.finalize()) == stored.sha256 {
            Ok(())
        } else {
            Err(self.mismatch_error(key))
        }
    }

    fn mismatch_error(&self, key: &str) -> BackupError {
        BackupError::Damaged {
            backup: format!("{}/{key}", self.store.display_url()),
            damage: "the stored copy differs from what was uploaded".to_owned(),
        }
    }

    /// The storage prefixes of all clusters with backups in the bucket.
    pub(crate) fn clusters(&self) -> Result<Vec<StoragePrefix>, BackupError> {
        let dirs = self.store.hex_named_dirs(&self.remote.prefix)?;
        Ok(dirs.iter().flat_map(|name| name.parse()).collect())
    }

    /// The backups of one cluster or of all clusters, newest last. The list includes backups that cannot be read.
    ///
    /// # Errors
    /// When the bucket cannot be listed.
    pub(crate) fn list(&self, cluster: Option<StoragePrefix>) -> Result<Vec<RemoteBackupInfo>, BackupError> {
        let clusters = match cluster {
            Some(cluster) => vec![cluster],
            None => self.clusters()?,
        };

        // Another thread that needs the same listing waits for this one.
        let listed = self.listed.clone().unwrap_or_default();
        let mut listed = listed.lock().unwrap_or_else(PoisonError::into_inner);
        let mut unlisted = clusters.clone();
        unlisted.retain(|cluster| !listed.contains_key(cluster));
        let found = self.read_backups(&unlisted)?;
        listed.extend(unlisted.into_iter().map(|cluster| (cluster, Vec::new())));
        for backup in found {
            listed.entry(backup.directory).or_default().push(backup);
        }

        let mut backups = Vec::from_iter(clusters.iter().flat_map(|cluster| listed[cluster].iter().cloned()));
        let now = clock::unix_seconds();
        backups.sort_by_cached_key(|backup| {
            let name = BackupName::parse(&backup.name);
            (name.map(|name| name.sort_key(now)), backup.directory)
        });
        Ok(backups)
    }

    fn read_backups(&self, clusters: &[StoragePrefix]) -> Result<Vec<RemoteBackupInfo>, BackupError> {
        let (store, listed) = (&self.store, self.list_files(clusters)?);
        let mut backups = Vec::new();
        let receive = |backup| {
            backups.push(backup);
            self.bar
                .count("listing the backups", backups.len() as u64, listed.len() as u64);
        };
        let read = for_each_concurrently(&listed, |backup| backup.read_info(store), receive);
        self.bar.clear();
        read.map(|()| backups)
    }

    /// The backups of `clusters`, ordered by name.
    fn list_files(&self, clusters: &[StoragePrefix]) -> Result<Vec<BackupFiles>, BackupError> {
        let (store, prefix) = (&self.store, &self.remote.prefix);
        let objects = map_concurrently(clusters, |cluster| store.list(&format!("{prefix}{cluster}/")))?;
        let groups = group_by_backup(&objects.concat(), prefix).into_iter();
        let backups = groups.map(|((name, cluster), files)| BackupFiles {
            name,
            cluster,
            dir: self.key(cluster, &name.to_string(), ""),
            files,
        });
        Ok(backups.collect())
    }

    /// Whether `cluster` has a verified backup. Unlike [`RemoteBackups::list`], this usually reads only one object.
    pub(crate) fn has_verified(&self, cluster: StoragePrefix) -> Result<bool, BackupError> {
        for backup in self.list_files(&[cluster])?.iter().rev() {
            if backup.files.contains_key(SUMS) && backup.read_info(&self.store)?.verified {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Downloads and decrypts a snapshot to the new file `to`, and compares its hashes.
    ///
    /// # Errors
    /// When the stored copy is damaged, or this host cannot decrypt it.
    pub(crate) fn fetch(
        &self,
        backup: &RemoteBackupInfo,
        to: &Path,
        deadline: Deadline,
    ) -> Result<BackupMeta, BackupError> {
        if let Some(why) = &backup.unreadable {
            return Err(BackupError::Unreadable {
                backup: backup.name.clone(),
                why: why.clone(),
            });
        }
        match self.fetch_once(backup, to, deadline) {
            // The damage may have occurred on the way.
            Err(BackupError::Damaged { .. }) => {
                for path in [to, &to.with_extension(ENCRYPTED_EXTENSION)] {
                    remove_if_present(path)?;
                }
                self.fetch_once(backup, to, deadline)
            }
            result => result,
        }
    }

    fn fetch_once(&self, backup: &RemoteBackupInfo, to: &Path, deadline: Deadline) -> Result<BackupMeta, BackupError> {
        let damaged = |damage: String| BackupError::Damaged {
            backup: format!("{}{}/{}", self.display_url(), backup.directory, backup.name),
            damage,
        };
        let known = backup.meta.as_ref();
        let Some((meta, stored)) = known.and_then(|meta| Some((meta, meta.stored.as_ref()?))) else {
            return Err(damaged(format!("{META} is missing or damaged")));
        };
        let identity = match (stored.encrypted, &self.remote.identity) {
            (false, _) => None,
            (true, Some(identity)) => Some(read_secret(identity)?),
            (true, None) => return Err(EncryptionError::IdentityMissing.into()),
        };
        let key = |file: &str| self.key(backup.directory, &backup.name, file);
        let sums = String::from_utf8_lossy(&self.store.read_small(&key(SUMS))?).into_owned();
        let line = format!("{}  {}", stored.sha256.as_str(), stored.file);
        if !sums.lines().any(|other| other == line) {
            return Err(damaged(format!("{SUMS} and {META} do not match")));
        }
        let encrypted_path = match identity {
            Some(_) => to.with_extension(ENCRYPTED_EXTENSION),
            None => to.to_owned(),
        };
        let found = self.download(&key(&stored.file), stored.size, &encrypted_path, deadline)?;
        self.bar.message("verifying the snapshot");
        if found != stored.sha256 {
            return Err(damaged(format!(
                "the SHA-256 of {} is {}, but {SUMS} has another",
                stored.file,
                found.as_str()
            )));
        }
        let plain = if let Some(identity) = identity {
            let is_compressed = stored.file.ends_with(ENCRYPTED_SUFFIX);
            decrypt(&encrypted_path, to, &identity, is_compressed, deadline)?;
            std::fs::remove_file(&encrypted_path).map_err(file_error("remove", encrypted_path.display()))?;
            hash_file(to).map_err(file_error("read", to.display()))?
        } else {
            found
        };
        if plain == meta.sha256 {
            self.bar.clear();
            Ok(meta.clone())
        } else {
            Err(damaged(
                "the decrypted snapshot has a different SHA-256 than recorded".to_owned(),
            ))
        }
    }

    fn download(&self, key: &str, size: u64, to: &Path, deadline: Deadline) -> Result<Sha256Hex, BackupError> {
        let mut file = new_file(to)?;
        let mut hasher = Sha256::new();
        let mut done = 0;
        let read = self.store.read(key, |chunk| {
            done += chunk.len() as u64;
            if done > size {
                return Err(std::io::Error::other(format!(
                    "the store sends more than the {size} bytes that were uploaded"
                )));
            }
            hasher.update(chunk);
            file.write_all(chunk)?;
            self.bar.bytes("fetching", done, size);
            check_deadline(deadline)
        });
        read.map_err(|error| match error {
            StoreError::Sink(error) if error.kind() != ErrorKind::TimedOut => {
                file_error("write", to.display())(error).into()
            }
            error => map_store_error("the download", error),
        })?;
        Ok(Sha256Hex::from_digest(&hasher.finalize()))
    }

    /// Downloads a backup to the new file `to`, and opens it as a restore would. A damaged backup is marked and no
    /// longer counts as verified, until a later check succeeds.
    ///
    /// # Errors
    /// When the backup is damaged, or could not be examined.
    pub(crate) fn verify(
        &self,
        backup: &RemoteBackupInfo,
        to: &Path,
        tool: &ServerTool,
        deadline: Deadline,
    ) -> Result<VerifiedBackup, BackupError> {
        let result = self.fetch(backup, to, deadline).and_then(|meta| {
            verify_snapshot(to, meta, tool, deadline)?.map_err(|damage| BackupError::Damaged {
                backup: format!("{}{}/{}", self.display_url(), backup.directory, backup.name),
                damage: damage.to_string(),
            })
        });
        self.bar.clear();
        let mark = self.key(backup.directory, &backup.name, DAMAGED);
        match &result {
            Err(BackupError::Damaged { damage, .. }) => self.store.put(&mark, Bytes::from(format!("{damage}\n")))?,
            Ok(_) if !backup.verified => self.store.remove(&mark)?,
            _ => {}
        }
        result
    }

    pub(crate) fn remove(&self, cluster: StoragePrefix, names: &[String]) -> Result<(), BackupError> {
        let store = &self.store;
        let dirs = Vec::from_iter(names.iter().map(|name| self.key(cluster, name, "")));
        let remove = |dir: &String| {
            store.remove(&format!("{dir}{SUMS}"))?;
            store.list(dir)?.iter().try_for_each(|object| store.remove(&object.key))
        };

        let mut done = 0;
        let removed = for_each_concurrently(&dirs, remove, |()| {
            done += 1;
            self.bar.count("removing backups", done, dirs.len() as u64);
        });
        self.bar.clear();
        Ok(removed?)
    }
}

impl BackupFiles {
    fn read_info(&self, store: &Store) -> Result<RemoteBackupInfo, BackupError> {
        let (files, key) = (&self.files, format!("{}{META}", self.dir));
        let (meta, unreadable) = match files.contains_key(META).then(|| read_meta(store, &key)) {
            None => (None, None),
            Some(Ok(meta)) => (Some(meta), None),
            // A second listing tells one bad object from a bucket that has stopped responding, and from a backup that
            // another host has just pruned.
            Some(Err(reason)) => {
                let exists = store.list(&self.dir)?.iter().any(|object| object.key == key);
                (None, exists.then_some(reason))
            }
        };

        let stored = meta.as_ref().and_then(|meta| meta.stored.as_ref());
        let size = stored.and_then(|stored| files.get(&stored.file).copied());
        let verified = stored.is_some_and(|stored| size == Some(stored.size))
            && files.contains_key(SUMS)
            && !files.contains_key(DAMAGED);
        Ok(RemoteBackupInfo {
            cluster: self.cluster.cluster,
            directory: self.cluster,
            name: self.name.to_string(),
            time: timespec::format_utc(self.name.unix_seconds),
            size: size.unwrap_or(0),
            verified,
            is_complete: files.contains_key(SUMS),
            meta,
            unreadable,
        })
    }
}

fn read_meta(store: &Store, key: &str) -> Result<BackupMeta, String> {
    let content = store.read_small(key).map_err(|error| error.with_advice())?;
    serde_json::from_slice(&content).map_err(|error| format!("{key} cannot be parsed: {error}"))
}

/// Groups the objects by backup, with the size of each file. Objects with other names are ignored.
fn group_by_backup(objects: &[Object], prefix: &str) -> BTreeMap<(BackupName, StoragePrefix), BTreeMap<String, u64>> {
    let mut backups: BTreeMap<_, BTreeMap<String, u64>> = BTreeMap::new();
    for object in objects {
        let parts: Option<Vec<&str>> = object.key.strip_prefix(prefix).map(|rest| rest.split('/').collect());
        if let Some([cluster, name, file]) = parts.as_deref()
            && let Some(name) = BackupName::parse(name)
            && let Ok(cluster) = cluster.parse()
        {
            let files = backups.entry((name, cluster)).or_default();
            files.insert((*file).to_owned(), object.size);
        }
    }
    backups
}

/// Copies in chunks; fails with `TimedOut` at the deadline. `on_progress` is called with the number of bytes copied so
/// far.
fn copy(mut from: impl Read, mut to: impl Write, deadline: Deadline, on_progress: impl Fn(u64)) -> std::io::Result<()> {
    let mut chunk = vec![0; READ_BYTES];
    let mut done = 0;
    loop {
        match from.read(&mut chunk)? {
            0 => return to.flush(),
            read => {
                to.write_all(&chunk[..read])?;
                done += read as u64;
                on_progress(done);
            }
        }
        check_deadline(deadline)?;
    }
}

fn check_deadline(deadline: Deadline) -> std::io::Result<()> {
    if deadline.remaining().is_zero() {
        Err(ErrorKind::TimedOut.into())
    } else {
        Ok(())
    }
}

fn timeout_error(what: &str) -> BackupError {
    BackupError::TimedOut {
        what: what.to_owned(),
        key: "backup.timeout",
    }
}

fn map_store_error(what: &str, error: StoreError) -> BackupError {
    match error {
        StoreError::Sink(error) if error.kind() == ErrorKind::TimedOut => timeout_error(what),
        other => other.into(),
    }
}

fn decrypt(
    encrypted_path: &Path,
    to: &Path,
    identity: &str,
    is_compressed: bool,
    deadline: Deadline,
) -> Result<(), BackupError> {
    let input = File::open(encrypted_path).map_err(file_error("read", encrypted_path.display()))?;
    let reader = encryption::decrypt(std::io::BufReader::new(input), identity)?;
    let mut output = new_file(to)?;
    let copied = if is_compressed {
        copy(GzDecoder::new(reader), &mut output, deadline, |_| {})
    } else {
        copy(reader, &mut output, deadline, |_| {})
    };
    match copied {
        Err(error) if error.kind() == ErrorKind::TimedOut => Err(timeout_error("decrypting")),
        other => Ok(other.map_err(file_error("decrypt to", to.display()))?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_grouped_by_backup_ignoring_others() {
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
        let groups = group_by_backup(&objects, "p/");
        let counts: Vec<(String, usize)> = groups
            .iter()
            .map(|((_, cluster), files)| (cluster.to_string(), files.len()))
            .collect();
        assert_eq!(counts, [("c1".to_owned(), 2), ("c2".to_owned(), 1)]);
    }
}
