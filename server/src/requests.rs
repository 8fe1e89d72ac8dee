//! Matches requests in the log with the callers that wait for their results.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use consensus::{ConfigurationChange, Index, Term};
use foldhash::fast::RandomState;
use member::Content;
use prost::Message;
use proto::etcdserverpb::{Request as OldRequest, RequestHeader};
use state_machine::{Applied, Identity, RequestId};
use tokio::sync::oneshot;

use crate::clock;
use crate::entry::Entry;
use crate::gathering::{self, Gathering};
use crate::inbox::Inbox;
use crate::inputs::{Proposal, RaftInput};
use crate::metrics::{Metrics, RequestKind};
use crate::raft_queue::{NotTaken, RaftSender};
use crate::trace::{self, Asked, Passed, Trace};

/// Length of the queue of proposals for `raft_thread`, which takes all of them at once. A full queue therefore
/// means that the disk is thousands of requests behind; more would only wait longer.
pub const QUEUE_LENGTH_MAX: usize = 8192;

/// Why a request has no result from the state machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoAnswer {
    /// Its encoded form exceeds the limit.
    TooLarge,
    /// Too many requests are already waiting.
    TooManyRequests,
    /// It changes the members while another membership change is in progress.
    MembersChanging,
    /// There was no leader to take it.
    NoLeader,
    /// It was not applied in time; it may still be.
    TimedOut,
    /// Its leader failed, and the new leader's log lacks it; it may still be applied.
    LeaderFailed,
    /// Another member did not take over leadership in time.
    TransferTooLong,
    /// The member is stopping.
    Stopped,
    /// The committed entries were not applied in time.
    NotAppliedInTime,
}

/// The outcome of a request, and the times of the stages that it passed.
pub(crate) type Outcome = Result<(Applied, Option<Passed>), NoAnswer>;

/// Collects the outcomes for a task that waits for many requests.
pub(crate) type Outcomes = Inbox<(RequestId, Outcome)>;

/// The recipient of a request's outcome.
enum Caller {
    Task(oneshot::Sender<Outcome>),
    Outcomes(Arc<Outcomes>),
}

/// The waiters of all pending requests.
#[derive(Default)]
struct Callers {
    waiting: HashMap<RequestId, Caller, RandomState>,
    /// No more outcomes will be delivered.
    has_stopped: bool,
}

/// Submits requests to the log and returns their results. One for the whole member, shared by all handlers.
pub struct Requests {
    next_id: AtomicU64,
    callers: Mutex<Callers>,
    raft: RaftSender,
    timeout: Duration,
    size_max: usize,
    metrics: Arc<Metrics>,
}

impl Requests {
    /// `first_id` comes from [`first_request_id`]; `size_max` limits the encoded size of a request.
    pub fn new(
        raft: RaftSender,
        first_id: u64,
        timeout: Duration,
        size_max: usize,
        metrics: Arc<Metrics>,
    ) -> Requests {
        Requests {
            next_id: AtomicU64::new(first_id),
            callers: Mutex::default(),
            raft,
            timeout,
            size_max,
            metrics,
        }
    }

    /// Submits a request to the log and waits until it is applied here.
    pub async fn submit(
        &self,
        caller: Option<&Identity>,
        request: Entry,
    ) -> Result<Applied, NoAnswer> {
        self.begin(caller, request)?.answer().await
    }

