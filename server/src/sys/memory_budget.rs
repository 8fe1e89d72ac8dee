//! Shares a limited amount of memory between users.
//!
//! One rule needs no knowledge of how many users there are: **a user may take memory only if as much remains free as it then
//! holds, or a third of the limit.** So one user can hold two thirds, the next one half of the rest, and some is always left for
//! a further one. This is the dynamic threshold of a switch's shared buffer.
//!
//! A user's small reservations have an account of their own, so that its large ones cannot block them. Each account's waiters
//! are served in order, and among accounts the one that will hold the least goes first.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use tokio::sync::Notify;
use tonic::Status;

/// No user must leave more than the limit divided by this.
const MARGIN_DIVISOR: usize = 3;

/// The holder of memory: a user, or else all anonymous clients at one address.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Owner {
    User(String),
    /// `None` for Unix sockets, and for the member itself.
    Address(Option<IpAddr>),
}

impl Owner {
    pub(crate) fn new(user: Option<&str>, address: Option<SocketAddr>) -> Owner {
        match user {
            Some(user) => Owner::User(user.to_owned()),
            None => Owner::Address(address.map(|address| address.ip())),
        }
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Owner::User(name) => write!(formatter, "user {name:.64}"),
            Owner::Address(Some(address)) => write!(formatter, "address {address}"),
            Owner::Address(None) => formatter.write_str("a local client"),
        }
    }
}

/// The memory for one purpose. Clones refer to the same memory.
#[derive(Debug, Clone)]
pub(crate) struct MemoryBudget(Arc<Pool>);

#[derive(Debug)]
struct Pool {
    /// What the memory is for, in the plural.
    subject: &'static str,
    limit: usize,
    small_bytes_max: usize,
    state: Mutex<PoolState>,
    accounts: Mutex<HashMap<AccountKey, Weak<Account>>>,
}

#[derive(Debug, Default)]
struct PoolState {
    used: usize,
    /// The first waiter of each account.
    waiters: BTreeMap<Turn, Arc<Notify>>,
    arrivals: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    /// What the account would have held with this reservation, when it began to wait.
    total: usize,
    arrival: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct AccountKey {
    owner: Owner,
    is_for_small: bool,
}

/// It exists while it has reservations or waiters.
#[derive(Debug)]
struct Account {
    pool: Arc<Pool>,
    key: AccountKey,
    /// Changed only while the pool's state is locked.
    held: AtomicUsize,
    /// Locked by the first waiter.
    queue: tokio::sync::Mutex<()>,
}

/// Bytes of a budget, which are returned on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    account: Arc<Account>,
    bytes: usize,
}

impl MemoryBudget {
    /// Reservations of up to `small_bytes_max` count as small.
    pub(crate) fn new(subject: &'static str, limit: usize, small_bytes_max: usize) -> MemoryBudget {
        MemoryBudget(Arc::new(Pool {
            subject,
            limit,
            small_bytes_max,
            state: Mutex::default(),
            accounts: Mutex::default(),
        }))
    }

    pub(crate) fn limit(&self) -> usize {
        self.0.limit
    }

    pub(crate) fn free(&self) -> usize {
        self.0.limit - lock(&self.0.state).used
    }

    /// Reserves memory if the owner may have it now.
    pub(crate) fn try_reserve(&self, owner: &Owner, bytes: usize) -> Option<Reservation> {
        let account = self.account(owner, bytes);
        let mut state = lock(&self.0.state);
        let total = account.held() + bytes;
        let is_ahead = state.waiters.keys().next().is_none_or(|first| total < first.total);
        let has_queue = account.queue.try_lock().is_err();
        (is_ahead && !has_queue).then(|| account.take(&mut state, bytes))?
    }

