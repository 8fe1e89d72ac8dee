//! Matches requests in the log with the callers that wait for their results.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use consensus::{ConfigurationChange, Index, Term};
use foldhash::fast::RandomState;
use member::ProposalContent;
use prost::Message;
use proto::etcdserverpb::{Request as OldRequest, RequestHeader};
use state_machine::{AppliedEntry, Identity, MemberId, RequestId};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::rpc::disconnect;
use crate::sys::clock;
use crate::sys::inbox::Inbox;
use crate::telemetry::metrics::{Metrics, RequestKind};
use crate::telemetry::trace::{self, EntryTimings, Trace, TracedRequest};
use crate::threads::encoded_request::EncodedRequest;
use crate::threads::inputs::{Proposal, RaftInput};
use crate::threads::proposal_batch::{self, BatchGuard};
use crate::threads::raft_queue::{EnqueueError, RaftSender};

/// Length of the queue of proposals for `raft_thread`, which takes all queued proposals at once. A full queue therefore
/// means that the disk is thousands of requests behind; a longer queue would only make requests wait longer.
pub(crate) const QUEUE_LENGTH_MAX: usize = 8192;

/// Why a request has no result from the state machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SubmitError {
    /// The encoded request exceeds the size limit.
    TooLarge,
    /// Too many requests are already waiting.
    TooManyRequests,
    /// The request is a membership change, and another membership change is in progress.
    MembersChanging,
    /// There was no leader to accept the request.
    NoLeader,
    /// No leader accepted the request in time. It will never be applied.
    NotProposedInTime,
    /// The request was not applied in time. It may still be applied later.
    TimedOut,
    /// The leader that received the request failed, and the request cannot safely be repeated. It may have been
    /// applied, or be applied later.
    LeaderFailed,
    /// Another member did not take over leadership in time.
    TransferTimedOut,
    /// The member is stopping.
    Stopped,
    /// This member's disk keeps it from following the log. The request had no effect.
    DiskBehind,
    /// The committed entries were not applied in time.
    NotAppliedInTime,
}

/// The outcome of a request, and the times of the stages that it passed.
pub(crate) type RequestOutcome = Result<(AppliedEntry, Option<EntryTimings>), SubmitError>;

/// Collects the outcomes for a task that waits for many requests.
pub(crate) type OutcomeInbox = Inbox<(RequestId, RequestOutcome)>;

/// The recipient of a request's outcome.
enum Waiter {
    /// A task, with its token from [`disconnect::current`].
    Task(oneshot::Sender<RequestOutcome>, Option<CancellationToken>),
    Inbox(Arc<OutcomeInbox>),
}

/// The waiters of all pending requests.
#[derive(Default)]
struct Waiters {
    waiting: HashMap<RequestId, Waiter, RandomState>,
    /// No more outcomes will be delivered.
    has_stopped: bool,
}

/// Submits requests to the log and returns their results. A member has a single tracker, which all handlers share.
pub(crate) struct RequestTracker {
    next_id: AtomicU64,
    waiters: Mutex<Waiters>,
    raft: RaftSender,
    timeout: Duration,
    size_max: usize,
    metrics: Arc<Metrics>,
}

impl RequestTracker {
    /// Creates a tracker. `first_id` comes from [`first_request_id`], and `size_max` limits the encoded size of a
    /// request.
    pub(crate) fn new(
        raft: RaftSender,
        first_id: u64,
        timeout: Duration,
        size_max: usize,
        metrics: Arc<Metrics>,
    ) -> RequestTracker {
        RequestTracker {
            next_id: AtomicU64::new(first_id),
            waiters: Mutex::default(),
            raft,
            timeout,
            size_max,
            metrics,
        }
    }

    /// Submits a request to the log and waits until this member has applied the request.
    pub(crate) async fn submit(
        &self,
        caller: Option<&Identity>,
        request: EncodedRequest,
    ) -> Result<AppliedEntry, SubmitError> {
        self.enqueue(caller, request)?.wait().await
    }

