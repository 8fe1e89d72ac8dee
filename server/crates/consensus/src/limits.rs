//! The limits of replication. They are values and not constants, so that a simulation can reach them with little data.

use crate::envelope::APPEND_BYTES_MAX;

/// Bounds on the messages and entries that a node keeps in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The window: appends that a follower has neither acknowledged nor reported as received. Each proposal takes a
    /// slot, even if it shares its message with others.
    pub appends_in_flight: usize,
    /// Size of the entries in one such append.
    pub append_bytes: usize,
    /// Size of the entries that wait for the disk. At the limit a leader accepts no proposals, and a follower no
    /// entries.
    pub unsynced_bytes: usize,
    /// Size of the applied entries that every member keeps, in case it is elected while another member lags. A
    /// single-member cluster keeps none. Older entries are read from disk.
    pub log_bytes: usize,
    /// The same on a leader, while a follower that responds has not acknowledged the entries.
    pub log_bytes_for_slow_follower: usize,
    /// The same, while a follower catches up from a snapshot. If more is written meanwhile, it needs another snapshot.
    pub log_bytes_for_snapshot: usize,
}

impl Limits {
    /// The limits of a server.
    pub const DEFAULT: Limits = Limits {
        // A follower with a stalled disk frees the window once in each heartbeat interval, by default 100 ms. So this
        // is enough for 20,000 writes a second, and still half of the queue of a stream.
        appends_in_flight: 2048,
        append_bytes: APPEND_BYTES_MAX,
        // At 10 MB/s this bridges a stall of 13 s.
        unsynced_bytes: 128 << 20,
        // About the 5,000 entries that etcd keeps, if they are those of Kubernetes.
        log_bytes: 8 << 20,
        log_bytes_for_slow_follower: 512 << 20,
        log_bytes_for_snapshot: 512 << 20,
    };
}
