//! Revokes expired leases: checks the clocks of [`crate::threads::lessor`] every 500 ms.
//!
//! An expired lease exists until its revocation has gone through the log like any other request. Revocations are
//! submitted in batches, one at a time: they run as fast as the log allows, and a client's write waits for one batch
//! at most.

use std::sync::Arc;
use std::time::Duration;

use consensus::Term;
use futures_util::future::join_all;
use mvcc::LeaseId;
use proto::etcdserverpb::{InternalRaftRequest, LeaseCheckpoint, LeaseCheckpointRequest, LeaseRevokeRequest};
use state_machine::{Lease, RequestError};

use crate::handle::local_member::LocalMember;
use crate::threads::requests::SubmitError;

/// How often the leader checks for expired leases; etcd's value.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A batch of revocations is closed once its leases have this many keys in total. Such a batch takes a few milliseconds
/// to apply.
const BATCH_KEYS: usize = 2048;

/// `provision teardown` sets this for a member that it hides from the clients, which therefore cannot renew their leases.
const KEEP_LEASES_VARIABLE: &str = "HOLDFAST_KEEP_LEASES";

/// Revokes expired leases and writes checkpoints while this member is the leader. Runs until the future is dropped.
pub(crate) async fn run(member: Arc<LocalMember>) {
    if std::env::var_os(KEEP_LEASES_VARIABLE).is_some() {
        tracing::warn!("{KEEP_LEASES_VARIABLE} is set, so no lease expires while this member leads");
        return std::future::pending().await;
    }
    tokio::join!(revoke_expired(&member), write_checkpoints(&member));
}

async fn revoke_expired(member: &LocalMember) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        while member.refresh_lessor_role()
            && let Some((term, expired)) = member.lessor.expired()
        {
            if !revoke(member, term, &expired).await {
                break;
            }
            // If all due leases had been renewed, this iteration awaited nothing, so yield to let other tasks run.
            tokio::task::yield_now().await;
        }
    }
}

async fn write_checkpoints(member: &LocalMember) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        while let Some((term, checkpoints)) = member.lessor.checkpoints() {
            if checkpoints.is_empty() {
                tokio::task::yield_now().await;
            } else if let Err(reason) = checkpoint(member, term, &checkpoints).await {
                tracing::warn!(?reason, "cannot checkpoint leases");
            }
        }
    }
}

/// Revokes leases that have expired by the clocks of the leader of `term`. Stops as soon as there is a new leader,
/// whose lease clocks may differ. Returns whether all leases are gone.
async fn revoke(member: &LocalMember, term: Term, mut leases: &[LeaseId]) -> bool {
    let mut all_revoked = true;
    while !leases.is_empty() && member.lessor.is_primary_in(term) {
        let batch;
        (batch, leases) = leases.split_at(batch_length(member, leases));
        // Revoke as root, so that the member may delete all keys attached to a lease.
        let root = member.state().auth.root_identity();
        let requests = &member.requests;
        let mut pending = Vec::new();
        requests.batch(&mut || {
            let submit = |id| requests.enqueue_as_leader(term, root.as_ref(), revocation(id).into());
            pending.extend(batch.iter().copied().map(submit));
        });
        let results = join_all(pending.into_iter().map(|it| async { it?.wait().await })).await;
        for (id, result) in batch.iter().zip(results) {
            all_revoked &= report(member, *id, result.map(|applied| applied.result.map(drop)));
        }
    }
    all_revoked && leases.is_empty()
}

/// How many of the leases form the next batch.
fn batch_length(member: &LocalMember, leases: &[LeaseId]) -> usize {
    let state = member.state();
    let mut keys = 0;
    let last = leases.iter().position(|id| {
        keys += state.leases.get(*id).map_or(0, Lease::key_count);
        keys >= BATCH_KEYS
    });
    last.map_or(leases.len(), |last| last + 1)
}

/// Logs and counts the result of a revocation; returns whether the lease is gone.
fn report(member: &LocalMember, id: LeaseId, result: Result<Result<(), RequestError>, SubmitError>) -> bool {
    match result {
        // Another caller may have revoked the lease first, so a missing lease counts as success.
        Ok(Ok(()) | Err(RequestError::LeaseNotFound)) => {
            member.metrics.lease.expired.inc();
            tracing::debug!(lease = format!("{:016x}", id.0), "lease expired");
            return true;
        }
        Ok(Err(refusal)) => tracing::warn!(
            lease = format!("{:016x}", id.0),
            %refusal,
            "an expired lease and its keys remain; the leader will retry"
        ),
        Err(reason) => tracing::warn!(
            lease = format!("{:016x}", id.0),
            ?reason,
            "cannot revoke an expired lease; the leader will retry"
        ),
    }
    false
}

fn revocation(id: LeaseId) -> InternalRaftRequest {
    InternalRaftRequest {
        lease_revoke: Some(LeaseRevokeRequest { id: id.0 }),
        ..Default::default()
    }
}

/// Stores the remaining time of leases, as measured by the leader of `term`. A remaining time of 0 removes the lease's
/// checkpoint.
pub(crate) async fn checkpoint(member: &LocalMember, term: Term, leases: &[(LeaseId, i64)]) -> Result<(), SubmitError> {
    let checkpoints = leases.iter().map(|&(id, remaining)| LeaseCheckpoint {
        id: id.0,
        remaining_ttl: remaining,
    });
    let request = InternalRaftRequest {
        lease_checkpoint: Some(LeaseCheckpointRequest {
            checkpoints: checkpoints.collect(),
        }),
        ..Default::default()
    };
    let pending = member.requests.enqueue_as_leader(term, None, request.into())?;
    pending.wait().await.map(drop)
}
