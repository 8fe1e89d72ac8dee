//! Decides on which thread a response is built, and reserves memory for the response before building it.
//!
//! The work is a retryable function. It starts on the caller's thread, which may serve many connections, and charges
//! its [`Budget`] before each step whose cost depends on the data. If the budget is exceeded, the attempt is dropped
//! and [`run`] retries it in a larger [`Tier`], or once memory is available. A waiting read therefore holds neither
//! memory nor a database snapshot.

use std::sync::Arc;
use std::time::Instant;

use mvcc::{KeyRange, RangeContent, RangeOrder, RangeQuery, SortBy, View};
use prost::Message;
use tonic::Status;

use crate::handle::caller::Caller;
use crate::handle::local_member::LocalMember;
use crate::http::UnaryResponse;
use crate::rpc::response_memory::MemoryPermit;
use crate::sys::clock;
use crate::sys::memory_budget::Owner;
use crate::telemetry::trace;

/// The kind of thread on which an attempt runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tier {
    /// The caller's thread, for work that takes a few microseconds.
    Inline,
    /// The thread pool for short reads, for work that takes a few milliseconds.
    Short,
    /// The thread pool for long reads.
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
pub(super) enum BudgetError {
    /// The call fails.
    Failed(Status),
    /// The attempt must be repeated in the next larger tier.
    NeedsNextTier,
    /// The attempt needs this many bytes of memory, which are not available now.
    NeedsMemory(Owner, usize),
}

impl From<Status> for BudgetError {
    fn from(status: Status) -> BudgetError {
        BudgetError::Failed(status)
    }
}

/// The limits of one attempt.
pub(super) struct Budget<'m> {
    pub(super) member: &'m LocalMember,
    tier: Tier,
    /// Keys read so far.
    keys: u64,
    /// The memory that was reserved after an earlier attempt found too little available.
    permit: MemoryPermit,
    /// When the attempt began to read the store.
    reading_since: Option<Instant>,
}

impl Drop for Budget<'_> {
    fn drop(&mut self) {
        // Long reads have their own threads, and often reach data that nothing else needs.
        if let Some(started) = self.reading_since.filter(|_| self.tier != Tier::Long) {
            self.member.read_pools.page_faults.finish_read(started);
        }
    }
}

