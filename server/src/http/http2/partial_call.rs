//! Calls whose message has not arrived completely.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;
use transport::RequestHead;

use crate::http::message_framing::PREFIX_BYTES;
use crate::rpc::methods::RpcMethod;

/// Partial messages of up to this size in total are buffered in the connection task. Any other call gets a task of its
/// own, to which the message is streamed, and which counts it against the memory for unfinished requests.
const BUFFERED_BYTES_MAX: usize = 64 << 10;
/// Maximum number of buffered calls. Buffered bytes count against the connection's flow control window, and must never
/// fill that window.
pub(super) const BUFFERED_CALLS_MAX: usize = 64;

/// A call with the part of its message that has arrived.
pub(super) struct PartialCall {
    pub(super) head: Arc<RequestHead>,
    pub(super) call: &'static RpcMethod,
    pub(super) since: Instant,
    pub(super) body: Bytes,
}

impl PartialCall {
    pub(super) fn append(&mut self, part: Bytes) {
        if self.body.is_empty() {
            self.body = part;
        } else if !part.is_empty() {
            let mut body = BytesMut::with_capacity(self.body.len() + part.len());
            body.extend_from_slice(&self.body);
            body.extend_from_slice(&part);
            self.body = body.freeze();
        }
    }

    /// Whether the message is incomplete and small enough to be buffered beside the `buffered` bytes of other calls.
    pub(super) fn awaits_more(&self, buffered: usize) -> bool {
        let Some(([_, length @ ..], message)) = self.body.split_first_chunk::<PREFIX_BYTES>() else {
            return true;
        };
        (message.len() + 1..=BUFFERED_BYTES_MAX.saturating_sub(buffered))
            .contains(&(u32::from_be_bytes(*length) as usize))
    }

    /// Copies the body out of the read buffer, because a few bytes would otherwise keep the whole buffer alive.
    pub(super) fn detach_from_read_buffer(&mut self) {
        if !self.body.is_empty() {
            self.body = Bytes::copy_from_slice(&self.body);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_small_partial_messages_are_buffered() {
        let awaits_more = |announced: usize, received: usize| {
            let mut partial = PartialCall {
                head: Arc::default(),
                call: crate::rpc::methods::find("/etcdserverpb.KV/Put").expect("a method"),
                since: Instant::now(),
                body: Bytes::from_static(&[0]),
            };
            assert!(partial.awaits_more(0));
            partial.append(Bytes::copy_from_slice(&(announced as u32).to_be_bytes()));
            partial.append(vec![0; received].into());
            partial.awaits_more(0)
        };
        assert!(awaits_more(10, 9) && awaits_more(BUFFERED_BYTES_MAX, 0));
        assert!(!awaits_more(0, 0) && !awaits_more(10, 10));
        assert!(!awaits_more(BUFFERED_BYTES_MAX + 1, 0));
    }
}
