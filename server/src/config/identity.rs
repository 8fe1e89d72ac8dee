//! The identity of a member.

use consensus::NodeId;
pub use etcd_types::ClusterId;
use etcd_types::MemberId;

/// The ids of a member and its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeIdentity {
    pub cluster: ClusterId,
    pub member: MemberId,
}

impl NodeIdentity {
    /// The member's id as a raft node id.
    pub(crate) fn node(&self) -> NodeId {
        NodeId(self.member.0)
    }
}