    /// Like [`MemoryBudget::try_reserve`], but logs a refusal, and returns the status for it.
    pub(crate) fn reserve_or_refuse(&self, owner: &Owner, bytes: usize) -> Result<Reservation, Status> {
        self.try_reserve(owner, bytes).ok_or_else(|| {
            self.log_refusal(owner, bytes);
            Status::resource_exhausted(format!(
                "etcdserver: too many {}: {owner} has used up its share of their {} MiB",
                self.0.subject,
                self.0.limit >> 20
            ))
        })
    }

    pub(crate) fn log_refusal(&self, owner: &Owner, bytes: usize) {
        tracing::warn!(
            client = %owner,
            subject = self.0.subject,
            "held-bytes" = self.held(owner, bytes),
            "requested-bytes" = bytes,
            "limit-bytes" = self.0.limit,
            "refused a client that has used up its share of the memory"
        );
    }

    /// What the owner holds in the account for reservations of this size.
    pub(crate) fn held(&self, owner: &Owner, bytes: usize) -> usize {
        self.account(owner, bytes).held()
    }

    /// Waits until the owner may have the memory. That never happens for more than two thirds of the limit.
    pub(crate) async fn reserve(&self, owner: &Owner, bytes: usize) -> Reservation {
        let account = self.account(owner, bytes);
        let _first = account.queue.lock().await;
        let waiter = Waiter::new(&account, bytes);
        loop {
            if let Some(reservation) = waiter.try_take(bytes) {
                return reservation;
            }
            waiter.wake.notified().await;
        }
    }

    fn account(&self, owner: &Owner, bytes: usize) -> Arc<Account> {
        let key = AccountKey {
            owner: owner.clone(),
            is_for_small: bytes <= self.0.small_bytes_max,
        };
        let mut accounts = lock(&self.0.accounts);
        accounts.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let account = Arc::new(Account {
                pool: self.0.clone(),
                key: key.clone(),
                held: AtomicUsize::new(0),
                queue: tokio::sync::Mutex::new(()),
            });
            accounts.insert(key, Arc::downgrade(&account));
            account
        })
    }
}

impl Account {
    fn held(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }

    /// Applies the rule.
    fn take(self: &Arc<Account>, state: &mut PoolState, bytes: usize) -> Option<Reservation> {
        let limit = self.pool.limit;
        let remaining = (limit - state.used).checked_sub(bytes)?;
        if remaining < (self.held() + bytes).min(limit / MARGIN_DIVISOR) {
            return None;
        }
        state.used += bytes;
        self.held.fetch_add(bytes, Ordering::Relaxed);
        Some(Reservation {
            account: self.clone(),
            bytes,
        })
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        // A new account may have taken the entry already.
        let mut accounts = lock(&self.pool.accounts);
        if accounts.get(&self.key).is_some_and(|entry| entry.strong_count() == 0) {
            accounts.remove(&self.key);
        }
    }
}

impl PoolState {
    fn wake_first(&self) {
        if let Some((_, first)) = self.waiters.first_key_value() {
            first.notify_one();
        }
    }
}

/// The place of an account's first waiter in the pool's queue.
struct Waiter<'a> {
    account: &'a Arc<Account>,
    turn: Turn,
    wake: Arc<Notify>,
}

impl Waiter<'_> {
    fn new(account: &Arc<Account>, bytes: usize) -> Waiter<'_> {
        let (mut state, wake) = (lock(&account.pool.state), Arc::new(Notify::new()));
        state.arrivals += 1;
        let turn = Turn {
            total: account.held() + bytes,
            arrival: state.arrivals,
        };
        state.waiters.insert(turn, wake.clone());
        Waiter { account, turn, wake }
    }

    fn try_take(&self, bytes: usize) -> Option<Reservation> {
        let mut state = lock(&self.account.pool.state);
        let is_first = state.waiters.keys().next() == Some(&self.turn);
        is_first.then(|| self.account.take(&mut state, bytes))?
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.account.pool.state);
        state.waiters.remove(&self.turn);
        state.wake_first();
    }
}

impl Reservation {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn owner(&self) -> &Owner {
        &self.account.key.owner
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut state = lock(&self.account.pool.state);
        state.used -= self.bytes;
        self.account.held.fetch_sub(self.bytes, Ordering::Relaxed);
        state.wake_first();
    }
}

