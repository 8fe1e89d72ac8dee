//! Decides where a response is built, and acquires its memory first.
//!
//! The work is a retryable function. It starts on the caller's thread, which may serve many connections, and charges
//! its [`Budget`] before each step whose cost depends on the data. If the budget is exceeded, the attempt is dropped
//! and [`run`] retries it in a larger [`Tier`], or once memory is available. A waiting read therefore holds neither
//! memory nor a database snapshot.

use std::sync::Arc;

use mvcc::{Content, KeyRange, Order, RangeQuery, SortBy, View};
use prost::Message;
use tonic::Status;

use crate::http::UnaryAnswer;
use crate::response_memory::MemoryPermit;
use crate::this_member::Member;
use crate::trace;

/// Where work runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tier {
    /// On the caller's thread, for some microseconds.
    Inline,
    /// In the pool for short reads, for some milliseconds.
    Short,
    /// In the pool for long reads.
    Long,
}

impl Tier {
    fn next(self) -> Tier {
        match self {
            Tier::Inline => Tier::Short,
            Tier::Short | Tier::Long => Tier::Long,
        }
    }

    fn keys_max(self) -> u64 {
        match self {
            Tier::Inline => 50,
            Tier::Short => 10_000,
            Tier::Long => u64::MAX,
        }
    }

    fn bytes_max(self) -> usize {
        match self {
            Tier::Inline => 128 << 10,
            Tier::Short => 16 << 20,
            Tier::Long => usize::MAX,
        }
    }
}

/// Why an attempt produced no result.
pub(super) enum Stop {
    /// The call fails.
    Failed(Status),
    /// It needs the next tier.
    TooLong,
    /// It needs this many bytes, which are not free now.
    NeedsMemory(usize),
}

impl From<Status> for Stop {
    fn from(status: Status) -> Stop {
        Stop::Failed(status)
    }
}

/// The limits of one attempt.
pub(super) struct Budget<'m> {
    pub(super) member: &'m Member,
    tier: Tier,
    /// Keys read so far.
    keys: u64,
    /// Memory that an earlier attempt has waited for.
    permit: MemoryPermit,
}

impl Budget<'_> {
    /// For an attempt on the caller's thread.
    pub(super) fn inline(member: &Member) -> Budget<'_> {
        Budget {
            member,
            tier: Tier::Inline,
            keys: 0,
            permit: MemoryPermit::default(),
        }
    }

    /// Checks that this tier may access these keys. Even counting an interval is slow while a large write is being
    /// applied.
    pub(super) fn look_at(&self, keys: &KeyRange) -> Result<(), Stop> {
        if self.tier == Tier::Inline && !matches!(keys, KeyRange::Single(_)) {
            return Err(Stop::TooLong);
        }
        Ok(())
    }

    /// Charges for executing a query.
    pub(super) fn read(&mut self, view: &View, query: &RangeQuery) -> Result<(), Stop> {
        self.look_at(&query.keys)?;
        let stops_at_limit = !query.filters.is_set()
            && (query.sort_by == SortBy::Key || query.order == Order::Unspecified);
        let limit = query.limit.filter(|_| stops_at_limit);
        let limit = limit.map_or(u64::MAX, |limit| limit.get() as u64);
        if matches!(query.keys, KeyRange::Single(_)) || query.content == Content::CountOnly {
            self.handle_keys(1)
        } else if self.tier == Tier::Long || self.keys.saturating_add(limit) <= self.tier.keys_max()
        {
            self.handle_keys(limit)
        } else {
            // The read itself reports a revision that cannot be read.
            let count = view.count(&query.keys, query.revision).unwrap_or(0);
            self.handle_keys(count.min(limit))
        }
    }

    /// Charges for processing this many more keys.
    pub(super) fn handle_keys(&mut self, keys: u64) -> Result<(), Stop> {
        self.keys = self.keys.saturating_add(keys);
        if self.keys > self.tier.keys_max() {
            return Err(Stop::TooLong);
        }
        Ok(())
    }

    /// Checks that this tier may process this many bytes.
    pub(super) fn handle_bytes(&self, bytes: usize) -> Result<(), Stop> {
        if bytes > self.tier.bytes_max() {
            return Err(Stop::TooLong);
        }
        Ok(())
    }

    /// Reserves memory for a response of this size.
    pub(super) fn reserve(&mut self, bytes: usize) -> Result<MemoryPermit, Stop> {
        self.handle_bytes(bytes)?;
        let permit = std::mem::take(&mut self.permit);
        let permit = self.member.room_for(permit, bytes)?;
        permit.ok_or(Stop::NeedsMemory(bytes))
    }

    /// Encodes a response, whose keys and values still share the memory of the store.
    pub(super) fn encode(&mut self, response: &impl Message) -> Result<UnaryAnswer, Stop> {
        let length = response.encoded_len();
        let room = self.reserve(length)?;
        let mut message = UnaryAnswer::begin(length, length);
        response.encode_raw(&mut message);
        Ok(UnaryAnswer {
            message: message.into(),
            rest: None,
            room,
        })
    }
}

