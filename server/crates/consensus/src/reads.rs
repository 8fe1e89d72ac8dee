//! Tracks linearizable reads and their contexts.
//!
//! On a leader, the raft crate identifies reads by their contexts, and confirms a context together with all earlier
//! contexts. If a context were used twice, a response to the first read would confirm the second read at an outdated
//! index. etcd members up to 3.5.27 and 3.6.8 do reuse contexts. So a leader assigns a new context to every request and
//! restores the original context in the response.

use std::collections::HashMap;

use bytes::Bytes;
use raft::eraftpb;
use raft_types::Index;

use crate::work::{ReadContext, ReadReady};

/// Maximum number of unconfirmed read requests. Requests beyond the limit are dropped, which is safe because each
/// member sends one request at a time and retries if it gets no response.
const PENDING_READS_MAX: usize = 4096;

/// Unconfirmed and confirmed reads.
#[derive(Debug, Default)]
pub(crate) struct ReadIndexTracker {
    last_context: u64,
    /// Requests of the leader's current term, by their assigned contexts.
    pending: HashMap<u64, ReadOrigin>,
    leader_term: Option<u64>,
    ready: Vec<ReadReady>,
}

#[derive(Debug)]
enum ReadOrigin {
    Local(ReadContext),
    Peer(Bytes),
}

impl ReadIndexTracker {
    /// Sets the term in which this member leads, or `None` if it is not the leader. Requests of other terms are
    /// dropped, because the raft crate has dropped them too.
    pub(crate) fn set_leader_term(&mut self, term: Option<u64>) {
        if self.leader_term != term {
            self.pending.clear();
            self.leader_term = term;
        }
    }

    /// Assigns a context to a local request on the leader.
    pub(crate) fn register_local(&mut self, context: ReadContext) -> Vec<u8> {
        self.register(ReadOrigin::Local(context))
    }

    /// Assigns a context to another member's request on the leader. Returns false if the request must be dropped.
    pub(crate) fn register_remote(&mut self, request: &mut eraftpb::Message) -> bool {
        if self.pending.len() >= PENDING_READS_MAX {
            return false;
        }
        let [entry] = &mut *request.entries else {
            return false;
        };
        let original = std::mem::take(&mut entry.data);
        entry.data = self.register(ReadOrigin::Peer(original)).into();
        true
    }

    /// Restores the original context in a response. Returns false if there is no such request.
    pub(crate) fn restore_context(&mut self, response: &mut eraftpb::Message) -> bool {
        let [entry] = &mut *response.entries else {
            return false;
        };
        match parse_context(&entry.data).and_then(|context| self.pending.remove(&context)) {
            Some(ReadOrigin::Peer(original)) => {
                entry.data = original;
                true
            }
            _ => false,
        }
    }

    /// Processes the reads that the raft crate has confirmed. The confirmation comes either from this member, as the
    /// leader in `self.leader_term`, or from a response of the leader.
    pub(crate) fn confirm(&mut self, confirmed: Vec<raft::ReadState>) {
        for state in confirmed {
            let Some(context) = parse_context(&state.request_ctx) else {
                continue;
            };
            let context = match self.leader_term {
                None => Some(ReadContext(context)),
                Some(_) => match self.pending.remove(&context) {
                    Some(ReadOrigin::Local(context)) => Some(context),
                    _ => None,
                },
            };
            self.ready.extend(context.map(|context| ReadReady {
                context,
                index: Index(state.index),
            }));
        }
    }

    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(crate) fn take_ready(&mut self) -> Vec<ReadReady> {
        std::mem::take(&mut self.ready)
    }

    fn register(&mut self, origin: ReadOrigin) -> Vec<u8> {
        self.last_context += 1;
        self.pending.insert(self.last_context, origin);
        self.last_context.to_be_bytes().to_vec()
    }
}

fn parse_context(context: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(context.try_into().ok()?))
}
