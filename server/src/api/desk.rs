//! Answers the calls of one connection: short reads at once, and writes when the log has them.
//!
//! Writes that arrive together go to the log together, and their results come back together. A call becomes a future only
//! if it must wait for something else: the quorum of a read, memory for a large response, or the alarm of a full store.

use std::collections::HashMap;
use std::sync::Arc;
use std::task::Context;
use std::time::Instant;

use foldhash::fast::RandomState;
use prost::Message;
use proto::etcdserverpb::kv_server::Kv as _;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use state_machine::{Answer, RequestId};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Status};

use super::kv::{Kv, is_read_only};
use super::unary::{is_quick, is_txn_short};
use super::write::Write;
use super::{check, txn};
use crate::caller::Caller;
use crate::clock;
use crate::entry::Entry;
use crate::found::{Found as _, LastHeader};
use crate::http::{CallHead, ClientCertificate, Reply, UnaryAnswer, UnaryRequest};
use crate::inputs::Proposal;
use crate::metrics::RequestKind;
use crate::requests::{NoAnswer, Outcome, Outcomes};
use crate::status;
use crate::this_member::Member;
use crate::trace::{self, Asked, Trace};

/// The calls of one connection.
pub(super) struct Desk {
    /// Runs what would keep other connections waiting.
    runtime: Handle,
    kv: Arc<Kv>,
    member: Arc<Member>,
    /// Requests for the log that were begun and not sent yet.
    begun: Vec<Proposal>,
    logged: HashMap<RequestId, Logged, RandomState>,
    outcomes: Arc<Outcomes>,
    /// Always empty between two calls.
    taken: Vec<(RequestId, Outcome)>,
    /// When the first request in `logged` is overdue, or earlier.
    due: Option<Instant>,
    headers: LastHeader,
}

/// A request that waits for the log.
struct Logged {
    stream: u32,
    kind: Option<RequestKind>,
    submitted: Instant,
    trace: Arc<Trace>,
    /// What it may take of the quota.
    cost: u64,
    respond: Respond,
}

/// Makes the response to a request of some type.
type Respond = fn(&Member, &Trace, Answer, mvcc::Revision) -> Result<Vec<u8>, Status>;

impl Desk {
    pub(super) fn new(runtime: Handle, kv: Arc<Kv>, member: Arc<Member>) -> Desk {
        Desk {
            runtime,
            kv,
            member,
            begun: Vec::new(),
            logged: HashMap::default(),
            outcomes: Arc::default(),
            taken: Vec::new(),
            due: None,
            headers: LastHeader::default(),
        }
    }

    fn range(&mut self, user: &User, request: RangeRequest, trace: &Arc<Trace>) -> Reply {
        if let Err(bad) = check::range(&request) {
            return Reply::Ready(Err(bad.into()));
        }
        let caller = match user.caller(&self.member) {
            Ok(caller) => caller,
            Err(status) => return Reply::Ready(Err(status)),
        };
        let is_quick = is_quick(&request, &self.member.views);
        if is_quick && let Some(answer) = self.range_now(&caller, &request, trace) {
            return Reply::Ready(answer);
        }
        let kv = self.kv.clone();
        let answering = async move { kv.answer_list(&caller, request).await };
        match is_quick {
            true => Reply::Waits(Box::pin(answering)),
            false => self.answer_elsewhere(trace, answering),
        }
    }

    /// Answers a call in a task of its own, because it may take long.
    fn answer_elsewhere(
        &self,
        trace: &Arc<Trace>,
        answering: impl Future<Output = Result<UnaryAnswer, Status>> + Send + 'static,
    ) -> Reply {
        let answering = trace::CURRENT.scope(trace.clone(), answering);
        let task = AbortOnDropHandle::new(self.runtime.spawn(answering));
        Reply::Waits(Box::pin(async move {
            let ended = task.await;
            ended.unwrap_or_else(|error| Err(status::of_lost_task(&error)))
        }))
    }

    /// The answer to a range, unless it has to wait for the state or for memory.
    fn range_now(
        &mut self,
        caller: &Caller,
        request: &RangeRequest,
        trace: &Trace,
    ) -> Option<Result<UnaryAnswer, Status>> {
        trace.asks(|| Asked::Range(request.clone()));
        let found = match self.kv.read_range_now(caller, request)? {
            Ok(found) => found,
            Err(status) => return Some(Err(status)),
        };
        let length = found.encoded_len();
        let room = match self.member.response_memory.try_take(length as u64) {
            Ok(room) => room?,
            Err(too_large) => return Some(Err(status::of_too_large(too_large))),
        };
        let (message, rest) = found.encode(length, &mut self.headers, UnaryAnswer::begin);
        trace.brought(i64::try_from(found.answer.count).unwrap_or(i64::MAX));
        Some(Ok(UnaryAnswer {
            message: message.into(),
            rest,
            room,
        }))
    }

