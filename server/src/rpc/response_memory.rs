//! Limits the memory for responses that are being sent. The response to a range request may be as large as the
//! database, and stays in memory until the client has read it, which may take a long time. Responses beyond the limit
//! wait for memory, in order and for a limited time. While responses wait, clients that read too slowly are
//! disconnected. Small responses have a reserve with a queue of its own.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time;

use crate::sys::clock;

/// Responses below this size are not counted, because the limit on concurrent calls already bounds their memory.
const COUNTED_FROM_BYTES: u64 = 16 << 10;
/// The size of the largest response that never waits for memory.
pub(crate) const UNCOUNTED_BYTES_MAX: u64 = COUNTED_FROM_BYTES - 1;
/// A response whose size the server chooses uses at most the free memory divided by this.
const SPARE_DIVISOR: u64 = 4;
/// The reserve for small responses is the limit divided by this.
const RESERVE_DIVISOR: u32 = 8;
/// A small response takes at most half of the reserve, and at most this much. That covers any single value.
const SMALL_BYTES_MAX: u64 = 2 << 20;
const UNIT_BYTES: u64 = 1 << 10;
/// The largest message that clients in Go accept, and that etcd sends.
const RESPONSE_BYTES_MAX: u64 = i32::MAX as u64;

/// While other responses wait for memory, a client has this long to read its response, plus a second for every
/// [`BYTES_PER_SECOND_MIN`] bytes.
const READ_GRACE_PERIOD: Duration = Duration::from_secs(10);
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// Interval between checks for slow clients while a response waits for memory.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the throughput of a connection with an overdue response is measured.
const RATE_INTERVAL: Duration = Duration::from_secs(2);
/// The longest time that a response waits for memory. In this time, a stalled client that holds 12 MiB of responses is
/// disconnected.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// If no waiting response has obtained memory for this long, further responses are refused at once.
const STALL_MAX: Duration = Duration::from_secs(5);

/// The memory for all responses.
#[derive(Debug)]
pub(crate) struct ResponseMemory {
    shared: Pool,
    reserve: Pool,
    in_flight: Arc<InFlightResponses>,
}

/// A part of the memory. Its first waiter collects all that becomes free.
#[derive(Debug)]
struct Pool {
    free: Arc<Semaphore>,
    units: u32,
    waiters: Mutex<Waiters>,
}

impl Pool {
    fn new(units: u32) -> Pool {
        Pool {
            free: Arc::new(Semaphore::new(units as usize)),
            units,
            waiters: Mutex::default(),
        }
    }

    fn try_take(&self, units: u32) -> Option<OwnedSemaphorePermit> {
        self.free.clone().try_acquire_many_owned(units).ok()
    }

    /// Adds a waiter, unless the queue is stalled.
    fn enqueue(&self) -> Option<Waiter<'_>> {
        let mut waiters = self.waiters();
        let since = waiters.last_progress.get_or_insert_with(time::Instant::now);
        if since.elapsed() >= STALL_MAX {
            return None;
        }
        waiters.count += 1;
        Some(Waiter(self))
    }

    fn waiters(&self) -> MutexGuard<'_, Waiters> {
        self.waiters.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The responses that wait for memory.
#[derive(Debug, Default)]
struct Waiters {
    count: usize,
    /// When the first waiter arrived, or when a waiter last obtained memory. `None` while there are no waiters.
    last_progress: Option<time::Instant>,
}

/// A guard that is counted in [`Waiters`] until the guard is dropped.
struct Waiter<'a>(&'a Pool);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut waiters = self.0.waiters();
        waiters.count -= 1;
        if waiters.count == 0 {
            waiters.last_progress = None;
        }
    }
}

/// Memory reserved for one response. It is released when all clones of the permit and all of the response's bytes are
/// dropped.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemoryPermit(Option<Arc<Reservation>>);

#[derive(Debug)]
struct Reservation {
    permit: OwnedSemaphorePermit,
    in_flight: Arc<InFlightResponses>,
}

/// The responses that hold memory while being sent, keyed by the address of their [`Reservation`].
#[derive(Debug, Default)]
struct InFlightResponses(Mutex<BTreeMap<usize, InFlightResponse>>);

#[derive(Debug)]
struct InFlightResponse {
    since: Instant,
    bytes: u64,
    connection: Arc<Notify>,
}

