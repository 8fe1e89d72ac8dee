//! Handles lease keep-alive streams on the connection's thread. Renewals are answered in order, and usually without
//! waiting.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes};
use prost::Message;
use proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use tonic::{Request, Status};

use super::kv::decode;
use super::lease::LeaseService;
use crate::http::{ResponseSink, StreamHandler};

/// Maximum renewals in flight per stream.
const IN_FLIGHT_MAX: usize = 64;

/// One stream of renewals.
pub(super) struct RenewalStream {
    lease: Arc<LeaseService>,
    /// Metadata and certificate of the call.
    head: Arc<Request<()>>,
    responses: VecDeque<ResponseSlot>,
    /// The encoding buffer, which is reused for each response.
    buffer: Vec<u8>,
    is_input_closed: bool,
}

type RenewalResult = Result<LeaseKeepAliveResponse, Status>;

enum ResponseSlot {
    Pending(Pin<Box<dyn Future<Output = RenewalResult> + Send>>),
    Ready(RenewalResult),
}

impl RenewalStream {
    pub(super) fn new(lease: LeaseService, head: Request<()>) -> RenewalStream {
        RenewalStream {
            lease: Arc::new(lease),
            head: Arc::new(head),
            responses: VecDeque::new(),
            buffer: Vec::new(),
            is_input_closed: false,
        }
    }

    fn start_renewal(&self, message: Result<Bytes, Status>) -> ResponseSlot {
        let request = message.and_then(decode::<LeaseKeepAliveRequest>);
        if let Ok(request) = &request
            && let Some(response) = self.lease.try_renew_fast(request.id)
        {
            return ResponseSlot::Ready(Ok(response));
        }
        let (lease, head) = (self.lease.clone(), self.head.clone());
        ResponseSlot::Pending(Box::pin(async move { lease.handle_renewal(&head, request).await }))
    }
}

impl StreamHandler for RenewalStream {
    fn has_capacity(&self) -> bool {
        self.responses.len() < IN_FLIGHT_MAX
    }

    fn receive(&mut self, message: Result<Bytes, Status>) {
        let slot = self.start_renewal(message);
        self.responses.push_back(slot);
    }

    fn end_of_input(&mut self) {
        self.is_input_closed = true;
    }

    fn poll(&mut self, context: &mut Context<'_>, sink: &mut dyn ResponseSink) -> Poll<Status> {
        for slot in &mut self.responses {
            if let ResponseSlot::Pending(future) = slot
                && let Poll::Ready(response) = future.as_mut().poll(context)
            {
                *slot = ResponseSlot::Ready(response);
            }
        }
        while !sink.is_full()
            && let Some(slot) = self
                .responses
                .pop_front_if(|slot| matches!(slot, ResponseSlot::Ready(_)))
        {
            match slot {
                ResponseSlot::Ready(Ok(response)) => send(&response, &mut self.buffer, sink),
                ResponseSlot::Ready(Err(status)) => return Poll::Ready(status),
                ResponseSlot::Pending(_) => unreachable!("only ready slots are taken"),
            }
        }
        if self.is_input_closed && self.responses.is_empty() {
            Poll::Ready(Status::ok(""))
        } else {
            Poll::Pending
        }
    }
}

fn send(response: &LeaseKeepAliveResponse, buffer: &mut Vec<u8>, sink: &mut dyn ResponseSink) {
    buffer.clear();
    // Write the gRPC prefix: the flag for an uncompressed message, then the length.
    buffer.put_u8(0);
    buffer.put_u32(u32::try_from(response.encoded_len()).expect("the response is small"));
    response.encode_raw(buffer);
    sink.send(buffer, &[]);
}
