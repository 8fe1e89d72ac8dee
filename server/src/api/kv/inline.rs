//! Handles the unary KV calls of one connection. Short reads are answered immediately, and writes once they are
//! applied.
//!
//! This is the fast path of [`KvService`], and shares its validation and response code. Writes that arrive together are
//! proposed as one batch, and their results come back together; so do linearizable reads. A call falls back to a future
//! of [`KvService`] only if it must wait for something else: a read pool, memory, or the NOSPACE alarm.

use std::collections::HashMap;
use std::sync::Arc;
use std::task::Context;
use std::time::Instant;

use foldhash::fast::RandomState;
use proto::etcdserverpb::RangeRequest;
use state_machine::{RequestError, RequestId};
use tonic::Status;

use super::budget::{Budget, BudgetError};
use super::range::RangeRead;
use super::read_groups::{GroupedRead, ReadGroups};
use super::write::{self, WriteRequest};
use super::{KvRequest, KvService, is_read_only};
use crate::api::unary::admit_inline;
use crate::handle::caller::Caller;
use crate::handle::credentials::Credentials;
use crate::handle::local_member::LocalMember;
use crate::http::{UnaryReply, UnaryRequest, UnaryResponse};
use crate::rpc::range_encoding::HeaderCache;
use crate::sys::clock;
use crate::telemetry::metrics::RequestKind;
use crate::telemetry::trace::{self, Trace};
use crate::threads::encoded_request::EncodedRequest;
use crate::threads::inputs::Proposal;
use crate::threads::requests::{OutcomeInbox, RequestOutcome, SubmitError};
use crate::threads::views::AppliedState;

/// The calls of one connection.
pub(in crate::api) struct KvHandler {
    kv: KvService,
    /// Proposals that have not been submitted yet.
    unsent: Vec<Proposal>,
    pending: HashMap<RequestId, PendingWrite, RandomState>,
    outcomes: Arc<OutcomeInbox>,
    /// Reused buffer; empty between calls.
    outcome_buffer: Vec<(RequestId, RequestOutcome)>,
    /// A time that is no later than the earliest deadline in `pending`.
    deadline: Option<Instant>,
    reads: ReadGroups,
    headers: HeaderCache,
}

/// A write that waits to be applied.
struct PendingWrite {
    stream: u32,
    kind: Option<RequestKind>,
    submitted: Instant,
    trace: Arc<Trace>,
    /// The write's estimated cost against the database quota.
    cost: u64,
    caller: Caller,
    /// A copy of the entry, if [`Caller::can_be_outdated`].
    repetition: Option<EncodedRequest>,
}

impl KvHandler {
    pub(in crate::api) fn new(member: Arc<LocalMember>) -> KvHandler {
        KvHandler {
            kv: KvService::new(member),
            unsent: Vec::new(),
            pending: HashMap::default(),
            outcomes: Arc::default(),
            outcome_buffer: Vec::new(),
            deadline: None,
            reads: ReadGroups::default(),
            headers: HeaderCache::default(),
        }
    }

    fn range(
        &mut self,
        stream: u32,
        credentials: Credentials,
        request: RangeRequest,
        trace: &Arc<Trace>,
    ) -> Result<UnaryReply, Status> {
        let member = &*self.kv.member;
        let read = KvService::prepare_range(credentials, request, trace.started())?;
        let state = if read.request.serializable {
            Some(member.views.load())
        } else {
            member.try_linearizable_state()
        };
        if let Some(state) = state {
            return Ok(self.read(read, &state));
        }
        let trace = trace.clone();
        self.reads.add(GroupedRead { stream, read, trace });
        Ok(UnaryReply::Queued)
    }

    /// Executes a read for which `state`, and so every later state, is current enough.
    fn read(&mut self, read: RangeRead, state: &AppliedState) -> UnaryReply {
        let budget = &mut Budget::inline(&self.kv.member);
        let attempt = read.respond(state, budget, &mut self.headers);
        reply_if_done(attempt)
            .unwrap_or_else(|| UnaryReply::Pending(Box::pin(self.kv.clone().range_of_published_state(read))))
    }

