//! Segment storage: the backup bucket if one is configured, otherwise the backup directory.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use flate2::read::GzDecoder;
use prost::Message;
use proto::holdfastpb::PastLogResponse;

use super::segment::INDEX_DIGITS;
use super::{Segment, SegmentChain};
use crate::backup::stored::error::BackupError;
use crate::backup::stored::remote::open_store;
use crate::backup::stored::store::{Object, Store, StoreError};
use crate::config::{Backup, Remote, StoragePrefix};
use crate::host::disk::measure::allocated_bytes;
use crate::host::{
    Ownership, chown_like, file_error, parent_dir, read_secret, remove_if_present, replace_file, sync_parent,
};
use crate::pki::encryption::{self, EncryptionError};

/// The directory, next to the backups, that holds the archives of all incarnations.
const DIRECTORY: &str = "log";
const ENCRYPTED_SUFFIX: &str = ".age";
/// Bounds the downloads of [`ArchiveStore::last_change`]. It is enough for a probe in each minute of a day.
const UNCHANGING_SEGMENTS_MAX: usize = 1440;

/// Storage for the segments of one incarnation.
pub(crate) struct ArchiveStore<'s> {
    cluster: String,
    location: ArchiveLocation<'s>,
}

enum ArchiveLocation<'s> {
    Directory(PathBuf),
    Bucket(Box<Bucket<'s>>),
}

/// Segment storage in a bucket. Segments are encrypted in the same way as the bucket's backups.
struct Bucket<'s> {
    store: Store,
    remote: &'s Remote,
    prefix: String,
}

/// Opens the segments with the storage prefix `cluster`. `directory` is the backup directory.
///
/// # Errors
/// When the credentials of the remote cannot be read.
pub(crate) fn open<'s>(
    backup: &'s Backup,
    directory: &Path,
    id: StoragePrefix,
) -> Result<ArchiveStore<'s>, BackupError> {
    let cluster = &id.to_string();
    let Some(remote) = &backup.remote else {
        return Ok(ArchiveStore::local(directory, cluster));
    };
    Ok(ArchiveStore {
        cluster: cluster.to_owned(),
        location: ArchiveLocation::Bucket(Box::new(Bucket {
            store: open_store(remote)?,
            prefix: format!("{}{DIRECTORY}/{cluster}/", remote.prefix),
            remote,
        })),
    })
}