    /// Submits a request to the log, after those that were submitted before.
    pub fn begin(
        &self,
        caller: Option<&Identity>,
        request: Entry,
    ) -> Result<Pending<'_>, NoAnswer> {
        self.propose(caller, request, None)
    }

    /// Like [`RequestTracker::enqueue`], for requests that only the leader of `term` may make. Unless this member is
    /// that leader when the request reaches the log, it is rejected, and never forwarded to another leader.
    pub(crate) fn begin_as_leader(
        &self,
        term: Term,
        caller: Option<&Identity>,
        request: Entry,
    ) -> Result<Pending<'_>, NoAnswer> {
        self.propose(caller, request, Some(term))
    }

    fn propose(
        &self,
        caller: Option<&Identity>,
        request: Entry,
        as_leader_in: Option<Term>,
    ) -> Result<Pending<'_>, NoAnswer> {
        let (id, data) = self.entry(caller, request)?;
        self.send(id, Content::Request(data), as_leader_in)
    }

    /// Gives a request its id and header.
    fn entry(
        &self,
        caller: Option<&Identity>,
        request: Entry,
    ) -> Result<(RequestId, Bytes), NoAnswer> {
        let id = self.new_id();
        let header = RequestHeader {
            id: id.0,
            username: caller.map_or_else(String::new, |caller| caller.user.clone()),
            auth_revision: caller.map_or(0, |caller| caller.auth_revision),
        };
        let data = Bytes::from(request.with(&header));
        match data.len() <= self.size_max {
            true => Ok((id, data)),
            false => Err(NoAnswer::TooLarge),
        }
    }

    /// Prepares a request for [`Requests::submit_all`].
    pub(crate) fn draft(
        &self,
        caller: Option<&Identity>,
        request: Entry,
        trace: Arc<Trace>,
    ) -> Result<Proposal, NoAnswer> {
        let (id, data) = self.entry(caller, request)?;
        trace.asks(|| Asked::Entry(data.clone()));
        Ok(Proposal {
            id,
            content: Content::Request(data),
            as_leader_in: None,
            trace: Some(trace),
        })
    }

    /// Submits requests as one batch, so that `raft_thread` writes them with one sync. A caller that stops waiting for
    /// an outcome must call [`RequestTracker::forget`].
    pub(crate) fn submit_all(&self, proposals: Vec<Proposal>, outcomes: &Arc<Outcomes>) {
        let is_taken = {
            let mut callers = self.lock();
            let caller = |it: &Proposal| (it.id, Caller::Outcomes(outcomes.clone()));
            if !callers.has_stopped {
                callers.waiting.extend(proposals.iter().map(caller));
            }
            !callers.has_stopped
        };
        if is_taken {
            self.give_all(proposals);
        } else {
            for proposal in proposals {
                outcomes.send((proposal.id, Err(NoAnswer::Stopped)));
            }
        }
    }

    /// Removes the waiter of an abandoned request.
    pub(crate) fn forget(&self, id: RequestId) {
        self.lock().waiting.remove(&id);
    }

    /// Sends proposals to `raft_thread`, or rejects them if that fails.
    fn give_all(&self, mut proposals: Vec<Proposal>) {
        let ids: Vec<RequestId> = proposals.iter().map(|proposal| proposal.id).collect();
        let input = match ids.len() {
            0 => return,
            1 => RaftInput::Propose(proposals.remove(0)),
            _ => RaftInput::ProposeAll(proposals),
        };
        if let Err(reason) = self.give(input) {
            for id in ids {
                self.refuse(id, reason);
            }
        }
    }

    /// Like [`Requests::submit`], in the form of etcd's v2 API.
    pub(crate) async fn submit_old(&self, mut request: OldRequest) -> Result<Applied, NoAnswer> {
        let id = self.new_id();
        request.id = Some(id.0);
        let data = Content::Request(request.encode_to_vec().into());
        self.send(id, data, None)?.answer().await
    }

    /// Submits a membership change to the log and waits until it is applied here, without a timeout: only the
    /// caller knows when to give up. `change` gets its id here.
    pub(crate) async fn submit_change(
        &self,
        mut change: ConfigurationChange,
    ) -> Result<Applied, NoAnswer> {
        let id = self.new_id();
        change.id = id.0;
        let pending = self.send(id, Content::Configuration(change), None)?;
        pending.whenever().await
    }

    fn send(
        &self,
        id: RequestId,
        content: Content,
        as_leader_in: Option<Term>,
    ) -> Result<Pending<'_>, NoAnswer> {
        let kind = match &content {
            Content::Request(data) => self.metrics.requests.kind_of(data),
            Content::Configuration(_) => None,
        };
        let trace = trace::current();
        if let (Some(trace), Content::Request(data)) = (&trace, &content) {
            trace.asks(|| Asked::Entry(data.clone()));
        }
        let (sender, receiver) = oneshot::channel();
        let place = self.enter(id, kind, sender)?;
        let proposal = Proposal {
            id,
            content,
            as_leader_in,
            trace,
        };
        if let Some(proposal) = gathering::keep(proposal) {
            self.give(RaftInput::Propose(proposal))?;
        }
        Ok(Pending { place, receiver })
    }

    /// Calls `work`. The proposals that it submits on this thread form one batch, which `raft_thread` writes with one
    /// sync. Its reads share one ReadIndex request.
    pub(crate) fn together(&self, work: &mut dyn FnMut()) {
        let gathering = Gathering::begin();
        work();
        let (proposals, reader) = gathering.end();
        if let Some(reader) = reader {
            // If this is rejected, each read retries individually and gets the error.
            let _ = self.give(RaftInput::Read(reader));
        }
        self.give_all(proposals);
    }

    fn new_id(&self) -> RequestId {
        RequestId(self.next_id.fetch_add(1, Ordering::Relaxed))
    }

    /// A positive lease id, made like the ids of requests.
    pub(crate) fn new_lease_id(&self) -> i64 {
        (self.new_id().0 & (u64::MAX >> 1)).cast_signed()
    }

    /// How long a request waits for its response.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Whether `raft_thread` and `apply_thread` both respond. Writes nothing.
    pub async fn ping(&self) -> bool {
        let (reply, answered) = oneshot::channel();
        self.raft.try_send(RaftInput::Ping(reply)).is_ok()
            && tokio::time::timeout(self.timeout, answered)
                .await
                .is_ok_and(|answer| answer.is_ok())
    }

    /// Number of requests that wait for a response.
    pub fn pending(&self) -> usize {
        self.lock().waiting.len()
    }

    /// Whether a caller still waits for this request.
    pub(crate) fn is_waiting(&self, id: RequestId) -> bool {
        self.lock().waiting.contains_key(&id)
    }

    /// Waits for the index that a linearizable read must see applied. Without a leader, none arrives.
    pub(crate) async fn read_index(&self) -> Result<Index, NoAnswer> {
        if let Some(shared) = gathering::join_reads()
            && let Ok(index) = shared.await
        {
            return Ok(index);
        }
        let (reader, index) = oneshot::channel();
        self.give(RaftInput::Read(reader))?;
        index.await.map_err(|_| NoAnswer::Stopped)
    }

    /// Sends an input to `raft_thread`.
    pub(crate) fn give(&self, input: RaftInput) -> Result<(), NoAnswer> {
        self.raft.try_send(input).map_err(|error| match error {
            NotTaken::Full => NoAnswer::TooManyRequests,
            NotTaken::Stopped => NoAnswer::Stopped,
        })
    }

    /// Delivers results to their waiters.
    pub(crate) fn answer(&self, results: Vec<(Applied, Option<Passed>)>) {
        let mut found = Vec::with_capacity(results.len());
        {
            let mut callers = self.lock();
            for result in results {
                if let Some(caller) = callers.waiting.remove(&result.0.id) {
                    found.push((caller, result));
                }
            }
        }
        // Wake each inbox once, after all its results are added.
        let mut woken = Vec::new();
        for (caller, result) in found {
            let id = result.0.id;
            if let Some(outcomes) = caller.tell(id, Ok(result)) {
                woken.push(outcomes);
            }
        }
        woken.iter().for_each(|outcomes| outcomes.wake());
    }

    pub(crate) fn refuse(&self, id: RequestId, reason: NoAnswer) {
        let waiting = self.lock().waiting.remove(&id);
        if let Some(outcomes) = waiting.and_then(|caller| caller.tell(id, Err(reason))) {
            outcomes.wake();
        }
    }

    /// Fails all waiting requests, and all that come later.
    pub(crate) fn stop(&self) {
        let waiting = {
            let mut callers = self.lock();
            callers.has_stopped = true;
            std::mem::take(&mut callers.waiting)
        };
        for (id, caller) in waiting {
            if let Some(outcomes) = caller.tell(id, Err(NoAnswer::Stopped)) {
                outcomes.wake();
            }
        }
    }

    fn enter(
        &self,
        id: RequestId,
        kind: Option<RequestKind>,
        sender: oneshot::Sender<Outcome>,
    ) -> Result<Place<'_>, NoAnswer> {
        let mut callers = self.lock();
        if callers.has_stopped {
            return Err(NoAnswer::Stopped);
        }
        callers.waiting.insert(id, Caller::Task(sender));
        Ok(Place {
            requests: self,
            id,
            kind,
            submitted: clock::monotonic(),
            is_answered: false,
        })
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Callers> {
        // The map is consistent between any two calls, so a panic elsewhere does not corrupt it.
        self.callers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Caller {
    /// Delivers the outcome. If an inbox is returned, the caller must wake it after delivering the rest of the batch.
    fn tell(self, id: RequestId, outcome: Outcome) -> Option<Arc<Outcomes>> {
        match self {
            Caller::Task(sender) => {
                // The caller may have given up.
                let _ = sender.send(outcome);
                None
            }
            Caller::Outcomes(outcomes) => outcomes.add((id, outcome)).then_some(outcomes),
        }
    }
}

/// A submitted request that has not been applied yet.
pub struct Pending<'r> {
    place: Place<'r>,
    receiver: oneshot::Receiver<Outcome>,
}

