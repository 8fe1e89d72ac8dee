//! Creates a backup from the snapshot stream of a member.

use std::collections::BTreeSet;
use std::fs::DirBuilder;
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::confirmation::Reference;
use crate::backup::stored::snapshot::{
    CONFIG, META, META_SCHEMA, SNAPSHOT, SUMS, digest_snapshot, new_file, part_path, sums_text, write_private,
};
use crate::backup::stored::{Author, BackupError, BackupMeta, BackupName, LogIndex};
use crate::client::{KeyHash, MemberClient, PeerMember};
use crate::clock::{self, Deadline};
use crate::config::{IncarnationId, StoragePrefix};
use crate::desired::space::FileSystem;
use crate::host::records::state::Sha256Hex;
use crate::host::{ServerTool, chown_like, file_error, sync_parent};
use crate::pki::RevokedUsers;
use crate::progress::ProgressLine;

/// The length of the hash at the end of a snapshot.
const TRAILER_BYTES: u64 = 32;
/// A database's size is a multiple of this value. A snapshot consists of the database and a 32-byte trailer, so its
/// size is 32 bytes more than such a multiple.
const PAGE_ALIGNMENT: u64 = 512;

/// The options for a new backup.
#[derive(Debug)]
pub(crate) struct BackupOptions<'a> {
    pub(crate) dir: &'a Path,
    pub(crate) tool: &'a ServerTool,
    /// The host's configuration.
    pub(crate) config: &'a str,
    pub(crate) cluster_name: &'a str,
    pub(crate) ca_fingerprint: Option<String>,
    pub(crate) author: Author,
    pub(crate) slot: NameSlot,
    /// The incarnations that the host has been part of.
    pub(crate) incarnations: &'a [StoragePrefix],
    /// See [`BackupMeta::kept_at`].
    pub(crate) kept_at: Option<u64>,
    pub(crate) deadline: Deadline,
    pub(crate) bar: &'a ProgressLine,
}

/// The seconds that a host may use in the names of its backups. The members of a cluster take turns, because they upload
/// to one directory of the bucket, where nothing can reserve a name.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NameSlot {
    rank: u64,
    count: u64,
}

impl NameSlot {
    pub(crate) const ANY: NameSlot = NameSlot { rank: 0, count: 1 };

    pub(crate) fn of_member(name: &str, members: &[PeerMember]) -> NameSlot {
        NameSlot {
            rank: members.iter().filter(|member| *member.name < *name).count() as u64 % members.len().max(1) as u64,
            count: members.len().max(1) as u64,
        }
    }

    /// Waits for the next such second, and returns it.
    fn wait(self) -> u64 {
        let now = clock::unix_seconds();
        let second = now + (self.rank + self.count - now % self.count) % self.count;
        clock::wait_for(Duration::from_secs(self.count), || {
            (clock::unix_seconds() >= second).then_some(())
        });
        second
    }
}

/// A new backup.
#[derive(Clone, Debug)]
pub(crate) struct CreatedBackup {
    pub(crate) path: PathBuf,
    pub(crate) meta: BackupMeta,
    pub(crate) elapsed: Duration,
}

/// Saves a snapshot of the member.
///
/// # Errors
/// When the member does not send the snapshot, or the snapshot is damaged. Then the
/// directory contains only the old backups.
pub(crate) fn create(
    client: &mut MemberClient,
    options: &BackupOptions<'_>,
    reference: Reference<'_>,
) -> Result<CreatedBackup, BackupError> {
    let unix_seconds = options.slot.wait();
    let started = clock::now();
    let dir = options.dir;
    // After this read the member has every acknowledged write, even if it was behind.
    let has_quorum = client.status()?.leader_id.is_some() && client.check_linearizable_read().is_ok();
    let before = client.position()?;
    let status = client.status()?;
    let mut predecessors = BTreeSet::from_iter(options.incarnations.iter().copied());
    predecessors.remove(&before.storage_prefix());
    let reserved_bytes = FileSystem::of(dir)?.reserved;
    let name = free_name(
        BackupName {
            unix_seconds,
            revision: u64::try_from(status.revision).unwrap_or(0),
        },
        options,
    );
    let part = part_path(dir, &name.to_string(), &options.author);
    let filled = create_private_dir(&part).and_then(|()| {
        // Change the owner before writing anything: if a run as root is interrupted, the timer's user must be able to
        // remove the directory.
        chown_like(&part, dir)?;
        let snapshot = part.join(SNAPSHOT);
        let size = download_snapshot(client, &snapshot, options)?;
        let after = client.position()?;
        if after.storage_prefix() != before.storage_prefix() {
            let why = "the cluster was replaced while the snapshot was being saved".to_owned();
            return Err(BackupError::InvalidSnapshot(why));
        }
        options.bar.message("verifying the snapshot");
        let digests = digest_snapshot(options.tool, &snapshot, options.deadline)?;
        let revision = digests.key_hash.revision;
        if revision < name.revision {
            return Err(BackupError::InvalidSnapshot(format!(
                "it ends at revision {revision}, but the member was at {}",
                name.revision
            )));
        }
        let is_confirmed = match reference {
            Reference::NotNeeded => None,
            Reference::Votes(comparison) if has_quorum => {
                let hash = hash_like(&snapshot, digests.key_hash, comparison.position(), options)?;
                Some(comparison.confirms(hash)?)
            }
            Reference::Votes(_) | Reference::Unavailable => Some(false),
        };
        let meta = BackupMeta {
            schema: META_SCHEMA,
            name: name.to_string(),
            time: timespec::format_utc(name.unix_seconds),
            cluster_id: status.cluster_id,
            incarnation: before.incarnation.map(IncarnationId),
            predecessors: Vec::from_iter(predecessors),
            completed: Some(after.now),
            cluster_name: Some(options.cluster_name.to_owned()),
            keys: client.count_keys_at(revision).ok(),
            has_quorum: Some(has_quorum),
            is_confirmed,
            ca_fingerprint: options.ca_fingerprint.clone(),
            revoked_users: RevokedUsers::default(),
            kept_at: options.kept_at,
            host: Some(options.author.clone()),
            reserved_bytes,
            member_id: status.member_id,
            server_version: status.version.clone(),
            size,
            sha256: digests.sha256,
            revision,
            log_index: Some(LogIndex(status.applied_index)),
            pairs: digests.pairs,
            content_hash: digests.content_hash,
            key_hash: digests.key_hash,
            provision_version: crate::version::current().to_owned(),
            config_sha256: Sha256Hex::of(options.config.as_bytes()),
            stored: None,
        };
        publish(&part, name, meta, options)
    });
    let meta = match filled {
        Ok(meta) => meta,
        Err(error) => {
            // A failed cleanup is ignored in favour of the original error. The next run removes any leftover files.
            let _ = std::fs::remove_dir_all(&part);
            return Err(error);
        }
    };
    let path = dir.join(&meta.name);
    sync_parent(&path)?;
    Ok(CreatedBackup {
        path,
        meta,
        elapsed: started.elapsed(),
    })
}