impl InFlightResponses {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<usize, InFlightResponse>> {
        // A panic cannot leave the map partly changed, so a poisoned lock can be used.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notifies the connections of clients that should have read their response by now.
    fn notify_overdue(&self, now: Instant) {
        for response in self.lock().values() {
            let more = Duration::from_secs(response.bytes / BYTES_PER_SECOND_MIN);
            if now.saturating_duration_since(response.since) > READ_GRACE_PERIOD + more {
                response.connection.notify_one();
            }
        }
    }
}

impl Drop for Reservation {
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
        let units = u32::try_from(bytes / UNIT_BYTES).unwrap_or(u32::MAX).max(1);
        let reserved = units / RESERVE_DIVISOR;
        ResponseMemory {
            shared: Pool::new(units - reserved),
            reserve: Pool::new(reserved),
            in_flight: Arc::default(),
        }
    }

    /// The size to aim for when the server can choose the size of a response. It depends on how much memory is free
    /// now.
    pub(crate) fn spare_bytes(&self) -> u64 {
        let free = self.shared.free.available_permits() as u64 * UNIT_BYTES;
        (free / SPARE_DIVISOR).max(UNCOUNTED_BYTES_MAX)
    }

    /// Memory for a response of this size, if it is available now.
    ///
    /// # Errors
    /// If the response is too large for any client.
    pub(crate) fn try_acquire(&self, bytes: u64) -> Result<Option<MemoryPermit>, ResponseMemoryError> {
        let Some(units) = self.units(bytes)? else {
            return Ok(Some(MemoryPermit::default()));
        };
        let taken = self
            .shared
            .try_take(units)
            .or_else(|| self.pool_for(units).try_take(units));
        Ok(taken.map(|permit| self.wrap_permit(permit)))
    }

    /// Waits for memory for a response of this size. A response that exceeds the whole limit is sent alone.
    ///
    /// # Errors
    /// If the response is too large for any client; after [`WAIT_MAX`]; or immediately, if the queue has made no
    /// progress for [`STALL_MAX`].
    pub(crate) async fn acquire(&self, bytes: u64) -> Result<MemoryPermit, ResponseMemoryError> {
        if let Some(permit) = self.try_acquire(bytes)? {
            return Ok(permit);
        }
        let units = self.units(bytes)?.expect("a small response never waits");
        let limit = u64::from(self.shared.units + self.reserve.units) * UNIT_BYTES;
        let refusal = ResponseMemoryError::Exhausted { bytes, limit };
        let pool = self.pool_for(units);
        let is_small = std::ptr::eq(pool, &self.reserve);
        let _waiter = pool.enqueue().ok_or(refusal)?;
        let permit = tokio::select! {
            biased;
            permit = self.shared.free.clone().acquire_many_owned(units) => permit,
            permit = self.reserve.free.clone().acquire_many_owned(units), if is_small => permit,
            () = time::sleep(WAIT_MAX) => return Err(refusal),
            never = self.evict_slow_clients() => match never {},
        };
        pool.waiters().last_progress = Some(time::Instant::now());
        Ok(self.wrap_permit(permit.expect("the semaphore is never closed")))
    }

    /// Like [`ResponseMemory::acquire`], but without a timeout. After each rejection the response rejoins the back of
    /// the queue, so that a large response does not block smaller ones forever.
    ///
    /// # Errors
    /// If the response is too large for any client.
    pub(crate) async fn acquire_with_retry(&self, bytes: u64) -> Result<MemoryPermit, ResponseMemoryError> {
        loop {
            match self.acquire(bytes).await {
                Err(ResponseMemoryError::Exhausted { .. }) => time::sleep(CHECK_INTERVAL).await,
                taken => return taken,
            }
        }
    }

    /// The pool in whose queue a response waits.
    fn pool_for(&self, units: u32) -> &Pool {
        let is_small = units <= self.reserve.units / 2 && u64::from(units) * UNIT_BYTES <= SMALL_BYTES_MAX;
        if is_small { &self.reserve } else { &self.shared }
    }

    fn wrap_permit(&self, permit: OwnedSemaphorePermit) -> MemoryPermit {
        let in_flight = self.in_flight.clone();
        MemoryPermit(Some(Arc::new(Reservation { permit, in_flight })))
    }

    /// Periodically notifies the connections that have overdue responses. This future runs while a response waits for
    /// memory.
    async fn evict_slow_clients(&self) -> Infallible {
        loop {
            time::sleep(CHECK_INTERVAL).await;
            self.in_flight.notify_overdue(clock::monotonic());
        }
    }

    fn units(&self, bytes: u64) -> Result<Option<u32>, ResponseMemoryError> {
        match bytes {
            0..COUNTED_FROM_BYTES => Ok(None),
            COUNTED_FROM_BYTES..=RESPONSE_BYTES_MAX => {
                let units = u32::try_from(bytes.div_ceil(UNIT_BYTES)).expect("at most 31 bits");
                Ok(Some(units.min(self.shared.units)))
            }
            _ => Err(ResponseMemoryError::TooLarge { bytes }),
        }
    }
}

