//! The keys that a read has found in the index. Each record is compared with its key, because a record may have
//! no checksum, and a changed key could belong to another user.

use std::ops::Range;

use crate::error::MvccError;
use crate::history::KeyHistory;
use crate::key_block::KeyParts;
use crate::revision::{ChangePosition, Revision};

/// Keys, each with the position of its record.
#[derive(Default)]
pub(crate) struct LocatedKeys {
    entries: Vec<(ChangePosition, Range<usize>)>,
    bytes: Vec<u8>,
    /// One for each entry, or none if the read returns values.
    metadata: Vec<Option<IndexedMetadata>>,
}

/// The fields of a record that follow from the index.
#[derive(Clone, Copy)]
pub(crate) struct IndexedMetadata {
    pub(crate) created: Revision,
    pub(crate) version: i64,
    /// Whether the key has not changed since, so that it has the same lease.
    pub(crate) is_newest: bool,
}

/// A key and the position of its record.
#[derive(Clone, Copy)]
pub(crate) struct LocatedKey<'k> {
    pub(crate) key: &'k [u8],
    pub(crate) position: ChangePosition,
}

impl LocatedKey<'_> {
    pub(crate) fn check(self, key_in_record: &[u8]) -> Result<(), MvccError> {
        if key_in_record != self.key {
            return Err(MvccError::ChangedKey {
                position: self.position,
            });
        }
        Ok(())
    }
}

impl LocatedKeys {
    pub(crate) fn push(&mut self, key: KeyParts<'_>, position: ChangePosition) {
        let start = self.bytes.len();
        key.append_to(&mut self.bytes);
        self.entries.push((position, start..self.bytes.len()));
    }

    /// Adds the metadata of the last key.
    pub(crate) fn push_metadata(&mut self, position: ChangePosition, history: &KeyHistory) {
        self.metadata
            .push(history.metadata_at(position).map(|metadata| IndexedMetadata {
                created: metadata.created,
                version: metadata.version,
                is_newest: position == history.newest().position(),
            }));
    }

    pub(crate) fn metadata(&self, slot: usize) -> Option<IndexedMetadata> {
        *self.metadata.get(slot)?
    }

    /// The size of all keys.
    pub(crate) fn key_bytes(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn get(&self, slot: usize) -> LocatedKey<'_> {
        let (position, range) = self.entries[slot].clone();
        LocatedKey {
            key: &self.bytes[range],
            position,
        }
    }
}
