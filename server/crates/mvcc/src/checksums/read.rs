//! Compares each record that a read returns with its checksum.

use storage::Bucket;

use super::Quarantine;
use super::chunk::{self, Entries};
use crate::error::MvccError;
use crate::revision::{ChangePosition, RECORD_KEY_BYTES, Revision, encode_live};

/// Verifies the records of one read, in ascending order. Neighbouring records share one pass over their chunk.
pub(crate) struct ReadVerifier<'s> {
    chunks: Option<&'s Bucket>,
    quarantine: &'s Quarantine,
    /// Later records are only in memory.
    committed_revision: Revision,
    current: Option<OpenChunk<'s>>,
}

struct OpenChunk<'s> {
    key: &'s [u8],
    value: &'s [u8],
    entries: Entries<'s>,
}

impl<'s> ReadVerifier<'s> {
    pub(crate) fn new(
        chunks: Option<&'s Bucket>,
        quarantine: &'s Quarantine,
        committed_revision: Revision,
    ) -> ReadVerifier<'s> {
        ReadVerifier {
            chunks,
            quarantine,
            committed_revision,
            current: None,
        }
    }

    /// Fails if `record` is not what was written at `position`. A record without a checksum passes.
    pub(crate) fn verify(&mut self, position: ChangePosition, record: &[u8]) -> Result<(), MvccError> {
        self.quarantine.check(position)?;
        if position.revision > self.committed_revision {
            return Ok(());
        }
        let Some(open) = self.chunk_of(&encode_live(position))? else {
            return Ok(());
        };

        // The chunk itself is verified only after a mismatch, because a damaged chunk accuses no record.
        let differs = open.entries.skip_to(position).is_some_and(|it| !it.matches(record));
        if differs && chunk::is_intact(open.key, open.value) {
            return Err(MvccError::ChangedRecord { position });
        }
        Ok(())
    }

    /// The first chunk that ends at `wanted` or later.
    fn chunk_of(&mut self, wanted: &[u8; RECORD_KEY_BYTES]) -> Result<Option<&mut OpenChunk<'s>>, MvccError> {
        if let Some(chunks) = self.chunks
            && self.current.as_ref().is_none_or(|open| open.key < &wanted[..])
        {
            self.current = chunks.first_from(wanted)?.map(|(key, value)| OpenChunk {
                key,
                value,
                entries: Entries::of(value),
            });
        }
        Ok(self.current.as_mut())
    }
}
