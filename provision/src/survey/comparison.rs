//! Compares the surveys of all hosts: which source is the newest, and what is lost with it. Does no I/O.

use std::cmp::Reverse;

use provision_base::text::align_columns;
use serde_json::json;

use super::source::writes;
use super::{Ancestor, Extent, Source, SourceKind, Survey, Unread, UnreadKind};
use crate::backup::is_lack_of_space;
use crate::backup::stored::{began_after, is_same_log};
use crate::command::guard::{Consent, Loss};
use crate::command::{CommandError, Hint, rerun, shell_command};
use crate::config::StoragePrefix;
use crate::output::{Output, StepStatus};

const PHASE: &str = "compare";

#[derive(Clone, Debug, Default)]
pub(crate) struct Comparison {
    /// With the names of their hosts. Of equal sources, that of the first host is chosen.
    pub(crate) surveys: Vec<(String, Survey)>,
    /// The cluster that the operator has named.
    pub(crate) wanted: Option<StoragePrefix>,
}

/// A source, and the host that can read it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Found {
    pub(crate) host: String,
    pub(crate) source: Source,
}

impl Comparison {
    pub(crate) fn of_host(host: &str, survey: Survey) -> Comparison {
        Comparison {
            surveys: vec![(host.to_owned(), survey)],
            wanted: None,
        }
    }

    pub(crate) fn survey_of(&self, host: &str) -> Option<&Survey> {
        self.surveys
            .iter()
            .find(|(name, _)| name == host)
            .map(|(_, survey)| survey)
    }

    pub(crate) fn sources(&self) -> impl Iterator<Item = (&str, &Source)> {
        self.surveys
            .iter()
            .flat_map(|(host, survey)| survey.sources.iter().map(|source| (host.as_str(), source)))
    }

    pub(crate) fn unread(&self) -> impl Iterator<Item = (&str, &Unread)> {
        self.surveys
            .iter()
            .flat_map(|(host, survey)| survey.unread.iter().map(|unread| (host.as_str(), unread)))
    }

    /// The source that loses the least.
    ///
    /// # Errors
    /// When there is none, or only the operator can tell which cluster is meant.
    pub(crate) fn newest(&self) -> Result<Found, CommandError> {
        let is_wanted = |source: &Source| self.wanted.is_none_or(|wanted| is_same_log(wanted, source.origin));
        let mut candidates: Vec<_> = self
            .sources()
            .filter(|(_, source)| source.is_verified && is_wanted(source))
            .collect();
        candidates.sort_by_key(|(_, source)| source.kind);

        // A member shows which cluster is meant. Without one, a host that cannot decide may have the newest backups.
        let has_member = candidates.iter().any(|(_, source)| source.kind == SourceKind::Member);
        let ambiguity = self.surveys.iter().find_map(|(_, survey)| survey.ambiguity.clone());
        if let Some((why, hints)) = ambiguity
            && !has_member
        {
            return Err(CommandError::refused(why).with_hints(hints));
        }

        // A deposed leader drops out first. Its revision counts entries that were never committed, so it could otherwise
        // win against a source of which only the revision is known. Of equal revisions, `min_by_key` takes the first.
        let is_superseded = |source: &Source| candidates.iter().any(|(_, other)| other.supersedes(source));
        let newest = candidates
            .iter()
            .copied()
            .filter(|(_, source)| !is_superseded(source))
            .min_by_key(|(_, source)| Reverse(source.position.revision));
        let Some((host, source)) = newest else {
            return Err(self.nothing_found());
        };

        // A later cluster with a lower revision was created empty, which may or may not have been intended.
        if let Some((_, later)) = candidates
            .iter()
            .find(|(_, other)| began_after(other.origin, source.origin))
        {
            let choose = |source: &Source| {
                let purpose = format!("to continue at revision {}", source.position.revision);
                Hint::run(
                    purpose,
                    rerun::with(["--from-cluster".to_owned(), source.origin.to_string()]),
                )
            };
            let cause = format!(
                "cluster {} began after cluster {}, but was not made from its data",
                later.origin, source.origin
            );
            return Err(CommandError::refused(cause).with_hints([choose(source), choose(later)]));
        }
        Ok(Found {
            host: host.to_owned(),
            source: source.clone(),
        })
    }

    fn nothing_found(&self) -> CommandError {
        self.naming_unread(CommandError::refused(
            "found no member's data and no backup that can be read",
        ))
        .hint(Hint::text(
            "if a disk with data or backups still exists, mount it, and run this again",
        ))
        .hint(Hint::run(
            "to list the backups of all clusters in the bucket",
            shell_command!["provision", "backup", "list", "--remote"],
        ))
    }

