//! The cluster's lock, for work that must also be possible in a cluster that is out of space.

use crate::client::MemberAddress;
use crate::client::lock::{AcquireResult, ClusterLock, acquire_lock};
use crate::client::view::inspect_cluster;
use crate::cluster::rolling::RollingError;
use crate::command::CommandError;
use crate::config::Spec;

/// Checks that the lock is still held.
///
/// # Errors
/// When the lock was lost.
pub(crate) fn ensure_held(lock: Option<&ClusterLock>) -> Result<(), RollingError> {
    lock.map_or(Ok(()), ClusterLock::still_held)
        .map_err(RollingError::LockLost)
}

/// Takes the lock through the member at `endpoint`. If the cluster is out of space and cannot grant a lock, returns
/// `None` instead of an error, because the caller's work may be part of the recovery.
///
/// # Errors
/// When another host holds the lock, or the cluster does not respond.
pub(crate) fn acquire(
    spec: &Spec,
    endpoint: &MemberAddress,
    operation: &str,
) -> Result<Option<ClusterLock>, CommandError> {
    let view = inspect_cluster(spec, endpoint)?;
    match acquire_lock(&view, endpoint, operation)? {
        AcquireResult::Acquired(lock) => Ok(Some(lock)),
        AcquireResult::NotLeader => Ok(None),
        AcquireResult::HeldBy(holder) => Err(RollingError::Deferred(vec![holder.to_string()]).into()),
    }
}
