//! Decodes etcd's protobuf requests into commands.

use std::num::NonZeroUsize;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use mvcc::{KeyRange, LeaseId, RangeContent, RangeOrder, RangeQuery, Revision, RevisionFilters, SortBy};
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use proto::authpb;
use proto::etcdserverpb as wire;

use super::{
    AlarmRequest, AuthRequest, Command, CommandError, Compare, CompareOperand, CompareOperator, DeleteRange, Identity,
    Operation, Permission, PermissionKind, Put, PutLease, Request, RequestId, Txn, TxnRange,
};
use crate::alarm::{Alarm, AlarmKind};
use crate::auth::NewPassword;
use crate::members::{Member, MemberChange, MemberId};
use crate::{fast_decode, non_utf8, txn_decode};

impl Command {
    /// Decodes the data of a normal entry.
    pub fn decode(data: &Bytes) -> Result<Command, CommandError> {
        match fast_decode::try_decode(data) {
            Some(command) => Ok(command),
            None => Command::decode_general(data),
        }
    }

    /// Decodes an entry of any layout, including those that the fast path does not handle.
    pub(crate) fn decode_general(data: &Bytes) -> Result<Command, CommandError> {
        if data.is_empty() {
            return Ok(Command {
                id: RequestId(0),
                identity: None,
                is_v2_request: false,
                request: Request::Noop,
            });
        }
        let malformed = |error: prost::DecodeError| CommandError::Malformed(error.to_string());
        if Command::is_v2_request(data) {
            let request = wire::Request::decode(data.clone()).map_err(malformed)?;
            return Ok(Command {
                id: RequestId(request.id.unwrap_or_default()),
                identity: None,
                is_v2_request: true,
                request: request_from_v2(&request)?,
            });
        }
        let (txn, others) = txn_decode::split_txn(data)?;
        let message: wire::InternalRaftRequest = non_utf8::decode(".etcdserverpb.InternalRaftRequest", &others)?;
        let header_id = message.header.as_ref().map_or(0, |header| header.id);
        let id = RequestId(if message.id != 0 { message.id } else { header_id });
        Ok(Command {
            id,
            identity: message.header.clone().and_then(Identity::from_header),
            is_v2_request: false,
            request: match txn {
                Some(txn) => Request::Txn(txn_decode::decode_txn(&txn, 0)?),
                None => request_from(message)?,
            },
        })
    }

    /// Whether the data of a normal entry is an etcd v2 request. Releases up to 3.5 use v2 requests to publish member
    /// attributes and the cluster version. Field 2 tells them apart: a v2 request stores its method there, while newer
    /// requests never set that field.
    pub fn is_v2_request(data: &Bytes) -> bool {
        const METHODS: [&str; 5] = ["PUT", "QGET", "SYNC", "POST", "DELETE"];
        if !may_have_field(data, 2) {
            return false;
        }
        let request = wire::Request::decode(data.clone());
        let method = request.ok().and_then(|request| request.method);
        METHODS.contains(&method.as_deref().unwrap_or_default())
    }
}

/// Whether a message has this field, or is malformed before the field is reached.
fn may_have_field(mut message: &[u8], field_number: u32) -> bool {
    while !message.is_empty() {
        let Ok((field, kind)) = decode_key(&mut message) else {
            return true;
        };
        let skipped = skip_field(kind, field, &mut message, DecodeContext::default());
        if field == field_number || skipped.is_err() {
            return true;
        }
    }
    false
}

fn request_from_v2(request: &wire::Request) -> Result<Request, CommandError> {
    // etcd 3.4 logs a QGET for every health check, and a SYNC to expire v2 keys. Neither changes the v3 state, so both
    // are no-ops.
    if let Some("QGET" | "SYNC") = request.method.as_deref() {
        return Ok(Request::Noop);
    }
    let path = request.path.as_deref().unwrap_or_default();
    let value = request.val.as_deref().unwrap_or_default();
    if path == "/0/version" {
        return Ok(Request::SetClusterVersion(value.to_owned()));
    }
    let member = path
        .strip_prefix("/0/members/")
        .and_then(|rest| rest.strip_suffix("/attributes"))
        .and_then(|id| u64::from_str_radix(id, 16).ok());
    let Some(id) = member else {
        // A write of a v2 client changes no v3 state. Members of etcd apply it; see [`crate::V2Keys`].
        return Ok(Request::Noop);
    };
    #[derive(serde::Deserialize)]
    struct Attributes {
        #[serde(default)]
        name: String,
        #[serde(rename = "clientURLs", default)]
        client_urls: Vec<String>,
    }
    let attributes: Attributes = serde_json::from_str(value)
        .map_err(|error| CommandError::Malformed(format!("attributes of member {id:x}: {error}")))?;
    Ok(Request::SetMemberAttributes {
        id: MemberId(id),
        name: attributes.name,
        client_urls: attributes.client_urls,
    })
}

