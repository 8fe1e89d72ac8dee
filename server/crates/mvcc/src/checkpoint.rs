//! A checkpoint of the key index, so that a store opens without reading all its records.
//!
//! It holds the index and the keys' leases as of one revision. Later changes are read from their records. All numbers
//! are varints:
//!
//! ```text
//! checkpoint  "holdfast index 1\n", revision, keys, 0, attached keys, 0
//! key         number of changes, name, create revision, version, changes
//! change      revision minus that of the key's previous change, sub-revision * 2 + tombstone flag
//! attached    lease id, name
//! name        length of the prefix shared with the previous name, length of the rest, the rest
//! ```
//!
//! The caller stores the bytes. It must verify them, and that the database descends from the state that they describe.

use std::collections::HashMap;

use bytes::{BufMut as _, Bytes, BytesMut};
use storage::Committed;

use crate::error::MvccError;
use crate::history::{KeyChange, KeyHistory};
use crate::key_block::{KEY_BYTES_MAX, shared_length};
use crate::key_index::{BulkLoader, KeyIndex};
use crate::record::{Cursor, LeaseId, put_varint};
use crate::restore::{stored_compaction, stored_revision};
use crate::revision::{ChangePosition, Revision, SUB_MAX};

const MAGIC: &[u8] = b"holdfast index 1\n";
/// The encoder passes on its output in pieces of about this size.
const PIECE_BYTES: usize = 1 << 20;

/// The index of a store at one revision. Taking it is cheap, and later changes do not affect it.
pub struct IndexSnapshot {
    pub(crate) index: KeyIndex,
    pub(crate) revision: Revision,
}

/// A decoded checkpoint, for [`Store::open_from`](crate::Store::open_from).
pub struct Checkpoint {
    pub(crate) snapshot: IndexSnapshot,
    pub(crate) attached: HashMap<Bytes, LeaseId>,
}

/// Whether a checkpoint at `revision` is too old for a store that is compacted at `compacted`. The compaction may have
/// deleted a tombstone that is not in the checkpoint, and the key would reappear.
pub fn is_checkpoint_stale(revision: Revision, compacted: Option<Revision>) -> bool {
    compacted > Some(revision)
}

impl IndexSnapshot {
    /// The revision of the last change.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Encodes a checkpoint, and passes it to `write` in pieces. `attached` lists the keys that had a lease when the
    /// snapshot was taken.
    ///
    /// # Errors
    /// The first error of `write`.
    pub fn encode<'k, E>(
        &self,
        attached: impl Iterator<Item = (&'k [u8], LeaseId)>,
        mut write: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut write_if_full = |out: &mut BytesMut, bytes_min| {
            if out.len() >= bytes_min {
                write(out)?;
                out.clear();
            }
            Ok(())
        };
        let (mut out, mut name) = (BytesMut::from(MAGIC), Vec::new());
        put_varint(&mut out, self.revision.0.cast_unsigned());
        self.index.try_for_each(|key, history| {
            let changes = history.changes();
            put_varint(&mut out, changes.len() as u64);
            put_name(&mut out, &mut name, key);
            let metadata = history.metadata();
            put_varint(&mut out, metadata.map_or(0, |it| it.created.0.cast_unsigned()));
            put_varint(&mut out, metadata.map_or(0, |it| it.version.cast_unsigned()));
            let mut before = 0;
            for change in changes {
                let ChangePosition { revision, sub } = change.position();
                put_varint(&mut out, revision.0.wrapping_sub(before).cast_unsigned());
                put_varint(&mut out, u64::from(sub) * 2 + u64::from(change.tombstone()));
                before = revision.0;
            }
            write_if_full(&mut out, PIECE_BYTES)
        })?;
        out.put_u8(0);
        for (key, lease) in attached {
            put_varint(&mut out, lease.0.cast_unsigned());
            put_name(&mut out, &mut name, key);
            write_if_full(&mut out, PIECE_BYTES)?;
        }
        out.put_u8(0);
        write_if_full(&mut out, 0)
    }
}

fn put_name(out: &mut BytesMut, previous: &mut Vec<u8>, name: &[u8]) {
    let shared = shared_length(previous, name);
    put_varint(out, shared as u64);
    put_varint(out, (name.len() - shared) as u64);
    out.put_slice(&name[shared..]);
    previous.truncate(shared);
    previous.extend_from_slice(&name[shared..]);
}

impl Checkpoint {
    /// Decodes a checkpoint; `None` if it is malformed or has another format version.
    pub fn decode(bytes: &[u8]) -> Option<Checkpoint> {
        let mut input = Cursor(bytes.strip_prefix(MAGIC)?);
        let revision = Revision(input.number().ok()?);
        let (mut loader, mut name, mut is_first) = (BulkLoader::default(), Vec::new(), true);
        while let changes @ 1.. = input.varint().ok()? {
            if !read_name(&mut input, &mut name)? && !is_first {
                return None;
            }
            is_first = false;
            let history = read_history(&mut input, changes)?;
            if history.newest().position().revision > revision {
                return None;
            }
            loader.push(&name, history);
        }
        let mut attached = HashMap::new();
        while let lease @ 1.. = input.varint().ok()? {
            read_name(&mut input, &mut name)?;
            attached.insert(Bytes::copy_from_slice(&name), LeaseId(lease.cast_signed()));
        }
        let index = loader.finish();
        input.0.is_empty().then_some(Checkpoint {
            snapshot: IndexSnapshot { index, revision },
            attached,
        })
    }

    /// The revision of the last change in the checkpoint.
    pub fn revision(&self) -> Revision {
        self.snapshot.revision
    }

    /// Whether `committed` has the records of all changes after the checkpoint, and is not older than it.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn fits(&self, committed: &Committed) -> Result<bool, MvccError> {
        let is_stale = is_checkpoint_stale(self.revision(), stored_compaction(committed)?);
        Ok(self.revision() <= stored_revision(committed)? && !is_stale)
    }
}

/// Replaces `name` with the next one. Returns whether that is greater.
fn read_name(input: &mut Cursor<'_>, name: &mut Vec<u8>) -> Option<bool> {
    let shared = usize::try_from(input.varint().ok()?).ok()?;
    let rest = input.length_delimited().ok()?;
    let is_greater = rest > name.get(shared..)?;
    name.truncate(shared);
    name.extend_from_slice(rest);
    (name.len() <= KEY_BYTES_MAX).then_some(is_greater)
}

fn read_history(input: &mut Cursor<'_>, changes: u64) -> Option<KeyHistory> {
    let (created, version) = (Revision(input.number().ok()?), input.number().ok()?);
    let mut revision = Revision(0);
    let mut next_change = || {
        revision.0 = revision.0.wrapping_add(input.number().ok()?);
        let sub_and_flag = input.varint().ok()?;
        let sub = u32::try_from(sub_and_flag / 2).ok().filter(|sub| *sub <= SUB_MAX)?;
        Some(KeyChange::new(ChangePosition { revision, sub }, sub_and_flag % 2 == 1))
    };
    let mut history = KeyHistory::new(next_change()?, created, version);
    for _ in 1..changes {
        let change = next_change().filter(|it| it.position() > history.newest().position())?;
        history.push(change, created, version);
    }
    Some(history)
}
