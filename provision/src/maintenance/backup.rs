//! Snapshots of the database, each in its own directory.
//!
//! ```text
//! holdfast-20260131T020000Z-r123/
//!     snapshot.db      the database and the SHA-256 of it (32 bytes), as etcd streams it
//!     meta.json        metadata of the snapshot
//!     provision.toml   the host's configuration at that time
//!     SHA256SUMS       of these three files, for sha256sum -c
//! ```
//!
//! A backup is created as `NAME.part`, opened and hashed by the server's own tool, synced, and only then renamed. So
//! a name without `.part` was once a complete and verified backup. A file `DAMAGED` in it means that a later check
//! failed; such a backup no longer counts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::MaintenanceError;
use super::backup_name::BackupName;
use super::retention::to_prune;
use crate::clock::{self, Deadline};
use crate::host::{
    KeyHash, Ownership, ServerTool, ToolError, chown_like, file_error, replace_file, sync_parent,
};
use crate::member::MemberClient;
use crate::progress::ProgressLine;
use crate::spec::{ByteSize, Retention};
use crate::state::Sha256Hex;

/// The format of `meta.json`; increases when a key changes its meaning.
const META_SCHEMA: u32 = 1;
/// The hash at the end of a snapshot.
const TRAILER_BYTES: usize = 32;
/// A database consists of whole pages of at least this size, so the size of a snapshot is a multiple of it plus 32.
const PAGE_ALIGNMENT: u64 = 512;
/// Space that must be free in addition to the database's size.
const FREE_SPACE_MARGIN: ByteSize = ByteSize::from_mib(16);
/// A backup without a completion time may contain entries up to this many seconds after the time in its name.
const ASSUMED_SAVE_SECONDS: u64 = 5;
/// Size of a read.
const READ_BYTES: usize = 1 << 20;

pub(super) const SNAPSHOT: &str = "snapshot.db";
pub(super) const META: &str = "meta.json";
pub(super) const CONFIG: &str = "provision.toml";
pub(super) const SUMS: &str = "SHA256SUMS";
/// Contains the reason why the backup no longer counts.
pub(super) const DAMAGED: &str = "DAMAGED";
/// How long the last backup of a cluster is kept in any case, in seconds.
const LAST_BACKUP_MIN_RETENTION: u64 = 30 * 24 * 3600;
/// Suffix of a backup that is being created or removed.
const PART: &str = ".part";

/// The options for a new backup.
#[derive(Debug)]
pub(crate) struct BackupOptions<'a> {
    pub(crate) dir: &'a Path,
    pub(crate) tool: &'a ServerTool,
    /// The host's configuration.
    pub(crate) config: &'a str,
    /// The incarnations that the host has been part of, besides those of its backups.
    pub(crate) incarnations: &'a [String],
    pub(crate) deadline: Deadline,
    pub(crate) bar: &'a ProgressLine,
}

/// A new backup.
#[derive(Clone, Debug)]
pub(crate) struct CreatedBackup {
    pub(crate) path: PathBuf,
    pub(crate) meta: BackupMeta,
    pub(crate) elapsed: Duration,
}

/// Metadata recorded when the backup was verified.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupMeta {
    pub(crate) schema: u32,
    pub(crate) name: String,
    /// RFC 3339, UTC.
    pub(crate) time: String,
    pub(crate) cluster_id: String,
    /// 16 hexadecimal digits; absent if the member had none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) incarnation: Option<String>,
    /// The storage keys of this host's earlier incarnations.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) predecessors: Vec<String>,
    /// The snapshot has no entry from after this second, on the clock of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) completed: Option<u64>,
    pub(crate) member_id: String,
    pub(crate) server_version: String,
    /// Size of the snapshot file, including its trailer.
    pub(crate) size: u64,
    /// Hash of the snapshot file.
    pub(crate) sha256: Sha256Hex,
    pub(crate) revision: u64,
    /// A log index that the snapshot includes; it may include later entries too. Not all backups record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) log_index: Option<u64>,
    /// Number of pairs in all buckets and the hash over them, as reported by `holdfast snapshot status`.
    pub(crate) pairs: u64,
    pub(crate) content_hash: u32,
    /// The hash reported by `etcdctl endpoint hashkv`.
    pub(crate) key_hash: KeyHash,
    pub(crate) provision_version: String,
    pub(crate) config_sha256: Sha256Hex,
    /// How the snapshot is stored in a remote; only in the remote copy of this file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) stored: Option<StoredSnapshot>,
}