fn request_from(message: wire::InternalRaftRequest) -> Result<Request, CommandError> {
    if let Some(put) = message.put {
        return Ok(Request::Put(put.into()));
    }
    if let Some(delete) = message.delete_range {
        return Ok(Request::DeleteRange(delete.into()));
    }
    if let Some(compaction) = message.compaction {
        return Ok(Request::Compact(Revision(compaction.revision)));
    }
    if let Some(record) = message.quota_record {
        return Ok(Request::SetQuotaRecord(record));
    }
    if let Some(alarm) = message.alarm {
        return Ok(Request::Alarm(alarm.into()));
    }
    if let Some(grant) = message.lease_grant {
        return Ok(Request::LeaseGrant {
            id: LeaseId(grant.id),
            ttl: grant.ttl,
        });
    }
    if let Some(revoke) = message.lease_revoke {
        return Ok(Request::LeaseRevoke(LeaseId(revoke.id)));
    }
    if let Some(checkpoint) = message.lease_checkpoint {
        let leases = checkpoint
            .checkpoints
            .iter()
            .map(|lease| (LeaseId(lease.id), lease.remaining_ttl));
        return Ok(Request::LeaseCheckpoint(leases.collect()));
    }
    if let Some(version) = message.cluster_version_set {
        return Ok(Request::SetClusterVersion(version.ver));
    }
    if let Some(set) = message.cluster_member_attr_set {
        let attributes = set.member_attributes.unwrap_or_default();
        let urls = attributes.client_urls.into_iter();
        return Ok(Request::SetMemberAttributes {
            id: MemberId(set.member_id),
            name: non_utf8::as_json_text(attributes.name),
            client_urls: urls.map(non_utf8::as_json_text).collect(),
        });
    }
    if let Some(downgrade) = message.downgrade_info_set {
        return Ok(Request::SetDowngrade {
            enabled: downgrade.enabled,
            version: downgrade.ver,
        });
    }
    let is_read = [
        message.range.is_some(),
        message.auth_status.is_some(),
        message.auth_user_get.is_some(),
        message.auth_user_list.is_some(),
        message.auth_role_get.is_some(),
        message.auth_role_list.is_some(),
        message.downgrade_version_test.is_some(),
    ];
    if is_read.contains(&true) {
        return Ok(Request::Noop);
    }
    auth_request_from(message)
        .map(Request::Auth)
        .ok_or_else(|| CommandError::Malformed("no request field is set".to_owned()))
}

fn auth_request_from(message: wire::InternalRaftRequest) -> Option<AuthRequest> {
    if message.auth_enable.is_some() {
        return Some(AuthRequest::Enable);
    }
    if message.auth_disable.is_some() {
        return Some(AuthRequest::Disable);
    }
    if let Some(request) = message.authenticate {
        return Some(AuthRequest::Authenticate {
            name: request.name,
            token: request.simple_token,
        });
    }
    if let Some(add) = message.auth_user_add {
        let no_password = add.options.is_some_and(|options| options.no_password);
        let hash = if no_password {
            NewPassword::Hash(Bytes::new())
        } else {
            decode_password(&add.hashed_password, add.password)
        };
        return Some(AuthRequest::UserAdd {
            name: add.name,
            hash,
            no_password,
        });
    }
    if let Some(delete) = message.auth_user_delete {
        return Some(AuthRequest::UserDelete(delete.name));
    }
    if let Some(change) = message.auth_user_change_password {
        return Some(AuthRequest::UserChangePassword {
            name: change.name,
            hash: decode_password(&change.hashed_password, change.password),
        });
    }
    if let Some(grant) = message.auth_user_grant_role {
        return Some(AuthRequest::UserGrantRole {
            name: grant.user,
            role: grant.role,
        });
    }
    if let Some(revoke) = message.auth_user_revoke_role {
        return Some(AuthRequest::UserRevokeRole {
            name: revoke.name,
            role: revoke.role,
        });
    }
    if let Some(add) = message.auth_role_add {
        return Some(AuthRequest::RoleAdd(add.name));
    }
    if let Some(delete) = message.auth_role_delete {
        return Some(AuthRequest::RoleDelete(delete.role));
    }
    if let Some(grant) = message.auth_role_grant_permission {
        return Some(AuthRequest::RoleGrantPermission {
            role: grant.name,
            permission: grant.perm.map(Permission::from),
        });
    }
    if let Some(revoke) = message.auth_role_revoke_permission {
        return Some(AuthRequest::RoleRevokePermission {
            role: revoke.role,
            key: revoke.key,
            range_end: revoke.range_end,
        });
    }
    None
}