/// Two backups of the same revision within a second would have the same name, so the later one gets a later second.
fn free_name(mut name: BackupName, options: &BackupOptions<'_>) -> BackupName {
    while options.dir.join(name.to_string()).exists() {
        name.unix_seconds += options.slot.count;
    }
    name
}

/// Completes the backup in `part`, and gives it its name. Another host may have taken that meanwhile.
fn publish(
    part: &Path,
    mut name: BackupName,
    mut meta: BackupMeta,
    options: &BackupOptions<'_>,
) -> Result<BackupMeta, BackupError> {
    loop {
        name = free_name(name, options);
        (meta.name, meta.time) = (name.to_string(), timespec::format_utc(name.unix_seconds));
        write_sidecar_files(part, &meta, options.config)?;
        // The timer must be able to prune a backup that root created.
        chown_like(part, options.dir)?;

        let path = options.dir.join(&meta.name);
        match std::fs::rename(part, &path) {
            Err(_) if path.exists() => {}
            renamed => {
                return Ok(renamed
                    .map(|()| meta)
                    .map_err(file_error("rename to", path.display()))?);
            }
        }
    }
}

/// The hash of a snapshot at the revisions of `other`, or `None` if it ends earlier. `newest` is that of all its
/// revisions.
fn hash_like(
    snapshot: &Path,
    newest: KeyHash,
    other: KeyHash,
    options: &BackupOptions<'_>,
) -> Result<Option<u32>, BackupError> {
    if newest.compact_revision.max(0) != other.compact_revision.max(0) {
        return Err(BackupError::CompactedMeanwhile);
    }
    let own = if newest.revision > other.revision {
        options
            .tool
            .key_hash(snapshot, Some(other.revision), options.deadline.remaining())?
    } else {
        newest
    };
    Ok((own.revision == other.revision).then_some(own.hash))
}

fn create_private_dir(path: &Path) -> Result<(), BackupError> {
    let made = DirBuilder::new().mode(0o700).create(path);
    Ok(made.map_err(file_error("create", path.display()))?)
}

/// Writes a snapshot's accompanying files into the snapshot's directory.
fn write_sidecar_files(dir: &Path, meta: &BackupMeta, config: &str) -> Result<(), BackupError> {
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

/// Writes the stream to `path` and syncs it; returns the size of the file. The server's tool verifies its hash.
fn download_snapshot(client: &mut MemberClient, path: &Path, options: &BackupOptions<'_>) -> Result<u64, BackupError> {
    let mut file = new_file(path)?;
    let mut size = 0;
    let mut remaining = None;
    let mut whole = None;
    client.snapshot(options.deadline.remaining(), |chunk, left| {
        size += chunk.len() as u64;
        // Free space was checked only for the size that the member announced first, so a longer stream is rejected. The
        // limit allows for the trailing hash, which the announced size may not include.
        let announced = left.saturating_add(size);
        let whole = *whole.get_or_insert(announced.saturating_add(TRAILER_BYTES));
        if size > whole {
            return Err(std::io::Error::other(format!(
                "the member sends more than the announced {whole} bytes"
            )));
        }
        options.bar.bytes("saving", size, whole);
        remaining = Some(left);
        file.write_all(chunk)
    })?;
    if let Some(left @ 1..) = remaining {
        return Err(BackupError::InvalidSnapshot(format!(
            "{left} bytes are missing at the end of the stream"
        )));
    }

    // The tool would refuse this too, but with advice for a file that an operator has copied.
    if size <= TRAILER_BYTES || size % PAGE_ALIGNMENT != TRAILER_BYTES {
        return Err(BackupError::InvalidSnapshot(format!(
            "{size} bytes are not a multiple of the page size plus a hash"
        )));
    }
    file.sync_all().map_err(file_error("sync", path.display()))?;
    Ok(size)
}
