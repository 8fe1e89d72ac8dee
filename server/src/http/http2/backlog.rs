//! Limits the memory for unread responses that are too small to have a memory permit of their own.
//!
//! Small responses never wait for memory, so that other clients' large responses cannot delay them. Instead, each
//! connection has a fixed allowance for small responses. Responses beyond the allowance count against the member's
//! limit on response memory. If that limit is reached too, further responses are replaced with an error, which only
//! affects the client that does not read.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use super::unary::FastPathService;
use crate::rpc::response_memory::UNCOUNTED_BYTES_MAX;

/// The allowance per connection; about the size of a connection's other buffers.
const ALLOWANCE_BYTES: usize = 1 << 20;
/// Responses below this size, such as most write responses, are not counted, because they take less memory than the
/// state of their stream.
pub(super) const COUNTED_BYTES_MIN: usize = 256;

/// The unread small responses of one connection.
#[derive(Clone)]
pub(super) struct Backlog {
    allowance: Arc<Semaphore>,
    service: Arc<dyn FastPathService>,
    /// Notifying this handle closes the connection.
    disconnect: Arc<Notify>,
}

/// Bytes that hold a permit until they are dropped.
pub(super) struct BytesWithPermit {
    pub(super) bytes: Bytes,
    #[expect(dead_code, reason = "released when this is dropped")]
    pub(super) permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for BytesWithPermit {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Backlog {
    pub(super) fn new(service: Arc<dyn FastPathService>, disconnect: Arc<Notify>) -> Backlog {
        Backlog {
            allowance: Arc::new(Semaphore::new(ALLOWANCE_BYTES)),
            service,
            disconnect,
        }
    }

    /// Returns the same bytes, counted against the backlog until they are dropped.
    pub(super) fn add(&self, bytes: Bytes) -> Result<Bytes, Status> {
        if bytes.len() < COUNTED_BYTES_MIN {
            return Ok(bytes);
        }
        let size = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        if let Ok(permit) = self.allowance.clone().try_acquire_many_owned(size) {
            return Ok(Bytes::from_owner(BytesWithPermit { bytes, permit }));
        }
        let counted = u64::from(size).max(UNCOUNTED_BYTES_MAX + 1);
        let permit = self.service.try_reserve(counted).ok_or_else(|| {
            Status::resource_exhausted(
                "etcdserver: too many unread responses on this connection, and \
                 --answer-memory-bytes is used up; if the request was a write, it has been applied",
            )
        })?;
        permit.mark_sending(&self.disconnect);
        Ok(permit.attach_to(bytes))
    }
}