/// Decodes a password, which is given either as plain text or as a base64-encoded hash. The base64 may be invalid,
/// because the member that received the request may not have checked it.
fn decode_password(hashed: &str, plain: String) -> NewPassword {
    if hashed.is_empty() && !plain.is_empty() {
        return NewPassword::Plain(plain);
    }
    // Go's base64 decoder ignores line breaks, so remove them to accept the same hashes as etcd.
    let hashed = hashed.replace(['\r', '\n'], "");
    match STANDARD.decode(hashed) {
        Ok(hash) => NewPassword::Hash(hash.into()),
        Err(_) => NewPassword::InvalidBase64,
    }
}

/// Converts the `key` and `range_end` of a request into a key range, by etcd's rules.
pub fn key_range(key: Bytes, range_end: Bytes) -> KeyRange {
    match &range_end[..] {
        b"" => KeyRange::Single(key),
        b"\0" if &key[..] == b"\0" => KeyRange::All,
        b"\0" => KeyRange::From(key),
        _ => KeyRange::Range {
            from: key,
            to: range_end,
        },
    }
}

impl From<wire::PutRequest> for Put {
    fn from(put: wire::PutRequest) -> Put {
        let lease = match put.lease {
            _ if put.ignore_lease => PutLease::Keep,
            0 => PutLease::None,
            id => PutLease::Lease(LeaseId(id)),
        };
        let value = (!put.ignore_value).then_some(put.value);
        Put {
            key: put.key,
            value,
            lease,
            prev_kv: put.prev_kv,
        }
    }
}

impl From<wire::DeleteRangeRequest> for DeleteRange {
    fn from(delete: wire::DeleteRangeRequest) -> DeleteRange {
        DeleteRange {
            keys: key_range(delete.key, delete.range_end),
            prev_kv: delete.prev_kv,
        }
    }
}

/// Converts a range request. Its sort order and target must be valid, which the API checks for client requests.
pub fn range_query(range: wire::RangeRequest) -> RangeQuery {
    let bound = |revision: i64| (revision != 0).then_some(Revision(revision));
    let content = match (range.count_only, range.keys_only) {
        (true, _) => RangeContent::CountOnly,
        (false, true) => RangeContent::KeysOnly,
        (false, false) => RangeContent::Pairs,
    };
    RangeQuery {
        keys: key_range(range.key, range.range_end),
        revision: (range.revision > 0).then_some(Revision(range.revision)),
        limit: usize::try_from(range.limit).ok().and_then(NonZeroUsize::new),
        content,
        filters: RevisionFilters {
            mod_revision_min: bound(range.min_mod_revision),
            mod_revision_max: bound(range.max_mod_revision),
            create_revision_min: bound(range.min_create_revision),
            create_revision_max: bound(range.max_create_revision),
        },
        sort_by: match range.sort_target {
            1 => SortBy::Version,
            2 => SortBy::CreateRevision,
            3 => SortBy::ModRevision,
            4 => SortBy::Value,
            _ => SortBy::Key,
        },
        order: match range.sort_order {
            1 => RangeOrder::Ascending,
            2 => RangeOrder::Descending,
            _ => RangeOrder::Unspecified,
        },
    }
}

impl TryFrom<wire::TxnRequest> for Txn {
    type Error = CommandError;

    fn try_from(txn: wire::TxnRequest) -> Result<Txn, CommandError> {
        let operations =
            |list: Vec<wire::RequestOp>| list.into_iter().map(decode_operation).collect::<Result<Vec<_>, _>>();
        Ok(Txn {
            compares: txn.compare.into_iter().map(Compare::from).collect(),
            success: operations(txn.success)?,
            failure: operations(txn.failure)?,
        })
    }
}

pub(crate) fn decode_operation(operation: wire::RequestOp) -> Result<Operation, CommandError> {
    use wire::request_op::Request::{RequestDeleteRange, RequestPut, RequestRange, RequestTxn};
    match operation.request {
        Some(RequestRange(range)) => {
            let revision = range.revision;
            Ok(Operation::Range(TxnRange {
                query: range_query(range),
                revision,
            }))
        }
        Some(RequestPut(put)) => Ok(Operation::Put(put.into())),
        Some(RequestDeleteRange(delete)) => Ok(Operation::DeleteRange(delete.into())),
        Some(RequestTxn(txn)) => Txn::try_from(txn).map(Operation::Txn),
        None => Err(CommandError::Malformed(
            "an operation of a transaction is empty".to_owned(),
        )),
    }
}

