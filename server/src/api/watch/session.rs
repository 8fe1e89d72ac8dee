//! One watch stream: handles its client's requests and sends the responses.
//!
//! [`watchers::WatcherStream`] decides which events each watcher gets. A session never blocks: the owner of the
//! connection polls it (see [`super`]).

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use mvcc::Revision;
use proto::etcdserverpb::watch_create_request::FilterType;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use state_machine::key_range;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Request, Status};
use watchers::{Delivery, NewWatcher, ProgressMark, WatchFilter, WatcherStream, is_empty_range};

use super::progress_feed::ProgressFeed;
use super::responses::{NO_WATCHER, ResponseWriter};
use super::{frames, history};
use crate::handle::caller::Caller;
use crate::handle::credentials::Credentials;
use crate::handle::local_member::LocalMember;
use crate::handle::status::{from_join_error, from_request_error};
use crate::http::ResponseSink;
use crate::http::remote_address;
use crate::rpc::response_memory::MemoryPermit;
use crate::sys::clock;
use crate::sys::memory_budget::{Owner, Reservation};
use crate::sys::random;
use crate::telemetry::metrics::StreamApi;
use crate::telemetry::refused_clients::Denial;
use crate::threads::grant_watch::GrantWatch;
use crate::threads::requests::SubmitError;
use crate::threads::views::AppliedState;

/// The measured memory of an idle stream, and of a watcher without its keys.
const STREAM_BYTES: usize = 3000;
const WATCHER_BYTES: usize = 1400;

/// A watch stream.
pub(super) struct WatchSession {
    member: Arc<LocalMember>,
    /// Metadata and certificate of the call.
    head: Request<()>,
    /// Each watcher was permitted by these grants, or by later ones. `None` before the first watcher.
    grants: Option<GrantWatch>,
    /// The raft term for response headers, as of the last check.
    term: u64,
    /// The encoded cluster and member ids for response headers.
    ids: Vec<u8>,
    stream: WatcherStream,
    /// This stream's contribution to the metric of slow (unsynced) watchers.
    slow: usize,
    /// The task that reads history for unsynced watchers.
    step: Option<AbortOnDropHandle<Result<history::HistoryStep, Status>>>,
    /// The memory permit of the last history read. The permit is held until all responses from that read are sent and
    /// the stream is no longer full.
    permit: MemoryPermit,
    /// Ticks whenever idle watchers are due for a progress notification.
    ticks: Interval,
    /// Set by a progress request.
    feed: Option<ProgressFeed>,
    owner: Owner,
    /// The memory of the stream, or the error that ends a stream that got none.
    memory: Result<Reservation, Status>,
    /// The memory of each watcher, by id.
    watcher_memory: HashMap<i64, Reservation>,
}

impl WatchSession {
    pub(super) fn new(member: Arc<LocalMember>, head: Request<()>) -> WatchSession {
        let stream = member.watches.open();
        member.metrics().watch.streams.inc();
        let ticks = jittered_interval(member.settings.borrow().progress_interval);
        let identity = member.identity();
        let owner = member.memory_owner(&Credentials::from_request(&head), remote_address(head.extensions()));
        let state = member.state();
        WatchSession {
            grants: None,
            term: state.applied.term,
            memory: member.watcher_memory.reserve_or_refuse(&owner, STREAM_BYTES),
            watcher_memory: HashMap::new(),
            owner,
            ids: frames::encode_ids(identity.cluster.0, identity.member.0),
            member,
            head,
            stream,
            slow: 0,
            step: None,
            permit: MemoryPermit::default(),
            ticks,
            feed: None,
        }
    }

    /// Sends pending responses until there are none left or `sink` is full. Returns `Ready` only when an error ends the
    /// stream.
    pub(super) fn poll(&mut self, context: &mut Context<'_>, sink: &mut dyn ResponseSink) -> Poll<Status> {
        if let Err(status) = self.drive(context, sink) {
            return Poll::Ready(status);
        }
        Poll::Pending
    }

