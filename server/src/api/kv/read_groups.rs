//! The linearizable reads of one connection that wait for ReadIndex. Reads that arrive together share one future, with
//! one timeout and one wakeup.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tonic::Status;

use super::range::RangeRead;
use crate::handle::local_member::LocalMember;
use crate::sys::clock;
use crate::telemetry::trace::{self, Stage, Trace};
use crate::threads::views::AppliedState;

/// A state that is current enough for the reads of a group.
type Confirmation = Result<Arc<AppliedState>, Status>;

pub(super) struct GroupedRead {
    pub(super) stream: u32,
    pub(super) read: RangeRead,
    pub(super) trace: Arc<Trace>,
}

#[derive(Default)]
pub(super) struct ReadGroups {
    /// The reads that have arrived since the last group was closed.
    open: Vec<GroupedRead>,
    /// Groups whose futures have not been polled yet, so that their requests are not sent.
    unsent: Vec<Group>,
    /// Oldest first, which is the order in which they complete.
    waiting: VecDeque<Group>,
}

struct Group {
    reads: Vec<GroupedRead>,
    confirmation: BoxFuture<'static, Confirmation>,
    /// Records the stages that the reads pass together.
    trace: Arc<Trace>,
}

impl ReadGroups {
    pub(super) fn add(&mut self, read: GroupedRead) {
        self.open.push(read);
    }

    /// Ends the open group. [`ReadGroups::poll_confirmed`] must follow.
    pub(super) fn close_group(&mut self, member: &Arc<LocalMember>) {
        if self.open.is_empty() {
            return;
        }
        let (member, trace) = (member.clone(), Arc::new(Trace::new(clock::monotonic())));
        let confirmation = async move { member.linearizable_state().await };
        self.unsent.push(Group {
            reads: std::mem::take(&mut self.open),
            confirmation: trace::CURRENT.scope(trace.clone(), confirmation).boxed(),
            trace,
        });
    }

    /// Returns the reads of a group that has completed. Call it until it returns `None`.
    pub(super) fn poll_confirmed(&mut self, context: &mut Context<'_>) -> Option<(Vec<GroupedRead>, Confirmation)> {
        while !self.unsent.is_empty() {
            let mut group = self.unsent.remove(0);
            match group.confirmation.poll_unpin(context) {
                Poll::Ready(state) => return Some((group.into_reads(), state)),
                Poll::Pending => self.waiting.push_back(group),
            }
        }
        let Poll::Ready(state) = self.waiting.front_mut()?.confirmation.poll_unpin(context) else {
            return None;
        };
        Some((self.waiting.pop_front()?.into_reads(), state))
    }

    pub(super) fn cancel(&mut self, stream: u32) {
        self.open.retain(|read| read.stream != stream);
        let keep_others = |group: &mut Group| {
            group.reads.retain(|read| read.stream != stream);
            !group.reads.is_empty()
        };
        self.unsent.retain_mut(keep_others);
        self.waiting.retain_mut(keep_others);
    }
}

impl Group {
    fn into_reads(self) -> Vec<GroupedRead> {
        let ended = clock::monotonic();
        for stage in [Stage::Quorum, Stage::Apply] {
            let spent = self.trace.spent(stage, ended);
            for read in &self.reads {
                read.trace.add(stage, spent);
            }
        }
        self.reads
    }
}