impl Pending<'_> {
    /// Waits until it is applied here, or times out.
    pub async fn answer(self) -> Result<Applied, NoAnswer> {
        let timeout = self.place.requests.timeout;
        match tokio::time::timeout(timeout, self.whenever()).await {
            Ok(answer) => answer,
            Err(_) => Err(NoAnswer::TimedOut),
        }
    }

    /// Waits until it is applied here, without a timeout.
    async fn whenever(mut self) -> Result<Applied, NoAnswer> {
        let (applied, passed) = (&mut self.receiver)
            .await
            .unwrap_or(Err(NoAnswer::Stopped))?;
        self.place.is_answered = true;
        if let Some(passed) = passed {
            trace::note(|trace| trace.passed(self.place.submitted, &passed));
        }
        Ok(applied)
    }
}

/// An entry in the table of waiting requests, removed however the wait ends.
struct Place<'r> {
    requests: &'r Requests,
    id: RequestId,
    kind: Option<RequestKind>,
    submitted: Instant,
    is_answered: bool,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        // A response has already removed the entry.
        if !self.is_answered {
            self.requests.lock().waiting.remove(&self.id);
        }
        if let Some(kind) = self.kind {
            let took = clock::monotonic() - self.submitted;
            let metrics = &self.requests.metrics.requests;
            metrics.observe(kind, self.is_answered, took);
        }
    }
}

