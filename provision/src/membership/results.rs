//! The results of the commands that change the membership.

use schemars::JsonSchema;
use serde::Serialize;

use crate::config::{ClusterId, MemberId};

/// This host is a voting member.
#[derive(Serialize, JsonSchema)]
pub(crate) struct JoinedMember {
    /// The number of executed steps.
    pub(crate) changed: usize,
    #[schemars(with = "String")]
    pub(crate) cluster_id: ClusterId,
    #[schemars(with = "String")]
    pub(crate) member_id: MemberId,
    /// The number of members, including learners.
    pub(crate) members: usize,
}

/// The result of `join --undo`.
#[derive(Serialize, JsonSchema)]
pub(crate) struct CancelledJoin {
    /// Whether this host was among the members.
    pub(crate) removed: bool,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct Removal {
    /// 1 if a member was removed, otherwise 0.
    changed: usize,
    /// The ID of the removed member.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    removed: Option<MemberId>,
}

impl Removal {
    pub(super) const NONE: Removal = Removal {
        changed: 0,
        removed: None,
    };

    pub(super) fn of(member: MemberId) -> Removal {
        Removal {
            changed: 1,
            removed: Some(member),
        }
    }
}