    /// Begins a write.
    fn write<R: Write + 'static>(
        &mut self,
        (stream, user): (u32, User),
        request: R,
        trace: &Arc<Trace>,
    ) -> Reply
    where
        R::Response: 'static,
    {
        let cost = request.cost();
        if !self.member.has_space_for(cost) || request.to_foresee().is_some() {
            // Something must be done before the log gets it.
            let (kv, request) = (self.kv.clone(), user.asks(request));
            return Reply::Waits(Box::pin(async move {
                kv.write(request).await.map(UnaryAnswer::of)
            }));
        }
        if let Err(bad) = request.check(self.member.limits.txn_operations) {
            return Reply::Ready(Err(bad.into()));
        }
        let caller = match user.caller(&self.member) {
            Ok(caller) => caller,
            Err(status) => return Reply::Ready(Err(status)),
        };
        R::count(&self.member.metrics.mvcc);
        let entry = Entry::from(&request);
        let submitted = clock::monotonic();
        let drafted = self
            .member
            .requests
            .draft(caller.identity(), entry, trace.clone());
        let proposal = match drafted {
            Ok(proposal) => proposal,
            Err(reason) => return Reply::Ready(Err(reason.into())),
        };
        let logged = Logged {
            stream,
            kind: self.member.metrics.requests.kind_of_field(R::FIELD),
            submitted,
            trace: trace.clone(),
            cost,
            respond: respond::<R>,
        };
        self.due
            .get_or_insert(submitted + self.member.requests.timeout());
        self.logged.insert(proposal.id, logged);
        self.begun.push(proposal);
        Reply::Logged
    }

    /// Goes on with a request that the log has answered.
    fn go_on(&self, logged: &Logged, outcome: Outcome, now: Instant) -> Reply {
        let metrics = &self.member.metrics.requests;
        if let Some(kind) = logged.kind {
            metrics.observe(kind, outcome.is_ok(), now - logged.submitted);
        }
        let (applied, passed) = match outcome {
            Ok(applied) => applied,
            Err(reason) => return Reply::Ready(Err(reason.into())),
        };
        if let Some(passed) = passed {
            logged.trace.passed(logged.submitted, &passed);
        }
        let answer = match applied.result {
            Ok(answer) => answer,
            Err(refusal) => return Reply::Ready(Err(status::of_refusal(refusal))),
        };
        let message = match (logged.respond)(&self.member, &logged.trace, answer, applied.revision)
        {
            Ok(message) => message,
            Err(status) => return Reply::Ready(Err(status)),
        };
        let bytes = message.len() as u64;
        if self.member.has_space_for(logged.cost)
            && let Ok(Some(room)) = self.member.response_memory.try_take(bytes)
        {
            return Reply::Ready(Ok(UnaryAnswer {
                message: message.into(),
                rest: None,
                room,
            }));
        }
        let (member, cost) = (self.member.clone(), logged.cost);
        Reply::Waits(Box::pin(async move {
            // The change stands, even if other writes have used up the space meanwhile.
            member.check_quota(cost).await?;
            let room = member.response_memory.take(bytes).await;
            Ok(UnaryAnswer {
                message: message.into(),
                rest: None,
                room: room.map_err(status::of_too_large)?,
            })
        }))
    }
}

fn respond<R: Write>(
    member: &Member,
    trace: &Trace,
    answer: Answer,
    revision: mvcc::Revision,
) -> Result<Vec<u8>, Status> {
    let (response, brought) = R::response(answer, member.header(revision))?;
    trace.brought(brought);
    let length = response.encoded_len();
    let mut message = UnaryAnswer::begin(length, length);
    response.encode_raw(&mut message);
    Ok(message)
}

