//! Counts the memory of encoded events until the last stream has sent them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

/// Bytes that count towards a shared total until they are dropped.
pub(crate) struct Unsent {
    bytes: Bytes,
    total: Arc<AtomicUsize>,
}

impl Unsent {
    pub(crate) fn count(bytes: Bytes, total: &Arc<AtomicUsize>) -> Bytes {
        total.fetch_add(bytes.len(), Ordering::Relaxed);
        let total = total.clone();
        Bytes::from_owner(Unsent { bytes, total })
    }
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}
