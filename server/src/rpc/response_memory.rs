//! Limits the memory for responses that are being sent. The response to a range request may be as large as the
//! database, and stays in memory until the client has read it, which may take a long time. A response beyond its user's
//! share waits for a limited time. Meanwhile slow readers are disconnected, unless their user holds less than the waiting one.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::sync::Notify;
use tokio::time;

use crate::sys::clock;
use crate::sys::memory_budget::{MemoryBudget, Owner, Reservation};

/// Responses below this size get no permit. Their connection counts them if they are not read.
const COUNTED_FROM_BYTES: u64 = 16 << 10;
/// The size of the largest response that never waits for memory.
pub(crate) const UNCOUNTED_BYTES_MAX: u64 = COUNTED_FROM_BYTES - 1;
/// A response whose size the server chooses uses at most the free memory divided by this.
const SPARE_DIVISOR: u64 = 4;
/// A small response takes at most this much, which covers any single value, and at most the limit divided by this.
const SMALL_BYTES_MAX: usize = 2 << 20;
const SMALL_DIVISOR: usize = 16;
/// A response counts with at most the limit divided by this. So any response can be sent, but only one that large at a time.
const LARGEST_DIVISOR: usize = 2;
/// The largest message that clients in Go accept, and that etcd sends.
const RESPONSE_BYTES_MAX: u64 = i32::MAX as u64;

/// While other responses wait for memory, a client has this long to read its response. After that it must read
/// [`BYTES_PER_SECOND_MIN`].
const READ_GRACE_PERIOD: Duration = Duration::from_secs(10);
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// Interval between checks for slow clients while a response waits for memory.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the throughput of a connection with an overdue response is measured.
const RATE_INTERVAL: Duration = Duration::from_secs(2);
/// The longest time that a response waits for memory. A stalled client is disconnected in half of this time.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The memory for all responses.
#[derive(Debug)]
pub(crate) struct ResponseMemory {
    budget: MemoryBudget,
    in_flight: Arc<InFlightResponses>,
}

/// Memory reserved for one response. It is released when all clones of the permit and all of the response's bytes are
/// dropped.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemoryPermit(Option<Arc<ResponseReservation>>);

#[derive(Debug)]
struct ResponseReservation {
    memory: Reservation,
    in_flight: Arc<InFlightResponses>,
}

/// The responses that hold memory while being sent, keyed by the address of their [`ResponseReservation`].
#[derive(Debug, Default)]
struct InFlightResponses(Mutex<BTreeMap<usize, InFlightResponse>>);

#[derive(Debug)]
struct InFlightResponse {
    since: Instant,
    bytes: usize,
    owner: Owner,
    connection: Arc<Notify>,
    is_logged: bool,
}

impl InFlightResponses {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<usize, InFlightResponse>> {
        // A panic cannot leave the map partly changed, so a poisoned lock can be used.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ResponseReservation {
    fn drop(&mut self) {
        self.in_flight.lock().remove(&std::ptr::from_ref(self).addr());
    }
}

/// Why a response gets no memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ResponseMemoryError {
    /// The response is too large for any client.
    #[error("grpc: trying to send message larger than max ({bytes} vs. {RESPONSE_BYTES_MAX})")]
    TooLarge { bytes: u64 },
    /// The memory did not become free in time.
    #[error(
        "etcdserver: no memory for a response of {bytes} bytes: responses that clients have not read \
         yet use up --answer-memory-bytes ({limit}); if the request was a write, it has been applied"
    )]
    Exhausted { bytes: u64, limit: u64 },
}

impl ResponseMemory {
    /// Creates a limit of `bytes` for all responses together.
    pub(crate) fn new(bytes: u64) -> ResponseMemory {
        let limit = usize::try_from(bytes).unwrap_or(usize::MAX).max(LARGEST_DIVISOR);
        ResponseMemory {
            budget: MemoryBudget::new("unread responses", limit, SMALL_BYTES_MAX.min(limit / SMALL_DIVISOR)),
            in_flight: Arc::default(),
        }
    }