impl crate::http::Desk for Desk {
    fn begin(&mut self, stream: u32, asked: UnaryRequest<'_>) -> Option<Reply> {
        if self.member.is_learner() {
            return None;
        }
        let user = User::of(&asked.head)?;
        if user.needs_leader && self.member.leader() == 0 {
            return None;
        }
        let (sent, trace) = (asked.message, asked.trace);
        let reply = match &asked.head.call.method[..] {
            "Range" => {
                let request = RangeRequest::decode(sent).ok()?;
                self.range(&user, request, trace)
            }
            "Put" => {
                let request = PutRequest::decode(sent).ok()?;
                self.write((stream, user), request, trace)
            }
            "DeleteRange" => {
                let request = DeleteRangeRequest::decode(sent).ok()?;
                self.write((stream, user), request, trace)
            }
            "Txn" => {
                let operations_max = self.member.limits.txn_operations;
                let request = txn::request_of(sent, operations_max).ok()?;
                if !is_txn_short(&request) {
                    return None;
                }
                if is_read_only(&request) {
                    let (kv, request) = (self.kv.clone(), user.asks(request));
                    let answering = async move { kv.txn(request).await.map(UnaryAnswer::of) };
                    return Some(self.answer_elsewhere(trace, answering));
                }
                self.write((stream, user), request, trace)
            }
            _ => return None,
        };
        Some(reply)
    }

    fn send(&mut self) {
        if !self.begun.is_empty() {
            let begun = std::mem::take(&mut self.begun);
            // Probably as many will follow.
            self.begun.reserve(begun.len());
            self.member.requests.submit_all(begun, &self.outcomes);
        }
    }

    fn take(&mut self, replies: &mut Vec<(u32, Reply)>, context: &mut Context<'_>) {
        let mut taken = std::mem::take(&mut self.taken);
        self.outcomes.take(&mut taken, context.waker());
        if !taken.is_empty() {
            let now = clock::monotonic();
            for (id, outcome) in taken.drain(..) {
                if let Some(logged) = self.logged.remove(&id) {
                    replies.push((logged.stream, self.go_on(&logged, outcome, now)));
                }
            }
            if self.logged.is_empty() {
                self.due = None;
            }
        }
        self.taken = taken;
    }

    fn forget(&mut self, stream: u32) {
        let requests = &self.member.requests;
        let forgotten = self.logged.extract_if(|_, logged| logged.stream == stream);
        forgotten.for_each(|(id, _)| requests.forget(id));
        // One that was not sent yet must not be: nobody knows of it.
        self.begun
            .retain(|proposal| self.logged.contains_key(&proposal.id));
    }

    fn due(&self) -> Option<Instant> {
        self.due
    }

    fn give_up(&mut self, now: Instant) {
        let timeout = self.member.requests.timeout();
        let is_late = |logged: &Logged| logged.submitted + timeout <= now;
        for (id, _) in self.logged.iter().filter(|(_, logged)| is_late(logged)) {
            self.member.requests.refuse(*id, NoAnswer::TimedOut);
        }
        let times = self.logged.values().filter(|logged| !is_late(logged));
        self.due = times.map(|logged| logged.submitted + timeout).min();
    }
}

impl Drop for Desk {
    fn drop(&mut self) {
        for id in self.logged.keys() {
            self.member.requests.forget(*id);
        }
    }
}

/// Who asks, as the services find it out.
pub(super) struct User {
    token: Option<(&'static str, AsciiMetadataValue)>,
    client: Option<ClientCertificate>,
    /// The client wants an error when there is no leader.
    pub(super) needs_leader: bool,
}

impl User {
    /// `None` if the metadata has more to say than who asks.
    pub(super) fn of(asked: &CallHead<'_>) -> Option<User> {
        let (mut token, mut needs_leader) = (None, false);
        for field in asked.fields {
            let name = match &field.name[..] {
                b"token" => "token",
                b"authorization" => "authorization",
                b"hasleader" => {
                    needs_leader |= field.value == "true";
                    continue;
                }
                b"grpc-encoding" if field.value != "identity" => return None,
                b"grpcgateway-accept" => return None,
                b"client-api-version" if !field.value.is_ascii() => return None,
                _ => continue,
            };
            if token.is_some() {
                return None;
            }
            token = Some((name, AsciiMetadataValue::try_from(&field.value[..]).ok()?));
        }
        Some(User {
            token,
            client: asked.client.cloned(),
            needs_leader,
        })
    }

    fn caller(&self, member: &Member) -> Result<Caller, Status> {
        let token = self.token.as_ref().map(|(_, token)| token.as_bytes());
        member.caller_with(token, self.client.as_ref())
    }

    pub(super) fn asks<M>(self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        if let Some((name, token)) = self.token {
            request.metadata_mut().insert(name, token);
        }
        if let Some(client) = self.client {
            request.extensions_mut().insert(client);
        }
        request
    }
}