    /// Submits a request to the log without waiting for the result. Requests keep the order in which they are
    /// submitted.
    pub(crate) fn enqueue(
        &self,
        caller: Option<&Identity>,
        request: EncodedRequest,
    ) -> Result<PendingRequest<'_>, SubmitError> {
        self.propose(caller, request, None)
    }

    /// Like [`RequestTracker::enqueue`], for requests that only the leader of `term` may make. If this member is not
    /// that leader when the request reaches the log, the request is rejected. It is never forwarded to another leader.
    pub(crate) fn enqueue_as_leader(
        &self,
        term: Term,
        caller: Option<&Identity>,
        request: EncodedRequest,
    ) -> Result<PendingRequest<'_>, SubmitError> {
        self.propose(caller, request, Some(term))
    }

    fn propose(
        &self,
        caller: Option<&Identity>,
        request: EncodedRequest,
        as_leader_in: Option<Term>,
    ) -> Result<PendingRequest<'_>, SubmitError> {
        let is_repeatable = request.is_repeatable;
        let (id, data) = self.encode_entry(caller, request)?;
        self.send(Proposal {
            is_repeatable,
            required_leader_term: as_leader_in,
            ..single_attempt(id, ProposalContent::Request(data))
        })
    }

    /// Gives a request its id and header.
    fn encode_entry(
        &self,
        caller: Option<&Identity>,
        request: EncodedRequest,
    ) -> Result<(RequestId, Bytes), SubmitError> {
        let id = self.new_id();
        let header = RequestHeader {
            id: id.0,
            username: caller.map_or_else(String::new, |caller| caller.user.clone()),
            auth_revision: caller.map_or(0, |caller| caller.auth_revision),
        };
        let data = Bytes::from(request.with_header(&header));
        if data.len() > self.size_max {
            return Err(SubmitError::TooLarge);
        }
        Ok((id, data))
    }

    /// Prepares a request for [`RequestTracker::submit_all`].
    pub(crate) fn prepare(
        &self,
        caller: Option<&Identity>,
        request: EncodedRequest,
        trace: Arc<Trace>,
    ) -> Result<Proposal, SubmitError> {
        let is_repeatable = request.is_repeatable;
        let (id, data) = self.encode_entry(caller, request)?;
        trace.record_request(|| TracedRequest::Entry(data.clone()));
        Ok(Proposal {
            id,
            content: ProposalContent::Request(data),
            required_leader_term: None,
            is_repeatable,
            trace: Some(trace),
        })
    }

    /// Submits requests as one batch, so that `raft_thread` writes them with one sync. A caller that stops waiting for
    /// an outcome must call [`RequestTracker::forget`].
    pub(crate) fn submit_all(&self, proposals: Vec<Proposal>, outcomes: &Arc<OutcomeInbox>) {
        let is_accepted = {
            let mut waiters = self.lock();
            let caller = |it: &Proposal| (it.id, Waiter::Inbox(outcomes.clone()));
            if !waiters.has_stopped {
                waiters.waiting.extend(proposals.iter().map(caller));
            }
            !waiters.has_stopped
        };
        if is_accepted {
            self.send_proposals(proposals);
        } else {
            for proposal in proposals {
                outcomes.send((proposal.id, Err(SubmitError::Stopped)));
            }
        }
    }

    /// Removes the waiter of an abandoned request.
    pub(crate) fn forget(&self, id: RequestId) {
        self.remove_failed(id);
    }

    /// Removes the waiter of a request that gets no result from the state machine, and counts the failure.
    fn remove_failed(&self, id: RequestId) -> Option<Waiter> {
        let waiter = self.lock().waiting.remove(&id)?;
        self.metrics.server.proposals_failed.inc();
        Some(waiter)
    }

    /// Sends proposals to `raft_thread`, or rejects them if that fails.
    fn send_proposals(&self, mut proposals: Vec<Proposal>) {
        let ids: Vec<RequestId> = proposals.iter().map(|proposal| proposal.id).collect();
        let input = match ids.len() {
            0 => return,
            1 => RaftInput::Propose(proposals.remove(0)),
            _ => RaftInput::ProposeAll(proposals),
        };
        if let Err(reason) = self.send_input(input) {
            for id in ids {
                self.reject(id, reason);
            }
        }
    }

    /// Like [`RequestTracker::submit`], but for a request in the format of etcd's v2 API.
    pub(crate) async fn submit_v2(&self, mut request: OldRequest) -> Result<AppliedEntry, SubmitError> {
        let id = self.new_id();
        request.id = Some(id.0);
        let data = ProposalContent::Request(request.encode_to_vec().into());
        self.send(single_attempt(id, data))?.wait().await
    }

    /// Assigns an id to the membership change `change`, submits it to the log, and waits until this member has applied
    /// it. There is no timeout, because only the caller knows when to give up. A lost change is not repeated,
    /// because its quorum check has counted on the lost leader.
    pub(crate) async fn submit_change(&self, mut change: ConfigurationChange) -> Result<AppliedEntry, SubmitError> {
        let id = self.new_id();
        change.id = id.0;
        let pending = self.send(single_attempt(id, ProposalContent::Configuration(change)))?;
        pending.wait_without_timeout().await
    }

    fn send(&self, proposal: Proposal) -> Result<PendingRequest<'_>, SubmitError> {
        let kind = match &proposal.content {
            ProposalContent::Request(data) => self.metrics.requests.kind_of(data),
            ProposalContent::Configuration(_) => None,
        };
        if let (Some(trace), ProposalContent::Request(data)) = (&proposal.trace, &proposal.content) {
            trace.record_request(|| TracedRequest::Entry(data.clone()));
        }
        let (sender, receiver) = oneshot::channel();
        let guard = self.register(proposal.id, kind, sender)?;
        if let Some(proposal) = proposal_batch::try_defer(proposal) {
            self.send_input(RaftInput::Propose(proposal))?;
        }
        Ok(PendingRequest { guard, receiver })
    }

    /// Calls `work`. The proposals that `work` submits on this thread form one batch, which `raft_thread` writes with
    /// one sync. The reads of `work` share one ReadIndex request.
    pub(crate) fn batch(&self, work: &mut dyn FnMut()) {
        let guard = BatchGuard::start();
        work();
        let (proposals, reader) = guard.finish();
        if let Some(reader) = reader {
            // If the shared ReadIndex request is rejected, each read retries individually and gets the error itself.
            let _ = self.send_input(RaftInput::Read(reader));
        }
        self.send_proposals(proposals);
    }

    fn new_id(&self) -> RequestId {
        RequestId(self.next_id.fetch_add(1, Ordering::Relaxed))
    }

    /// A new positive lease id, generated in the same way as request ids.
    pub(crate) fn new_lease_id(&self) -> i64 {
        (self.new_id().0 & (u64::MAX >> 1)).cast_signed()
    }

    /// How long a request waits for its response.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Whether `raft_thread` and `apply_thread` both respond. Writes nothing.
    pub(crate) async fn ping(&self) -> bool {
        let (reply, pong) = oneshot::channel();
        self.raft.try_send(RaftInput::Ping(reply)).is_ok()
            && tokio::time::timeout(self.timeout, pong)
                .await
                .is_ok_and(|result| result.is_ok())
    }

    /// Number of requests that wait for a response.
    pub(crate) fn pending(&self) -> usize {
        self.lock().waiting.len()
    }

    /// Whether a caller is known to wait for this request. Otherwise the request is not proposed again.
    pub(crate) fn is_waiting(&self, id: RequestId) -> bool {
        match self.lock().waiting.get(&id) {
            Some(Waiter::Task(_, Some(disconnected))) => !disconnected.is_cancelled(),
            waiter => waiter.is_some(),
        }
    }

    /// Waits for the read index, which must be applied before a linearizable read. No index arrives while there is no
    /// leader.
    pub(crate) async fn read_index(&self) -> Result<Index, SubmitError> {
        if let Some(shared) = proposal_batch::join_reads()
            && let Ok(index) = shared.await
        {
            return Ok(index);
        }
        let (reader, index) = oneshot::channel();
        self.send_input(RaftInput::Read(reader))?;
        index.await.map_err(|_| SubmitError::Stopped)
    }

    /// Sends an input to `raft_thread`.
    pub(crate) fn send_input(&self, input: RaftInput) -> Result<(), SubmitError> {
        self.raft.try_send(input).map_err(|error| match error {
            EnqueueError::Full => SubmitError::TooManyRequests,
            EnqueueError::Stopped => SubmitError::Stopped,
        })
    }

    /// Delivers results to their waiters.
    pub(crate) fn complete(&self, results: Vec<(AppliedEntry, Option<EntryTimings>)>) {
        let mut found = Vec::with_capacity(results.len());
        {
            let mut waiters = self.lock();
            for result in results {
                if let Some(caller) = waiters.waiting.remove(&result.0.id) {
                    found.push((caller, result));
                }
            }
        }
        // Wake each inbox once, after all its results are added.
        let mut woken = Vec::new();
        for (caller, result) in found {
            let id = result.0.id;
            if let Some(outcomes) = caller.notify(id, Ok(result)) {
                woken.push(outcomes);
            }
        }
        woken.iter().for_each(|outcomes| outcomes.wake());
    }

    pub(crate) fn reject(&self, id: RequestId, reason: SubmitError) {
        let waiting = self.remove_failed(id);
        if let Some(outcomes) = waiting.and_then(|caller| caller.notify(id, Err(reason))) {
            outcomes.wake();
        }
    }

    /// Fails all waiting requests, and all requests that are submitted later.
    pub(crate) fn stop(&self) {
        let waiting = {
            let mut waiters = self.lock();
            waiters.has_stopped = true;
            std::mem::take(&mut waiters.waiting)
        };
        for (id, caller) in waiting {
            if let Some(outcomes) = caller.notify(id, Err(SubmitError::Stopped)) {
                outcomes.wake();
            }
        }
    }

    fn register(
        &self,
        id: RequestId,
        kind: Option<RequestKind>,
        sender: oneshot::Sender<RequestOutcome>,
    ) -> Result<WaiterGuard<'_>, SubmitError> {
        let mut waiters = self.lock();
        if waiters.has_stopped {
            return Err(SubmitError::Stopped);
        }
        waiters.waiting.insert(id, Waiter::Task(sender, disconnect::current()));
        Ok(WaiterGuard {
            requests: self,
            id,
            kind,
            submitted: clock::monotonic(),
            is_completed: false,
        })
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Waiters> {
        // The map is consistent between any two calls, so a panic elsewhere does not corrupt it.
        self.waiters.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A proposal of the current call, which fails if a change of leaders loses it.
fn single_attempt(id: RequestId, content: ProposalContent) -> Proposal {
    Proposal {
        id,
        content,
        required_leader_term: None,
        is_repeatable: false,
        trace: trace::current(),
    }
}

impl Waiter {
    /// Delivers the outcome. If an inbox is returned, the caller must wake it after delivering the rest of the batch.
    fn notify(self, id: RequestId, outcome: RequestOutcome) -> Option<Arc<OutcomeInbox>> {
        match self {
            Waiter::Task(sender, _) => {
                // The caller may have stopped waiting, so a send error is ignored.
                let _ = sender.send(outcome);
                None
            }
            Waiter::Inbox(outcomes) => outcomes.add((id, outcome)).then_some(outcomes),
        }
    }
}

/// A submitted request that has not been applied yet.
pub(crate) struct PendingRequest<'r> {
    guard: WaiterGuard<'r>,
    receiver: oneshot::Receiver<RequestOutcome>,
}

