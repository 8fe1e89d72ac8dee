//! Decides whether a restore has only one possible answer. Does no I/O.
//!
//! "Which backup is restored" in `docs/concepts/stored-data.md` has these rules for operators.

use super::lineage::Lineage;
use crate::backup::stored::{BackupMeta, BaseBackup, Incarnation, UnixTime};
use crate::command::{Hint, shell_command};

/// A restore raises the revision by this step if it cannot use the time: a week at 1,500 writes a second.
pub(crate) const BUMP_MIN: u64 = 1_000_000_000;

impl Incarnation {
    /// The cluster's name; backups from before release 0.1.0 have none.
    pub(crate) fn name(&self) -> Option<&str> {
        self.metas().rev().find_map(|meta| meta.cluster_name.as_deref())
    }

    pub(crate) fn may_be_named(&self, name: &str) -> bool {
        self.name().is_none_or(|own| own == name)
    }

    pub(crate) fn revision(&self) -> u64 {
        self.metas().map(|meta| meta.revision).max().unwrap_or(0)
    }

    /// A backup that may have newer data than `chosen`: one that is further ahead, or else one that a quorum has
    /// confirmed later although it is behind. Then the data directory was rolled back, or a clock was wrong.
    pub(crate) fn better_than(&self, chosen: &BackupMeta) -> Option<&BackupMeta> {
        let later = chosen.usable_from()..=self.last_seen_beside(chosen.started());
        let went_back = |meta: &BackupMeta| {
            meta.revision < chosen.revision && meta.has_quorum == Some(true) && later.contains(&meta.started())
        };
        self.metas()
            .filter(|meta| !self.is_given_up(meta))
            .filter(|meta| meta.revision > chosen.revision || went_back(meta))
            .max_by_key(|meta| meta.revision)
    }

    fn may_have_keys(&self) -> bool {
        !self.chains.is_empty() || !self.metas().all(BackupMeta::is_empty)
    }

    /// Whether an operator has made this incarnation from earlier data. Only that raises the revision so far.
    fn is_restored(&self) -> bool {
        self.metas().all(|meta| meta.revision >= BUMP_MIN)
    }

    /// The host whose store this is, for an operator who must choose one. A clone has the name of its original.
    pub(crate) fn owner(&self) -> Option<String> {
        let author = self.newest_backup()?.meta.host.as_ref()?;
        Some(if author.machine.as_ref().is_some_and(|machine| machine.was_clone) {
            format!("a clone named {}", author.name)
        } else {
            author.name.clone()
        })
    }

    pub(crate) fn follows(&self, earlier: &Incarnation) -> bool {
        self.predecessors().any(|id| id == earlier.id)
    }

    pub(crate) fn ran_beside(&self, other: &Incarnation) -> bool {
        if self.follows(other) {
            !other.has_ended_by(self.start())
        } else if other.follows(self) {
            !self.has_ended_by(other.start())
        } else {
            other.id != self.id && self.start() <= other.last_seen() && other.start() < self.last_seen()
        }
    }

    /// Whether the operator has ended this incarnation in favour of an earlier one that still ran. Only its ID then
    /// restores it.
    pub(crate) fn is_overruled(&self, all: &[Incarnation]) -> bool {
        let overrules = |meta: &BackupMeta| {
            let kept_at = meta.kept_at.map(|time| UnixTime(time).min(meta.started()));
            !meta.lacks_quorum() && kept_at.is_some_and(|time| self.start() < time && self.has_ended_by(time))
        };
        all.iter()
            .any(|kept| kept.start() < self.start() && self.follows(kept) && kept.metas().any(overrules))
    }

    /// Whether both are one cluster, of which etcd members have made backups: they know no incarnation.
    fn shares_log_with(&self, other: &Incarnation) -> bool {
        self.id.cluster == other.id.cluster && self.id.incarnation.is_some() != other.id.incarnation.is_some()
    }