/// The first request id of a member after a start: low bits of the member's id, the time of the start, and space
/// for a counter, as in etcd. No two members or starts share an id.
pub fn first_request_id(member: u64, unix_milliseconds: u64) -> u64 {
    let start = unix_milliseconds & ((1 << 40) - 1);
    ((member & 0xFFFF) << 48) | (start << 8) | 1
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use futures_util::future::BoxFuture;
    use mvcc::Revision;
    use state_machine::Answer;

    use proto::etcdserverpb::InternalRaftRequest;

    use super::*;
    use crate::raft_queue::{RaftReceiver, raft_queue};

    fn empty() -> Entry {
        InternalRaftRequest::default().into()
    }

    fn requests(length: usize, timeout: Duration) -> (Requests, RaftReceiver) {
        let (sender, receiver) = raft_queue(length);
        (
            Requests::new(
                sender,
                first_request_id(0xABCDE, 12),
                timeout,
                100,
                Arc::default(),
            ),
            receiver,
        )
    }

    #[tokio::test]
    async fn each_request_gets_its_own_answer() {
        let (requests, mut raft) = requests(8, Duration::from_secs(60));
        let answer = async {
            let RaftInput::Propose(proposal) = raft.try_recv().expect("proposed") else {
                panic!("another input");
            };
            let applied = Applied {
                id: proposal.id,
                operation: None,
                result: Ok(Answer::Done),
                revision: Revision(7),
            };
            requests.answer(vec![(applied, None)]);
        };
        let (applied, ()) = tokio::join!(requests.submit(None, empty()), answer);
        assert_eq!(applied.expect("answered").revision, Revision(7));
        assert_eq!(requests.pending(), 0);
    }

    fn reads_together(requests: &Requests) -> [BoxFuture<'_, Result<Index, NoAnswer>>; 3] {
        let mut reads = [(); 3].map(|()| requests.read_index().boxed());
        requests.together(&mut || {
            for read in &mut reads {
                assert_eq!(read.now_or_never(), None);
            }
        });
        reads
    }

    #[test]
    fn reads_share_an_index_only_with_those_that_came_with_them() {
        let (requests, mut raft) = requests(8, Duration::from_secs(60));
        let [given_up, second, third] = reads_together(&requests);
        let mut later = reads_together(&requests);
        let [
            Some(RaftInput::Read(first)),
            Some(RaftInput::Read(next)),
            None,
        ] = [(); 3].map(|()| raft.try_recv())
        else {
            panic!("not one reader for each group");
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
    fn reads_that_came_together_learn_why_they_are_refused() {
        let (requests, raft) = requests(1, Duration::from_secs(60));
        let waiting = reads_together(&requests);
        for read in reads_together(&requests) {
            assert_eq!(read.now_or_never(), Some(Err(NoAnswer::TooManyRequests)));
        }
        drop(raft);
        for read in waiting {
            assert_eq!(read.now_or_never(), Some(Err(NoAnswer::Stopped)));
        }
    }

    /// [KV-46], [KV-47]
    #[tokio::test]
    async fn whoever_gives_up_leaves_no_place_behind() {
        let (requests, _raft) = requests(1, Duration::from_millis(1));
        let first = requests.submit(None, empty()).await;
        assert_eq!(first.err(), Some(NoAnswer::TimedOut));
        let second = requests.submit(None, empty()).await;
        assert_eq!(second.err(), Some(NoAnswer::TooManyRequests));
        assert_eq!(requests.pending(), 0);
        assert!(requests.lock().waiting.is_empty());
    }

    /// [ERR-5]
    #[tokio::test]
    async fn whoever_waits_when_the_member_stops_is_told() {
        let (requests, _raft) = requests(1, Duration::from_secs(60));
        let (answer, ()) = tokio::join!(requests.submit(None, empty()), async { requests.stop() });
        assert_eq!(answer.err(), Some(NoAnswer::Stopped));
    }

    /// `raft_thread` may still accept proposals that will never be applied.
    #[tokio::test]
    async fn whoever_comes_after_the_stop_is_told() {
        let (requests, mut raft) = requests(8, Duration::from_secs(60));
        requests.stop();
        let late = requests.begin(None, empty()).map(drop);
        assert_eq!(late.err(), Some(NoAnswer::Stopped));

        let outcomes = Arc::new(Outcomes::default());
        let trace = Arc::new(Trace::new(clock::monotonic()));
        let drafted = requests.draft(None, empty(), trace).expect("small");
        let id = drafted.id;
        requests.submit_all(vec![drafted], &outcomes);
        let mut told = Vec::new();
        outcomes.take(&mut told, std::task::Waker::noop());
        let told: Vec<_> = told.into_iter().map(|(id, it)| (id, it.err())).collect();
        assert_eq!(told, [(id, Some(NoAnswer::Stopped))]);
        assert!(raft.try_recv().is_none());
    }

    #[tokio::test]
    async fn a_request_above_the_limit_is_not_proposed() {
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
            Some(NoAnswer::TooLarge)
        );
        assert!(raft.try_recv().is_none());
    }

    #[test]
    fn request_ids_hold_member_start_and_count() {
        assert_eq!(first_request_id(0x1_ABCD, 0x1_2345), 0xABCD_0000_0123_4501);
    }
}