impl BackupMeta {
    /// The name of its directory in a bucket, and of its log archive's directory.
    pub(crate) fn storage_key(&self) -> String {
        match &self.incarnation {
            Some(incarnation) => format!("{}-{incarnation}", self.cluster_id),
            None => self.cluster_id.clone(),
        }
    }

    /// The first second that it can restore together with the log.
    pub(crate) fn usable_from(&self) -> u64 {
        self.completed
            .map_or(self.unix_seconds() + ASSUMED_SAVE_SECONDS, |second| {
                second + 1
            })
    }

    /// When the backup was started, in seconds since 1970, according to its name.
    pub(crate) fn unix_seconds(&self) -> u64 {
        BackupName::parse(&self.name).map_or(0, |name| name.unix_seconds)
    }
}

/// The snapshot as stored in a remote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredSnapshot {
    /// The object's name within the backup.
    pub(crate) file: String,
    pub(crate) size: u64,
    pub(crate) sha256: Sha256Hex,
    pub(crate) encrypted: bool,
}

/// A backup in the directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct BackupInfo {
    pub(crate) name: String,
    /// RFC 3339, UTC.
    pub(crate) time: String,
    pub(crate) size: u64,
    /// At least the member's revision when the snapshot was taken.
    pub(crate) revision: u64,
    /// It was verified, still has the same size, and no later check failed.
    pub(crate) verified: bool,
    pub(crate) meta: Option<BackupMeta>,
}

impl BackupInfo {
    /// When it was started, in seconds since 1970, according to its name.
    pub(crate) fn unix_seconds(&self) -> u64 {
        BackupName::parse(&self.name).map_or(0, |name| name.unix_seconds)
    }

    /// `meta` of a verified backup; otherwise `None`.
    pub(crate) fn verified_meta(&self) -> Option<&BackupMeta> {
        self.meta.as_ref().filter(|_| self.verified)
    }
}

/// Saves a snapshot of the member.
///
/// # Errors
/// When there is not enough space, the member does not send the snapshot, or the snapshot is damaged. Then the directory
/// contains only the old backups.
pub(crate) fn create(
    client: &mut MemberClient,
    options: &BackupOptions<'_>,
) -> Result<CreatedBackup, MaintenanceError> {
    let started = clock::now();
    let dir = options.dir;
    let before = client.position()?;
    let status = client.status()?;
    let local = list(dir)?;
    let local = local.iter().filter_map(BackupInfo::verified_meta);
    let mut predecessors: BTreeSet<String> = local.map(BackupMeta::storage_key).collect();
    predecessors.extend(options.incarnations.iter().cloned());
    predecessors.remove(&before.storage_key());
    remove_leftovers(dir)?;
    check_free_space(dir, status.size)?;
    let mut name = BackupName {
        unix_seconds: clock::unix_seconds(),
        revision: u64::try_from(status.revision).unwrap_or(0),
    };
    // Avoids a name collision between two backups of the same revision within a second.
    while dir.join(name.to_string()).exists() {
        name.unix_seconds += 1;
    }
    let path = dir.join(name.to_string());
    let part = dir.join(format!("{name}{PART}"));
    let filled = create_private_dir(&part).and_then(|()| {
        // Do this first: if a run as root is interrupted here, the timer's user must be able to remove the directory.
        chown_like(&part, dir)?;
        let snapshot = part.join(SNAPSHOT);
        let (size, sha256) = download_snapshot(client, &snapshot, options)?;
        let after = client.position()?;
        if after.storage_key() != before.storage_key() {
            let why = "the cluster was replaced while it was saved".to_owned();
            return Err(MaintenanceError::InvalidSnapshot(why));
        }
        options.bar.message("verifying the snapshot");
        let summary = summarize_snapshot(options.tool, &snapshot, options.deadline)?;
        if summary.revision < name.revision {
            return Err(MaintenanceError::InvalidSnapshot(format!(
                "it ends at revision {}, but the member was at {}",
                summary.revision, name.revision
            )));
        }
        let meta = BackupMeta {
            schema: META_SCHEMA,
            name: name.to_string(),
            time: timespec::format_utc(name.unix_seconds),
            cluster_id: format!("{:x}", status.cluster_id),
            incarnation: before.incarnation.map(|it| format!("{it:016x}")),
            predecessors: Vec::from_iter(predecessors),
            completed: Some(after.now),
            member_id: format!("{:x}", status.member_id),
            server_version: status.version.clone(),
            size,
            sha256,
            revision: summary.revision,
            log_index: Some(status.applied_index),
            pairs: summary.pairs,
            content_hash: summary.content_hash,
            key_hash: summary.key_hash,
            provision_version: env!("CARGO_PKG_VERSION").to_owned(),
            config_sha256: Sha256Hex::of(options.config.as_bytes()),
            stored: None,
        };
        write_sidecar_files(&part, &meta, options.config)?;
        // The timer must be able to prune a backup that root created.
        chown_like(&part, dir)?;
        Ok(meta)
    });
    let meta = match filled {
        Ok(meta) => meta,
        Err(error) => {
            // The original error matters more; the next run removes what is left.
            let _ = std::fs::remove_dir_all(&part);
            return Err(error);
        }
    };
    std::fs::rename(&part, &path).map_err(file_error("rename to", path.display()))?;
    sync_parent(&path)?;
    Ok(CreatedBackup {
        path,
        meta,
        elapsed: started.elapsed(),
    })
}

