//! The caller of a request, and its permissions.

use bytes::Bytes;
use mvcc::{KeyRange, LeaseId};
use state_machine::{ANY_AUTH_REVISION, Identity, RequestError, Txn, key_range};
use tonic::Status;

use crate::handle::status::from_request_error;
use crate::sys::memory_budget::Owner;
use crate::telemetry::refused_clients::Denial;
use crate::telemetry::trace;
use crate::threads::views::AppliedState;

/// The caller of a request. A handler first derives the caller from the request's metadata, and checks the caller's
/// permissions before acting on the request.
#[derive(Debug, Clone, Default)]
pub(crate) struct Caller {
    identity: Option<Identity>,
}

impl Caller {
    /// This member itself, for internal requests that need no permission.
    pub(crate) fn member() -> Caller {
        Caller::default()
    }

    /// A client with this identity; `None` is anonymous.
    pub(crate) fn identified(identity: Option<Identity>) -> Caller {
        Caller { identity }
    }

    /// The identity that is recorded in the log entry, so that every member checks the permissions of the same
    /// identity.
    pub(crate) fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    pub(crate) fn user(&self) -> Option<&str> {
        self.identity().map(|identity| identity.user.as_str())
    }

    /// The holder of the memory for the response to the current call.
    pub(crate) fn memory_owner(&self) -> Owner {
        Owner::new(self.user(), trace::current().and_then(|trace| trace.client))
    }

    /// Whether a change of users that is applied first makes an entry of this caller fail. It must, because the change may
    /// be a new password that this member does not know yet.
    pub(crate) fn can_be_outdated(&self) -> bool {
        self.identity()
            .is_some_and(|identity| identity.auth_revision < ANY_AUTH_REVISION)
    }

    /// The caller for the second attempt of an outdated entry, unless its own password has changed. `state` has applied that
    /// entry, and so every change that was acknowledged before the request began. Later ones need not outdate it.
    pub(crate) fn confirmed_by(&self, state: &AppliedState) -> Result<Caller, Status> {
        match self.identity() {
            Some(identity) if !state.auth.predates_password(identity) => Ok(Caller::identified(Some(Identity {
                user: identity.user.clone(),
                auth_revision: ANY_AUTH_REVISION,
            }))),
            _ => Err(from_request_error(RequestError::AuthOldRevision)),
        }
    }

    /// Accepts any existing user, and any caller while auth is off. A signed token or a certificate may name a user
    /// that no longer exists. etcd accepts such a caller, but Holdfast does not.
    pub(crate) fn require_user(&self, state: &AppliedState) -> Result<(), Status> {
        let checked = state.auth.check_user(self.identity());
        checked.map_err(from_request_error)?;
        match self.identity() {
            Some(identity) if state.auth.get_user(&identity.user).is_none() => {
                Err(self.refusal(RequestError::PermissionDenied))
            }
            _ => Ok(()),
        }
    }

    /// Accepts users with the role `root`, and any caller while auth is off.
    pub(crate) fn require_root(&self, state: &AppliedState) -> Result<(), Status> {
        let checked = state.auth.check_root(self.identity());
        checked.map_err(|error| self.refusal(error))
    }

    /// Accepts callers that may read `key`, or the whole range given by a request's `key` and `range_end`.
    pub(crate) fn require_read(&self, state: &AppliedState, key: &Bytes, end: &Bytes) -> Result<(), Status> {
        let checked = state
            .auth
            .check_read(self.identity(), &key_range(key.clone(), end.clone()));
        checked.map_err(|error| {
            self.note_denied_keys(key, end);
            from_request_error(error)
        })
    }

    /// Accepts callers that may read all of `keys`.
    pub(crate) fn require_read_range(&self, state: &AppliedState, keys: &KeyRange) -> Result<(), Status> {
        let checked = state.auth.check_read(self.identity(), keys);
        checked.map_err(|error| self.refusal(error))
    }

    /// Accepts callers that may write all keys of a lease, if the lease exists.
    pub(crate) fn require_lease_write(&self, state: &AppliedState, id: LeaseId) -> Result<(), Status> {
        let (identity, leases) = (self.identity(), &state.leases);
        let checked = state.auth.check_lease(identity, leases, id);
        checked.map_err(|error| self.refusal(error))
    }

    /// Accepts callers that may read all keys of a lease, if the lease exists.
    pub(crate) fn require_lease_read(&self, state: &AppliedState, id: LeaseId) -> Result<(), Status> {
        let (identity, leases) = (self.identity(), &state.leases);
        let checked = state.auth.check_lease_read(identity, leases, id);
        checked.map_err(|error| self.refusal(error))
    }

    /// Accepts callers that may perform every operation of a transaction.
    pub(crate) fn require_txn(&self, state: &AppliedState, txn: &Txn) -> Result<(), Status> {
        let checked = state.auth.check_txn(self.identity(), &state.leases, txn);
        checked.map_err(|error| self.refusal(error))
    }

    /// The status for `error`. If it is a denial, the trace of the call gets the user.
    pub(crate) fn refusal(&self, error: RequestError) -> Status {
        if let (RequestError::PermissionDenied, Some(identity)) = (&error, self.identity()) {
            trace::with_current(|trace| trace.record_denial(Denial::of_call(&identity.user)));
        }
        from_request_error(error)
    }

    /// Tells the trace of the call for which keys of its request the user lacks the permission.
    pub(crate) fn note_denied_keys(&self, key: &[u8], end: &[u8]) {
        if let Some(identity) = self.identity() {
            trace::with_current(|trace| trace.record_denial(Denial::of_keys(&identity.user, key, end)));
        }
    }
}
