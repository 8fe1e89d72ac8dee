//! Forwards lease renewals from a follower to the leader in batches, so that the renewal rate does not depend on the
//! round-trip time.
//!
//! This extends etcd's peer protocol. The request is a list of lease ids and the response a list of TTLs, each in eight
//! bytes, big endian. The leader renews only the leases that it can renew without waiting, and returns 0 for the
//! others. The follower then sends those renewals one by one, in etcd's format. It sends all renewals that way if the
//! leader does not support batches.
//!
//! The query `?follower=ID&term=TERM` is optional. With it, a leader that forms a quorum with this follower needs no
//! round of heartbeats.

use std::sync::Arc;

use bytes::Bytes;
use consensus::{Index, NodeId, Term};
use mvcc::LeaseId;
use state_machine::LeaseRenewal;
use tokio::sync::oneshot;
use tonic::Status;

use super::forward::LeaderReply;
use crate::handle::local_member::LocalMember;
use crate::peer::PeerRequest;
use crate::threads::inputs::RaftInput;
use crate::threads::requests::SubmitError;

/// Maximum leases per batch; their ids fill half of the peer listener's request size limit.
const BATCH_LEASES_MAX: usize = 4096;

impl LocalMember {
    /// Renews a lease as part of the next batch, and returns its TTL. `None` if the renewal must be sent individually.
    pub(super) async fn renew_in_batch(self: &Arc<Self>, id: LeaseId) -> Option<i64> {
        let (ttl, is_first) = self.lessor.forwarded.add(id);
        if is_first {
            tokio::spawn(self.clone().send_renewals());
        }
        ttl.await.ok().filter(|ttl| *ttl > 0)
    }

    async fn send_renewals(self: Arc<Self>) {
        let (_in_flight, mut waiting) = self.lessor.forwarded.take().await;
        while !waiting.is_empty() {
            let length = waiting.len().min(BATCH_LEASES_MAX);
            let (ids, callers): (Vec<_>, Vec<_>) = waiting.drain(..length).unzip();
            // The term is read after these renewals have arrived, which makes it a confirmation for them.
            let (own, term) = (self.identity.member.0, self.consensus.term());
            let peer_request = PeerRequest {
                path: format!("{}?follower={own}&term={term}", PeerRequest::RENEWAL_BATCH),
                content_type: "application/octet-stream",
                authorization: None,
                body: encode(ids.iter().map(|id| id.0)),
            };
            // All later renewals wait for this batch, so use a short timeout in case the connection hangs.
            let timeout = self.limits.election_timeout;
            let reply = tokio::time::timeout(timeout, self.send_to_leader(&peer_request)).await;
            let Ok(Ok(LeaderReply::Ok(ttls))) = reply else {
                return;
            };
            for (caller, ttl) in callers.into_iter().zip(decode(&ttls)) {
                // Sending fails if the caller has stopped waiting, which is harmless.
                let _ = caller.send(ttl);
            }
        }
    }

    /// Handles a batch of renewals on the leader. Leadership is confirmed once for the whole batch.
    pub(crate) async fn renew_batch(&self, query: Option<&str>, ids: &[u8]) -> Result<Bytes, Status> {
        self.require_primary()?;
        let index = tokio::time::timeout(self.requests.timeout(), self.batch_read_index(query))
            .await
            .map_err(|_| SubmitError::TimedOut)??;
        let applied = self.views.load().applied;
        self.require_primary()?;
        let revocations = &self.consensus.revocations;
        Ok(encode(decode(ids).map(LeaseId).map(|id| {
            if revocations.required_index(id, Term(applied.term), index).0 <= applied.index
                && let LeaseRenewal::Renewed(ttl) = self.lessor.renew(id)
            {
                ttl
            } else {
                0
            }
        })))
    }

    async fn batch_read_index(&self, query: Option<&str>) -> Result<Index, SubmitError> {
        if let Some((follower, term)) = query.and_then(parse_query) {
            let (reply, index) = oneshot::channel();
            self.requests
                .send_input(RaftInput::CommitConfirmedBy(follower, term, reply))?;
            if let Ok(Some(index)) = index.await {
                return Ok(index);
            }
        }
        self.requests.read_index().await
    }
}

fn parse_query(query: &str) -> Option<(NodeId, Term)> {
    let (follower, term) = query.strip_prefix("follower=")?.split_once("&term=")?;
    Some((NodeId(follower.parse().ok()?), Term(term.parse().ok()?)))
}

fn encode(numbers: impl Iterator<Item = i64>) -> Bytes {
    numbers.flat_map(i64::to_be_bytes).collect()
}

fn decode(bytes: &[u8]) -> impl Iterator<Item = i64> {
    let (numbers, _) = bytes.as_chunks();
    numbers.iter().copied().map(i64::from_be_bytes)
}