    /// Adds to `error` each source that cannot be read, unless it has that reason already.
    pub(crate) fn naming_unread(&self, error: CommandError) -> CommandError {
        let cause = error.cause().to_string();
        let mut added: Vec<String> = self
            .unread()
            .filter(|(_, unread)| cause != unread.why)
            .map(|(host, unread)| describe_unread(host, unread))
            .collect();
        added.retain(|line| !cause.contains(line));
        if added.is_empty() {
            return error;
        }

        let free_space = added.iter().any(|line| is_lack_of_space(line)).then(free_space_hint);
        CommandError::new(error.kind(), format!("{cause}\n{}", added.join("\n")))
            .with_hints(free_space)
            .with_hints(error.hints().to_vec())
    }

    /// What continuing with `chosen` loses from sources that cannot be read now. Damaged and silent members are left out,
    /// because the question of every recovery names them. The exception is a damaged member whose later writes can
    /// still be read.
    pub(crate) fn unread_losses(&self, chosen: &Source) -> Vec<Loss> {
        let loss = |(host, unread): (&str, &Unread)| {
            let target = match unread.kind {
                UnreadKind::DamagedMember if matches!(unread.extent, Extent::Revision(..)) => host,
                UnreadKind::DamagedMember | UnreadKind::LostMember => return None,
                UnreadKind::Member => host,
                UnreadKind::Stored => "backups",
            };
            Some(Loss {
                consent: Consent::Discard(target.to_owned()),
                text: format!(
                    "{}. It may have {}",
                    describe_unread(host, unread),
                    unread.lead_over(chosen)?
                ),
            })
        };
        self.unread().filter_map(loss).collect()
    }

    /// What continuing with `chosen` loses from sources with another history. Two histories cannot be merged.
    pub(crate) fn diverged_losses(&self, chosen: &Source) -> Vec<Loss> {
        // An unreadable record may be the one that shows where a source has parted from the chosen data.
        let doubt = self.surveys.iter().find_map(|(host, survey)| {
            let why = survey.ancestor_error.as_ref()?;
            Some(format!(" (on {host}, {why})"))
        });
        let loss = |(host, source): (&str, &Source)| {
            // In the chosen log, a later leader has replaced the uncommitted entries that the chosen data lacks.
            let (cluster, position) = (source.origin.cluster, source.position);
            let revision = if is_same_log(source.origin, chosen.origin) {
                position.committed_revision
            } else {
                position.revision
            };
            let amount = match self.last_common_revision(source, chosen) {
                Some(common) if revision <= common => return None,
                Some(common) => format!("has up to {}", writes(revision - common)),
                // The backups of a replaced cluster stay where they are, so only a member's data is given up.
                None if source.kind != SourceKind::Member && doubt.is_none() => return None,
                None => format!("is at revision {revision}, and may have writes"),
            };
            Some(Loss {
                consent: Consent::Discard(cluster.to_string()),
                text: format!(
                    "{host}: {} of cluster {cluster} {amount} that the chosen data lacks{}",
                    source.description,
                    doubt.as_deref().unwrap_or_default()
                ),
            })
        };
        self.sources().filter_map(loss).collect()
    }

    fn last_common_revision(&self, source: &Source, chosen: &Source) -> Option<u64> {
        if is_same_log(source.origin, chosen.origin) {
            return Some(chosen.position.revision);
        }
        Some(self.ancestor(source, chosen)?.revision)
    }

    /// The point at which the cluster of `successor` was made from that of `former`.
    pub(crate) fn ancestor(&self, former: &Source, successor: &Source) -> Option<Ancestor> {
        let ancestors = self.surveys.iter().filter_map(|(_, survey)| survey.ancestor);
        ancestors
            .filter(|ancestor| {
                ancestor.successor == successor.origin.cluster && is_same_log(ancestor.origin, former.origin)
            })
            .min_by_key(|ancestor| ancestor.revision)
    }

    /// What a restore of `restored` discards: a sentence for each source that has more.
    pub(crate) fn later_than(&self, restored: &Source) -> Vec<String> {
        let describe = |(host, source): (&str, &Source)| {
            Some(format!(
                "{host}: the restore undoes {} in {}",
                source.lead_over(restored)?,
                source.description
            ))
        };
        self.sources().filter_map(describe).collect()
    }

