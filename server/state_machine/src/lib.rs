//! The replicated state machine: applies committed commands, with the same result on every member.
//!
//! The effect of an entry depends only on the log: not on clocks, random numbers or settings, except [`Settings`],
//! which must be equal on all members of a cluster.

mod alarm;
mod answer;
mod apply;
mod auth;
mod command;
mod error;
mod field;
mod foreign_text;
mod kv;
mod lease;
mod lease_clocks;
mod members;
mod nested;
mod new_cluster;
pub mod schema;
mod txn;
mod usual;

pub use alarm::{Alarm, AlarmKind, Alarms};
pub use answer::{Answer, DeleteRangeAnswer, OperationAnswer, PutAnswer, TXN_PAIRS_MAX, TxnAnswer};
pub use apply::{
    Applied, AppliedOperation, Authored, Downgrade, Position, Settings, StateMachine, read_position,
};
pub use auth::{Auth, AuthChange, NewPassword, PasswordCheck, ROOT, Role, User};
pub use command::{
    AlarmRequest, AuthRequest, Command, CommandError, Compare, DeleteRange, Identity, Operand,
    Operation, Permission, PermissionKind, Put, PutLease, Relation, Request, RequestId, Txn,
    TxnRange, key_range, member_change, range_query,
};
pub use error::{ApplyError, Fault, Refusal};
pub use lease::{LEASE_TTL_MAX, Lease, LeaseChange, Leases};
pub use lease_clocks::{LeaseClocks, LeaseRenewal};
pub use members::{
    LogBeginning, LoggedEntry, Member, MemberChange, MemberId, Members, go_json, version_numbers,
};
pub use nested::STACK_BYTES;
pub use new_cluster::NewCluster;
pub use txn::{foresee as foresee_txn, read as read_txn};
pub use usual::{STAMP_FIELD, stamp_of};
