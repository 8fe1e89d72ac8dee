//! The keys that a read has found in the index. Each record is compared with its key, because a record may have
//! no checksum, and a changed key could belong to another user.

use std::ops::Range;

use crate::error::MvccError;
use crate::key_block::KeyParts;
use crate::revision::ChangePosition;

/// Keys, each with the position of its record.
#[derive(Default)]
pub(crate) struct LocatedKeys {
    entries: Vec<(ChangePosition, Range<usize>)>,
    bytes: Vec<u8>,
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

    pub(crate) fn retain(&mut self, keep: impl Fn(&ChangePosition) -> bool) {
        self.entries.retain(|(position, _)| keep(position));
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

    pub(crate) fn iter(&self) -> impl Iterator<Item = LocatedKey<'_>> {
        (0..self.len()).map(|slot| self.get(slot))
    }
}
