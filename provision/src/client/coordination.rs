//! The gRPC calls with which hosts coordinate their work: keys, leases, leadership, members, alarms.

use std::time::Duration;

use bytes::Bytes;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseRevokeRequest, MemberListRequest, MoveLeaderRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    alarm_request, compare, request_op, response_op,
};
use proto::mvccpb::KeyValue;
use tonic::codegen::tokio_stream;

use super::{MemberClient, MemberError, PeerMember};
use crate::config::MemberId;

/// The timeout for a call that changes the cluster's state. Such a call waits for a quorum, and possibly for an
/// election.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for a compaction. It is long because the call returns only after the records are deleted.
const COMPACT_TIMEOUT: Duration = Duration::from_secs(600);

impl MemberClient {
    /// The list of members, confirmed by a quorum at the time of the call.
    ///
    /// # Errors
    /// When the call fails, as it does without a quorum.
    pub(crate) fn members_linearizable(&mut self) -> Result<Vec<PeerMember>, MemberError> {
        let mut cluster = ClusterClient::new(self.channel());
        let request = MemberListRequest { linearizable: true };
        let call = cluster.member_list(request);
        let response = self.call("Cluster.MemberList", CHANGE_TIMEOUT, call)?;
        self.convert_members(response.members)
    }

    /// Clears the NOSPACE alarm of a member.
    pub(crate) fn disarm_no_space(&mut self, member: MemberId) -> Result<(), MemberError> {
        let action = alarm_request::AlarmAction::Deactivate;
        self.alarm_call(action, member, AlarmType::Nospace).map(drop)
    }

    /// The value of a key.
    pub(crate) fn get(&mut self, key: &str) -> Result<Option<Bytes>, MemberError> {
        let mut keys = KvClient::new(self.channel());
        let response = self.call("KV.Range", CHANGE_TIMEOUT, keys.range(range(key)))?;
        Ok(response.kvs.into_iter().next().map(|found| found.value))
    }

    /// Sets a key.
    ///
    /// # Errors
    /// When the call fails, for example because the cluster is out of space.
    pub(crate) fn put(&mut self, key: &str, value: Vec<u8>) -> Result<(), MemberError> {
        let mut keys = KvClient::new(self.channel());
        self.call("KV.Put", CHANGE_TIMEOUT, keys.put(put(key, value, 0)))?;
        Ok(())
    }

    /// Creates a key that is deleted when its lease ends. If the key already exists, returns the key's present value.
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
        let response = self.call("KV.Txn", CHANGE_TIMEOUT, keys.txn(request))?;
        if response.succeeded {
            return Ok(Ok(()));
        }
        let found = response.responses.into_iter().next();
        Ok(Err(match found.and_then(|found| found.response) {
            Some(response_op::Response::ResponseRange(found)) => found.kvs.into_iter().next(),
            _ => None,
        }))
    }

    /// Sets a key and attaches it to the lease `to`, if it is attached to the lease `from`. Returns whether it was.
    pub(crate) fn move_to_lease(&mut self, key: &str, value: Vec<u8>, from: i64, to: i64) -> Result<bool, MemberError> {
        let mut keys = KvClient::new(self.channel());
        let is_attached = Compare {
            result: compare::CompareResult::Equal.into(),
            target: compare::CompareTarget::Lease.into(),
            key: Bytes::copy_from_slice(key.as_bytes()),
            target_union: Some(compare::TargetUnion::Lease(from)),
            ..Default::default()
        };
        let request = TxnRequest {
            compare: vec![is_attached],
            success: vec![RequestOp {
                request: Some(request_op::Request::RequestPut(put(key, value, to))),
            }],
            failure: Vec::new(),
        };
        let response = self.call("KV.Txn", CHANGE_TIMEOUT, keys.txn(request))?;
        Ok(response.succeeded)
    }

    /// Deletes a key; returns whether it existed.
    pub(crate) fn delete(&mut self, key: &str) -> Result<bool, MemberError> {
        let mut keys = KvClient::new(self.channel());
        let request = DeleteRangeRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            ..Default::default()
        };
        let response = self.call("KV.DeleteRange", CHANGE_TIMEOUT, keys.delete_range(request))?;
        Ok(response.deleted > 0)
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
        let call = leases.lease_grant(request);
        let response = self.call("Lease.LeaseGrant", CHANGE_TIMEOUT, call)?;
        Ok(response.id)
    }

    /// Renews a lease; returns false if it no longer exists.
    pub(crate) fn renew_lease(&mut self, id: i64, timeout: Duration) -> Result<bool, MemberError> {
        let mut leases = LeaseClient::new(self.channel());
        let response = self.call("Lease.LeaseKeepAlive", timeout, async move {
            let requests = tokio_stream::once(LeaseKeepAliveRequest { id });
            let mut responses = leases.lease_keep_alive(requests).await?.into_inner();
            responses.message().await.map(tonic::Response::new)
        })?;
        Ok(response.is_some_and(|response| response.ttl > 0))
    }

    /// Revokes a lease, which deletes its keys.
    pub(crate) fn revoke_lease(&mut self, id: i64) -> Result<(), MemberError> {
        let mut leases = LeaseClient::new(self.channel());
        let call = leases.lease_revoke(LeaseRevokeRequest { id });
        self.call("Lease.LeaseRevoke", CHANGE_TIMEOUT, call)?;
        Ok(())
    }

    /// Makes this member transfer leadership to the member `to`.
    ///
    /// # Errors
    /// When this member is not the leader, or the other member does not take over in time.
    pub(crate) fn move_leader(&mut self, to: MemberId) -> Result<(), MemberError> {
        let mut maintenance = self.maintenance();
        let request = MoveLeaderRequest { target_id: to.0 };
        let call = maintenance.move_leader(request);
        self.call("Maintenance.MoveLeader", CHANGE_TIMEOUT, call)?;
        Ok(())
    }

    /// Compacts the history before `revision`, and waits until the old records are deleted.
    pub(crate) fn compact(&mut self, revision: i64) -> Result<(), MemberError> {
        let mut keys = KvClient::new(self.channel());
        let request = CompactionRequest {
            revision,
            physical: true,
        };
        self.call("KV.Compact", COMPACT_TIMEOUT, keys.compact(request))?;
        Ok(())
    }

    fn alarm_call(
        &mut self,
        action: alarm_request::AlarmAction,
        member_id: MemberId,
        alarm: AlarmType,
    ) -> Result<proto::etcdserverpb::AlarmResponse, MemberError> {
        let mut maintenance = self.maintenance();
        let request = AlarmRequest {
            action: action.into(),
            member_id: member_id.0,
            alarm: alarm.into(),
        };
        let call = maintenance.alarm(request);
        self.call("Maintenance.Alarm", CHANGE_TIMEOUT, call)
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