    /// Begins a write.
    fn write<R: WriteRequest>(
        &mut self,
        stream: u32,
        credentials: Credentials,
        request: R,
        trace: &Arc<Trace>,
    ) -> Result<UnaryReply, Status> {
        let (member, cost) = (&*self.kv.member, request.cost());
        let is_plain = member.has_space_for(cost) && request.txn_to_precheck().is_none();
        let admit = || -> Result<Option<Caller>, Status> {
            request.check(member.limits.txn_operations)?;
            let state = member.views.load();
            let Ok(caller) = write::authorize(member, &state, &credentials, &request) else {
                return Ok(None);
            };
            write::check_space(member, &state, &request)?;
            Ok(Some(caller))
        };
        let Some(caller) = is_plain.then(admit).transpose()?.flatten() else {
            // The quota alarm must be raised, the transaction prechecked or a denial confirmed in a current state
            // before anything is proposed, so take the slow path.
            let kv = self.kv.clone();
            return Ok(UnaryReply::Pending(Box::pin(async move {
                kv.write(credentials, request).await
            })));
        };
        let submitted = clock::monotonic();
        let entry = EncodedRequest::from(&request);
        let repetition = caller.can_be_outdated().then(|| entry.clone());
        let proposal = member.requests.prepare(caller.identity(), entry, trace.clone())?;
        let pending = PendingWrite {
            stream,
            kind: member.metrics.requests.kind_of_field(R::FIELD),
            submitted,
            trace: trace.clone(),
            cost,
            caller,
            repetition,
        };
        self.deadline.get_or_insert(submitted + member.requests.timeout());
        self.pending.insert(proposal.id, pending);
        self.unsent.push(proposal);
        Ok(UnaryReply::Queued)
    }

    /// Completes a write whose outcome has arrived.
    fn finish(&self, pending: PendingWrite, outcome: RequestOutcome, now: Instant) -> Result<UnaryReply, Status> {
        let (member, cost) = (&*self.kv.member, pending.cost);
        if let Some(kind) = pending.kind {
            let took = now - pending.submitted;
            member.metrics.requests.observe(kind, outcome.is_ok(), took);
        }
        let (applied, timings) = outcome?;
        if let Some(timings) = timings {
            pending.trace.record_timings(pending.submitted, &timings);
        }
        let (caller, revision) = (pending.caller, applied.revision);
        let result = match (applied.result, pending.repetition) {
            (Ok(result), _) => result,
            (Err(RequestError::AuthOldRevision), Some(entry)) => {
                let (kv, confirmed) = (self.kv.clone(), caller.confirmed_by(&member.views.load())?);
                return Ok(UnaryReply::Pending(Box::pin(async move {
                    kv.submit(confirmed, cost, entry).await
                })));
            }
            (Err(error), _) => return Err(trace::CURRENT.sync_scope(pending.trace, || caller.refusal(error))),
        };
        let respond = || write::respond(&caller, &result, revision, &mut Budget::inline(member));
        if member.has_space_for(cost)
            && let Some(reply) = reply_if_done(trace::CURRENT.sync_scope(pending.trace, respond))
        {
            return Ok(reply);
        }
        let kv = self.kv.clone();
        Ok(UnaryReply::Pending(Box::pin(async move {
            kv.finish_write(caller, cost, result, revision).await
        })))
    }
}

/// Converts the result of an attempt to a reply. Returns `None` if the attempt must be repeated with a larger budget.
fn reply_if_done(attempt: Result<UnaryResponse, BudgetError>) -> Option<UnaryReply> {
    match attempt {
        Ok(result) => Some(UnaryReply::Ready(Ok(result))),
        Err(BudgetError::Failed(status)) => Some(error_reply(status)),
        Err(BudgetError::NeedsNextTier | BudgetError::NeedsMemory(..)) => None,
    }
}

