//! The plan: a verdict on each backup, and on each part of the log archive.

use std::fmt;

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Value, json};

use crate::backup::stored::archive::Segment;
use crate::backup::stored::{BackupName, UnixTime};
use crate::config::StoragePrefix;

#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Those that go are in the order of their removal.
    pub(crate) items: Vec<Item>,
    /// Whether space is short, and the removals help.
    pub(crate) is_short: bool,
    /// The bytes that the next backup lacks before any removal. Without one, those that a local archive lacks to grow.
    pub(crate) missing: u64,
    /// Whether a new backup would let the archive since the newest one give way.
    pub(crate) wants_backup: bool,
    /// The bytes that may be written after the removals, before a new plan would differ.
    pub(crate) slack: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Item {
    pub(crate) subject: Subject,
    pub(crate) bytes: u64,
    pub(crate) verdict: Verdict,
}

#[derive(Clone, Debug)]
pub(crate) enum Subject {
    Backup {
        name: BackupName,
        /// Whether it exists only for the archive.
        is_base: bool,
    },
    Part(Part),
}

/// Segments of one incarnation that share their fate.
#[derive(Clone, Debug)]
pub(crate) struct Part {
    pub(crate) store: StoragePrefix,
    /// In the order of the log; never empty.
    pub(crate) segments: Vec<Segment>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Verdict {
    /// The settings no longer keep it.
    Expired,
    /// It gives way to something higher in the order of the space.
    Displaced,
    #[serde(untagged)]
    Stays(KeepReason),
}

/// Which of a plan's removals a command executes. While space is short, each executes all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    All,
    /// The archiver leaves expired backups to the backup's timer.
    Archive,
    OnlyIfShort,
}

/// Why a backup or a part of the archive stays. Scripts read the names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum KeepReason {
    OtherHost,
    Unreadable,
    FutureDated,
    Newest,
    Hourly,
    Daily,
    Weekly,
    /// It is incomplete or damaged, and goes with the backups before it.
    NotOldest,
    HigherRevision,
    LastOfIncarnation,
    BeforeUpgrade,
    LastManual,
    ArchiveBase,
    Rollback,
    UnreadableRecord,
    BeforeMove,
    WithinKeep,
    SinceNewest,
}

impl Plan {
    pub(crate) fn removals(&self, scope: Scope) -> impl Iterator<Item = &Item> {
        let is_in_scope = move |item: &&Item| match scope {
            Scope::All => true,
            Scope::Archive => self.is_short || item.is_of_archive(),
            Scope::OnlyIfShort => self.is_short,
        };
        self.items.iter().filter(|item| !item.stays()).filter(is_in_scope)
    }
}

impl Item {
    pub(crate) fn stays(&self) -> bool {
        matches!(self.verdict, Verdict::Stays(_))
    }

    pub(crate) fn is_of_archive(&self) -> bool {
        !matches!(self.subject, Subject::Backup { is_base: false, .. })
    }

    pub(crate) fn backup(&self) -> Option<BackupName> {
        match self.subject {
            Subject::Backup { name, .. } => Some(name),
            Subject::Part(_) => None,
        }
    }

    /// Continues the sentence that reports its removal.
    pub(crate) fn cause(&self) -> &'static str {
        match (self.verdict, self.is_of_archive()) {
            (Verdict::Displaced, false) => " for lack of space, although backup.retention would keep it",
            (Verdict::Displaced, true) => " for lack of space",
            (_, false) => ", which backup.retention does not keep",
            (_, true) => ", which is older than keep of backup.archive",
        }
    }

    /// For the event that reports its verdict.
    pub(crate) fn facts(&self) -> Value {
        let mut facts = match &self.subject {
            Subject::Backup { name, .. } => json!({ "name": name.to_string() }),
            Subject::Part(part) => json!({ "segments": part.segments.len() }),
        };
        facts["reason"] = json!(self.verdict);
        facts
    }

    pub(crate) fn segments(&self) -> &[Segment] {
        match &self.subject {
            Subject::Backup { .. } => &[],
            Subject::Part(part) => &part.segments,
        }
    }
}

impl Part {
    /// The times at which its first and its last segment end.
    pub(crate) fn times(&self) -> [UnixTime; 2] {
        [self.segments[0].end(), self.segments[self.segments.len() - 1].end()]
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Backup { name, .. } => name.fmt(formatter),
            Subject::Part(part) => {
                let [from, until] = part.times();
                write!(formatter, "the log archive from {from} to {until}")
            }
        }
    }
}

impl fmt::Display for KeepReason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            KeepReason::OtherHost => "it is not known to be this host's",
            KeepReason::Unreadable => "its metadata cannot be read",
            KeepReason::FutureDated => "it is dated in the future",
            KeepReason::Newest => "it is the newest backup",
            KeepReason::Hourly => "it is the last backup of its hour",
            KeepReason::Daily => "it is the last backup of its day",
            KeepReason::Weekly => "it is the last backup of its week",
            KeepReason::NotOldest => "it is incomplete or damaged, and goes with the backups before it",
            KeepReason::HigherRevision => "the next backup that stays has not reached its revision",
            KeepReason::LastOfIncarnation => "it is the last backup of its incarnation, and less than 30 days old",
            KeepReason::BeforeUpgrade => "it is from before an upgrade, and less than a week old",
            KeepReason::LastManual => "it is the last one made by hand, and less than a week old",
            KeepReason::ArchiveBase => "the log archive continues it",
            KeepReason::Rollback => "it may have writes that were rolled back",
            KeepReason::UnreadableRecord => "a record of a rollback cannot be read",
            KeepReason::BeforeMove => "the machine that this disk has left may still need it",
            KeepReason::WithinKeep => "it restores times within keep of backup.archive",
            KeepReason::SinceNewest => "it continues the newest backup",
        })
    }
}
