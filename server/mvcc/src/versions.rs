//! The versions of keys that can still be read, for history queries.

use crate::change::Event;
use crate::history::{Change, record_stays};
use crate::range::KeyRange;
use crate::refusal::Fault;
use crate::revision::{Position, Revision};
use crate::view::View;

impl View {
    /// The positions of the changes that [`View::versions`] returns for one key.
    pub fn places(&self, key: &[u8]) -> Vec<Position> {
        let changes = self.state.index.changes(key, self.revision()).into_iter();
        let stays = changes.filter(|change| self.stays(*change, key));
        stays.map(Change::position).collect()
    }

    /// Whether a change survives the last compaction, which may not have reached it yet.
    fn stays(&self, change: Change, key: &[u8]) -> bool {
        let compacted = self.compact_revision().unwrap_or(Revision(0));
        let last = self.state.index.last_change(key, compacted);
        record_stays(change, last, compacted)
    }

    /// The changes of keys from a position on, in order: those since the last compaction, and before them the ones that
    /// it kept, because they were current. For one key, this reads only its records, for a range those of the whole
    /// store, so run it on a separate thread.
    ///
    /// # Errors
    /// When a record cannot be read.
    pub fn versions<'a>(
        &'a self,
        keys: &'a KeyRange,
        from: Position,
    ) -> Result<Box<dyn Iterator<Item = Result<Event, Fault>> + 'a>, Fault> {
        if let KeyRange::Single(key) = keys {
            let places = self.places(key).into_iter();
            let places = places.filter(move |position| *position >= from);
            return Ok(Box::new(places.map(|position| {
                let mut records = self.state.records_from(position)?;
                let found = records.next().transpose()?;
                let (at, record) = found
                    .filter(|(at, _)| at.position == position)
                    .ok_or(Fault::Missing { position })?;
                Event::from_record(at, record)
            })));
        }
        let records = self.state.records_from(from)?;
        let events = records.map(|record| {
            let (at, record) = record?;
            Event::from_record(at, record).map(|event| (at, event))
        });
        Ok(Box::new(events.filter_map(move |event| {
            let (at, event) = match event {
                Ok(found) => found,
                Err(fault) => return Some(Err(fault)),
            };
            let key = event.pair.key();
            // A revision bump leaves a record without a key.
            let is_wanted = !key.is_empty() && keys.contains(key);
            let change = Change::new(at.position, at.tombstone);
            (is_wanted && self.stays(change, key)).then_some(Ok(event))
        })))
    }
}