fn error_reply(status: Status) -> UnaryReply {
    UnaryReply::Ready(Err(status))
}

impl crate::http::UnaryHandler for KvHandler {
    fn start(&mut self, stream: u32, unary: UnaryRequest<'_>) -> Option<UnaryReply> {
        let (_, credentials) = admit_inline(&self.kv.member, &unary.head)?;
        let trace = unary.trace;
        let reply = match self.kv.decode(&unary.head.call.method, unary.message) {
            Ok(KvRequest::Range(request)) => {
                trace::CURRENT.sync_scope(trace.clone(), || self.range(stream, credentials, request, trace))
            }
            Ok(KvRequest::Put(request)) => self.write(stream, credentials, request, trace),
            Ok(KvRequest::DeleteRange(request)) => self.write(stream, credentials, request, trace),
            Ok(KvRequest::Txn(request)) if !is_read_only(&request) => self.write(stream, credentials, request, trace),
            Ok(request) => Ok(UnaryReply::Pending(Box::pin(
                self.kv.clone().execute(credentials, request),
            ))),
            Err(status) => Err(status),
        };
        Some(reply.unwrap_or_else(error_reply))
    }

    fn flush(&mut self) {
        self.reads.close_group(&self.kv.member);
        if !self.unsent.is_empty() {
            let unsent = std::mem::take(&mut self.unsent);
            // The next batch will probably be of similar size, so reserve the same capacity.
            self.unsent.reserve(unsent.len());
            self.kv.member.requests.submit_all(unsent, &self.outcomes);
        }
    }

    fn poll_replies(&mut self, replies: &mut Vec<(u32, UnaryReply)>, context: &mut Context<'_>) {
        while let Some((reads, state)) = self.reads.poll_confirmed(context) {
            for GroupedRead { stream, read, trace } in reads {
                let reply = match &state {
                    Ok(state) => trace::CURRENT.sync_scope(trace, || self.read(read, state)),
                    Err(status) => {
                        read.record_failure(&self.kv.member);
                        error_reply(status.clone())
                    }
                };
                replies.push((stream, reply));
            }
        }
        let mut outcome_buffer = std::mem::take(&mut self.outcome_buffer);
        self.outcomes.take(&mut outcome_buffer, context.waker());
        if !outcome_buffer.is_empty() {
            let now = clock::monotonic();
            for (id, outcome) in outcome_buffer.drain(..) {
                if let Some(pending) = self.pending.remove(&id) {
                    let stream = pending.stream;
                    let reply = self.finish(pending, outcome, now);
                    replies.push((stream, reply.unwrap_or_else(error_reply)));
                }
            }
            if self.pending.is_empty() {
                self.deadline = None;
            }
        }
        self.outcome_buffer = outcome_buffer;
    }

    fn cancel(&mut self, stream: u32) {
        self.reads.cancel(stream);
        let requests = &self.kv.member.requests;
        let forgotten = self.pending.extract_if(|_, pending| pending.stream == stream);
        forgotten.for_each(|(id, _)| requests.forget(id));
        // Drop proposals that are not submitted yet: they no longer have a waiter.
        self.unsent.retain(|proposal| self.pending.contains_key(&proposal.id));
    }

    fn next_deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn expire(&mut self, now: Instant) {
        let timeout = self.kv.member.requests.timeout();
        let is_late = |pending: &PendingWrite| pending.submitted + timeout <= now;
        for (id, _) in self.pending.iter().filter(|(_, pending)| is_late(pending)) {
            self.kv.member.requests.reject(*id, SubmitError::TimedOut);
        }
        let times = self.pending.values().filter(|pending| !is_late(pending));
        self.deadline = times.map(|pending| pending.submitted + timeout).min();
    }
}

impl Drop for KvHandler {
    fn drop(&mut self) {
        for id in self.pending.keys() {
            self.kv.member.requests.forget(*id);
        }
    }
}
