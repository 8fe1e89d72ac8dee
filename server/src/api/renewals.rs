//! Handles lease keep-alive streams on the connection's thread: in order, and usually without waiting.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes};
use prost::Message;
use proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use tonic::{Request, Status};

use super::lease::Lease;
use crate::http::{Answers, Dialogue};

/// Maximum renewals in flight per stream.
const ANSWERING_MAX: usize = 64;

/// One stream of renewals.
pub(super) struct Renewals {
    lease: Arc<Lease>,
    /// Metadata and certificate of the call.
    head: Arc<Request<()>>,
    answers: VecDeque<Slot>,
    /// Reused for each response.
    buffer: Vec<u8>,
    has_all: bool,
}

type Renewed = Result<LeaseKeepAliveResponse, Status>;

enum Slot {
    Waits(Pin<Box<dyn Future<Output = Renewed> + Send>>),
    Ready(Renewed),
}

impl Renewals {
    pub(super) fn new(lease: Lease, head: Request<()>) -> Renewals {
        Renewals {
            lease: Arc::new(lease),
            head: Arc::new(head),
            answers: VecDeque::new(),
            buffer: Vec::new(),
            has_all: false,
        }
    }

    fn begin(&self, message: Result<Bytes, Status>) -> Slot {
        let request = message.and_then(|message| {
            let request = LeaseKeepAliveRequest::decode(message);
            request.map_err(|error| Status::internal(error.to_string()))
        });
        let answered = match &request {
            Ok(request) => self.lease.renew_at_once(request.id),
            Err(_) => None,
        };
        match answered {
            Some(answer) => Slot::Ready(Ok(answer)),
            None => {
                let (lease, head) = (self.lease.clone(), self.head.clone());
                Slot::Waits(Box::pin(async move {
                    lease.answer_renewal(&head, request).await
                }))
            }
        }
    }
}

impl Dialogue for Renewals {
    fn has_room(&self) -> bool {
        self.answers.len() < ANSWERING_MAX
    }

    fn receive(&mut self, message: Result<Bytes, Status>) {
        let slot = self.begin(message);
        self.answers.push_back(slot);
    }

    fn all_received(&mut self) {
        self.has_all = true;
    }

    fn poll(&mut self, context: &mut Context<'_>, answers: &mut dyn Answers) -> Poll<Status> {
        for slot in &mut self.answers {
            if let Slot::Waits(answering) = slot
                && let Poll::Ready(answer) = answering.as_mut().poll(context)
            {
                *slot = Slot::Ready(answer);
            }
        }
        while !answers.are_full()
            && let Some(slot) = self
                .answers
                .pop_front_if(|slot| matches!(slot, Slot::Ready(_)))
        {
            match slot {
                Slot::Ready(Ok(answer)) => send(&answer, &mut self.buffer, answers),
                Slot::Ready(Err(status)) => return Poll::Ready(status),
                Slot::Waits(_) => unreachable!("only answers are taken"),
            }
        }
        match self.has_all && self.answers.is_empty() {
            true => Poll::Ready(Status::ok("")),
            false => Poll::Pending,
        }
    }
}

fn send(answer: &LeaseKeepAliveResponse, buffer: &mut Vec<u8>, answers: &mut dyn Answers) {
    buffer.clear();
    // gRPC's prefix: not compressed, and the length.
    buffer.put_u8(0);
    buffer.put_u32(u32::try_from(answer.encoded_len()).expect("it has few bytes"));
    answer.encode_raw(buffer);
    answers.send(buffer, &[]);
}