/// Bytes that keep their memory reservation until they are dropped.
struct ReservedBytes {
    bytes: Bytes,
    #[expect(dead_code, reason = "released when this is dropped")]
    reservation: Arc<Reservation>,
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
                bytes: taken.permit.num_permits() as u64 * UNIT_BYTES,
                connection: connection.clone(),
            };
            let address = Arc::as_ptr(taken).addr();
            taken.in_flight.lock().insert(address, response);
        }
    }

    /// Whether this permit is large enough for a response that has since grown to `bytes`.
    pub(crate) fn covers(&self, bytes: u64, memory: &ResponseMemory) -> bool {
        let own = self.0.as_ref().map_or(0, |it| it.permit.num_permits());
        match memory.units(bytes) {
            Ok(None) => true,
            Ok(Some(units)) => own >= units as usize,
            Err(_) => false,
        }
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

    #[tokio::test]
    async fn permits_reserve_and_release_memory() {
        let memory = ResponseMemory::new(4 * MIB);
        let first = memory.acquire(2 * MIB).await.expect("free");
        assert!(memory.try_acquire(2 * MIB).expect("valid").is_none());
        let small = memory.try_acquire(COUNTED_FROM_BYTES - 1).expect("small");
        assert!(small.is_some_and(|small| small.0.is_none()));
        let second = memory.try_acquire(MIB).expect("free").expect("the rest");
        assert!(second.covers(MIB, &memory) && !second.covers(2 * MIB, &memory));
        drop((first.clone(), second));
        assert!(memory.try_acquire(2 * MIB).expect("valid").is_none());
        let bytes = first.attach_to(Bytes::from_static(b"of it"));
        drop(first);
        let part = bytes.slice(..2);
        drop(bytes);
        assert_eq!(part, "of");
        assert!(memory.try_acquire(2 * MIB).expect("valid").is_none());
        drop(part);
        let all = memory.try_acquire(100 * MIB).expect("alone").expect("all of it");
        assert!(all.covers(100 * MIB, &memory));
        assert!(memory.try_acquire(MIB).expect("valid").is_none());
        let refused = memory.acquire(1 << 31).await.expect_err("too large");
        let text = "grpc: trying to send message larger than max (2147483648 vs. 2147483647)";
        assert_eq!(refused.to_string(), text);
    }

    #[tokio::test]
    async fn connection_is_notified_only_when_its_response_is_unread_past_its_deadline() {
        let memory = ResponseMemory::new(30 * MIB);
        let (small, large) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        let first = memory.acquire(MIB).await.expect("free");
        first.mark_sending(&small);
        let second = memory.acquire(20 * MIB).await.expect("free");
        second.mark_sending(&large);
        let is_notified = async |connection: &Notify| {
            let notified = time::timeout(Duration::ZERO, connection.notified());
            notified.await.is_ok()
        };
        let now = clock::monotonic();
        memory.in_flight.notify_overdue(now + READ_GRACE_PERIOD / 2);
        assert!(!is_notified(&small).await && !is_notified(&large).await);
        memory.in_flight.notify_overdue(now + 2 * READ_GRACE_PERIOD);
        assert!(is_notified(&small).await && !is_notified(&large).await);
        drop(first);
        memory.in_flight.notify_overdue(now + 4 * READ_GRACE_PERIOD);
        assert!(!is_notified(&small).await && is_notified(&large).await);
    }

    #[tokio::test(start_paused = true)]
    async fn small_response_does_not_wait_behind_a_large_one() {
        let memory = ResponseMemory::new(32 * MIB);
        let _unread = memory.acquire(20 * MIB).await.expect("free");
        let small = async {
            time::sleep(2 * STALL_MAX).await;
            memory.try_acquire(MIB)
        };
        let (large, small) = tokio::join!(memory.acquire(20 * MIB), small);
        assert!(large.is_err());
        assert!(small.expect("valid").is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn wait_for_memory_times_out() {
        let memory = ResponseMemory::new(MIB);
        let held = memory.acquire(MIB).await.expect("free");
        let start = time::Instant::now();
        let refused_after = async |delay| {
            time::sleep(delay).await;
            let refusal = memory.acquire(MIB).await.expect_err("no memory");
            assert!(refusal.to_string().contains("--answer-memory-bytes"));
            start.elapsed()
        };
        let refused = tokio::join!(refused_after(Duration::ZERO), refused_after(STALL_MAX));
        assert_eq!(refused, (WAIT_MAX, STALL_MAX));
        let release = async {
            time::sleep(3 * WAIT_MAX).await;
            drop(held);
        };
        let (taken, ()) = tokio::join!(memory.acquire_with_retry(MIB), release);
        assert!(taken.expect("it waits").is_reserved());
        assert!(memory.shared.waiters().last_progress.is_none());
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
