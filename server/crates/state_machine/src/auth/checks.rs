//! Checks whether a user may make a request.

use mvcc::KeyRange;

use super::key_set::KeySet;
use super::{Access, Auth};
use crate::command::{Identity, Operation, Put, PutLease, Txn};
use crate::error::RequestError;
use crate::lease::Leases;

impl Auth {
    /// Succeeds for an authenticated user, or if authorization is off.
    pub fn check_user(&self, identity: Option<&Identity>) -> Result<(), RequestError> {
        match identity {
            None if self.enabled => Err(RequestError::UserEmpty),
            _ => Ok(()),
        }
    }

    /// Succeeds if the user has the root role.
    pub fn check_root(&self, identity: Option<&Identity>) -> Result<(), RequestError> {
        if !self.enabled {
            return Ok(());
        }
        let identity = identity
            .filter(|identity| !identity.user.is_empty())
            .ok_or(RequestError::UserEmpty)?;
        let user = self.users.get(&identity.user);
        if user.ok_or(RequestError::UserNotFound)?.is_root {
            Ok(())
        } else {
            Err(RequestError::PermissionDenied)
        }
    }

    /// Succeeds if the user may read all keys of a range.
    pub fn check_read(&self, identity: Option<&Identity>, keys: &KeyRange) -> Result<(), RequestError> {
        self.check_keys(identity, |access| access.reads.covers(keys))
    }

    /// Succeeds if the user may write all keys of a range.
    pub fn check_write(&self, identity: Option<&Identity>, keys: &KeyRange) -> Result<(), RequestError> {
        self.check_keys(identity, |access| access.writes.covers(keys))
    }

    fn check_keys(
        &self,
        identity: Option<&Identity>,
        is_permitted: impl Fn(&Access) -> bool,
    ) -> Result<(), RequestError> {
        if !self.enabled {
            return Ok(());
        }
        let identity = identity
            .filter(|identity| identity.auth_revision > 0)
            .ok_or(RequestError::UserEmpty)?;
        if identity.auth_revision < self.revision {
            return Err(RequestError::AuthOldRevision);
        }
        match self.users.get(&identity.user) {
            Some(user) if user.is_root || is_permitted(self.access(user)) => Ok(()),
            _ => Err(RequestError::PermissionDenied),
        }
    }

    /// Succeeds if the user may write all keys attached to a lease.
    pub fn check_lease(
        &self,
        identity: Option<&Identity>,
        leases: &Leases,
        id: mvcc::LeaseId,
    ) -> Result<(), RequestError> {
        self.check_attached(leases, id, identity, |access| &access.writes)
    }

    /// Succeeds if the user may read all keys attached to a lease.
    pub fn check_lease_read(
        &self,
        identity: Option<&Identity>,
        leases: &Leases,
        id: mvcc::LeaseId,
    ) -> Result<(), RequestError> {
        self.check_attached(leases, id, identity, |access| &access.reads)
    }

    /// Checks the user's access to the keys attached to a lease. Root passes without a check of the keys, even with an
    /// old auth revision.
    fn check_attached(
        &self,
        leases: &Leases,
        id: mvcc::LeaseId,
        identity: Option<&Identity>,
        permitted: impl Fn(&Access) -> &KeySet,
    ) -> Result<(), RequestError> {
        if self.check_root(identity).is_ok() {
            return Ok(());
        }
        // As in etcd, the check succeeds for a lease without keys, and not even the identity is checked.
        let Some(lease) = leases.get(id).filter(|lease| lease.key_count() > 0) else {
            return Ok(());
        };
        self.check_keys(identity, |access| {
            permitted(access).covers_all(|from| lease.first_key_from(from))
        })
    }

    /// Succeeds if the user may execute a put.
    pub(crate) fn check_put(
        &self,
        identity: Option<&Identity>,
        leases: &Leases,
        put: &Put,
    ) -> Result<(), RequestError> {
        let key = KeyRange::Single(put.key.clone());
        self.check_write(identity, &key)?;
        if let PutLease::Lease(id) = put.lease {
            self.check_lease(identity, leases, id)?;
        }
        if put.prev_kv {
            self.check_read(identity, &key)
        } else {
            Ok(())
        }
    }

    /// Succeeds if the user may execute both branches of a transaction.
    pub fn check_txn(&self, identity: Option<&Identity>, leases: &Leases, txn: &Txn) -> Result<(), RequestError> {
        if !self.enabled {
            return Ok(());
        }
        for compare in &txn.compares {
            self.check_read(identity, &compare.keys)?;
        }
        for operation in txn.success.iter().chain(&txn.failure) {
            match operation {
                Operation::Range(range) => self.check_read(identity, &range.query.keys)?,
                Operation::Put(put) => self.check_put(identity, leases, put)?,
                Operation::DeleteRange(delete) => {
                    self.check_delete(identity, &delete.keys, delete.prev_kv)?;
                }
                Operation::Txn(txn) => self.check_txn(identity, leases, txn)?,
            }
        }
        Ok(())
    }

    /// Succeeds if the user may delete the keys of a range, and read them if the previous pairs are requested.
    pub(crate) fn check_delete(
        &self,
        identity: Option<&Identity>,
        keys: &KeyRange,
        previous: bool,
    ) -> Result<(), RequestError> {
        self.check_write(identity, keys)?;
        if previous {
            self.check_read(identity, keys)
        } else {
            Ok(())
        }
    }
}