    /// Prints each source with what it lacks, and the sources that cannot be read.
    pub(crate) fn show(&self, chosen: &Found, output: &Output) {
        let mut rows = vec![["HOST", "SOURCE", "REVISION", "RESULT"].map(str::to_owned)];
        for (host, source) in self.sources() {
            let is_chosen = host == chosen.host && *source == chosen.source;
            let lacks = chosen.source.lead_over(source);
            output.event(json!({ "host": host, "source": source, "chosen": is_chosen, "would_lose": lacks }));

            // A listing of the archive has only indexes.
            let revision = if !source.is_verified && source.kind == SourceKind::BackupAndArchive {
                "-".to_owned()
            } else {
                source.position.revision.to_string()
            };
            let verdict = match lacks {
                _ if is_chosen => "is chosen".to_owned(),
                _ if !is_same_log(source.origin, chosen.source.origin) => {
                    format!("belongs to cluster {}", source.origin.cluster)
                }
                _ if self
                    .survey_of(host)
                    .and_then(|survey| survey.ahead.as_ref())
                    .is_some_and(|ahead| ahead.is_in(source)) =>
                {
                    "has another history".to_owned()
                }
                Some(lacks) => format!("lacks {lacks}"),
                None if source.position.revision > chosen.source.position.revision => {
                    "has entries that a later leader has replaced".to_owned()
                }
                None => "has the same writes".to_owned(),
            };
            rows.push([host.to_owned(), source.description.clone(), revision, verdict]);
        }
        output.line(&format!("\n{}\n", align_columns(&rows)));
        self.show_unread(&chosen.source, output);
    }

    pub(crate) fn show_unread(&self, chosen: &Source, output: &Output) {
        for (host, unread) in self.unread() {
            let effect = match unread.lead_over(chosen) {
                Some(amount) => format!(". It may have {amount}"),
                None => ". It has nothing newer".to_owned(),
            };
            let text = describe_unread(host, unread) + &effect;
            output.log(
                StepStatus::Warning,
                PHASE,
                &text,
                json!({ "host": host, "unread": unread }),
            );
        }
    }
}

pub(crate) fn free_space_hint() -> Hint {
    Hint::text("free that space, or mount a larger disk there, and run this again")
}

fn describe_unread(host: &str, unread: &Unread) -> String {
    format!("{host}: {} cannot be read: {}", unread.description, unread.why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ClusterId;
    use crate::survey::Position;

    fn member(host: &str, position: Position) -> (String, Survey) {
        let origin = StoragePrefix {
            cluster: ClusterId(1),
            incarnation: None,
        };
        let survey = Survey {
            sources: vec![Source::member(origin, position)],
            ..Survey::default()
        };
        (host.to_owned(), survey)
    }

    #[test]
    fn damaged_ancestor_keeps_the_consent_for_later_backups_of_the_former_cluster() {
        let (_, mut former) = member("former", Position::committed(2, 120, 120));
        former.sources[0].kind = SourceKind::Backup;
        let (_, mut successor) = member("successor", Position::committed(2, 5, 1005));
        successor.sources[0].origin.cluster = ClusterId(2);

        let consents = |ancestor, ancestor_error| {
            let own = Survey {
                ancestor,
                ancestor_error,
                ..successor.clone()
            };
            let comparison = Comparison {
                surveys: vec![("former".to_owned(), former.clone()), ("successor".to_owned(), own)],
                wanted: None,
            };
            let losses = comparison.diverged_losses(&successor.sources[0]);
            Vec::from_iter(losses.into_iter().map(|loss| loss.consent))
        };
        let ancestor = Ancestor {
            origin: former.sources[0].origin,
            revision: 100,
            successor: ClusterId(2),
            first_revision: None,
        };
        let expected = [Consent::Discard(ClusterId(1).to_string())];
        assert_eq!(consents(Some(ancestor), None), expected);
        assert_eq!(consents(None, Some("it is damaged".to_owned())), expected);
        assert!(consents(None, None).is_empty());
    }

    #[test]
    fn deposed_leader_is_not_chosen_in_any_order_of_the_hosts() {
        let with_uncommitted_entries = Position {
            committed_revision: 90,
            ..Position::committed(4, 110, 110)
        };
        let members = [
            member("deposed", with_uncommitted_entries),
            member("lagging", Position::committed(5, 100, 100)),
            member("without-term", Position::committed(0, 0, 105)),
        ];

        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let comparison = Comparison {
                surveys: order.map(|index| members[index].clone()).to_vec(),
                wanted: None,
            };
            assert_eq!(comparison.newest().expect("a source").host, "without-term", "{order:?}");
        }
    }
}