    fn drive(&mut self, context: &mut Context<'_>, sink: &mut dyn ResponseSink) -> Result<(), Status> {
        self.memory.as_ref().map_err(Status::clone)?;
        while !sink.is_full() {
            if self.stream.has_unsent() {
                // The client has read the earlier responses, so restart its read deadline.
                self.permit.mark_sending(sink.disconnect());
                let mut responses = ResponseWriter::new(&self.member, &self.ids, self.term, sink);
                self.stream.send_unsent(&mut responses);
                self.update_slow_metric();
                continue;
            }
            self.permit = MemoryPermit::default();
            let has_more = self.catch_up(context, sink)? || self.tick(context) || self.deliver_queued(context, sink)?;
            if !has_more {
                self.follow_progress(context);
                // An idle stream learns of a revocation too.
                self.enforce_permissions(sink)?;
                if let Some(grants) = &mut self.grants {
                    grants.register(context);
                }
                break;
            }
        }
        Ok(())
    }

    /// Delivers queued events; returns whether there were any.
    fn deliver_queued(&mut self, context: &mut Context<'_>, sink: &mut dyn ResponseSink) -> Result<bool, Status> {
        let Poll::Ready(mut delivery) = self.stream.poll_next(context) else {
            return Ok(false);
        };
        let started = clock::monotonic();
        let mut events = 0;
        loop {
            if let Delivery::Lost(from) = delivery {
                tracing::debug!(from = from.0, "a watch stream is slow");
            }
            self.enforce_permissions(sink)?;
            let mut responses = ResponseWriter::new(&self.member, &self.ids, self.term, sink);
            let delivered = self.stream.deliver(delivery, &mut responses);
            delivered.map_err(|_stopped| SubmitError::Stopped)?;
            events += responses.events;
            if sink.is_full() || self.stream.has_unsent() {
                break;
            }
            delivery = match self.stream.try_next() {
                Some(next) => next,
                None => break,
            };
        }
        self.record_send(events, started);
        self.update_slow_metric();
        Ok(true)
    }

    /// Cancels the watchers whose keys the caller may no longer read. Fails if the caller is no user any more, because
    /// the stream is then of no further use.
    ///
    /// Must be called between receiving events and sending them. A state is published before its events, so the current
    /// state has every revocation that precedes these events in the log.
    fn enforce_permissions(&mut self, sink: &mut dyn ResponseSink) -> Result<(), Status> {
        let state = self.member.views.load();
        self.term = state.applied.term;
        let has_changed = self.grants.as_mut().is_some_and(|it| it.take_change(&state.auth));
        if !has_changed || self.stream.watcher_count() == 0 {
            return Ok(());
        }

        // The caller is another one if authentication was enabled or disabled.
        let (caller, state) = self.follow_caller()?;
        caller.require_user(&state)?;
        let denied: Vec<(i64, Status)> = self
            .stream
            .watched_keys()
            .filter_map(|(id, keys)| Some((id, caller.require_read_range(&state, keys).err()?)))
            .collect();
        for (id, status) in denied {
            self.cancel(id, cancel_reason(&status), sink);
        }
        Ok(())
    }

    /// Identifies the caller, and follows its grants from now on. The state is no older than those grants.
    fn follow_caller(&mut self) -> Result<(Caller, Arc<AppliedState>), Status> {
        loop {
            let caller = self.member.caller(&self.head)?;
            self.grants = Some(self.member.views.watch_grants(caller.user().map(str::to_owned)));
            let state = self.member.state();
            let confirmed = self.member.caller_in(&state, &Credentials::from_request(&self.head))?;
            if confirmed.user() == caller.user() {
                return Ok((confirmed, state));
            }
        }
    }

