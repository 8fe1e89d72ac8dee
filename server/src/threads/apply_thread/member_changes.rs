//! Logs membership changes, and updates the transport's peers.

use consensus::NodeId;
use state_machine::{MemberChange, MemberId, Members};
use tokio::sync::mpsc::UnboundedSender;

use crate::peer::Transport;
use crate::telemetry::logging::json_list;
use crate::threads::failure::NodeFailure;

/// Propagates membership changes to the transport.
pub(super) struct MemberChanges {
    id: MemberId,
    transport: Transport,
    failure: UnboundedSender<NodeFailure>,
}

impl MemberChanges {
    pub(super) fn new(id: MemberId, transport: Transport, failure: UnboundedSender<NodeFailure>) -> MemberChanges {
        MemberChanges { id, transport, failure }
    }

    pub(super) fn apply(&self, change: MemberChange) {
        self.log(&change);
        match change {
            MemberChange::Add(member) if member.id != self.id => {
                self.transport.add_peer(NodeId(member.id.0), &member.peer_urls);
            }
            MemberChange::Update(member) if member.id != self.id => {
                self.transport.update_peer(NodeId(member.id.0), &member.peer_urls);
            }
            MemberChange::Remove(id) if id == self.id => {
                // The receiver is dropped only when the member is stopping anyway, so a send error is ignored.
                let _ = self.failure.send(NodeFailure::Removed);
            }
            MemberChange::Remove(id) => self.transport.remove_peer(NodeId(id.0)),
            _ => {}
        }
    }

    fn log(&self, change: &MemberChange) {
        let own = self.id;
        match change {
            MemberChange::Add(member) => tracing::info!(
                "local-member-id" = %own,
                "added-peer-id" = %member.id,
                "added-peer-peer-urls" = json_list(&member.peer_urls).as_bytes(),
                "added-peer-is-learner" = member.learner,
                "added member"
            ),
            MemberChange::Promote(id) => tracing::info!(
                "local-member-id" = %own,
                "promoted-member-id" = %id,
                "promote member"
            ),
            MemberChange::Update(member) => tracing::info!(
                "local-member-id" = %own,
                "updated-remote-peer-id" = %member.id,
                "updated-remote-peer-urls" = json_list(&member.peer_urls).as_bytes(),
                "updated member"
            ),
            MemberChange::Remove(id) => tracing::info!(
                "local-member-id" = %own,
                "removed-remote-peer-id" = %id,
                "removed member"
            ),
        }
    }

    /// Updates the peers after a leader's snapshot has changed the membership from `before` to `members`.
    pub(super) fn apply_snapshot(&self, before: &Members, members: &Members) {
        for member in members.iter().filter(|member| member.id != self.id) {
            let id = NodeId(member.id.0);
            match before.get(member.id) {
                None => self.transport.add_peer(id, &member.peer_urls),
                Some(old) if old.peer_urls != member.peer_urls => {
                    self.transport.update_peer(id, &member.peer_urls);
                }
                Some(_) => {}
            }
        }
        for gone in before.iter().filter(|old| members.get(old.id).is_none()) {
            self.transport.remove_peer(NodeId(gone.id.0));
        }
    }
}
