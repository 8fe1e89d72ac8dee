//! Converts a backup into the initial state of a new cluster.

use bytes::Bytes;
use storage::{Batch, Committed};

use crate::StateMachineError;
use crate::apply::{LogPosition, encode_conf_state};
use crate::members::{Member, Members, go_json};
use crate::schema;

/// A new cluster that starts with the data of a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewCluster {
    members: Vec<Member>,
}

impl NewCluster {
    /// A cluster with these members, all of them voters.
    pub fn new(mut members: Vec<Member>) -> NewCluster {
        members.sort_by_key(|member| member.id);
        NewCluster { members }
    }

    /// The members, sorted by ID.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Position of the last initial log entry. There is one entry per member, in term 1.
    pub fn position(&self) -> LogPosition {
        LogPosition {
            index: self.members.len() as u64,
            term: 1,
        }
    }

    /// The changes that turn the backup `committed` into the state at [`NewCluster::position`]. They replace the
    /// members, and delete the alarms of the old members and the list of removed ones.
    ///
    /// # Errors
    /// When the backup cannot be read.
    pub fn changes(&self, committed: &Committed) -> Result<Batch, StateMachineError> {
        let mut batch = Batch::new();
        for name in schema::ALL_BUCKETS {
            batch.create_bucket(name);
        }
        for name in [schema::MEMBERS, schema::MEMBERS_REMOVED, schema::ALARM] {
            if let Some(bucket) = committed.bucket(name)? {
                for pair in bucket.range(&[])? {
                    batch.delete(name, pair?.0);
                }
            }
        }
        for member in &self.members {
            let key = Bytes::from(member.id.to_string());
            batch.put(schema::MEMBERS, key, go_json(member).into());
        }

        // The new cluster may reach the position that the checksums name.
        for key in [schema::STATE_CHECKSUM, schema::MARKS_CHECKSUM] {
            batch.delete(schema::META, Bytes::from_static(key));
        }
        let LogPosition { index, term } = self.position();
        let voters: Vec<_> = self.members.iter().map(|member| member.id).collect();
        for (key, value) in [
            (schema::CONSISTENT_INDEX, schema::encode_u64(index)),
            (schema::TERM, schema::encode_u64(term)),
            (schema::CONF_STATE, encode_conf_state(&voters, &[])),
        ] {
            batch.put(schema::META, Bytes::from_static(key), value);
        }
        Ok(batch)
    }

    /// Encodes the members as the JSON of etcd's v2 store, for the raft snapshot. The JSON omits the member names,
    /// because members publish them when they start. It also omits the cluster version, which the new cluster
    /// determines again.
    pub fn v2_tree(&self) -> Bytes {
        let unnamed = self.members.iter().map(|member| Member {
            name: String::new(),
            ..member.clone()
        });
        Members::from_members(unnamed).to_v2_tree(self.position().index)
    }
}