impl PendingRequest<'_> {
    /// Waits until this member has applied the request, or until the request times out.
    pub(crate) async fn wait(self) -> Result<AppliedEntry, SubmitError> {
        let timeout = self.guard.requests.timeout;
        let result = tokio::time::timeout(timeout, self.wait_without_timeout()).await;
        result.unwrap_or(Err(SubmitError::TimedOut))
    }

    /// Waits until this member has applied the request, without a timeout.
    async fn wait_without_timeout(mut self) -> Result<AppliedEntry, SubmitError> {
        let (applied, timings) = (&mut self.receiver).await.unwrap_or(Err(SubmitError::Stopped))?;
        self.guard.is_completed = true;
        if let Some(timings) = timings {
            trace::with_current(|trace| trace.record_timings(self.guard.submitted, &timings));
        }
        Ok(applied)
    }
}

/// A guard that removes a request from the table of waiting requests, no matter how the wait ends.
struct WaiterGuard<'r> {
    requests: &'r RequestTracker,
    id: RequestId,
    kind: Option<RequestKind>,
    submitted: Instant,
    is_completed: bool,
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        // If the request has completed, delivering its response has already removed it from the table.
        if !self.is_completed {
            self.requests.forget(self.id);
        }
        if let Some(kind) = self.kind {
            let took = clock::monotonic() - self.submitted;
            let metrics = &self.requests.metrics.requests;
            metrics.observe(kind, self.is_completed, took);
        }
    }
}

