//! The keys and event types that a watcher subscribes to.

use mvcc::{Event, EventKind, KeyRange};

/// Selects the events that a watcher receives.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct WatchFilter {
    /// The keys to watch. The range must not be empty.
    pub keys: KeyRange,
    /// Whether to send puts.
    pub puts: bool,
    /// Whether to send deletions.
    pub deletes: bool,
    /// Whether to include the previous key-value pair.
    pub prev_kv: bool,
    /// Whether a response that is too large may be split.
    pub fragment: bool,
}

impl WatchFilter {
    /// Whether the event's type passes the filter. The key is not checked.
    pub(crate) fn matches_kind(&self, event: &Event) -> bool {
        match event.kind {
            EventKind::Put => self.puts,
            EventKind::Delete => self.deletes,
        }
    }
}

/// Whether a range cannot contain any key.
#[must_use]
pub fn is_empty_range(keys: &KeyRange) -> bool {
    matches!(keys, KeyRange::Range { from, to } if to <= from)
}
