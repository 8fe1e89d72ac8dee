//! The gRPC calls with which hosts coordinate their work: keys, leases, leadership, members, alarms.

use std::time::Duration;

use bytes::Bytes;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest,
    LeaseKeepAliveRequest, LeaseRevokeRequest, MemberListRequest, MoveLeaderRequest, PutRequest,
    RangeRequest, RequestOp, TxnRequest, alarm_request, compare, request_op, response_op,
};
use proto::mvccpb::KeyValue;
use tonic::codegen::tokio_stream;

use super::{Alarm, Client, MemberError, PeerMember};

/// Changes wait for a quorum, and possibly for an election.
const CHANGE_LIMIT: Duration = Duration::from_secs(20);
/// A compaction returns after the records are deleted.
const COMPACT_LIMIT: Duration = Duration::from_secs(600);

impl Client {
    /// The list of members, confirmed by a quorum at the time of the call.
    ///
    /// # Errors
    /// When the call fails, as it does without a quorum.
    pub(crate) fn agreed_members(&mut self) -> Result<Vec<PeerMember>, MemberError> {
        let mut cluster = ClusterClient::new(self.channel());
        let request = MemberListRequest { linearizable: true };
        let answer = self.call("Cluster.MemberList", CHANGE_LIMIT, async move {
            cluster.member_list(request).await
        })?;
        self.known(answer.members)
    }

    /// The alarms of the cluster, each with its member.
    pub(crate) fn raised_alarms(&mut self) -> Result<Vec<(u64, Alarm)>, MemberError> {
        let answer = self.alarm_call(alarm_request::AlarmAction::Get, 0, AlarmType::None)?;
        Ok(answer
            .alarms
            .iter()
            .map(|raised| (raised.member_id, Alarm::of(raised.alarm)))
            .collect())
    }

    /// Clears the NOSPACE alarm of a member.
    pub(crate) fn disarm_no_space(&mut self, member: u64) -> Result<(), MemberError> {
        let action = alarm_request::AlarmAction::Deactivate;
        self.alarm_call(action, member, AlarmType::Nospace)
            .map(drop)
    }

    /// The value of a key.
    pub(crate) fn get(&mut self, key: &str) -> Result<Option<Bytes>, MemberError> {
        let mut keys = KvClient::new(self.channel());
        let request = range(key);
        let answer = self.call("KV.Range", CHANGE_LIMIT, async move {
            keys.range(request).await
        })?;
        Ok(answer.kvs.into_iter().next().map(|found| found.value))
    }

    /// Sets a key.
    ///
    /// # Errors
    /// When the call fails, for example because the cluster is out of space.
    pub(crate) fn put(&mut self, key: &str, value: Vec<u8>) -> Result<(), MemberError> {
        let mut keys = KvClient::new(self.channel());
        let request = put(key, value, 0);
        self.call(
            "KV.Put",
            CHANGE_LIMIT,
            async move { keys.put(request).await },
        )?;
        Ok(())
    }

    /// Creates a key that is deleted with its lease. If the key exists, returns its present value.
    ///
    /// # Errors
    /// When the call fails, for example because the cluster is out of space.
    pub(crate) fn create(
        &mut self,
        key: &str,
        value: Vec<u8>,
        lease: i64,
    ) -> Result<Result<(), Option<KeyValue>>, MemberError> {
        let mut keys = KvClient::new(self.channel());
        let missing = Compare {
            result: compare::CompareResult::Equal.into(),
            target: compare::CompareTarget::Create.into(),
            key: Bytes::copy_from_slice(key.as_bytes()),
            target_union: Some(compare::TargetUnion::CreateRevision(0)),
            ..Default::default()
        };
        let request = TxnRequest {
            compare: vec![missing],
            success: vec![RequestOp {
                request: Some(request_op::Request::RequestPut(put(key, value, lease))),
            }],
            failure: vec![RequestOp {
                request: Some(request_op::Request::RequestRange(range(key))),
            }],
        };
        let answer = self.call(
            "KV.Txn",
            CHANGE_LIMIT,
            async move { keys.txn(request).await },
        )?;
        if answer.succeeded {
            return Ok(Ok(()));
        }
        let found = answer.responses.into_iter().next();
        Ok(Err(match found.and_then(|found| found.response) {
            Some(response_op::Response::ResponseRange(found)) => found.kvs.into_iter().next(),
            _ => None,
        }))
    }

