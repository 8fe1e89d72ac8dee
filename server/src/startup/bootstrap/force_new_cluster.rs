//! `--force-new-cluster`: the log entries that make a member the only one of its cluster.

use consensus::{
    ConfState, ConfigurationChange, ConfigurationChangeKind, Entry, EntryKind, HardState, Index, NodeId, SnapshotMark,
};

/// The peer URL for a member that is not in its own log; etcd's value. A member update can change it afterwards.
const PEER_URL_UNKNOWN: &str = "http://localhost:2380";

/// The state in the member's data directory.
pub(crate) struct RecoveredLog<'a> {
    /// The id of this member, which becomes the only member of the cluster.
    pub own: NodeId,
    /// The start of the log.
    pub snapshot: &'a SnapshotMark,
    /// The last stored hard state.
    pub hard_state: HardState,
    /// The last entry that is in the database.
    pub applied: Index,
    /// All entries after the snapshot.
    pub entries: &'a [Entry],
}

/// The changes to the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ForceNewClusterPlan {
    /// The last entry to keep. As far as this member knows, later entries were never committed.
    pub kept: Index,
    /// The entries to append after `kept`; they count as committed.
    pub appended: Vec<Entry>,
    /// The hard state after the appended entries.
    pub hard_state: HardState,
}

/// Plans the changes that make this member the only member of its cluster. The member first becomes a voter, if
/// necessary. Then all other members are removed, in ascending order of their ids.
///
/// # Errors
/// If the log contains a configuration change that cannot be decoded.
pub(crate) fn plan_single_member(recovered: &RecoveredLog<'_>) -> Result<ForceNewClusterPlan, String> {
    let kept = recovered.hard_state.commit.max(recovered.applied);
    let counted = recovered.entries.iter().take_while(|entry| entry.index <= kept);
    let members = members_after(recovered.snapshot, counted)?;

    let own = recovered.own;
    let mut changes = Vec::new();
    if !members.voters.contains(&own) {
        changes.push(make_voter(own, members.learners.contains(&own)));
    }
    let mut others = [members.voters, members.learners].concat();
    others.retain(|id| *id != own);
    others.sort_unstable();
    changes.extend(others.into_iter().map(removal));

    let entry = |(number, change): (usize, ConfigurationChange)| Entry {
        kind: EntryKind::ConfChange,
        term: recovered.hard_state.term,
        index: Index(kept.0 + 1 + number as u64),
        data: change.encode(),
    };
    let appended: Vec<Entry> = changes.into_iter().enumerate().map(entry).collect();
    let commit = appended.last().map_or(kept, |entry| entry.index);
    Ok(ForceNewClusterPlan {
        kept,
        appended,
        hard_state: HardState {
            commit,
            ..recovered.hard_state
        },
    })
}

/// The members of the cluster after these entries.
fn members_after<'a>(snapshot: &SnapshotMark, entries: impl Iterator<Item = &'a Entry>) -> Result<ConfState, String> {
    let mut members = snapshot.conf_state.clone();
    for entry in entries.filter(|entry| entry.kind == EntryKind::ConfChange) {
        let change = ConfigurationChange::decode(&entry.data)
            .map_err(|error| format!("entry {} of the log: {error}", entry.index))?;
        let id = change.node_id;
        if change.kind == ConfigurationChangeKind::UpdateNode {
            continue;
        }
        let ConfState { voters, learners, .. } = &mut members;
        learners.retain(|learner| *learner != id);
        match change.kind {
            ConfigurationChangeKind::RemoveNode => voters.retain(|voter| *voter != id),
            // The member is a voter already. A change that makes it a learner was rejected when it was applied.
            _ if voters.contains(&id) => {}
            ConfigurationChangeKind::AddLearnerNode => learners.push(id),
            _ => voters.push(id),
        }
    }
    Ok(members)
}

fn make_voter(id: NodeId, is_learner: bool) -> ConfigurationChange {
    let context = if is_learner {
        format!(r#"{{"id":{},"peerURLs":null,"isPromote":true}}"#, id.0)
    } else {
        format!(r#"{{"id":{},"peerURLs":["{PEER_URL_UNKNOWN}"]}}"#, id.0)
    };
    ConfigurationChange {
        id: 0,
        kind: ConfigurationChangeKind::AddNode,
        node_id: id,
        context: Some(context.into()),
    }
}

fn removal(id: NodeId) -> ConfigurationChange {
    ConfigurationChange {
        id: 0,
        kind: ConfigurationChangeKind::RemoveNode,
        node_id: id,
        context: None,
    }
}
