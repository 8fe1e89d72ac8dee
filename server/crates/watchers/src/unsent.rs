//! Counts the memory of encoded events until the last stream has sent them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

/// Bytes that count towards a shared total until they are dropped.
pub(crate) struct TrackedBytes {
    bytes: Bytes,
    total: Arc<AtomicUsize>,
}

impl TrackedBytes {
    pub(crate) fn track(bytes: Bytes, total: &Arc<AtomicUsize>) -> Bytes {
        total.fetch_add(bytes.len(), Ordering::Relaxed);
        let total = total.clone();
        Bytes::from_owner(TrackedBytes { bytes, total })
    }
}

impl AsRef<[u8]> for TrackedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for TrackedBytes {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}
