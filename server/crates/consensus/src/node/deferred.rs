//! Requests of other members that this member cannot handle now, but soon can: during a leadership transfer, before a
//! new leader's first commit, or while the leader's disk is behind. The raft crate would drop them, and their clients
//! would wait for a timeout.

use std::collections::VecDeque;

use raft::eraftpb::Message;

/// Limits of the queue. They cover a transfer of 100 ms at the highest request rates; further requests are dropped.
const MESSAGES_MAX: usize = 16_384;
const BYTES_MAX: usize = 64 * 1024 * 1024;

#[derive(Debug, Default)]
pub(super) struct DeferredRequests {
    /// Each message with the tick at which it is dropped.
    messages: VecDeque<(Message, u64)>,
    bytes: usize,
    ticks: u64,
}

impl DeferredRequests {
    pub(super) fn push(&mut self, message: Message, lifetime_ticks: usize) {
        if self.messages.len() < MESSAGES_MAX && self.bytes < BYTES_MAX {
            self.bytes += size(&message);
            let expires = self.ticks + lifetime_ticks as u64;
            self.messages.push_back((message, expires));
        }
    }

    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        while self.messages.front().is_some_and(|it| it.1 < self.ticks) {
            self.pop();
        }
    }

    pub(super) fn front(&self) -> Option<&Message> {
        self.messages.front().map(|(message, _)| message)
    }

    pub(super) fn pop(&mut self) -> Option<Message> {
        let (message, _) = self.messages.pop_front()?;
        self.bytes -= size(&message);
        Some(message)
    }
}

fn size(message: &Message) -> usize {
    message.entries.iter().map(|entry| entry.data.len()).sum()
}