    /// Sends the events of a finished history read. Returns false if no read has finished.
    fn catch_up(&mut self, context: &mut Context<'_>, sink: &mut dyn ResponseSink) -> Result<bool, Status> {
        if self.step.is_none() && self.stream.unsynced_count() > 0 {
            let missed = self.stream.catch_up();
            let read = history::read_step(
                self.member.clone(),
                self.owner.clone(),
                missed,
                sink.disconnect().clone(),
            );
            self.step = Some(AbortOnDropHandle::new(tokio::spawn(read)));
        }
        let Some(step) = &mut self.step else {
            return Ok(false);
        };
        let Poll::Ready(found) = Pin::new(step).poll(context) else {
            return Ok(false);
        };
        self.step = None;
        let (step, permit) = found.map_err(|lost| from_join_error(&lost))??;
        self.permit = permit;
        self.enforce_permissions(sink)?;
        let events = step.events() as u64;
        self.member.metrics().watch.events.inc_by(events);
        let started = clock::monotonic();
        let mut responses = ResponseWriter::new(&self.member, &self.ids, self.term, sink);
        self.stream.apply_catch_up(step, &mut responses);
        if responses.events > 0 {
            self.record_send(responses.events, started);
        }
        self.update_slow_metric();
        Ok(true)
    }

    /// Requests progress notifications if the interval has elapsed. Returns whether the interval had elapsed.
    fn tick(&mut self, context: &mut Context<'_>) -> bool {
        let is_due = self.stream.wants_progress_notify() && self.ticks.poll_tick(context).is_ready();
        if is_due {
            self.mark(ProgressMark::Periodic);
        }
        is_due
    }

    /// Asks for the next notification of the feed, if its turn has come.
    fn follow_progress(&mut self, context: &mut Context<'_>) {
        let Some(feed) = &mut self.feed else {
            return;
        };
        let now = Instant::now();
        if feed.has_ended(now) {
            self.feed = None;
        } else if self.stream.can_follow_progress() && feed.take_turn(now, context) {
            self.stream.follow_progress();
        }
    }

    fn mark(&self, mark: ProgressMark) {
        let revision = self.member.state().view.revision();
        self.stream.mark(revision, mark);
    }