impl ArchiveStore<'_> {
    pub(crate) fn local(directory: &Path, cluster: &str) -> ArchiveStore<'static> {
        ArchiveStore {
            cluster: cluster.to_owned(),
            location: ArchiveLocation::Directory(directory.join(DIRECTORY).join(cluster)),
        }
    }

    /// The location, to show to the operator.
    pub(crate) fn display_location(&self) -> String {
        match &self.location {
            ArchiveLocation::Directory(path) => format!("{}/", path.display()),
            ArchiveLocation::Bucket(bucket) => {
                format!("{}/{}", bucket.store.display_url(), bucket.prefix)
            }
        }
    }

    /// Lists all segments, ordered by their entry indexes.
    pub(crate) fn list(&self) -> Result<Vec<Segment>, BackupError> {
        match &self.location {
            ArchiveLocation::Directory(path) => match fs::read_dir(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
                entries => {
                    let names = entries.and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
                    let names: Vec<OsString> = names.map_err(file_error("read", path.display()))?;
                    Ok(parse(names.iter().filter_map(|name| name.to_str())))
                }
            },
            ArchiveLocation::Bucket(bucket) => {
                Ok(bucket.parse(&bucket.store.list_numbered(&bucket.prefix, INDEX_DIGITS)?))
            }
        }
    }

    /// Like [`ArchiveStore::list`], with the bytes that each segment takes.
    pub(crate) fn sizes(&self) -> Result<BTreeMap<Segment, u64>, BackupError> {
        match &self.location {
            ArchiveLocation::Directory(path) => {
                let with_size = |segment: Segment| (segment, allocated_bytes(&path.join(segment.to_string())));
                Ok(self.list()?.into_iter().map(with_size).collect())
            }
            ArchiveLocation::Bucket(bucket) => {
                let objects = bucket.store.list_numbered(&bucket.prefix, INDEX_DIGITS)?;
                let with_size =
                    |object: &Object| Some((bucket.parse(std::slice::from_ref(object)).pop()?, object.size));
                Ok(objects.iter().filter_map(with_size).collect())
            }
        }
    }

    /// Gives a segment the second name `path`, which takes no space. Returns false if its place does not allow that.
    pub(crate) fn link(&self, segment: Segment, path: &Path) -> bool {
        match &self.location {
            ArchiveLocation::Directory(dir) => fs::hard_link(dir.join(segment.to_string()), path).is_ok(),
            ArchiveLocation::Bucket(_) => false,
        }
    }

    /// Lists the segments whose names sort after the name of `segment`. In a bucket this takes one request, whereas a
    /// full listing takes one request per thousand segments.
    pub(crate) fn list_after(&self, segment: Segment) -> Result<Vec<Segment>, BackupError> {
        let mut segments = match &self.location {
            ArchiveLocation::Directory(_) => self.list()?,
            ArchiveLocation::Bucket(bucket) => {
                let key = bucket.key(segment, false);
                bucket.parse(&bucket.store.list_after(&bucket.prefix, &key)?)
            }
        };
        let name = segment.to_string();
        segments.retain(|other| other.to_string() > name);
        Ok(segments)
    }

    /// Stores a segment atomically and durably. Returns the segment with its checksum filled in.
    pub(crate) fn put(&self, segment: Segment, content: &[u8]) -> Result<Segment, BackupError> {
        let segment = segment.with_checksum(&self.cluster, content);
        match &self.location {
            ArchiveLocation::Directory(path) => {
                if !path.exists() {
                    // If root runs the archiver by hand, the service's user must still be able to write here
                    // afterwards. An existing directory may have the files of another program.
                    let logs = parent_dir(path);
                    let created = if logs.exists() { path.as_path() } else { logs };
                    fs::create_dir_all(path).map_err(file_error("create", path.display()))?;
                    chown_like(created, parent_dir(logs))?;
                    sync_parent(path)?;
                    sync_parent(logs)?;
                }
                let file = path.join(segment.to_string());
                replace_file(&file, content, Ownership::from_parent_dir(&file, 0o600)?)?;
            }
            ArchiveLocation::Bucket(bucket) => bucket.put(segment, content)?,
        }
        Ok(segment)
    }

    /// Reads the compressed content of a segment and verifies its checksum.
    pub(crate) fn read(&self, segment: Segment) -> Result<Vec<u8>, BackupError> {
        match self.read_once(segment) {
            // The damage may have occurred on the way.
            Err(BackupError::SegmentChecksum(_) | BackupError::SegmentRemoved(_) | BackupError::Segment { .. }) => {
                self.read_once(segment)
            }
            result => result,
        }
    }

    /// The member's revision when it sent the end of `segment`; `None` if the segment cannot be read or has no message.
    pub(crate) fn revision_at(&self, segment: Segment) -> Option<u64> {
        Some(self.messages(segment)?.pop()?.header?.revision.cast_unsigned())
    }

    /// The last segment of `chain` that may change the store. Those after it have only entries such as the probes of
    /// `provision status`, whose loss in a rollback costs nothing.
    pub(crate) fn last_change(&self, chain: &SegmentChain) -> Segment {
        let is_unchanging = |segment: Segment| {
            let only_reads = |message: &PastLogResponse| message.entries.iter().all(super::is_read_only);
            self.messages(segment)
                .is_some_and(|messages| messages.iter().all(only_reads))
        };
        let with_entries = chain
            .segments()
            .iter()
            .rev()
            .filter(|segment| segment.first <= segment.last);
        let change = with_entries
            .enumerate()
            .find(|(count, segment)| *count >= UNCHANGING_SEGMENTS_MAX || !is_unchanging(**segment));
        change.map_or(chain.segments()[0], |(_, segment)| *segment)
    }

    /// `None` if the segment cannot be read.
    fn messages(&self, segment: Segment) -> Option<Vec<PastLogResponse>> {
        let mut content = Vec::new();
        GzDecoder::new(&self.read(segment).ok()?[..])
            .read_to_end(&mut content)
            .ok()?;

        let (mut rest, mut messages) = (Bytes::from(content), Vec::new());
        while !rest.is_empty() {
            messages.push(PastLogResponse::decode_length_delimited(&mut rest).ok()?);
        }
        Some(messages)
    }

    fn read_once(&self, segment: Segment) -> Result<Vec<u8>, BackupError> {
        let content = match &self.location {
            ArchiveLocation::Directory(path) => {
                let path = path.join(segment.to_string());
                Some(fs::read(&path).map_err(file_error("read", path.display()))?)
            }
            ArchiveLocation::Bucket(bucket) => bucket.read(segment)?,
        };
        let is_intact =
            |content: &[u8]| segment.legacy_term.is_some() || segment.with_checksum(&self.cluster, content) == segment;
        let problem = match content {
            Some(content) if is_intact(&content) => return Ok(content),
            Some(_) => BackupError::SegmentChecksum,
            None => BackupError::SegmentRemoved,
        };
        let segment = format!("{}{segment}", self.display_location());
        Err(problem(segment))
    }

    /// Removes a segment; does nothing if it does not exist.
    pub(crate) fn remove(&self, segment: Segment) -> Result<(), BackupError> {
        match &self.location {
            ArchiveLocation::Directory(path) => Ok(remove_if_present(&path.join(segment.to_string()))?),
            ArchiveLocation::Bucket(bucket) => match bucket.find(segment)? {
                Some((key, _)) => Ok(bucket.store.remove(&key)?),
                None => Ok(()),
            },
        }
    }
}

