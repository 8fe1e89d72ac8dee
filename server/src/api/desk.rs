//! Handles the unary KV calls of one connection: short reads immediately, writes once they are applied.
//!
//! This is the fast path of [`KvService`], and shares its validation and response code. Writes that arrive together are
//! proposed as one batch, and their results come back together. A call falls back to a future of [`KvService`] only if
//! it must wait for something else: ReadIndex, a read pool, memory, or the NOSPACE alarm.

use std::collections::HashMap;
use std::sync::Arc;
use std::task::Context;
use std::time::Instant;

use foldhash::fast::RandomState;
use proto::etcdserverpb::RangeRequest;
use state_machine::RequestId;
use tonic::Status;

use super::budget::{Budget, Stop};
use super::kv::{Kv, KvRequest, is_read_only};
use super::unary::admit_inline;
use super::write::{self, Write};
use crate::clock;
use crate::credentials::Credentials;
use crate::entry::Entry;
use crate::found::LastHeader;
use crate::http::{Reply, UnaryAnswer, UnaryRequest};
use crate::inputs::Proposal;
use crate::metrics::RequestKind;
use crate::requests::{NoAnswer, Outcome, Outcomes};
use crate::status;
use crate::this_member::Member;
use crate::trace::{self, Trace};

/// The calls of one connection.
pub(super) struct Desk {
    kv: Kv,
    /// Proposals that have not been submitted yet.
    begun: Vec<Proposal>,
    logged: HashMap<RequestId, Logged, RandomState>,
    outcomes: Arc<Outcomes>,
    /// Reused buffer; empty between calls.
    taken: Vec<(RequestId, Outcome)>,
    /// No later than the earliest deadline in `pending`.
    due: Option<Instant>,
    headers: LastHeader,
}

/// A write that waits to be applied.
struct Logged {
    stream: u32,
    kind: Option<RequestKind>,
    submitted: Instant,
    trace: Arc<Trace>,
    /// Its estimated cost against the quota.
    cost: u64,
}

impl Desk {
    pub(super) fn new(member: Arc<Member>) -> Desk {
        Desk {
            kv: Kv::new(member),
            begun: Vec::new(),
            logged: HashMap::default(),
            outcomes: Arc::default(),
            taken: Vec::new(),
            due: None,
            headers: LastHeader::default(),
        }
    }

    fn range(
        &mut self,
        credentials: Credentials,
        request: RangeRequest,
        received: Instant,
    ) -> Result<Reply, Status> {
        let member = &*self.kv.member;
        let read = Kv::begin_range(credentials, request, received)?;
        let state = if read.request.serializable {
            Some(member.views.load())
        } else {
            member.linearizable_state_now()
        };
        let budget = &mut Budget::inline(member);
        let attempt = state.map(|state| read.respond(&state, budget, &mut self.headers));
        let later = || Reply::Waits(Box::pin(self.kv.clone().range(read)));
        Ok(attempt.and_then(ready).unwrap_or_else(later))
    }

    /// Begins a write.
    fn write<R: Write>(
        &mut self,
        stream: u32,
        credentials: Credentials,
        request: R,
        trace: &Arc<Trace>,
    ) -> Result<Reply, Status> {
        let (member, cost) = (&*self.kv.member, request.cost());
        if !member.has_space_for(cost) || request.to_foresee().is_some() {
            // Slow path: the quota alarm or a precheck must come before the proposal.
            let kv = self.kv.clone();
            return Ok(Reply::Waits(Box::pin(async move {
                kv.write(credentials, request).await
            })));
        }
        let caller = write::admit(member, &credentials, &request)?;
        let submitted = clock::monotonic();
        let entry = Entry::from(&request);
        let proposal = member
            .requests
            .draft(caller.identity(), entry, trace.clone())?;
        let logged = Logged {
            stream,
            kind: member.metrics.requests.kind_of_field(R::FIELD),
            submitted,
            trace: trace.clone(),
            cost,
        };
        self.due
            .get_or_insert(submitted + member.requests.timeout());
        self.logged.insert(proposal.id, logged);
        self.begun.push(proposal);
        Ok(Reply::Logged)
    }

