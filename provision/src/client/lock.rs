//! The cluster's lock: one key with a lease, held during all work that stops, changes or removes members.
//!
//! The lock of a dead holder expires after a minute, but a command on the dead holder's host can take the lock at once.
//! A holder that loses the lock stops before it works on the next member.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::unistd::Pid;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::view::ClusterView;
use crate::client::{MemberAddress, MemberClient, MemberError, inspect_cluster};
use crate::clock;
use crate::command::locks::Lock;
use crate::command::{ErrorKind, Failure, Hint, shell_command};
use crate::config::Spec;

/// The lock's key, with a prefix that clients are unlikely to use.
pub(crate) const LOCK_KEY: &str = "/provision/lock/maintenance";
/// How long the lock outlives a dead holder.
const TTL: Duration = Duration::from_secs(60);
/// How long the lock waits for a rebooting host. The firmware of a large server needs up to ten minutes.
pub(crate) const REBOOT_TTL: Duration = Duration::from_secs(900);
/// The interval between lease renewals. Three renewals in a row may fail before the lease expires.
const RENEW_INTERVAL: Duration = Duration::from_secs(15);
/// How long to retry requests that were dropped during an election. The members do not retry such requests themselves.
const ELECTION_RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const ELECTION_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The timeout for a renewal through one member. A member under maintenance may not respond, in which case the next
/// member is tried.
const RENEW_TIMEOUT: Duration = Duration::from_secs(5);

/// Why this process can no longer rely on the cluster's lock.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LockLoss {
    #[error("it expired or was broken")]
    Gone,
    #[error("its lease has expired")]
    Expired,
    #[error("its lease could not be renewed for a minute")]
    NotRenewed,
    #[error("it was broken by an operator")]
    Broken,
    #[error("{holder}")]
    TakenOver { holder: String },
    #[error("another member has become the leader")]
    LeaderChanged,
    /// No member could say who holds the lock.
    #[error("{why}")]
    Unconfirmed { why: String },
}

/// The holder of the lock, to show to operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct LockHolder {
    /// The host and process id.
    pub(crate) holder: String,
    /// The operation.
    pub(crate) op: String,
    pub(crate) since: String,
    pub(crate) host: String,
    /// The holder's boot ID, which distinguishes hosts of the same name.
    #[serde(default)]
    boot: String,
    #[serde(default)]
    process: u32,
}

/// The lock; released when dropped.
#[derive(Debug)]
pub(crate) enum ClusterLock {
    /// The cluster has only this member, so the host's local lock is enough.
    SingleMember,
    /// The cluster rejects writes, so the lock's key cannot be created. In that state only the leader's host may do
    /// maintenance, and this host's member is the leader.
    Leader,
    /// The cluster rejects writes, and the work pauses no member, so several hosts may do it at once.
    NotNeeded,
    Cluster(LeaseKeeper),
}

/// Why work under the lock did not start or cannot continue.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LockError {
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error("not now: {0}")]
    HeldBy(Box<LockHolder>),
    #[error("the cluster's lock was lost ({0}); stopped before the next member")]
    Lost(LockLoss),
}

impl Failure for LockError {
    fn kind(&self) -> ErrorKind {
        match self {
            LockError::Member(error) => error.kind(),
            LockError::HeldBy(_) => ErrorKind::Deferred,
            LockError::Lost(_) => ErrorKind::PartlyDone,
        }
    }

    fn hints(&self) -> Vec<Hint> {
        match self {
            LockError::Member(error) => error.hints(),
            LockError::HeldBy(_) => vec![Hint::run("see", shell_command!["provision", "status"])],
            LockError::Lost(_) => vec![Hint::text("run the command again when the cluster is healthy")],
        }
    }
}

/// The result of an attempt to take the lock.
#[derive(Debug)]
pub(crate) enum AcquireResult {
    Acquired(ClusterLock),
    HeldBy(LockHolder),
    /// The cluster is out of space and cannot grant the lock, and this host's member is not the leader.
    NotLeader,
}

