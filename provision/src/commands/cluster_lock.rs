//! The cluster's lock, for work that must also be possible in a cluster that is out of space.

use super::CommandError;
use crate::member::Address;
use crate::rolling::{self, Lock, RollingError, Taken};
use crate::spec::Spec;

/// Checks that the lock is still held.
///
/// # Errors
/// When it was lost.
pub(super) fn require(lock: Option<&Lock>) -> Result<(), RollingError> {
    lock.map_or(Ok(()), Lock::still_held)
        .map_err(RollingError::LockLost)
}

/// Takes the lock through the member at `endpoint`. Returns `None` if the cluster is out of space and cannot grant a
/// lock, because this work may be part of the recovery.
///
/// # Errors
/// When another host holds it, or the cluster does not respond.
pub(super) fn hold(
    spec: &Spec,
    door: &Address,
    operation: &str,
) -> Result<Option<Lock>, CommandError> {
    let view = rolling::look(spec, door)?;
    match rolling::take(&view, door, operation)? {
        Taken::Acquired(lock) => Ok(Some(lock)),
        Taken::NotLeading => Ok(None),
        Taken::HeldBy(holder) => Err(RollingError::NotNow(vec![holder.to_string()]).into()),
    }
}
