//! The places that have data of a cluster, and how two of them are ordered.

use std::cmp::Ordering;

use provision_base::text::pluralize;
use serde::{Deserialize, Serialize};

use crate::backup::catalog::ahead::terms::TermWrites;
use crate::backup::catalog::ahead::{Ahead, Stored};
use crate::backup::stored::{began_after, is_same_log};
use crate::command::{CommandError, ErrorKind, Hint};
use crate::config::{ClusterId, StoragePrefix};

/// What a survey covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reading {
    /// Only where the data of the member ends. A restore needs no more, because it replaces that data.
    Position,
    /// Also builds a snapshot of the member.
    Member,
    /// Also whether the listings of the backups and of the log archive are ahead of it.
    Listings,
    /// Also builds the newest snapshot that they give, which can take minutes.
    Everything,
}

/// All that one host can read.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Survey {
    pub(crate) sources: Vec<Source>,
    pub(crate) unread: Vec<Unread>,
    /// Why the host cannot tell which backups are those of this cluster, and the next steps.
    pub(crate) ambiguity: Option<(String, Vec<Hint>)>,
    /// The names of the voting members, according to the data of the host's member; empty if unknown.
    pub(crate) voters: Vec<String>,
    /// The data with which this host has last restored or recovered a cluster.
    pub(crate) ancestor: Option<Ancestor>,
    /// Why the record of that data cannot be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ancestor_error: Option<String>,
    /// The stored writes that the member lacks, unless the operator has given them up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ahead: Option<Ahead>,
    /// When the member's revisions were written, oldest first.
    pub(crate) terms: Vec<TermWrites>,
}

/// Data with which a cluster can continue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Source {
    pub(crate) kind: SourceKind,
    pub(crate) description: String,
    pub(crate) origin: StoragePrefix,
    pub(crate) position: Position,
    /// Whether the data was read. If not, the position comes from a listing, and its revision is a lower bound.
    pub(crate) is_verified: bool,
    /// The cluster's CA at the time of a backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ca_fingerprint: Option<String>,
    /// The bytes of its snapshot. Unknown for a listing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) size: Option<u64>,
    /// The bytes that its host has for a restore, while it keeps the snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) available: Option<u64>,
}

/// Of two sources with the same data, the first kind is preferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum SourceKind {
    Member,
    /// Also the database of a member that has lost its log, with as much of the archive as continues it. Neither can
    /// start as it is.
    MemberAndArchive,
    Backup,
    BackupAndArchive,
    /// The member's database is damaged, but its log continues the backup and the archive.
    BackupAndMemberLog,
}

/// Where data ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// The Raft term and the index of the last entry. Each is 0 if it is unknown.
    pub(crate) term: u64,
    pub(crate) index: u64,
    pub(crate) revision: u64,
    /// Only a member's log can have entries that are not known to be committed.
    pub(crate) committed_index: u64,
    pub(crate) committed_revision: u64,
}

/// The point at which a restore or recovery has left the log of an incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ancestor {
    pub(crate) origin: StoragePrefix,
    /// The last revision that both certainly have in common.
    pub(crate) revision: u64,
    pub(crate) successor: ClusterId,
    /// The revision at which the successor began. Release 0.3.0 has not recorded it.
    pub(crate) first_revision: Option<u64>,
}

/// A source that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Unread {
    pub(crate) kind: UnreadKind,
    pub(crate) description: String,
    pub(crate) why: String,
    pub(crate) extent: Extent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum UnreadKind {
    /// A member whose data is damaged.
    DamagedMember,
    /// A member whose host does not respond.
    LostMember,
    /// A member that another attempt may read, for example with more free space.
    Member,
    /// A backup, a part of the archive, or the whole bucket.
    Stored,
}

/// How far an unread source reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Extent {
    Unknown,
    Index(StoragePrefix, u64),
    Revision(StoragePrefix, u64),
}

impl Survey {
    /// The survey of a host that cannot be read at all.
    pub(crate) fn unread_member(kind: UnreadKind, why: String) -> Survey {
        Survey {
            unread: vec![Unread::member(kind, why)],
            ..Survey::default()
        }
    }
}

impl Position {
    pub(crate) fn committed(term: u64, index: u64, revision: u64) -> Position {
        Position {
            term,
            index,
            revision,
            committed_index: index,
            committed_revision: revision,
        }
    }
}

impl Source {
    /// A member's own data.
    pub(crate) fn member(origin: StoragePrefix, position: Position) -> Source {
        Source {
            kind: SourceKind::Member,
            description: "its member".to_owned(),
            origin,
            position,
            is_verified: true,
            ca_fingerprint: None,
            size: None,
            available: None,
        }
    }