fn create_private_dir(path: &Path) -> Result<(), MaintenanceError> {
    let made = DirBuilder::new().mode(0o700).create(path);
    Ok(made.map_err(file_error("create", path.display()))?)
}

/// Writes the files that belong to a snapshot next to it.
fn write_sidecar_files(
    dir: &Path,
    meta: &BackupMeta,
    config: &str,
) -> Result<(), MaintenanceError> {
    let mut meta_text = serde_json::to_string_pretty(meta).expect("strings and numbers serialize");
    meta_text.push('\n');
    let sums = sums_text(&[
        (SNAPSHOT, &meta.sha256),
        (META, &Sha256Hex::of(meta_text.as_bytes())),
        (CONFIG, &meta.config_sha256),
    ]);
    for (name, text) in [(META, &meta_text[..]), (CONFIG, config), (SUMS, &sums)] {
        write_private(&dir.join(name), text)?;
    }
    Ok(())
}

pub(super) fn write_private(path: &Path, text: &str) -> Result<(), MaintenanceError> {
    let ownership = Ownership {
        ids: None,
        mode: 0o600,
    };
    Ok(replace_file(path, text.as_bytes(), ownership)?)
}

/// Formats checksums like `sha256sum`.
pub(super) fn sums_text(sums: &[(&str, &Sha256Hex)]) -> String {
    sums.iter()
        .map(|(name, sum)| format!("{}  {name}\n", sum.as_str()))
        .collect()
}

/// The content of a snapshot, as determined by the server's tool.
#[derive(Debug)]
struct SnapshotSummary {
    revision: u64,
    pairs: u64,
    content_hash: u32,
    key_hash: KeyHash,
}

/// Opens the snapshot as a restore would, and hashes its content.
fn summarize_snapshot(
    tool: &ServerTool,
    snapshot: &Path,
    deadline: Deadline,
) -> Result<SnapshotSummary, MaintenanceError> {
    let status = tool
        .snapshot_status(snapshot, deadline.remaining())
        .map_err(classify_tool_error)?;
    let key_hash = tool
        .key_hash(snapshot, None, deadline.remaining())
        .map_err(classify_tool_error)?;
    Ok(SnapshotSummary {
        // The revision of the newest record may be lower, if the last change was a deletion that has been compacted.
        revision: key_hash.revision,
        pairs: status.pairs,
        content_hash: status.hash,
        key_hash,
    })
}

