//! Batches linearizable reads (ReadIndex). A read must see every write acknowledged to any client before it started.
//!
//! All reads that wait at the same time share one request to the leader. A read does not join a request that is already
//! in flight, since that may be about an earlier moment. The only member of a cluster needs no request.

use std::time::Duration;

use consensus::{Index, Node, ReadContext, ReadReady};

/// How long a request waits for its response before it is repeated; etcd's value.
const ASK_AGAIN: Duration = Duration::from_millis(500);

/// The waiting reads. `R` is the handle that notifies a reader of its index.
pub struct Reads<R> {
    /// Returns a new number at each call. No two requests in a cluster have the same.
    contexts: Box<dyn FnMut() -> u64 + Send>,
    /// Reads for the next request.
    waiting: Vec<R>,
    asked: Option<Asked<R>>,
}

struct Asked<R> {
    context: ReadContext,
    waiting: Vec<R>,
    again: Duration,
}

impl<R> Reads<R> {
    /// `next_context` returns a number that is unique in the cluster, even across restarts.
    pub fn new(contexts: Box<dyn FnMut() -> u64 + Send>) -> Reads<R> {
        Reads {
            contexts,
            waiting: Vec::new(),
            asked: None,
        }
    }

    /// Adds a read to the next request.
    pub fn wait(&mut self, reader: R) {
        self.waiting.push(reader);
    }

    /// Sends a request for all waiting reads, unless one is in flight. Times are relative to an arbitrary epoch.
    pub fn ask(&mut self, node: &mut Node, now: Duration) {
        if self.asked.is_some() || self.waiting.is_empty() {
            return;
        }
        let context = ReadContext((self.contexts)());
        // Without a leader, or before it has committed an entry, they keep waiting.
        if node.read(context).is_ok() {
            self.asked = Some(Asked {
                context,
                waiting: std::mem::take(&mut self.waiting),
                again: now + ASK_AGAIN,
            });
        }
    }

    /// The readers whose request has its response, and the index that they must see.
    pub fn answered(&mut self, ready: &[ReadReady]) -> Option<(Vec<R>, Index)> {
        // At most one request is in flight; other responses are for abandoned ones.
        ready.iter().find_map(|ready| {
            let asked = self.asked.take_if(|asked| asked.context == ready.context)?;
            Some((asked.waiting, ready.index))
        })
    }

    /// Abandons a request that gets no response; [`ReadBatcher::send_request`] sends a new one.
    pub fn tick(&mut self, now: Duration) {
        if self.asked.as_ref().is_some_and(|asked| asked.again <= now) {
            self.give_up();
        }
    }

    /// Abandons the request in flight: after a change of leaders, it gets no response.
    pub fn give_up(&mut self) {
        if let Some(asked) = self.asked.take() {
            self.waiting.extend(asked.waiting);
        }
    }

    /// Drops the waiting readers for which `keep` is false.
    pub fn retain(&mut self, keep: impl FnMut(&R) -> bool) {
        self.waiting.retain(keep);
    }
}