    /// Executes a request of the client.
    pub(super) fn handle(&mut self, request: WatchRequest, sink: &mut dyn ResponseSink) {
        let started = clock::monotonic();
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(&request, sink),
            Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id, String::new(), sink),
            Some(RequestUnion::ProgressRequest(_)) => {
                self.mark(ProgressMark::Requested);
                self.feed = Some(ProgressFeed::new(Instant::now()));
            }
            None => {}
        }
        self.update_slow_metric();
        let took = clock::monotonic() - started;
        let metrics = &self.member.metrics().watch;
        metrics.send_control.observe(took.as_secs_f64());
    }

    /// Counts a failure to read the stream's next request, and returns the status.
    pub(super) fn record_receive_error(&self, status: Status) -> Status {
        let network = &self.member.metrics().network;
        network.count_receive_failure(StreamApi::Watch, &status);
        status
    }

    fn create(&mut self, request: &WatchCreateRequest, sink: &mut dyn ResponseSink) {
        let revision = self.member.state().view.revision();
        let checked = self.check(request);
        let mut response = WatchResponse {
            header: self.member.header(revision),
            watch_id: NO_WATCHER,
            created: true,
            ..Default::default()
        };
        match checked {
            Ok((id, interest)) => {
                response.watch_id = id;
                frames::send(&response, sink);
                let new = NewWatcher {
                    interest,
                    start: Revision(request.start_revision),
                    progress_notify: request.progress_notify,
                };
                self.stream.add(id, new, revision);
                self.member.metrics().watch.watchers.inc();
            }
            Err(reason) => {
                response.canceled = true;
                response.cancel_reason = reason;
                frames::send(&response, sink);
            }
        }
    }

    /// Checks a request to create a watcher. Returns the watcher's id and interest, or the reason for rejecting the
    /// request.
    fn check(&mut self, request: &WatchCreateRequest) -> Result<(i64, WatchFilter), String> {
        if request.start_revision < 0 {
            let status = from_request_error(state_machine::RequestError::Compacted);
            return Err(status.message().to_owned());
        }
        let key = if request.key.is_empty() {
            bytes::Bytes::from_static(b"\0")
        } else {
            request.key.clone()
        };
        let identified = if self.stream.watcher_count() == 0 {
            self.follow_caller()
        } else {
            self.member
                .caller(&self.head)
                .map(|caller| (caller, self.member.state()))
        };
        let (caller, state) = identified.map_err(|status| cancel_reason(&status))?;
        if let Err(status) = caller.require_read(&state, &key, &request.range_end) {
            // Only the watcher fails, so the end of the call does not show the denial.
            if let (Code::PermissionDenied, Some(identity)) = (status.code(), caller.identity()) {
                let denial = Denial::of_keys(&identity.user, &key, &request.range_end);
                let from = remote_address(self.head.extensions());
                self.member
                    .metrics
                    .requests
                    .refused
                    .deny(&denial, "Watch", from, clock::monotonic());
            }
            return Err(cancel_reason(&status));
        }
        let keys = key_range(key, request.range_end.clone());
        if is_empty_range(&keys) {
            return Err("mvcc: watcher range is empty".to_owned());
        }
        let Some(id) = self.stream.allocate_id(request.watch_id) else {
            return Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned());
        };
        let bytes = WATCHER_BYTES + request.key.len() + request.range_end.len();
        self.memory.as_ref().map_err(cancel_reason)?;
        let memory = self.member.watcher_memory.reserve_or_refuse(&self.owner, bytes);
        self.watcher_memory
            .insert(id, memory.map_err(|status| cancel_reason(&status))?);
        let filtered = |kind: FilterType| request.filters.contains(&kind.into());
        let interest = WatchFilter {
            keys,
            puts: !filtered(FilterType::Noput),
            deletes: !filtered(FilterType::Nodelete),
            prev_kv: request.prev_kv,
            fragment: request.fragment,
        };
        Ok((id, interest))
    }

    /// `reason` is empty if the client has asked for the cancellation.
    fn cancel(&mut self, id: i64, reason: String, sink: &mut dyn ResponseSink) {
        if !self.stream.cancel(id) {
            return;
        }
        self.watcher_memory.remove(&id);
        self.member.metrics().watch.watchers.dec();
        let revision = self.member.state().view.revision();
        let response = WatchResponse {
            header: self.member.header(revision),
            watch_id: id,
            canceled: true,
            cancel_reason: reason,
            ..Default::default()
        };
        frames::send(&response, sink);
    }

    /// Records the time spent sending this many events, or progress notifications if there were none.
    fn record_send(&self, events: usize, started: std::time::Instant) {
        let metrics = &self.member.metrics().watch;
        let seconds = (clock::monotonic() - started).as_secs_f64();
        match events {
            0 => metrics.send_progress.observe(seconds),
            _ => {
                metrics.send_events.observe(seconds);
                metrics.send_per_event.observe(seconds / events as f64);
            }
        }
    }

    /// Updates the metric of slow watchers.
    fn update_slow_metric(&mut self) {
        let now = self.stream.unsynced_count();
        let before = std::mem::replace(&mut self.slow, now);
        if now != before {
            let slow = &self.member.metrics().watch.slow;
            slow.inc_by(to_gauge(now) - to_gauge(before));
        }
    }
}

impl Drop for WatchSession {
    fn drop(&mut self) {
        let metrics = &self.member.metrics().watch;
        metrics.streams.dec();
        metrics.watchers.dec_by(to_gauge(self.stream.watcher_count()));
        metrics.slow.dec_by(to_gauge(self.slow));
    }
}

fn cancel_reason(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

fn to_gauge(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// An interval with up to 10 % of random jitter per stream, so that streams do not all tick at once.
fn jittered_interval(interval: Duration) -> Interval {
    let jitter = random::seed() % 1000;
    let period = interval + interval / 10 * u32::try_from(jitter).unwrap_or(0) / 1000;
    let mut ticks = interval_at(Instant::now() + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}