/// The key's lease and the thread that renews it.
#[derive(Debug)]
pub(crate) struct LeaseKeeper {
    lease: i64,
    endpoints: Vec<MemberAddress>,
    shared: Arc<KeeperShared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct KeeperShared {
    state: Mutex<RenewalState>,
    wake: Condvar,
}

#[derive(Debug)]
struct RenewalState {
    renewed: Instant,
    lost: Option<LockLoss>,
    stopped: bool,
}

impl LockHolder {
    pub(crate) fn this_process(op: &str) -> LockHolder {
        let host = nix::unistd::gethostname()
            .map(|name| name.to_string_lossy().into_owned())
            .unwrap_or_default();
        LockHolder {
            holder: format!("{host}, process {}", std::process::id()),
            op: op.to_owned(),
            since: timespec::format_utc(clock::unix_seconds()),
            host,
            boot: std::fs::read_to_string(crate::paths::BOOT_ID).unwrap_or_default(),
            process: std::process::id(),
        }
    }

    fn is_this_process(&self) -> bool {
        self.holder == LockHolder::this_process("").holder
    }

    /// Whether the holder was a process on this host that no longer exists. Without this check, the dead holder's lock
    /// would last another minute.
    fn is_dead_local_process(&self) -> bool {
        let here = LockHolder::this_process("");
        let is_here = !self.boot.is_empty() && (&self.boot, &self.host) == (&here.boot, &here.host);
        let process = i32::try_from(self.process).ok().filter(|process| *process > 0);
        // Check for the process with signal 0, because a sandbox may hide other processes in /proc.
        is_here && process.is_some_and(|process| kill(Pid::from_raw(process), None) == Err(Errno::ESRCH))
    }

    /// Parses the value of the lock's key. A value in an unknown format is shown verbatim.
    pub(crate) fn parse(value: &[u8]) -> LockHolder {
        serde_json::from_slice(value).unwrap_or_else(|_| LockHolder {
            holder: String::from_utf8_lossy(value).into_owned(),
            op: "unknown work".to_owned(),
            since: "an unknown time".to_owned(),
            host: String::new(),
            boot: String::new(),
            process: 0,
        })
    }
}

impl std::fmt::Display for LockHolder {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            formatter,
            "{} holds the cluster's lock for {} since {}",
            self.holder, self.op, self.since
        )
    }
}

/// Takes the lock, or returns its holder.
///
/// The current holder may be transferring leadership, during which the cluster drops requests, so dropped requests are
/// retried.
///
/// # Errors
/// When the cluster does not respond.
pub(crate) fn acquire_lock(
    view: &ClusterView,
    endpoint: &MemberAddress,
    op: &str,
) -> Result<AcquireResult, MemberError> {
    Lock::Cluster.assert_declared();
    if view.members.len() == 1 {
        return Ok(AcquireResult::Acquired(ClusterLock::SingleMember));
    }
    let deadline = clock::now() + ELECTION_RETRY_TIMEOUT;
    let mut lease = None;
    loop {
        let result = match attempt(view, endpoint, op, &mut lease) {
            Err(error) if is_election_error(&error) && clock::now() < deadline => {
                std::thread::sleep(ELECTION_RETRY_DELAY);
                continue;
            }
            Ok(outcome @ AcquireResult::Acquired(ClusterLock::Cluster(_))) => return Ok(outcome),
            Ok(outcome) => Ok(outcome),
            Err(error) if is_no_space_error(&error) => Ok(acquire_without_space(view)),
            Err(error) => Err(error),
        };
        if let Some(lease) = lease {
            // If the revocation fails, the lease expires by itself.
            let _ = MemberClient::connect(endpoint).and_then(|mut client| client.revoke_lease(lease));
        }
        return result;
    }
}