fn parse(names: impl Iterator<Item = impl AsRef<str>>) -> Vec<Segment> {
    let mut segments: Vec<Segment> = names.filter_map(|it| Segment::parse(it.as_ref())).collect();
    segments.sort_unstable();
    segments.dedup();
    segments
}

impl Bucket<'_> {
    fn key(&self, segment: Segment, is_encrypted: bool) -> String {
        let suffix = if is_encrypted { ENCRYPTED_SUFFIX } else { "" };
        format!("{}{segment}{suffix}", self.prefix)
    }

    fn encrypts(&self) -> bool {
        !self.remote.encrypt_to.is_empty()
    }

    fn parse(&self, objects: &[Object]) -> Vec<Segment> {
        let names = objects.iter().filter_map(|it| it.key.strip_prefix(&self.prefix));
        parse(names.map(|name| name.strip_suffix(ENCRYPTED_SUFFIX).unwrap_or(name)))
    }

    /// Finds the object key of a segment, and whether the object is encrypted. Encryption may have been turned on or
    /// off since the segment was stored.
    fn find(&self, segment: Segment) -> Result<Option<(String, bool)>, BackupError> {
        for is_encrypted in [self.encrypts(), !self.encrypts()] {
            let key = self.key(segment, is_encrypted);
            if self.store.size(&key)?.is_some() {
                return Ok(Some((key, is_encrypted)));
            }
        }
        Ok(None)
    }

    fn put(&self, segment: Segment, content: &[u8]) -> Result<(), BackupError> {
        let content = if self.encrypts() {
            encryption::encrypt_bytes(&self.remote.encrypt_to, content)?
        } else {
            content.to_vec()
        };
        let key = self.key(segment, self.encrypts());
        Ok(self.store.put(&key, Bytes::from(content))?)
    }

    fn read(&self, segment: Segment) -> Result<Option<Vec<u8>>, BackupError> {
        for is_encrypted in [self.encrypts(), !self.encrypts()] {
            let key = self.key(segment, is_encrypted);
            let mut content = Vec::new();
            match self.store.read(&key, |part| content.write_all(part)) {
                Ok(_) if is_encrypted => return self.decrypt(key, &content).map(Some),
                Ok(_) => return Ok(Some(content)),
                Err(StoreError::Refused { status: 404, .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(None)
    }

    fn decrypt(&self, key: String, content: &[u8]) -> Result<Vec<u8>, BackupError> {
        let identity = read_secret(self.remote.identity.as_ref().ok_or(EncryptionError::IdentityMissing)?)?;
        let mut plain = Vec::new();
        encryption::decrypt(content, &identity)
            .and_then(|mut reader| {
                reader
                    .read_to_end(&mut plain)
                    .map_err(|error| EncryptionError::DecryptFailed(error.to_string()))
            })
            .map_err(|cause| BackupError::Segment { key, cause })?;
        Ok(plain)
    }
}