    /// Within one log, this is the rule of Raft's elections: a deposed leader may have more entries, but not more
    /// acknowledged ones. Across logs the revision decides, because every restore and recovery raises it.
    pub(crate) fn is_ahead_of(&self, other: &Source) -> bool {
        self.log_order(other)
            .unwrap_or_else(|| self.position.revision.cmp(&other.position.revision))
            .is_gt()
    }

    /// Whether the terms and indexes prove that this source is later in the log of `other`.
    pub(crate) fn supersedes(&self, other: &Source) -> bool {
        self.log_order(other) == Some(Ordering::Greater)
    }

    /// `None` for different logs, and for a source of which only the revision is known.
    fn log_order(&self, other: &Source) -> Option<Ordering> {
        let (own, its) = (self.position, other.position);
        let is_comparable = is_same_log(self.origin, other.origin) && own.term > 0 && its.term > 0;
        is_comparable.then(|| (own.term, own.index).cmp(&(its.term, its.index)))
    }

    /// What this source has beyond `other`, such as "12 writes"; `None` if it has nothing more.
    pub(crate) fn lead_over(&self, other: &Source) -> Option<String> {
        let (own, its) = (self.position, other.position);
        if !is_same_log(self.origin, other.origin) {
            let text = format!(
                "the writes of cluster {} up to revision {}",
                self.origin.cluster, own.revision
            );
            return self.is_ahead_of(other).then_some(text);
        }

        // A listing of the archive has only indexes, and not every entry is a write.
        let is_estimate = |source: &Source| !source.is_verified && source.kind == SourceKind::BackupAndArchive;
        if (is_estimate(self) || is_estimate(other)) && own.index > 0 && its.index > 0 {
            (own.index > its.index).then(|| format!("up to {}", writes(own.index - its.index)))
        } else {
            (own.revision > its.revision).then(|| writes(own.revision - its.revision))
        }
    }
}

impl Unread {
    pub(crate) fn member(kind: UnreadKind, why: String) -> Unread {
        Unread {
            kind,
            description: "its member".to_owned(),
            why,
            extent: Extent::Unknown,
        }
    }

    /// What this source may have beyond `chosen`; `None` if it is known to have nothing more.
    pub(crate) fn lead_over(&self, chosen: &Source) -> Option<String> {
        let unknown = "an unknown number of later writes".to_owned();
        let Position {
            index: chosen_index,
            revision: chosen_revision,
            ..
        } = chosen.position;
        match self.extent {
            Extent::Unknown => Some(unknown),
            Extent::Index(origin, _) | Extent::Revision(origin, _) if !is_same_log(origin, chosen.origin) => {
                (!began_after(chosen.origin, origin)).then_some(unknown)
            }
            Extent::Index(_, index) => {
                (index > chosen_index).then(|| format!("up to {} more", writes(index - chosen_index)))
            }
            Extent::Revision(_, revision) => {
                (revision > chosen_revision).then(|| format!("{} more", writes(revision - chosen_revision)))
            }
        }
    }
}

pub(crate) fn writes(count: u64) -> String {
    pluralize(count as usize, "write")
}

impl Ahead {
    /// Whether `source` is this data. Two histories use the same indexes, so a higher one proves nothing.
    pub(crate) fn is_in(&self, source: &Source) -> bool {
        if let Stored::Unreadable { .. } = self.stored {
            return false;
        }
        let is_same_end = source.position.index == self.index || Some(source.position.revision) == self.revision;
        let has_one_history = self.origin != self.serving;
        source.kind != SourceKind::Member && source.origin == self.origin && (is_same_end || has_one_history)
    }

    /// Whether `source`, which was read from [`Ahead::history`], reaches the end of this data.
    pub(crate) fn is_reached_by(&self, source: &Source) -> bool {
        match self.stored {
            Stored::Backup { .. } => Some(source.position.revision) >= self.revision,
            Stored::Archive { .. } => source.position.index >= self.index,
            Stored::Unreadable { .. } => false,
        }
    }
}

impl Survey {
    /// Records why the backups could not be searched. Another host, or the member, may still have the data.
    pub(crate) fn add_failure(&mut self, description: &str, error: &CommandError) {
        if matches!(error.kind(), ErrorKind::Usage | ErrorKind::RefusedForSafety) {
            self.ambiguity = Some((error.cause().to_string(), error.hints().to_vec()));
        } else {
            self.unread.push(Unread {
                kind: UnreadKind::Stored,
                description: description.to_owned(),
                why: error.to_string(),
                extent: Extent::Unknown,
            });
        }
    }
}
