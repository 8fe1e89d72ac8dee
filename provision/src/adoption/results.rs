//! The JSON results of `provision adopt`.

use schemars::JsonSchema;
use serde::Serialize;

use crate::config::MemberId;

/// This host's member runs holdfast.
#[derive(Serialize, JsonSchema)]
pub(crate) struct AdoptedMember {
    /// False if the adoption was complete before this run.
    pub(super) changed: bool,
    /// In hexadecimal.
    #[schemars(with = "String")]
    pub(super) member_id: MemberId,
}

/// After `--back`, this host's member runs etcd.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ReturnedMember {
    /// False if the member ran etcd before this run.
    pub(super) changed: bool,
    /// In hexadecimal.
    #[schemars(with = "String")]
    pub(super) member_id: MemberId,
    /// The version of etcd.
    pub(super) version: String,
}
