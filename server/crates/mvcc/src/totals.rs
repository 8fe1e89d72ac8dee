//! The number and the size of a store's records, for sizing.

use std::ops::ControlFlow;

use crate::error::MvccError;
use crate::key_index::Direction;
use crate::range::KeyRange;
use crate::revision::{ChangePosition, Revision};
use crate::view::View;

/// Some records, and their encoded size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RecordTotal {
    /// The number of records.
    pub records: u64,
    /// Their size in bytes.
    pub bytes: u64,
}

/// All records of a store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StoredTotals {
    /// The records of the current keys.
    pub live: RecordTotal,
    /// The records of past versions and deletions.
    pub past: RecordTotal,
}

impl RecordTotal {
    pub(crate) fn add(&mut self, record: &[u8]) {
        self.records += 1;
        self.bytes += record.len() as u64;
    }
}

impl View {
    /// The records that were written since the store was opened.
    pub fn written(&self) -> RecordTotal {
        self.state.written
    }

    /// Sums up the stored records. This reads the size of each one, so run it on a separate thread.
    ///
    /// # Errors
    /// When a page cannot be read.
    pub fn stored_totals(&self) -> Result<StoredTotals, MvccError> {
        // A merge of two sorted sequences needs neither to decode a record nor to look up its key.
        let mut current = Vec::with_capacity(usize::try_from(self.live_keys()).unwrap_or(0));
        let (index, revision) = (&self.state.index, self.revision());
        index.walk(&KeyRange::All, revision, Direction::Ascending, |_, position, _| {
            current.push(position);
            ControlFlow::Continue(())
        });
        current.sort_unstable();

        let mut current = current.into_iter().peekable();
        let mut totals = StoredTotals::default();
        for entry in self.state.records_from(ChangePosition::first(Revision(0)))? {
            let (key, record) = entry?;
            // A damaged store may lack a record. The scrub reports that.
            while current.next_if(|position| *position < key.position).is_some() {}
            if current.peek() == Some(&key.position) {
                totals.live.add(record.bytes());
            } else {
                totals.past.add(record.bytes());
            }
        }
        Ok(totals)
    }
}