    /// Completes a write whose outcome has arrived.
    fn finish(&self, logged: Logged, outcome: Outcome, now: Instant) -> Result<Reply, Status> {
        let (member, cost) = (&*self.kv.member, logged.cost);
        if let Some(kind) = logged.kind {
            member
                .metrics
                .requests
                .observe(kind, outcome.is_ok(), now - logged.submitted);
        }
        let (applied, passed) = outcome?;
        if let Some(passed) = passed {
            logged.trace.passed(logged.submitted, &passed);
        }
        let (answer, revision) = (
            applied.result.map_err(status::of_refusal)?,
            applied.revision,
        );
        let respond = || write::respond(&answer, revision, &mut Budget::inline(member));
        if member.has_space_for(cost)
            && let Some(reply) = ready(trace::CURRENT.sync_scope(logged.trace, respond))
        {
            return Ok(reply);
        }
        let kv = self.kv.clone();
        Ok(Reply::Waits(Box::pin(async move {
            kv.finish_write(cost, answer, revision).await
        })))
    }
}

/// The reply, unless the attempt must be repeated with a larger budget.
fn ready(attempt: Result<UnaryAnswer, Stop>) -> Option<Reply> {
    match attempt {
        Ok(answer) => Some(Reply::Ready(Ok(answer))),
        Err(Stop::Failed(status)) => Some(failed(status)),
        Err(Stop::TooLong | Stop::NeedsMemory(_)) => None,
    }
}

fn failed(status: Status) -> Reply {
    Reply::Ready(Err(status))
}

impl crate::http::Desk for Desk {
    fn begin(&mut self, stream: u32, asked: UnaryRequest<'_>) -> Option<Reply> {
        let (_, credentials) = admit_inline(&self.kv.member, &asked.head)?;
        let trace = asked.trace;
        let reply = match self.kv.decode(&asked.head.call.method, asked.message) {
            Ok(KvRequest::Range(request)) => trace::CURRENT.sync_scope(trace.clone(), || {
                self.range(credentials, request, trace.started())
            }),
            Ok(KvRequest::Put(request)) => self.write(stream, credentials, request, trace),
            Ok(KvRequest::DeleteRange(request)) => self.write(stream, credentials, request, trace),
            Ok(KvRequest::Txn(request)) if !is_read_only(&request) => {
                self.write(stream, credentials, request, trace)
            }
            Ok(request) => Ok(Reply::Waits(Box::pin(
                self.kv.clone().execute(credentials, request),
            ))),
            Err(status) => Err(status),
        };
        Some(reply.unwrap_or_else(failed))
    }

    fn send(&mut self) {
        if !self.begun.is_empty() {
            let begun = std::mem::take(&mut self.begun);
            // The next batch will probably be of similar size.
            self.begun.reserve(begun.len());
            self.kv.member.requests.submit_all(begun, &self.outcomes);
        }
    }

    fn take(&mut self, replies: &mut Vec<(u32, Reply)>, context: &mut Context<'_>) {
        let mut taken = std::mem::take(&mut self.taken);
        self.outcomes.take(&mut taken, context.waker());
        if !taken.is_empty() {
            let now = clock::monotonic();
            for (id, outcome) in taken.drain(..) {
                if let Some(logged) = self.logged.remove(&id) {
                    let stream = logged.stream;
                    let reply = self.finish(logged, outcome, now);
                    replies.push((stream, reply.unwrap_or_else(failed)));
                }
            }
            if self.logged.is_empty() {
                self.due = None;
            }
        }
        self.taken = taken;
    }

    fn forget(&mut self, stream: u32) {
        let requests = &self.kv.member.requests;
        let forgotten = self.logged.extract_if(|_, logged| logged.stream == stream);
        forgotten.for_each(|(id, _)| requests.forget(id));
        // Drop proposals that are not submitted yet: they no longer have a waiter.
        self.begun
            .retain(|proposal| self.logged.contains_key(&proposal.id));
    }

    fn due(&self) -> Option<Instant> {
        self.due
    }

    fn give_up(&mut self, now: Instant) {
        let timeout = self.kv.member.requests.timeout();
        let is_late = |logged: &Logged| logged.submitted + timeout <= now;
        for (id, _) in self.logged.iter().filter(|(_, logged)| is_late(logged)) {
            self.kv.member.requests.refuse(*id, NoAnswer::TimedOut);
        }
        let times = self.logged.values().filter(|logged| !is_late(logged));
        self.due = times.map(|logged| logged.submitted + timeout).min();
    }
}

impl Drop for Desk {
    fn drop(&mut self) {
        for id in self.logged.keys() {
            self.kv.member.requests.forget(*id);
        }
    }
}
