//! A watcher for this member's own services. It works like a client's watch stream, but has no connection.

use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tonic::{Request, Status};

use super::frames::{FrameBuffer, PREFIX_BYTES};
use super::session::WatchSession;
use super::{CHUNK_QUEUE_MAX, ResponseChunk, run};
use crate::api::kv::decode;
use crate::handle::local_member::LocalMember;

/// A single watcher. Dropping this value ends the watch.
pub(in crate::api) struct InProcessWatch {
    chunks: mpsc::Receiver<ResponseChunk>,
    buffer: BytesMut,
}

impl InProcessWatch {
    /// Starts a watch on behalf of a call.
    pub(in crate::api) fn open(
        member: Arc<LocalMember>,
        call: Request<()>,
        create: WatchCreateRequest,
    ) -> InProcessWatch {
        let (sender, chunks) = mpsc::channel(CHUNK_QUEUE_MAX);
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let requests = tokio_stream::once(Ok(request)).chain(tokio_stream::empty());
        let session = WatchSession::new(member, call);
        tokio::spawn(run(session, requests, FrameBuffer::default(), sender));
        InProcessWatch {
            chunks,
            buffer: BytesMut::new(),
        }
    }

    /// The next response; `None` when the stream has ended.
    ///
    /// # Errors
    /// Returns the status that ended the stream, or the reason for which the watcher was rejected or cancelled.
    pub(in crate::api) async fn next(&mut self) -> Result<Option<WatchResponse>, Status> {
        loop {
            if let Some(message) = self.take_message() {
                let response: WatchResponse = decode(message)?;
                if !response.cancel_reason.is_empty() {
                    return Err(Status::unknown(response.cancel_reason));
                }
                return Ok(Some(response));
            }
            match self.chunks.recv().await {
                Some(ResponseChunk::Data(data)) => self.buffer.extend_from_slice(&data),
                Some(ResponseChunk::End(status)) => return Err(status),
                None => return Ok(None),
            }
        }
    }

    fn take_message(&mut self) -> Option<Bytes> {
        let prefix = self.buffer.get(1..PREFIX_BYTES)?;
        let length = u32::from_be_bytes(prefix.try_into().expect("four bytes")) as usize;
        if self.buffer.len() < PREFIX_BYTES + length {
            return None;
        }
        self.buffer.advance(PREFIX_BYTES);
        Some(self.buffer.split_to(length).freeze())
    }
}