fn classify_tool_error(error: ToolError) -> MaintenanceError {
    if error.is_corruption() {
        MaintenanceError::InvalidSnapshot(error.to_string())
    } else {
        MaintenanceError::Tool(error)
    }
}

/// Writes the stream to `path` and syncs it; returns the size and hash of the file.
fn download_snapshot(
    client: &mut MemberClient,
    path: &Path,
    options: &BackupOptions<'_>,
) -> Result<(u64, Sha256Hex), MaintenanceError> {
    let mut file = new_file(path)?;
    let mut check = TrailerCheck::default();
    let mut remaining = None;
    let mut whole = None;
    client.snapshot(options.deadline.remaining(), |chunk, left| {
        check.update(chunk);
        // The free space was checked for the size announced first, which may not include the hash at the end.
        let announced = check.size.saturating_add(left);
        let whole = *whole.get_or_insert(announced.saturating_add(TRAILER_BYTES as u64));
        if check.size > whole {
            return Err(std::io::Error::other(format!(
                "the member sends more than the announced {whole} bytes"
            )));
        }
        options.bar.bytes("saving", check.size, whole);
        remaining = Some(left);
        file.write_all(chunk)
    })?;
    if let Some(left @ 1..) = remaining {
        return Err(MaintenanceError::InvalidSnapshot(format!(
            "{left} bytes are missing at its end"
        )));
    }
    let whole = check.finish().map_err(MaintenanceError::InvalidSnapshot)?;
    file.sync_all()
        .map_err(file_error("sync", path.display()))?;
    Ok(whole)
}

pub(super) fn new_file(path: &Path) -> Result<File, MaintenanceError> {
    let made = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    Ok(made.map_err(file_error("create", path.display()))?)
}

/// Hashes a stream except for its last 32 bytes, and compares these with the hash.
#[derive(Default)]
struct TrailerCheck {
    hasher: Sha256,
    /// The last bytes so far, which may be the trailer; at most its length.
    tail: Vec<u8>,
    size: u64,
}

impl TrailerCheck {
    fn update(&mut self, chunk: &[u8]) {
        self.size += u64::try_from(chunk.len()).expect("a piece is far below 2^64 bytes");
        self.tail.extend_from_slice(chunk);
        let ready = self.tail.len().saturating_sub(TRAILER_BYTES);
        self.hasher.update(&self.tail[..ready]);
        self.tail.drain(..ready);
    }

    /// Checks the trailer; returns the size and hash of the whole stream.
    fn finish(self) -> Result<(u64, Sha256Hex), String> {
        let trailer = u64::try_from(TRAILER_BYTES).expect("32 fits");
        if self.size <= trailer || self.size % PAGE_ALIGNMENT != trailer {
            return Err(format!(
                "{} bytes are not a multiple of the page size plus a hash",
                self.size
            ));
        }
        let mut whole = self.hasher.clone();
        let found = Sha256Hex::from_digest(&self.hasher.finalize());
        let expected = Sha256Hex::from_digest(&self.tail);
        if found != expected {
            let (found, expected) = (found.as_str(), expected.as_str());
            return Err(format!(
                "its SHA-256 is {found}, but its trailer has {expected}"
            ));
        }
        whole.update(&self.tail);
        Ok((self.size, Sha256Hex::from_digest(&whole.finalize())))
    }
}

/// Checks that `size` plus a margin fits into the directory.
pub(super) fn check_free_space(dir: &Path, size: ByteSize) -> Result<(), MaintenanceError> {
    let found = nix::sys::statvfs::statvfs(dir)
        .map_err(|errno| file_error("examine", dir.display())(errno.into()))?;
    let available = ByteSize::from_bytes(
        found
            .blocks_available()
            .saturating_mul(found.fragment_size()),
    );
    let needed = size.plus(FREE_SPACE_MARGIN);
    if available < needed {
        return Err(MaintenanceError::InsufficientSpace {
            dir: dir.display().to_string(),
            available: available.rounded(),
            needed: needed.rounded(),
        });
    }
    Ok(())
}

