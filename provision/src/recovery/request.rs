//! What the operator asks of a restore or a recovery.

use crate::command::guard::Consent;
use crate::config::StoragePrefix;

/// The target of `--allow discard:` with which restored data serves with the users of the backup.
pub(super) const REVOCATIONS: &str = "revocations";
/// The target of `--allow discard:` with which a history is given up although its keys could not be saved.
pub(super) const UNSAVED_KEYS: &str = "unsaved-keys";

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) goal: Goal,
    pub(super) is_plan: bool,
    /// The cluster whose data the operator has named.
    pub(super) from_cluster: Option<StoragePrefix>,
    /// The value of `--confirm`.
    pub(super) confirmation: Option<String>,
    pub(super) consents: Vec<Consent>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// One healthy cluster with the newest data, by the least drastic way.
    Recover,
    /// A new cluster with the newest data, even if a quorum could start.
    ForceNewCluster,
    /// A new cluster with the newest backup and the log archive.
    RestoreLatest,
    /// A new cluster with a time, a backup or a file. An operator who names one means to give up what is newer.
    RestoreNamed,
}

impl Goal {
    pub(super) fn is_restore(self) -> bool {
        matches!(self, Goal::RestoreLatest | Goal::RestoreNamed)
    }

    /// The label of its log lines.
    pub(super) fn phase(self) -> &'static str {
        if self.is_restore() { "restore" } else { "recover" }
    }
}

impl Request {
    /// Whether the chosen data may be older than other data, and is to get the users of that.
    pub(super) fn keeps_users(&self) -> bool {
        (self.goal.is_restore() || self.from_cluster.is_some()) && !self.discards(REVOCATIONS)
    }

    pub(super) fn discards(&self, source: &str) -> bool {
        self.consents.contains(&Consent::Discard(source.to_owned()))
    }
}
