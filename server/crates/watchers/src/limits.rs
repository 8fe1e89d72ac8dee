//! Limits on queued events and on catch-up reads.

/// The limits of a member's watchers.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum bytes of changes awaiting delivery. The limit is reached only when very many streams get very many
    /// events. The streams then read the changes that did not fit from history.
    ///
    /// A revision whose encoded events exceed this size is also read from history, where the limit on response memory
    /// applies.
    pub pending_bytes: usize,
    /// Maximum number of deliveries queued for one stream. A client that lags further behind gets its events from
    /// history.
    pub queued_deliveries: usize,
    /// Maximum bytes queued for one stream, including bytes shared with other streams.
    pub queued_bytes: usize,
    /// Maximum bytes of new events that are queued or being sent, summed over all streams. Above this limit a stream
    /// may queue only a few small events. It reads all other events from history, where the limit on response memory
    /// applies.
    pub unsent_bytes: usize,
    /// Maximum number of revisions in one catch-up step. Only revisions that changed a watched key count.
    pub catch_up_revisions: i64,
    /// Maximum bytes of events in one catch-up step, for all watchers together. A step may be larger only if it
    /// consists of a single revision.
    pub catch_up_bytes: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            pending_bytes: 64 << 20,
            queued_deliveries: 1024,
            queued_bytes: 4 << 20,
            unsent_bytes: 256 << 20,
            // etcd's value.
            catch_up_revisions: 1000,
            // Leave room for the header, so that a response fits the 4 MiB that gRPC clients accept by default.
            catch_up_bytes: (4 << 20) - (1 << 10),
        }
    }
}