/// Takes the lock with `lease`, or with a new lease. An earlier attempt with the same lease may have succeeded although
/// its response was lost.
fn attempt(
    view: &ClusterView,
    endpoint: &MemberAddress,
    op: &str,
    lease: &mut Option<i64>,
) -> Result<AcquireResult, MemberError> {
    let mut client = MemberClient::connect(endpoint)?;
    let lease = match *lease {
        // Earlier attempts may have used up most of the lease's TTL, so renew the lease before reusing it.
        Some(lease) if client.renew_lease(lease, ELECTION_RETRY_TIMEOUT)? => lease,
        _ => *lease.insert(client.grant_lease(TTL)?),
    };
    let value = serde_json::to_vec(&LockHolder::this_process(op)).expect("strings serialize");
    loop {
        let found = match client.create(LOCK_KEY, value.clone(), lease)? {
            Ok(()) => None,
            Err(found) => Some(found.unwrap_or_default()).filter(|found| found.lease != lease),
        };
        let Some(found) = found else {
            let keeper = LeaseKeeper::start(lease, endpoints(view, endpoint));
            return Ok(AcquireResult::Acquired(ClusterLock::Cluster(keeper)));
        };
        let holder = LockHolder::parse(&found.value);
        if !holder.is_dead_local_process() || client.revoke_lease(found.lease).is_err() {
            return Ok(AcquireResult::HeldBy(holder));
        }
    }
}

/// The holder of the lock, if there is one.
pub(crate) fn holder(client: &mut MemberClient) -> Result<Option<LockHolder>, MemberError> {
    Ok(client.get(LOCK_KEY)?.map(|value| LockHolder::parse(&value)))
}

/// Takes the lock away from its holder. Returns whether the lock was held.
pub(crate) fn break_lock(client: &mut MemberClient) -> Result<bool, MemberError> {
    client.delete(LOCK_KEY)
}

/// Whether `error` is one that both etcd and Holdfast return during a leader change.
fn is_election_error(error: &MemberError) -> bool {
    use tonic::Code::{DeadlineExceeded, Unavailable};

    matches!(
        error,
        MemberError::Refused {
            code: Unavailable | DeadlineExceeded,
            ..
        }
    )
}

fn is_no_space_error(error: &MemberError) -> bool {
    matches!(error, MemberError::Refused { code: tonic::Code::ResourceExhausted, message, .. }
        if message.contains("space exceeded"))
}

fn acquire_without_space(view: &ClusterView) -> AcquireResult {
    if view.is_local_leader() {
        AcquireResult::Acquired(ClusterLock::Leader)
    } else {
        AcquireResult::NotLeader
    }
}

/// The addresses of all members, starting with this host's member.
fn endpoints(view: &ClusterView, endpoint: &MemberAddress) -> Vec<MemberAddress> {
    let others = view.members.iter().filter_map(|it| it.address.clone());
    std::iter::once(endpoint.clone())
        .chain(others.filter(|address| address != endpoint))
        .collect()
}

impl ClusterLock {
    /// Checks that the lock is still held. The error says why the lock was lost.
    pub(crate) fn still_held(&self) -> Result<(), LockLoss> {
        match self {
            ClusterLock::SingleMember | ClusterLock::Leader | ClusterLock::NotNeeded => Ok(()),
            ClusterLock::Cluster(keeper) => keeper.still_held(),
        }
    }

    /// Moves the lock to a lease that lasts [`REBOOT_TTL`] and is not revoked when this process ends. Returns that
    /// lease, or `None` if the lock has no key.
    pub(crate) fn keep_for_reboot(&self) -> Result<Option<i64>, LockError> {
        let ClusterLock::Cluster(keeper) = self else {
            return Ok(None);
        };
        // The holder has no process, so that other commands on this host do not take it for dead.
        let here = LockHolder::this_process("a reboot");
        let holder = LockHolder {
            holder: here.host.clone(),
            process: 0,
            ..here
        };
        let value = serde_json::to_vec(&holder).expect("strings serialize");
        let mut client = MemberClient::connect(&keeper.endpoints[0])?;
        let lease = client.grant_lease(REBOOT_TTL)?;
        let error = match client.move_to_lease(LOCK_KEY, value, keeper.lease, lease) {
            Ok(true) => return Ok(Some(lease)),
            Ok(false) => LockError::Lost(LockLoss::Gone),
            Err(error) => error.into(),
        };
        // If the revocation fails, the lease expires by itself.
        let _ = client.revoke_lease(lease);
        Err(error)
    }
}