impl From<wire::Compare> for Compare {
    fn from(compare: wire::Compare) -> Compare {
        use wire::compare::TargetUnion;
        let operand = match (compare.target, compare.target_union) {
            (0, Some(TargetUnion::Version(version))) => CompareOperand::Version(version),
            (1, Some(TargetUnion::CreateRevision(at))) => CompareOperand::CreateRevision(at),
            (2, Some(TargetUnion::ModRevision(at))) => CompareOperand::ModRevision(at),
            (3, Some(TargetUnion::Value(value))) => CompareOperand::Value(value),
            (4, Some(TargetUnion::Lease(lease))) => CompareOperand::Lease(lease),
            // An operand that is missing, or is for another target, counts as zero.
            (0, _) => CompareOperand::Version(0),
            (1, _) => CompareOperand::CreateRevision(0),
            (2, _) => CompareOperand::ModRevision(0),
            (3, _) => CompareOperand::Value(Bytes::new()),
            (4, _) => CompareOperand::Lease(0),
            _ => CompareOperand::Unknown,
        };
        let operator = match compare.result {
            0 => CompareOperator::Equal,
            1 => CompareOperator::Greater,
            2 => CompareOperator::Less,
            3 => CompareOperator::NotEqual,
            _ => CompareOperator::Any,
        };
        Compare {
            keys: key_range(compare.key, compare.range_end),
            operator,
            operand,
        }
    }
}

impl From<wire::AlarmRequest> for AlarmRequest {
    fn from(request: wire::AlarmRequest) -> AlarmRequest {
        let kind = AlarmKind::from_wire(request.alarm);
        let alarm = kind.map(|kind| Alarm {
            member: MemberId(request.member_id),
            kind,
        });
        match (request.action, alarm) {
            (0, _) if request.alarm == 0 => AlarmRequest::List(None),
            (0, _) if kind.is_some() => AlarmRequest::List(kind),
            (1, Some(alarm)) => AlarmRequest::Activate(alarm),
            (2, Some(alarm)) => AlarmRequest::Deactivate(alarm),
            _ => AlarmRequest::Noop,
        }
    }
}

/// Decodes a configuration change from the log. `kind` is etcd's number for the type of change: 0 adds or promotes a
/// member, 1 removes a member, 2 updates a member, and 3 adds a learner.
pub fn decode_member_change(kind: i32, node_id: u64, context: &[u8]) -> Result<MemberChange, CommandError> {
    #[derive(serde::Deserialize)]
    struct Context {
        #[serde(flatten)]
        member: Member,
        #[serde(rename = "isPromote", default)]
        promote: bool,
    }
    if kind == 1 {
        return Ok(MemberChange::Remove(MemberId(node_id)));
    }
    let context: Context = serde_json::from_slice(context)
        .map_err(|error| CommandError::Malformed(format!("configuration change of member {node_id:x}: {error}")))?;
    if context.member.id.0 != node_id {
        let id = context.member.id;
        return Err(CommandError::Malformed(format!(
            "a configuration change refers to both member {node_id:x} and member {id}"
        )));
    }
    match kind {
        0 if context.promote => Ok(MemberChange::Promote(context.member.id)),
        0 | 3 => Ok(MemberChange::Add(context.member)),
        2 => Ok(MemberChange::Update(context.member)),
        _ => Err(CommandError::Malformed(format!("configuration change of kind {kind}"))),
    }
}

impl Identity {
    /// The identity in this header, if it has one.
    pub(crate) fn from_header(header: wire::RequestHeader) -> Option<Identity> {
        // A client certificate without a common name gives an empty user name. Such a request still has an identity: a
        // nameless user, who has no permissions.
        let has_identity = !header.username.is_empty() || header.auth_revision > 0;
        has_identity.then_some(Identity {
            user: header.username,
            auth_revision: header.auth_revision,
        })
    }
}

impl From<authpb::Permission> for Permission {
    fn from(permission: authpb::Permission) -> Permission {
        Permission {
            kind: match permission.perm_type {
                1 => PermissionKind::Write,
                2 => PermissionKind::ReadWrite,
                _ => PermissionKind::Read,
            },
            key: permission.key,
            range_end: permission.range_end,
        }
    }
}

impl From<&Permission> for authpb::Permission {
    fn from(permission: &Permission) -> authpb::Permission {
        authpb::Permission {
            perm_type: match permission.kind {
                PermissionKind::Read => 0,
                PermissionKind::Write => 1,
                PermissionKind::ReadWrite => 2,
            },
            key: permission.key.clone(),
            range_end: permission.range_end.clone(),
        }
    }
}