/// The memory of a client's buffer, whose size changes. It never waits, because the holders of the memory may be waiting for
/// data behind this request.
#[derive(Debug)]
pub(crate) struct BufferMemory {
    budget: MemoryBudget,
    owner: Owner,
    reservation: Option<Reservation>,
}

impl BufferMemory {
    pub(crate) fn new(budget: MemoryBudget, owner: Owner) -> BufferMemory {
        BufferMemory {
            budget,
            owner,
            reservation: None,
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.reservation.as_ref().map_or(0, Reservation::bytes)
    }

    pub(crate) fn clear(&mut self) {
        self.reservation = None;
    }

    /// After a failure, nothing is reserved.
    pub(crate) fn resize(&mut self, bytes: usize) -> Result<(), Status> {
        if bytes == self.bytes() {
            return Ok(());
        }
        self.clear();
        if bytes > 0 {
            self.reservation = Some(self.budget.reserve_or_refuse(&self.owner, bytes)?);
        }
        Ok(())
    }
}

/// The state is consistent between any two calls, so a poisoned lock is safe to use.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    fn user(number: usize) -> Owner {
        Owner::User(number.to_string())
    }

    /// Takes all that the owner gets.
    fn leak(budget: &MemoryBudget, owner: &Owner) -> Vec<Reservation> {
        std::iter::from_fn(|| budget.try_reserve(owner, 10)).collect()
    }

    #[test]
    fn each_greedy_user_leaves_memory_for_the_next() {
        let budget = MemoryBudget::new("things", 9_600, 0);
        let held: Vec<_> = (0..4).map(|number| leak(&budget, &user(number))).collect();
        assert_eq!(held.iter().map(Vec::len).collect::<Vec<_>>(), [640, 160, 80, 40]);

        let refusal = budget.reserve_or_refuse(&user(0), 10).unwrap_err();
        assert!(refusal.message().contains("too many things: user 0"), "{refusal}");
        drop(held);
        assert_eq!(budget.free(), 9_600);
        assert!(lock(&budget.0.accounts).is_empty());
    }

    #[test]
    fn limit_holds_for_any_number_of_users() {
        let mut random = fastrand::Rng::with_seed(7);
        let (budget, mut held) = (MemoryBudget::new("things", 100_000, 100), Vec::new());
        for _ in 0..20_000 {
            if !held.is_empty() && random.u8(..3) == 0 {
                held.swap_remove(random.usize(..held.len()));
            }
            let bytes = 1 << random.u32(..16);
            held.extend(budget.try_reserve(&user(random.usize(..500)), bytes));
            let total: usize = held.iter().map(Reservation::bytes).sum();
            assert_eq!(total + budget.free(), 100_000);
        }
    }

    #[test]
    fn large_reservations_do_not_block_the_small_ones_of_their_user() {
        let budget = MemoryBudget::new("things", 900, 5);
        let (owner, _held) = (user(0), leak(&budget, &user(0)));
        let mut large = pin!(budget.reserve(&owner, 10));
        assert!(large.as_mut().now_or_never().is_none());
        assert!(budget.try_reserve(&owner, 5).is_some());
    }

    #[test]
    fn waiting_user_is_served_before_one_that_holds_more() {
        let budget = MemoryBudget::new("things", 900, 0);
        let (greedy, modest) = (user(0), user(1));
        let mut held = leak(&budget, &greedy);
        let mut refill = pin!(budget.reserve(&greedy, 10));
        let mut list = pin!(budget.reserve(&modest, 200));
        for _ in 0..10 {
            assert!(list.as_mut().now_or_never().is_none());
            assert!(refill.as_mut().now_or_never().is_none());
            held.pop();
            assert!(budget.try_reserve(&greedy, 10).is_none());
        }
        assert!(list.now_or_never().is_some());
        assert!(refill.now_or_never().is_some());
    }
}
