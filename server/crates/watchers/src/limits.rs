//! Limits on queued events and on catch-up reads.

/// The limits of a member's watchers.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum bytes of changes awaiting delivery. This is exceeded only when very many streams get very many events;
    /// the streams then read the rest from history.
    ///
    /// A revision whose encoded events exceed this size is also read from history, where the limit on response memory
    /// applies.
    pub pending_bytes: usize,
    /// Deliveries queued for one stream: how far a client may lag before it is fed from history.
    pub queued_deliveries: usize,
    /// Bytes queued for one stream, including bytes shared with other streams.
    pub queued_bytes: usize,
    /// Maximum bytes of new events that are queued or being sent, summed over all streams. Above this limit a stream
    /// may queue only a few small events. It reads all other events from history, where the limit on response memory
    /// applies.
    pub unsent_bytes: usize,
    /// Revisions in one response to a watcher that catches up.
    pub catch_up_revisions: i64,
    /// Bytes of events in one step through history, for all watchers together. Only a single revision may be larger.
    pub catch_up_bytes: usize,
    /// Watchers on all streams together.
    pub watchers: usize,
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
            // With its header, a response fits the 4 MiB that gRPC clients accept by default.
            catch_up_bytes: (4 << 20) - (1 << 10),
            // About 2 GiB of memory, and far more than the largest Kubernetes clusters have.
            watchers: 2_000_000,
        }
    }
}