    /// Whether its log archive can be restored up to the newest backup of `other`, or beyond. The index alone does not show
    /// that, because a restore begins a new log.
    fn has_archived(&self, other: &Incarnation) -> bool {
        let Some(BaseBackup { meta, .. }) = other.newest_backup() else {
            return false;
        };
        self.chains.iter().any(|chain| {
            let head = chain.head();
            let is_later = meta.log_index.is_some_and(|index| head.last >= index) && head.end() >= meta.started();
            is_later && !self.starts_of(chain).is_empty()
        })
    }

    /// Whether nobody can mean `earlier` any more. A member that has started empty replaces nothing, nor does a copy of
    /// a cluster that kept running.
    fn replaces(&self, earlier: &Incarnation) -> bool {
        if self.shares_log_with(earlier) {
            // After a return from etcd, only the archive has the writes until the next backup.
            let rank = |own: &Incarnation, other| (own.has_archived(other), own.revision(), own.id);
            return rank(self, earlier) > rank(earlier, self);
        }
        self.follows(earlier) && self.is_restored() && earlier.has_ended_by(self.start())
    }
}

/// The incarnations that an operator can mean by the cluster `name`.
pub(crate) fn candidates<'a>(all: &'a [Incarnation], name: &str) -> Vec<&'a Incarnation> {
    let named = || {
        all.iter()
            .filter(|incarnation| incarnation.may_be_named(name) && !incarnation.is_overruled(all))
    };
    named()
        .filter(|old| old.may_have_keys() && !named().any(|new| new.replaces(old)))
        .collect()
}

/// The incarnation that has replaced `earlier` last, if any has. A host that was down during a recovery knows nothing of it.
pub(crate) fn successor<'a>(all: &'a [Incarnation], name: &str, earlier: &Incarnation) -> Option<&'a Incarnation> {
    let mut last = None;
    // `all` has the oldest first.
    for incarnation in all
        .iter()
        .filter(|incarnation| incarnation.may_be_named(name) && !incarnation.is_overruled(all))
    {
        if incarnation.replaces(last.unwrap_or(earlier)) {
            last = Some(incarnation);
        }
    }
    last
}

/// The candidates that may have the newest data of the cluster `name` instead of `chosen`, which is part of `lineage`.
/// Only a cluster that has run at the same time is certainly another one.
pub(crate) fn rivals<'a>(
    all: &'a [Incarnation],
    name: &str,
    lineage: &Lineage,
    chosen: &Incarnation,
) -> Vec<&'a Incarnation> {
    let mut rivals = candidates(all, name);
    rivals.retain(|other| {
        let is_other_cluster = lineage.incarnations.iter().any(|own| other.ran_beside(own));
        other.id != chosen.id && (other.replaces(chosen) || !is_other_cluster)
    });
    rivals
}

/// For each of `stores`, the command with which a replacement takes its data.
pub(crate) fn replacement_hints(stores: &[&Incarnation]) -> Vec<Hint> {
    let take = |store: &&Incarnation| {
        let owner = store.owner().unwrap_or_else(|| "that host".to_owned());
        let command = shell_command!["provision", "recover", "--from-cluster", store.id];
        Hint::run(
            format!("if this host is to replace {owner}, and take its data"),
            command,
        )
    };
    stores.iter().map(take).collect()
}

/// The incarnations in words, each on new lines.
pub(crate) fn describe<'a>(incarnations: impl IntoIterator<Item = &'a Incarnation>) -> String {
    let mut text = String::new();
    for incarnation in incarnations {
        let Some(backup) = incarnation.newest_backup() else {
            continue;
        };
        let name = incarnation.name().unwrap_or("a cluster of unknown name");
        let origin = if incarnation.is_restored() {
            "restored or recovered"
        } else {
            "created"
        };
        let start = incarnation.start();
        text += &format!("\n  --from-cluster {}: {name}, {origin} at {start}", incarnation.id);
        text += &format!("\n      newest backup: {}", backup.meta.describe());
        if let Some(owner) = incarnation.owner() {
            text += &format!(", made by {owner}");
        }
        if let Some(span) = incarnation.spans().last() {
            text += &format!("\n      log archive, with any later keys, up to {}", span.end());
        }
    }
    text
}
