//! Limits the memory for unread responses that are too small to have a memory permit of their own.
//!
//! Small responses never wait for memory, so that other clients' large responses cannot delay them. Instead, each
//! connection has a fixed allowance for small responses. Responses beyond the allowance count against its user's
//! share of the response memory. If that is used up too, further responses are replaced with an error, which only
//! affects the client that does not read.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use super::ClientInfo;
use super::unary::FastPathService;
use crate::sys::memory_budget::Owner;

/// The allowance per connection; about the size of a connection's other buffers.
const ALLOWANCE_BYTES: usize = 64 << 10;
/// Responses below this size, such as most write responses, are not counted, because they take less memory than the
/// state of their stream.
pub(super) const COUNTED_BYTES_MIN: usize = 256;

/// The unread small responses of one connection.
#[derive(Clone)]
pub(super) struct Backlog {
    allowance: Arc<Semaphore>,
    service: Arc<dyn FastPathService>,
    owner: Arc<Owner>,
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
    pub(super) fn new(service: Arc<dyn FastPathService>, client: &ClientInfo, disconnect: Arc<Notify>) -> Backlog {
        let user = client
            .certificate
            .as_ref()
            .map(|certificate| certificate.common_name.as_str());
        Backlog {
            owner: Arc::new(Owner::new(user, client.remote)),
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
        let permit = self.service.reserve_unread(&self.owner, bytes.len()).ok_or_else(|| {
            Status::resource_exhausted(
                "etcdserver: too many unread responses on this connection, and \
                 its share of --answer-memory-bytes is used up; if the request was a write, it has been applied",
            )
        })?;
        permit.mark_sending(&self.disconnect);
        Ok(permit.attach_to(bytes))
    }
}