/// The backups in `dir`, the newest last.
pub(crate) fn list(dir: &Path) -> Result<Vec<BackupInfo>, MaintenanceError> {
    let mut names: Vec<BackupName> = file_names(dir)?
        .iter()
        .filter_map(|name| BackupName::parse(name))
        .filter(|name| dir.join(name.to_string()).is_dir())
        .collect();
    let now = clock::unix_seconds();
    names.sort_by_key(|name| name.sort_key(now));
    Ok(names.into_iter().map(|name| info(dir, name)).collect())
}

/// The storage key of the newest verified backup in `dir`.
pub(crate) fn cluster_of_newest(dir: &Path) -> Result<Option<String>, MaintenanceError> {
    let backups = list(dir)?;
    let newest = backups.iter().rev().find_map(BackupInfo::verified_meta);
    Ok(newest.map(BackupMeta::storage_key))
}

fn info(dir: &Path, name: BackupName) -> BackupInfo {
    let path = dir.join(name.to_string());
    let size = std::fs::metadata(path.join(SNAPSHOT)).map_or(0, |metadata| metadata.len());
    let meta = std::fs::read(path.join(META)).ok();
    let meta = meta.and_then(|bytes| serde_json::from_slice::<BackupMeta>(&bytes).ok());
    let verified = meta.as_ref().is_some_and(|meta| meta.size == size)
        && path.join(SUMS).is_file()
        && !path.join(DAMAGED).exists();
    BackupInfo {
        name: name.to_string(),
        time: timespec::format_utc(name.unix_seconds),
        size,
        revision: meta.as_ref().map_or(name.revision, |meta| meta.revision),
        verified,
        meta,
    }
}

/// Reads a backup completely, compares every hash, and opens it as a restore would. A damaged one is marked and no
/// longer counts.
///
/// # Errors
/// When it is damaged, or could not be examined.
pub(crate) fn verify(
    dir: &Path,
    name: &str,
    tool: &ServerTool,
    deadline: Deadline,
) -> Result<BackupMeta, MaintenanceError> {
    let path = dir.join(name);
    let damage = match verify_files(&path, tool, deadline)? {
        Ok(meta) => return Ok(meta),
        Err(damage) => damage,
    };
    write_private(&path.join(DAMAGED), &format!("{damage}\n"))?;
    Err(MaintenanceError::Damaged {
        backup: path.display().to_string(),
        damage,
    })
}

/// The inner result is the verdict: the recorded data of the backup, or a description of the damage.
fn verify_files(
    path: &Path,
    tool: &ServerTool,
    deadline: Deadline,
) -> Result<Result<BackupMeta, String>, MaintenanceError> {
    let read = |name: &str| match std::fs::read_to_string(path.join(name)) {
        Ok(text) => Ok(Ok(text)),
        Err(error)
            if matches!(
                error.kind(),
                std::io::ErrorKind::NotFound | std::io::ErrorKind::InvalidData
            ) =>
        {
            Ok(Err(format!("{name}: {error}")))
        }
        Err(error) => Err(file_error("read", path.join(name).display())(error)),
    };
    let (sums, meta) = match (read(SUMS)?, read(META)?) {
        (Ok(sums), Ok(meta)) => (sums, meta),
        (Err(damage), _) | (_, Err(damage)) => return Ok(Err(damage)),
    };
    let meta: BackupMeta = match serde_json::from_str(&meta) {
        Ok(meta) => meta,
        Err(error) => return Ok(Err(format!("{META}: {error}"))),
    };
    for name in [SNAPSHOT, META, CONFIG] {
        let found = match hash_file(&path.join(name)) {
            Ok(found) => found,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Ok(Err(format!("{name} is missing")));
            }
            Err(error) => return Err(file_error("read", path.join(name).display())(error).into()),
        };
        let line = format!("{}  {name}", found.as_str());
        if !sums.lines().any(|other| other == line) {
            return Ok(Err(format!(
                "the SHA-256 of {name} is {}, but {SUMS} has another",
                found.as_str()
            )));
        }
    }
    verify_snapshot(&path.join(SNAPSHOT), meta, tool, deadline)
}