/// The first request id of a member after a start: low bits of the member's id, the time of the start, and space
/// for a counter, as in etcd. No two members or starts share an id.
pub(crate) fn first_request_id(member: u64, unix_milliseconds: u64) -> u64 {
    let start = unix_milliseconds & ((1 << 40) - 1);
    ((member & 0xFFFF) << 48) | (start << 8) | 1
}

/// Whether this member has made the request, going by the bits of its id that [`first_request_id`] keeps.
pub(crate) fn is_request_of(member: MemberId, request: RequestId) -> bool {
    request.0 >> 48 == member.0 & 0xFFFF
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use futures_util::future::BoxFuture;
    use mvcc::Revision;
    use state_machine::CommandResult;

    use proto::etcdserverpb::InternalRaftRequest;

    use super::*;
    use crate::threads::raft_queue::{RaftReceiver, raft_queue};

    fn empty() -> EncodedRequest {
        InternalRaftRequest::default().into()
    }

    fn requests(length: usize, timeout: Duration) -> (RequestTracker, RaftReceiver) {
        let (sender, receiver) = raft_queue(length);
        let first_id = first_request_id(0xABCDE, 12);
        let tracker = RequestTracker::new(sender, first_id, timeout, 100, Arc::default());
        (tracker, receiver)
    }

    #[tokio::test]
    async fn request_receives_its_own_result() {
        let (requests, mut raft) = requests(8, Duration::from_secs(60));
        let respond = async {
            let RaftInput::Propose(proposal) = raft.try_recv().expect("proposed") else {
                panic!("expected a proposal");
            };
            let applied = AppliedEntry {
                id: proposal.id,
                operation: None,
                key_operations: Default::default(),
                result: Ok(CommandResult::Done),
                revision: Revision(7),
            };
            requests.complete(vec![(applied, None)]);
        };
        let (applied, ()) = tokio::join!(requests.submit(None, empty()), respond);
        assert_eq!(applied.expect("answered").revision, Revision(7));
        assert_eq!(requests.pending(), 0);
    }

    #[tokio::test]
    async fn request_of_a_disconnected_client_keeps_its_waiter_but_is_not_repeated() {
        let (requests, _raft) = requests(8, Duration::from_secs(60));
        let disconnected = CancellationToken::new();
        let pending = disconnect::scope(disconnected.clone(), async { requests.enqueue(None, empty()) });
        let pending = pending.await.expect("queued");
        assert!(requests.is_waiting(pending.guard.id));
        disconnected.cancel();
        assert!(!requests.is_waiting(pending.guard.id));
        assert_eq!(requests.pending(), 1);
    }

    fn batched_reads(requests: &RequestTracker) -> [BoxFuture<'_, Result<Index, SubmitError>>; 3] {
        let mut reads = [(); 3].map(|()| requests.read_index().boxed());
        requests.batch(&mut || {
            for read in &mut reads {
                assert_eq!(read.now_or_never(), None);
            }
        });
        reads
    }

    #[test]
    fn read_index_is_shared_only_within_a_batch() {
        let (requests, mut raft) = requests(8, Duration::from_secs(60));
        let [given_up, second, third] = batched_reads(&requests);
        let mut later = batched_reads(&requests);
        let [Some(RaftInput::Read(first)), Some(RaftInput::Read(next)), None] = [(); 3].map(|()| raft.try_recv().ok())
        else {
            panic!("expected one ReadIndex request per batch");
        };
        drop(given_up);
        first.send(Index(7)).expect("the others wait");
        assert_eq!(second.now_or_never(), Some(Ok(Index(7))));
        assert_eq!(third.now_or_never(), Some(Ok(Index(7))));
        assert!(later.iter_mut().all(|read| read.now_or_never().is_none()));
        drop(later);
        assert!(next.is_closed());
    }

    #[test]
    fn batched_reads_report_rejection_reason() {
        let (requests, raft) = requests(1, Duration::from_secs(60));
        let waiting = batched_reads(&requests);
        for read in batched_reads(&requests) {
            assert_eq!(read.now_or_never(), Some(Err(SubmitError::TooManyRequests)));
        }
        drop(raft);
        for read in waiting {
            assert_eq!(read.now_or_never(), Some(Err(SubmitError::Stopped)));
        }
    }

    /// [KV-46], [KV-47]
    #[tokio::test]
    async fn timed_out_request_removes_its_waiter() {
        let (requests, _raft) = requests(1, Duration::from_millis(1));
        let first = requests.submit(None, empty()).await;
        assert_eq!(first.err(), Some(SubmitError::TimedOut));
        let second = requests.submit(None, empty()).await;
        assert_eq!(second.err(), Some(SubmitError::TooManyRequests));
        assert_eq!(requests.pending(), 0);
        assert!(requests.lock().waiting.is_empty());
        assert_eq!(requests.metrics.server.proposals_failed.get(), 2);
    }

    /// [ERR-5]
    #[tokio::test]
    async fn stop_fails_pending_requests() {
        let (requests, _raft) = requests(1, Duration::from_secs(60));
        let (result, ()) = tokio::join!(requests.submit(None, empty()), async { requests.stop() });
        assert_eq!(result.err(), Some(SubmitError::Stopped));
    }

    /// After the stop, `raft_thread` may still accept proposals that will never be applied, so the tracker itself must
    /// reject them.
    #[tokio::test]
    async fn requests_after_stop_are_rejected() {
        let (requests, mut raft) = requests(8, Duration::from_secs(60));
        requests.stop();
        let late = requests.enqueue(None, empty()).map(drop);
        assert_eq!(late.err(), Some(SubmitError::Stopped));

        let outcomes = Arc::new(OutcomeInbox::default());
        let trace = Arc::new(Trace::new(clock::monotonic()));
        let proposal = requests.prepare(None, empty(), trace).expect("small");
        let id = proposal.id;
        requests.submit_all(vec![proposal], &outcomes);
        let mut received = Vec::new();
        outcomes.take(&mut received, std::task::Waker::noop());
        let received: Vec<_> = received.into_iter().map(|(id, it)| (id, it.err())).collect();
        assert_eq!(received, [(id, Some(SubmitError::Stopped))]);
        assert!(raft.try_recv().is_err());
    }

    #[tokio::test]
    async fn a_request_above_the_size_limit_is_not_proposed() {
        let (requests, mut raft) = requests(1, Duration::from_secs(60));
        let put = proto::etcdserverpb::PutRequest {
            key: Bytes::from(vec![1; 200]),
            ..Default::default()
        };
        let large = InternalRaftRequest {
            put: Some(put),
            ..Default::default()
        };
        assert_eq!(
            requests.submit(None, large.into()).await.err(),
            Some(SubmitError::TooLarge)
        );
        assert!(raft.try_recv().is_err());
    }

    #[test]
    fn first_request_id_packs_member_id_start_time_and_counter() {
        assert_eq!(first_request_id(0x1_ABCD, 0x1_2345), 0xABCD_0000_0123_4501);
    }
}