    /// Deletes a key; returns whether it existed.
    pub(crate) fn delete(&mut self, key: &str) -> Result<bool, MemberError> {
        let mut keys = KvClient::new(self.channel());
        let request = DeleteRangeRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            ..Default::default()
        };
        let answer = self.call("KV.DeleteRange", CHANGE_LIMIT, async move {
            keys.delete_range(request).await
        })?;
        Ok(answer.deleted > 0)
    }

    /// Grants a lease with this time to live.
    ///
    /// # Errors
    /// When the call fails, for example because the cluster is out of space.
    pub(crate) fn grant_lease(&mut self, ttl: Duration) -> Result<i64, MemberError> {
        let mut leases = LeaseClient::new(self.channel());
        let request = LeaseGrantRequest {
            ttl: i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX),
            id: 0,
        };
        let answer = self.call("Lease.LeaseGrant", CHANGE_LIMIT, async move {
            leases.lease_grant(request).await
        })?;
        Ok(answer.id)
    }

    /// Renews a lease; returns false if it no longer exists.
    pub(crate) fn renew_lease(&mut self, id: i64, limit: Duration) -> Result<bool, MemberError> {
        let mut leases = LeaseClient::new(self.channel());
        let answer = self.call("Lease.LeaseKeepAlive", limit, async move {
            let asked = tokio_stream::once(LeaseKeepAliveRequest { id });
            let mut answers = leases.lease_keep_alive(asked).await?.into_inner();
            answers.message().await.map(tonic::Response::new)
        })?;
        Ok(answer.is_some_and(|answer| answer.ttl > 0))
    }

    /// Revokes a lease, which deletes its keys.
    pub(crate) fn revoke_lease(&mut self, id: i64) -> Result<(), MemberError> {
        let mut leases = LeaseClient::new(self.channel());
        self.call("Lease.LeaseRevoke", CHANGE_LIMIT, async move {
            leases.lease_revoke(LeaseRevokeRequest { id }).await
        })?;
        Ok(())
    }

    /// Makes this member hand leadership over to another one.
    ///
    /// # Errors
    /// When this member is not the leader, or the other one does not take over in time.
    pub(crate) fn move_leader(&mut self, to: u64) -> Result<(), MemberError> {
        let mut maintenance = self.maintenance();
        let request = MoveLeaderRequest { target_id: to };
        self.call("Maintenance.MoveLeader", CHANGE_LIMIT, async move {
            maintenance.move_leader(request).await
        })?;
        Ok(())
    }

    /// Removes the history before `revision`; returns when it is deleted.
    pub(crate) fn compact(&mut self, revision: i64) -> Result<(), MemberError> {
        let mut keys = KvClient::new(self.channel());
        let request = CompactionRequest {
            revision,
            physical: true,
        };
        self.call("KV.Compact", COMPACT_LIMIT, async move {
            keys.compact(request).await
        })?;
        Ok(())
    }

    fn alarm_call(
        &mut self,
        action: alarm_request::AlarmAction,
        member_id: u64,
        alarm: AlarmType,
    ) -> Result<proto::etcdserverpb::AlarmResponse, MemberError> {
        let mut maintenance = self.maintenance();
        let request = AlarmRequest {
            action: action.into(),
            member_id,
            alarm: alarm.into(),
        };
        self.call("Maintenance.Alarm", CHANGE_LIMIT, async move {
            maintenance.alarm(request).await
        })
    }
}

fn range(key: &str) -> RangeRequest {
    RangeRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        ..Default::default()
    }
}

fn put(key: &str, value: Vec<u8>, lease: i64) -> PutRequest {
    PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: value.into(),
        lease,
        ..Default::default()
    }
}