/// Opens a snapshot and compares its content with the recorded data.
pub(super) fn verify_snapshot(
    snapshot: &Path,
    meta: BackupMeta,
    tool: &ServerTool,
    deadline: Deadline,
) -> Result<Result<BackupMeta, String>, MaintenanceError> {
    let summary = match summarize_snapshot(tool, snapshot, deadline) {
        Ok(summary) => summary,
        Err(MaintenanceError::InvalidSnapshot(damage)) => return Ok(Err(damage)),
        Err(error) => return Err(error),
    };
    let found = (summary.revision, summary.pairs, summary.content_hash);
    let recorded = (meta.revision, meta.pairs, meta.content_hash);
    if found != recorded || summary.key_hash != meta.key_hash {
        return Ok(Err(format!(
            "revision, pairs and hash are {found:?}, but {META} has {recorded:?}"
        )));
    }
    Ok(Ok(meta))
}

/// The SHA-256 of a file, read in chunks.
pub(super) fn hash_file(path: &Path) -> std::io::Result<Sha256Hex> {
    let mut file = File::open(path)?;
    let mut hasher = Sha256::new();
    let mut chunk = vec![0; READ_BYTES];
    loop {
        match file.read(&mut chunk)? {
            0 => return Ok(Sha256Hex::from_digest(&hasher.finalize())),
            read => hasher.update(&chunk[..read]),
        }
    }
}

/// Removes the backups that `retention` does not keep, oldest first; never the last verified one, nor those in
/// `needed`, which the log archive depends on. With `dry_run`, removes nothing and only returns the names.
pub(crate) fn prune(
    dir: &Path,
    retention: Retention,
    needed: &BTreeSet<String>,
    dry_run: bool,
) -> Result<Vec<String>, MaintenanceError> {
    let existing = list(dir)?;
    let backups: BTreeMap<BackupName, bool> = existing
        .iter()
        .filter_map(|backup| Some((BackupName::parse(&backup.name)?, backup.verified)))
        .collect();
    // Keeps the last backup of each cluster: this host's present cluster may have been created by mistake.
    let mut last_per_cluster = BTreeMap::new();
    for meta in existing.iter().filter_map(BackupInfo::verified_meta) {
        last_per_cluster.insert(meta.storage_key(), meta.name.as_str());
    }
    let now = clock::unix_seconds();
    let mut removed = Vec::new();
    for name in to_prune(&backups, retention, now) {
        let is_last = last_per_cluster
            .values()
            .any(|last| *last == name.to_string());
        let is_recent = now.saturating_sub(name.unix_seconds) < LAST_BACKUP_MIN_RETENTION;
        if is_last && is_recent || needed.contains(&name.to_string()) {
            continue;
        }
        if !dry_run {
            remove(dir, &name.to_string())?;
        }
        removed.push(name.to_string());
    }
    Ok(removed)
}

/// Renamed first, so that a partly removed backup does not count.
fn remove(dir: &Path, name: &str) -> Result<(), MaintenanceError> {
    let (path, part) = (dir.join(name), dir.join(format!("{name}{PART}")));
    std::fs::rename(&path, &part).map_err(file_error("remove", path.display()))?;
    sync_parent(&path)?;
    std::fs::remove_dir_all(&part).map_err(file_error("remove", part.display()))?;
    Ok(())
}

/// Removes the leftovers of interrupted runs. The caller holds the lock, so no other run is using them.
fn remove_leftovers(dir: &Path) -> Result<(), MaintenanceError> {
    for name in file_names(dir)? {
        let ours = name.strip_suffix(PART).and_then(BackupName::parse);
        if ours.is_some() {
            let path = dir.join(name);
            std::fs::remove_dir_all(&path).map_err(file_error("remove", path.display()))?;
        }
    }
    Ok(())
}

fn file_names(dir: &Path) -> Result<Vec<String>, MaintenanceError> {
    let entries = std::fs::read_dir(dir).map_err(file_error("read", dir.display()))?;
    // Our names are always UTF-8.
    Ok(entries
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .collect())
}

#[cfg(test)]
pub(super) mod tests;