impl Budget<'_> {
    /// The budget for an attempt on the caller's thread.
    pub(super) fn inline(member: &LocalMember) -> Budget<'_> {
        Budget {
            member,
            tier: Tier::Inline,
            keys: 0,
            permit: MemoryPermit::default(),
            reading_since: None,
        }
    }

    /// Checks that the current tier may access `keys`. The inline tier may only access a single key, because even
    /// counting the keys of a range is slow while a large write is being applied. It may access none while
    /// reads wait for the disk.
    pub(super) fn check_range(&mut self, keys: &KeyRange) -> Result<(), BudgetError> {
        let now = *self.reading_since.get_or_insert_with(clock::monotonic);
        let may_block = || self.member.read_pools.page_faults.are_recent(now);
        if self.tier == Tier::Inline && (!matches!(keys, KeyRange::Single(_)) || may_block()) {
            return Err(BudgetError::NeedsNextTier);
        }
        Ok(())
    }

    /// Charges the budget for the keys that `query` will read.
    pub(super) fn charge_query(&mut self, view: &View, query: &RangeQuery) -> Result<(), BudgetError> {
        self.check_range(&query.keys)?;
        let stops_at_limit =
            !query.filters.is_set() && (query.sort_by == SortBy::Key || query.order == RangeOrder::Unspecified);
        let limit = query.limit.filter(|_| stops_at_limit);
        let limit = limit.map_or(u64::MAX, |limit| limit.get() as u64);
        if matches!(query.keys, KeyRange::Single(_)) || query.content == RangeContent::CountOnly {
            self.charge_keys(1)
        } else if self.tier == Tier::Long || self.keys.saturating_add(limit) <= self.tier.keys_max() {
            self.charge_keys(limit)
        } else {
            // Counting fails if the revision cannot be read. That error is ignored here, because the read reports it.
            let count = view.count(&query.keys, query.revision).unwrap_or(0);
            self.charge_keys(count.min(limit))
        }
    }

    /// Charges the budget for processing `keys` more keys.
    pub(super) fn charge_keys(&mut self, keys: u64) -> Result<(), BudgetError> {
        self.keys = self.keys.saturating_add(keys);
        if self.keys > self.tier.keys_max() {
            return Err(BudgetError::NeedsNextTier);
        }
        Ok(())
    }

    /// Checks that this tier may process this many bytes.
    pub(super) fn check_bytes(&self, bytes: usize) -> Result<(), BudgetError> {
        if bytes > self.tier.bytes_max() {
            return Err(BudgetError::NeedsNextTier);
        }
        Ok(())
    }

    /// Reserves memory for a response of this size.
    pub(super) fn reserve(&mut self, caller: &Caller, bytes: usize) -> Result<MemoryPermit, BudgetError> {
        self.check_bytes(bytes)?;
        let permit = std::mem::take(&mut self.permit);
        let permit = self.member.try_reserve_memory(caller, permit, bytes)?;
        permit.ok_or_else(|| BudgetError::NeedsMemory(caller.memory_owner(), bytes))
    }

    /// Encodes a response. Until it is encoded, the response shares its keys and values with the store.
    pub(super) fn encode(&mut self, caller: &Caller, response: &impl Message) -> Result<UnaryResponse, BudgetError> {
        let length = response.encoded_len();
        let permit = self.reserve(caller, length)?;
        let mut message = UnaryResponse::with_prefix(length, length);
        response.encode_raw(&mut message);
        Ok(UnaryResponse {
            message: message.into(),
            rest: None,
            permit,
        })
    }
}

/// Runs `work`, and retries it in a larger tier or with more memory whenever it exceeds its budget.
pub(super) async fn run<T, W>(member: &Arc<LocalMember>, mut work: W) -> Result<T, Status>
where
    T: Send + 'static,
    W: FnMut(&mut Budget<'_>) -> Result<T, BudgetError> + Send + 'static,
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
            Attempt::NeedsNextTier(work) => (work, tier.next(), MemoryPermit::default()),
            Attempt::NeedsMemory(work, owner, bytes) => (work, tier, member.reserve_memory(&owner, bytes).await?),
        };
    }
}

/// The result of one attempt. A finished work closure is dropped on the thread where it ran, because dropping it can be
/// slow too.
enum Attempt<T, W> {
    Done(Result<T, Status>),
    NeedsNextTier(W),
    NeedsMemory(W, Owner, usize),
}

fn attempt<T, W>(member: &LocalMember, tier: Tier, permit: MemoryPermit, mut work: W) -> Attempt<T, W>
where
    W: FnMut(&mut Budget<'_>) -> Result<T, BudgetError>,
{
    let mut budget = Budget {
        member,
        tier,
        keys: 0,
        permit,
        reading_since: None,
    };
    match work(&mut budget) {
        Ok(result) => Attempt::Done(Ok(result)),
        Err(BudgetError::Failed(status)) => Attempt::Done(Err(status)),
        Err(BudgetError::NeedsNextTier) => Attempt::NeedsNextTier(work),
        Err(BudgetError::NeedsMemory(owner, bytes)) => Attempt::NeedsMemory(work, owner, bytes),
    }
}

async fn attempt_in_pool<T, W>(
    member: &Arc<LocalMember>,
    tier: Tier,
    permit: MemoryPermit,
    work: W,
) -> Result<Attempt<T, W>, Status>
where
    T: Send + 'static,
    W: FnMut(&mut Budget<'_>) -> Result<T, BudgetError> + Send + 'static,
{
    let pools = &member.read_pools;
    let pool = match tier {
        Tier::Long => &pools.long,
        _ if pools.page_faults.are_recent(clock::monotonic()) => &pools.disk,
        _ => &pools.short,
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