/// Repeats `work` until its budget suffices.
pub(super) async fn run<T, W>(member: &Arc<Member>, mut work: W) -> Result<T, Status>
where
    T: Send + 'static,
    W: FnMut(&mut Budget<'_>) -> Result<T, Stop> + Send + 'static,
{
    let (mut tier, mut permit) = (Tier::Inline, MemoryPermit::default());
    loop {
        let attempt = if tier == Tier::Inline {
            attempt(member, tier, permit, work)
        } else {
            attempt_in_pool(member, tier, permit, work).await?
        };
        (work, tier, permit) = match attempt {
            Attempt::Done(result) => return result,
            Attempt::TooLong(work) => (work, tier.next(), MemoryPermit::default()),
            Attempt::NeedsMemory(work, bytes) => (work, tier, member.wait_for_room(bytes).await?),
        };
    }
}

/// The result of one attempt. Finished work is dropped on the thread where it ran, because dropping can be slow too.
enum Attempt<T, W> {
    Done(Result<T, Status>),
    TooLong(W),
    NeedsMemory(W, usize),
}

fn attempt<T, W>(member: &Member, tier: Tier, permit: MemoryPermit, mut work: W) -> Attempt<T, W>
where
    W: FnMut(&mut Budget<'_>) -> Result<T, Stop>,
{
    let mut budget = Budget {
        member,
        tier,
        keys: 0,
        permit,
    };
    match work(&mut budget) {
        Ok(result) => Attempt::Done(Ok(result)),
        Err(Stop::Failed(status)) => Attempt::Done(Err(status)),
        Err(Stop::TooLong) => Attempt::TooLong(work),
        Err(Stop::NeedsMemory(bytes)) => Attempt::NeedsMemory(work, bytes),
    }
}

async fn attempt_in_pool<T, W>(
    member: &Arc<Member>,
    tier: Tier,
    permit: MemoryPermit,
    work: W,
) -> Result<Attempt<T, W>, Status>
where
    T: Send + 'static,
    W: FnMut(&mut Budget<'_>) -> Result<T, Stop> + Send + 'static,
{
    let pools = &member.read_pools;
    let pool = if tier == Tier::Long {
        &pools.long
    } else {
        &pools.short
    };
    let (member, trace) = (member.clone(), trace::current());
    let client = trace.as_ref().and_then(|trace| trace.client);
    let result = pool.submit(client, move || {
        let attempt = || attempt(&member, tier, permit, work);
        match trace {
            Some(trace) => trace::CURRENT.sync_scope(trace, attempt),
            None => attempt(),
        }
    });
    let failed = |_| Status::internal("holdfast: the read failed; see the member's log");
    result.await.map_err(failed)
}