    /// The size to aim for when the server can choose the size of a response. It depends on how much memory is free
    /// now.
    pub(crate) fn spare_bytes(&self) -> u64 {
        (self.budget.free() as u64 / SPARE_DIVISOR).max(UNCOUNTED_BYTES_MAX)
    }

    /// Memory for a response of this size, if it is available now.
    ///
    /// # Errors
    /// If the response is too large for any client.
    pub(crate) fn try_acquire(&self, owner: &Owner, bytes: u64) -> Result<Option<MemoryPermit>, ResponseMemoryError> {
        let Some(counted) = self.counted_bytes(bytes)? else {
            return Ok(Some(MemoryPermit::default()));
        };
        Ok(self
            .budget
            .try_reserve(owner, counted)
            .map(|memory| self.permit(memory)))
    }

    /// Memory for a response that exists already, and cannot wait. It counts however small it is.
    pub(crate) fn acquire_for_unread(&self, owner: &Owner, bytes: usize) -> Option<MemoryPermit> {
        let memory = self.budget.reserve_or_refuse(owner, self.capped(bytes));
        memory.ok().map(|memory| self.permit(memory))
    }

    /// Waits for memory for a response of this size.
    ///
    /// # Errors
    /// If the response is too large for any client, or after [`WAIT_MAX`].
    pub(crate) async fn acquire(&self, owner: &Owner, bytes: u64) -> Result<MemoryPermit, ResponseMemoryError> {
        let Some(counted) = self.counted_bytes(bytes)? else {
            return Ok(MemoryPermit::default());
        };
        tokio::select! {
            biased;
            memory = self.budget.reserve(owner, counted) => Ok(self.permit(memory)),
            () = time::sleep(WAIT_MAX) => {
                self.budget.log_refusal(owner, counted);
                Err(ResponseMemoryError::Exhausted { bytes, limit: self.budget.limit() as u64 })
            }
            never = self.evict_slow_clients(owner, counted) => match never {},
        }
    }

    /// Like [`ResponseMemory::acquire`], but without a timeout. After each rejection the response rejoins the back of
    /// the queue, so that a large response does not block smaller ones forever.
    ///
    /// # Errors
    /// If the response is too large for any client.
    pub(crate) async fn acquire_with_retry(
        &self,
        owner: &Owner,
        bytes: u64,
    ) -> Result<MemoryPermit, ResponseMemoryError> {
        loop {
            match self.acquire(owner, bytes).await {
                Err(ResponseMemoryError::Exhausted { .. }) => time::sleep(CHECK_INTERVAL).await,
                taken => return taken,
            }
        }
    }

    fn permit(&self, memory: Reservation) -> MemoryPermit {
        let in_flight = self.in_flight.clone();
        MemoryPermit(Some(Arc::new(ResponseReservation { memory, in_flight })))
    }

    /// Runs while a response of this size waits for memory.
    async fn evict_slow_clients(&self, waiting: &Owner, bytes: usize) -> Infallible {
        loop {
            time::sleep(CHECK_INTERVAL).await;
            self.notify_overdue(waiting, self.budget.held(waiting, bytes), clock::monotonic());
        }
    }

    /// Notifies the connections of clients that should have read their response by now. The waiting user holds `held`, and
    /// ends no connection of a user that holds less.
    fn notify_overdue(&self, waiting: &Owner, held: usize, now: Instant) {
        for response in self.in_flight.lock().values_mut() {
            let is_overdue = now.saturating_duration_since(response.since) > READ_GRACE_PERIOD;
            if is_overdue && (response.owner == *waiting || self.budget.held(&response.owner, response.bytes) >= held) {
                if !std::mem::replace(&mut response.is_logged, true) {
                    tracing::warn!(
                        client = %response.owner,
                        "response-bytes" = response.bytes,
                        "a client has not read its response, while others wait for the memory"
                    );
                }
                response.connection.notify_one();
            }
        }
    }

