//! The replicated state machine: applies committed commands, with the same result on every member.
//!
//! The effect of an entry depends only on the log: not on clocks, random numbers or settings, except
//! [`StateMachineSettings`], which must be equal on all members of a cluster.

mod alarm;
mod apply;
mod auth;
mod checksum;
mod command;
mod error;
mod fast_decode;
mod kv;
mod lease;
mod lease_clocks;
mod members;
mod new_cluster;
mod non_utf8;
mod operations;
mod proto_field;
mod result;
pub mod schema;
mod txn;
mod txn_decode;
mod v2_keys;

pub use alarm::{Alarm, AlarmKind, Alarms};
pub use apply::{
    AppliedEntry, AuthoredRevisions, Downgrade, LogPosition, StateMachine, StateMachineSettings, read_position,
};
pub use auth::{
    ANY_AUTH_REVISION, Auth, AuthChange, AuthRecords, Grants, NewPassword, PasswordCheck, ROOT, Role, User,
};
pub use checksum::{verify_for_start, verify_stored_state};
pub use command::{
    AlarmRequest, AuthRequest, Command, CommandError, Compare, CompareOperand, CompareOperator, DeleteRange, Identity,
    Operation, Permission, PermissionKind, Put, PutLease, Request, RequestId, Txn, TxnRange, decode_member_change,
    key_range, range_query,
};
pub use error::{ApplyError, RequestError, StateMachineError};
pub use fast_decode::{STAMP_FIELD, request_id_of, stamp_of};
pub use lease::{LEASE_TTL_MAX, Lease, LeaseChange, Leases};
pub use lease_clocks::{LeaseClocks, LeaseRenewal};
pub use members::{LogStart, LoggedEntry, Member, MemberChange, MemberId, Members, go_json, version_numbers};
pub use new_cluster::NewCluster;
pub use operations::{AppliedOperation, KeyOperations};
pub use result::{CommandResult, DeleteRangeResult, OperationResult, PutResult, TXN_PAIRS_MAX, TxnResult};
pub use txn::{precheck as precheck_txn, read as read_txn};
pub use txn_decode::TXN_STACK_BYTES;
pub use v2_keys::V2Keys;