impl LeaseKeeper {
    fn start(lease: i64, endpoints: Vec<MemberAddress>) -> LeaseKeeper {
        let shared = Arc::new(KeeperShared {
            state: Mutex::new(RenewalState {
                renewed: clock::now(),
                lost: None,
                stopped: false,
            }),
            wake: Condvar::new(),
        });
        let thread = {
            let (shared, endpoints) = (Arc::clone(&shared), endpoints.clone());
            std::thread::spawn(move || shared.renew(lease, &endpoints))
        };
        LeaseKeeper {
            lease,
            endpoints,
            shared,
            thread: Some(thread),
        }
    }

    /// Checks that the lease is valid and the key is still ours.
    fn still_held(&self) -> Result<(), LockLoss> {
        let state = self.shared.lock();
        if let Some(why) = &state.lost {
            return Err(why.clone());
        }
        if state.renewed.elapsed() >= TTL {
            return Err(LockLoss::NotRenewed);
        }
        drop(state);
        let mut why = String::new();
        for endpoint in &self.endpoints {
            match MemberClient::connect(endpoint).and_then(|mut client| client.get(LOCK_KEY)) {
                Ok(Some(value)) if LockHolder::parse(&value).is_this_process() => return Ok(()),
                Ok(Some(value)) => {
                    return Err(LockLoss::TakenOver {
                        holder: LockHolder::parse(&value).to_string(),
                    });
                }
                Ok(None) => return Err(LockLoss::Broken),
                Err(error) => why = error.to_string(),
            }
        }
        Err(LockLoss::Unconfirmed { why })
    }
}

impl KeeperShared {
    fn lock(&self) -> MutexGuard<'_, RenewalState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn renew(&self, lease: i64, endpoints: &[MemberAddress]) {
        loop {
            let state = self.lock();
            let (state, _) = self
                .wake
                .wait_timeout_while(state, RENEW_INTERVAL, |state| !state.stopped)
                .unwrap_or_else(PoisonError::into_inner);
            if state.stopped || state.lost.is_some() {
                return;
            }
            drop(state);
            let sent_at = clock::now();
            let response = endpoints.iter().find_map(|endpoint| {
                let mut client = MemberClient::connect(endpoint).ok()?;
                client.renew_lease(lease, RENEW_TIMEOUT).ok()
            });
            let mut state = self.lock();
            match response {
                Some(true) => state.renewed = sent_at,
                Some(false) => state.lost = Some(LockLoss::Expired),
                // The renewal is retried in the next round. After a minute without a response, the lock counts as lost.
                None => {}
            }
        }
    }
}

impl Drop for LeaseKeeper {
    fn drop(&mut self) {
        self.shared.lock().stopped = true;
        self.shared.wake.notify_all();
        if let Some(thread) = self.thread.take() {
            // The result is ignored: a panic in the thread has already been noticed, because the lease was no longer
            // renewed.
            let _ = thread.join();
        }
        for endpoint in &self.endpoints {
            // Errors are ignored, because a lease that is not revoked expires by itself.
            let revoked = MemberClient::connect(endpoint).and_then(|mut client| client.revoke_lease(self.lease));
            if revoked.is_ok() {
                return;
            }
        }
    }
}

/// Takes the lock through the member at `endpoint`. If the cluster is out of space and cannot grant a lock, returns
/// `None` instead of an error, because the caller's work may be part of the recovery.
///
/// # Errors
/// When another host holds the lock, or the cluster does not respond.
pub(crate) fn acquire_lock_unless_full(
    spec: &Spec,
    endpoint: &MemberAddress,
    operation: &str,
) -> Result<Option<ClusterLock>, LockError> {
    let view = inspect_cluster(spec, endpoint)?;
    match acquire_lock(&view, endpoint, operation)? {
        AcquireResult::Acquired(lock) => Ok(Some(lock)),
        AcquireResult::NotLeader => Ok(None),
        AcquireResult::HeldBy(holder) => Err(LockError::HeldBy(Box::new(holder))),
    }
}

/// Checks that the lock is still held.
///
/// # Errors
/// When the lock was lost.
pub(crate) fn ensure_held(lock: Option<&ClusterLock>) -> Result<(), LockError> {
    lock.map_or(Ok(()), ClusterLock::still_held).map_err(LockError::Lost)
}