    fn counted_bytes(&self, bytes: u64) -> Result<Option<usize>, ResponseMemoryError> {
        match bytes {
            0..COUNTED_FROM_BYTES => Ok(None),
            COUNTED_FROM_BYTES..=RESPONSE_BYTES_MAX => Ok(Some(self.capped(bytes as usize))),
            _ => Err(ResponseMemoryError::TooLarge { bytes }),
        }
    }

    fn capped(&self, bytes: usize) -> usize {
        bytes.min(self.budget.limit() / LARGEST_DIVISOR)
    }
}

/// Bytes that keep their memory reservation until they are dropped.
struct ReservedBytes {
    bytes: Bytes,
    #[expect(dead_code, reason = "released when this is dropped")]
    reservation: Arc<ResponseReservation>,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl MemoryPermit {
    /// Whether any memory is reserved.
    pub(crate) fn is_reserved(&self) -> bool {
        self.0.is_some()
    }

    /// Wraps `bytes` so that they hold this permit. The connection may keep the bytes long after the response itself is
    /// dropped.
    pub(crate) fn attach_to(&self, bytes: Bytes) -> Bytes {
        match self.0.clone() {
            None => bytes,
            Some(reservation) => Bytes::from_owner(ReservedBytes { bytes, reservation }),
        }
    }

    /// Records that the response is being sent. `connection` is notified if the client reads the response too late
    /// while other responses wait for memory.
    pub(crate) fn mark_sending(&self, connection: &Arc<Notify>) {
        if let Some(taken) = &self.0 {
            let response = InFlightResponse {
                since: clock::monotonic(),
                bytes: taken.memory.bytes(),
                owner: taken.memory.owner().clone(),
                connection: connection.clone(),
                is_logged: false,
            };
            let address = Arc::as_ptr(taken).addr();
            taken.in_flight.lock().insert(address, response);
        }
    }

    /// Whether this permit is large enough for a response that has since grown to `bytes`.
    pub(crate) fn covers(&self, bytes: u64, memory: &ResponseMemory) -> bool {
        let own = self.0.as_ref().map_or(0, |it| it.memory.bytes());
        memory
            .counted_bytes(bytes)
            .is_ok_and(|counted| own >= counted.unwrap_or(0))
    }
}

/// Returns when a connection must be closed, because `late` keeps being notified and the byte count `sent` grows too
/// slowly. One late response does not prove that the client is slow, because that response may share a fast connection
/// with many other responses.
pub(crate) async fn detect_slow_reader(late: &Notify, sent: &AtomicU64) {
    loop {
        late.notified().await;
        let (start, before) = (time::Instant::now(), sent.load(Ordering::Relaxed));
        time::sleep(RATE_INTERVAL).await;
        // Discard any earlier notification, because only a new notification shows that a response is still late.
        let _earlier = late.notified().now_or_never();
        let is_late = time::timeout(2 * CHECK_INTERVAL, late.notified()).await.is_ok();
        let bytes = sent.load(Ordering::Relaxed) - before;
        if is_late && bytes < BYTES_PER_SECOND_MIN * start.elapsed().as_secs() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn user(name: &str) -> Owner {
        Owner::User(name.to_owned())
    }

    #[tokio::test]
    async fn permits_reserve_and_release_memory() {
        let (memory, owner) = (ResponseMemory::new(6 * MIB), user("a"));
        let is_free = |bytes| memory.try_acquire(&owner, bytes).expect("valid").is_some();
        let first = memory.acquire(&owner, 3 * MIB).await.expect("free");
        assert!(!is_free(2 * MIB));
        let small = memory.try_acquire(&owner, COUNTED_FROM_BYTES - 1).expect("small");
        assert!(small.is_some_and(|small| !small.is_reserved()));
        let second = memory.acquire(&owner, MIB).await.expect("the rest");
        assert!(second.covers(MIB, &memory) && !second.covers(2 * MIB, &memory));
        drop((first.clone(), second));
        assert!(!is_free(2 * MIB));

        let bytes = first.attach_to(Bytes::from_static(b"of it"));
        drop(first);
        let part = bytes.slice(..2);
        drop(bytes);
        assert_eq!(part, "of");
        assert!(!is_free(2 * MIB));
        drop(part);

        let huge = memory.acquire(&owner, 100 * MIB).await.expect("the only one");
        assert!(huge.covers(100 * MIB, &memory));
        assert!(memory.try_acquire(&user("b"), 100 * MIB).expect("valid").is_none());
        assert!(memory.try_acquire(&user("b"), MIB).expect("valid").is_some());
        let refused = memory.acquire(&owner, 1 << 31).await.expect_err("too large");
        let text = "grpc: trying to send message larger than max (2147483648 vs. 2147483647)";
        assert_eq!(refused.to_string(), text);
    }

    #[tokio::test]
    async fn overdue_response_is_notified_unless_its_user_holds_less_than_the_waiting_one() {
        let memory = ResponseMemory::new(48 * MIB);
        let (modest, greedy) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        let first = memory.acquire(&user("modest"), 4 * MIB).await.expect("free");
        first.mark_sending(&modest);
        let second = memory.acquire(&user("greedy"), 20 * MIB).await.expect("free");
        second.mark_sending(&greedy);
        let notified = |waiting: &str, elapsed| {
            let (waiting, now) = (user(waiting), clock::monotonic() + elapsed);
            memory.notify_overdue(&waiting, memory.budget.held(&waiting, 20 << 20), now);
            [&modest, &greedy].map(|connection| connection.notified().now_or_never().is_some())
        };
        assert_eq!(notified("third", READ_GRACE_PERIOD / 2), [false, false]);
        assert_eq!(notified("greedy", 2 * READ_GRACE_PERIOD), [false, true]);
        assert_eq!(notified("third", 2 * READ_GRACE_PERIOD), [true, true]);
        drop(first);
        assert_eq!(notified("third", 2 * READ_GRACE_PERIOD), [false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn small_response_does_not_wait_behind_a_large_one() {
        let (memory, owner) = (ResponseMemory::new(32 * MIB), user("a"));
        let _unread = memory.acquire(&owner, 20 * MIB).await.expect("free");
        let small = async {
            time::sleep(CHECK_INTERVAL).await;
            memory.try_acquire(&owner, MIB)
        };
        let (large, small) = tokio::join!(memory.acquire(&owner, 20 * MIB), small);
        assert!(large.is_err());
        assert!(small.expect("valid").is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn wait_for_memory_times_out() {
        let (memory, owner) = (ResponseMemory::new(MIB), user("a"));
        let held = memory.acquire(&owner, MIB).await.expect("free");
        let start = time::Instant::now();
        let refusal = memory.acquire(&owner, MIB).await.expect_err("no memory");
        assert!(refusal.to_string().contains("--answer-memory-bytes"));
        assert_eq!(start.elapsed(), WAIT_MAX);

        let release = async {
            time::sleep(3 * WAIT_MAX).await;
            drop(held);
        };
        let (taken, ()) = tokio::join!(memory.acquire_with_retry(&owner, MIB), release);
        assert!(taken.expect("it waits").is_reserved());
    }

    #[tokio::test(start_paused = true)]
    async fn connection_with_overdue_response_is_closed_only_if_the_client_reads_slowly() {
        for (bytes_per_second, late_seconds, is_closed) in [(2 * MIB, 60, false), (MIB / 2, 60, true), (0, 1, false)] {
            let (late, sent) = (Notify::new(), AtomicU64::new(0));
            let client = async {
                for second in 0..60 {
                    sent.fetch_add(bytes_per_second, Ordering::Relaxed);
                    if second < late_seconds {
                        late.notify_one();
                    }
                    time::sleep(CHECK_INTERVAL).await;
                }
            };
            let was_closed = tokio::select! {
                () = detect_slow_reader(&late, &sent) => true,
                () = client => false,
            };
            assert_eq!(was_closed, is_closed, "{bytes_per_second} bytes a second");
        }
    }
}
