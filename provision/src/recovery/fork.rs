//! Two histories of which each may have writes that the other lacks. They cannot be merged, so the operator's consent to
//! discard one of them selects the other. Does no I/O.
//!
//! | cause | histories | the consent names |
//! |---|---|---|
//! | A recovery ran beside members that were only cut off. | two clusters | a cluster ID |
//! | A majority of the disks was rolled back. | two groups of members | the hosts of a group |
//! | All disks were rolled back, the store has started empty, or it has returned after a recovery. | the members, and the stored data | the cluster ID, or `backups` |
//! | Another machine with a copy of the disk has made backups. | the members, and the copy's backups | `backups` |

use std::fmt;

use provision_base::text::list_words;
use serde::Serialize;
use timespec::format_utc;

use super::decision::{Data, Decision, Way, decide, has_diverged};
use super::request::{Goal, Request};
use crate::backup::catalog::ahead::Ahead;
use crate::backup::catalog::ahead::terms::{self, Moment, TermWrites};
use crate::backup::stored::start_of;
use crate::command::guard::Consent;
use crate::command::{CommandError, Hint, rerun, shell_command};
use crate::config::ClusterId;
use crate::diagnosis::{Condition, Member, Situation};
use crate::host::records::deployed;
use crate::survey::{Comparison, Found, Source, SourceKind, UnreadKind, writes};

#[derive(Debug, Serialize)]
pub(super) struct Fork {
    cause: Cause,
    /// The last write that both have, if it is known.
    common: Option<Moment>,
    sides: [Side; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Cause {
    TwoClusters,
    MembersRolledBack,
    ClusterRolledBack,
    StartedEmpty,
    FormerCluster,
    Cloned,
}

/// One of the histories.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Side {
    name: String,
    /// The values of `--allow discard:` that give it up.
    discard: Vec<String>,
    /// The hosts whose members have it.
    pub(super) hosts: Vec<String>,
    /// Of those that could be read, the one with the most.
    #[serde(skip)]
    pub(super) best: Option<Found>,
    /// Its writes in a backup or in the log archive, and a host that can read them.
    #[serde(skip)]
    pub(super) stored: Option<(String, Ahead)>,
    /// How many writes only this side has.
    own_writes: Option<u64>,
    /// The Unix time of its last entry.
    last_time: Option<u64>,
}

#[derive(Clone, Debug)]
pub(crate) struct Choice {
    cause: Cause,
    pub(super) kept: Side,
    pub(super) given_up: Side,
    pub(super) description: String,
}

/// How the kept history continues.
#[expect(clippy::large_enum_variant, reason = "a run has one")]
pub(super) enum Continuation {
    Members(Decision),
    /// The stored writes must first be fetched.
    Ahead {
        host: String,
        ahead: Ahead,
        comparison: Comparison,
    },
}

impl Fork {
    /// `newest` is the decision that holds if there is only one history.
    pub(super) fn find(situation: &Situation, newest: &Decision, request: &Request) -> Option<Fork> {
        if let Some(fork) = Fork::of_clusters(situation, newest).or_else(|| Fork::of_members(situation, newest)) {
            return Some(fork);
        }

        // Starting members loses neither history, so the end of an outage need not wait for the choice.
        let fork = Fork::of_stored_writes(situation, newest)?;
        let is_serving = situation.observed().any(|(member, _)| member.is_serving());
        let is_chosen = fork.sides.iter().any(|side| side.is_discarded(request));
        (newest.way == Way::Rebuild || is_serving || is_chosen).then_some(fork)
    }

    fn of_clusters(situation: &Situation, newest: &Decision) -> Option<Fork> {
        let (comparison, chosen) = (&newest.comparison, &newest.newest);
        let losses = comparison.diverged_losses(&chosen.source);

        // On its own host, a stopped member of a former cluster can only join, so the question covers its data.
        let is_rival = |(host, source): &(&str, &Source)| {
            let cluster = source.origin.cluster;
            let has_own_writes = losses
                .iter()
                .any(|loss| loss.consent == Consent::Discard(cluster.to_string()));
            let can_continue = situation.file.is_some() || situation.member(host).is_some_and(Member::is_serving);
            cluster != chosen.source.origin.cluster && has_own_writes && can_continue
        };
        let (_, rival) = members(comparison).find(is_rival)?;

        let side = |cluster: ClusterId| {
            let side = Side::of_members(comparison, hosts_of(comparison, cluster));
            let place = if side.hosts.is_empty() {
                "in the backups".to_owned()
            } else {
                format!("on {}", list_words(&side.hosts))
            };
            Side {
                name: format!("cluster {cluster} {place}"),
                discard: vec![cluster.to_string()],
                ..side
            }
        };
        let mut sides = [side(rival.origin.cluster), side(chosen.source.origin.cluster)];
        sides[1].best = Some(chosen.clone());

        // A recovery raises the revision, so the later cluster counts its writes from there.
        sides.sort_by_key(Side::revision);
        let [former, later] = &mut sides;
        let later_source = &later.best.as_ref()?.source;
        let ancestor = comparison.ancestor(&former.best.as_ref()?.source, later_source);
        let common = ancestor
            .zip(later_source.origin.incarnation)
            .map(|(ancestor, incarnation)| Moment {
                revision: ancestor.revision,
                time: start_of(incarnation).0,
            });
        former.count_from(ancestor.map(|ancestor| ancestor.revision));
        later.count_from(ancestor.and_then(|ancestor| ancestor.first_revision));
        Some(Fork {
            cause: Cause::TwoClusters,
            common,
            sides,
        })
    }

    fn of_members(situation: &Situation, newest: &Decision) -> Option<Fork> {
        let (comparison, cluster) = (&newest.comparison, newest.newest.source.origin.cluster);
        let may_have_history =
            |member: &Member| member.condition != Condition::Empty && member.cluster.is_none_or(|own| own == cluster);
        let members = situation.select(may_have_history);

        // A server notices the conflict only when it meets a leader. Until then, the times of the writes show it.
        let terms_of = |member: &Member| {
            comparison
                .survey_of(&member.name)
                .map_or(&[][..], |survey| &survey.terms)
        };
        let reference = *members.iter().max_by_key(|member| {
            (
                member.is_serving(),
                !has_diverged(member),
                terms_of(member).last().map(|term| term.last.time),
            )
        })?;
        let (diverged, others): (Vec<_>, Vec<_>) = members
            .into_iter()
            .partition(|member| has_diverged(member) || terms::conflict(terms_of(member), terms_of(reference)));
        if diverged.is_empty() || others.is_empty() {
            return None;
        }

        let mut sides = [diverged, others]
            .map(|group| Side::of_members(comparison, group.iter().map(|member| member.name.clone()).collect()));
        let common = terms::last_common(sides[0].terms(comparison), sides[1].terms(comparison));

        // Stored writes that are ahead belong to the side that was not rolled back, which has the higher revision at
        // their time. If that is unknown, they are at least not those of a serving member.
        if let Some((host, ahead)) = find_ahead(newest) {
            let is_rolled_back =
                |side: &Side| common.is_some() && terms::last_before(side.terms(comparison), ahead.time) == common;
            let owner = usize::from(is_rolled_back(&sides[0]) && !is_rolled_back(&sides[1]));
            sides[owner].discard.push("backups".to_owned());
            sides[owner].stored = Some((host, ahead));
        }
        for side in &mut sides {
            side.count_from(common.map(|common| common.revision));
        }
        Some(Fork {
            cause: Cause::MembersRolledBack,
            common,
            sides,
        })
    }

    fn of_stored_writes(situation: &Situation, newest: &Decision) -> Option<Fork> {
        let comparison = &newest.comparison;
        let (host, ahead) = find_ahead(newest)?;
        let mut serving = Side {
            name: if situation.is_outage() {
                "the data that was served last"
            } else {
                "the serving data"
            }
            .to_owned(),
            discard: vec![ahead.serving.cluster.to_string()],
            ..Side::of_members(comparison, hosts_of(comparison, ahead.serving.cluster))
        };

        // After a total loss, that data is at best in later backups.
        if serving.best.is_none() {
            if ahead.is_in(&newest.newest.source) {
                return None;
            }
            serving.best = Some(newest.newest.clone());
        }

        let mut stored = Side {
            name: "the stored writes".to_owned(),
            discard: vec!["backups".to_owned()],
            stored: Some((host, ahead.clone())),
            ..Side::default()
        };
        let (cause, common) = if ahead.is_of_copy {
            "the other machine's backups".clone_into(&mut stored.name);
            (Cause::Cloned, None)
        } else if ahead.origin == ahead.serving {
            let common = terms::last_before(serving.terms(comparison), ahead.time);
            serving.count_from(common.map(|common| common.revision));
            stored.count_from(common.map(|common| common.revision));
            (Cause::ClusterRolledBack, common)
        } else if ahead.is_successor {
            (Cause::FormerCluster, None)
        } else {
            // An empty store has revision 1.
            serving.count_from(Some(1));
            (Cause::StartedEmpty, None)
        };
        Some(Fork {
            cause,
            common,
            sides: [serving, stored],
        })
    }

    /// What the operator has chosen. Without a choice, the error shows both sides.
    pub(super) fn choice(self, request: &Request, situation: &Situation, name: &str) -> Result<Choice, CommandError> {
        let [first, second] = &self.sides;
        let is_named = |side: &Side| {
            let cluster = side.best.as_ref().map(|best| best.source.origin.cluster);
            self.cause == Cause::TwoClusters && request.from_cluster.map(|wanted| wanted.cluster) == cluster
        };
        let is_kept = |side: &Side, other: &Side| other.is_discarded(request) || is_named(side);
        let (kept, given_up) = match (is_kept(first, second), is_kept(second, first)) {
            (true, false) => (first, second),
            (false, true) => (second, first),
            (true, true) => {
                return Err(CommandError::usage("these flags would discard both histories")
                    .hint(Hint::text("give up only one of them")));
            }
            (false, false) => return Err(self.refusal(request, situation, name)),
        };
        Ok(Choice {
            cause: self.cause,
            kept: kept.clone(),
            given_up: given_up.clone(),
            description: format!("There are two histories, because {self}\nYou keep {}.", kept.name),
        })
    }

    fn refusal(&self, request: &Request, situation: &Situation, name: &str) -> CommandError {
        let keep = |kept: &Side, given_up: &Side| {
            let mut purpose = format!("to keep {}, and give up {}", kept.name, given_up.name);
            if self.cause == Cause::TwoClusters && situation.file.is_none() {
                purpose += ", run on each host that is given up";
            }
            let missing = given_up.discard.iter().filter(|source| !request.discards(source));
            let mut command = rerun::with(missing.flat_map(|source| Consent::Discard(source.clone()).flag()));
            if request.confirmation.is_none() {
                command = command.args(["--confirm", name]);
            }
            Hint::run(purpose, command)
        };

        let [first, second] = &self.sides;
        if self.cause == Cause::Cloned {
            return CommandError::refused(format!("there are two histories, because {self}"))
                .hint(Hint::text(
                    "if the other machine is a clone, stop it, or follow provision status there",
                ))
                .hint(keep(first, second))
                .hint(Hint::text("if it has replaced this machine, switch this one off"));
        }

        let is_partial = self.common.is_none() && situation.file.is_none() && situation.members.len() > 1;
        let compare = Hint::run(
            "to compare all hosts",
            shell_command!["provision", "recover", "--cluster", deployed::file_argument()],
        );
        CommandError::refused(format!(
            "there are two histories, because {self}\nOnly one can continue. The other is not deleted, so that you can copy keys from it."
        ))
        .with_hints([keep(first, second), keep(second, first)])
        .with_hints(is_partial.then_some(compare))
    }
}

impl fmt::Display for Fork {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self.cause {
            Cause::TwoClusters => "the hosts have the data of two clusters.",
            Cause::MembersRolledBack => "some members were rolled back, and have continued without the others.",
            Cause::ClusterRolledBack => {
                "the cluster was rolled back, or one of two machines with these backups is a clone of the other."
            }
            Cause::Cloned => {
                "another machine runs a copy of this store: a clone, or the machine to which it was moved."
            }
            Cause::StartedEmpty => "the cluster has started empty.",
            Cause::FormerCluster => "a former cluster has returned after a recovery.",
        })?;
        if let Some(Moment { revision, time }) = self.common {
            let time = format_utc(time);
            write!(formatter, "\nThey are the same up to revision {revision}, ")?;
            if self.cause == Cause::TwoClusters {
                write!(formatter, "from which the later one was made at {time}.")?;
            } else {
                write!(formatter, "and differ from {time} on.")?;
            }
        }
        self.sides.iter().try_for_each(|side| write!(formatter, "\n  {side}"))
    }
}

impl Side {
    fn of_members(comparison: &Comparison, hosts: Vec<String>) -> Side {
        // `reduce` keeps the first of equal sources.
        let best = members(comparison)
            .filter(|(host, _)| hosts.iter().any(|own| own == host))
            .reduce(|best, next| if next.1.is_ahead_of(best.1) { next } else { best });
        let mut side = Side {
            name: format!("the data of {}", list_words(&hosts)),
            discard: hosts.clone(),
            hosts,
            best: best.map(|(host, source)| Found {
                host: host.to_owned(),
                source: source.clone(),
            }),
            ..Side::default()
        };
        side.last_time = side.terms(comparison).last().map(|term| term.last.time);
        side
    }

    fn terms<'a>(&self, comparison: &'a Comparison) -> &'a [TermWrites] {
        let surveys = self.hosts.iter().filter_map(|host| comparison.survey_of(host));
        let all = surveys.map(|survey| &survey.terms[..]);
        all.max_by_key(|terms| terms.last().map(|term| term.last.time))
            .unwrap_or_default()
    }

    /// The stored writes, if no member has all of them.
    pub(super) fn stored_lead(&self) -> Option<&(String, Ahead)> {
        let in_member = self.best.as_ref().map(|best| best.source.position.revision);
        self.stored
            .as_ref()
            .filter(|(_, ahead)| in_member.is_none() || ahead.revision > in_member)
    }

    fn revision(&self) -> Option<u64> {
        match self.stored_lead() {
            Some((_, ahead)) => ahead.revision,
            None => Some(self.best.as_ref()?.source.position.revision),
        }
    }

    fn count_from(&mut self, common: Option<u64>) {
        self.own_writes = self
            .revision()
            .zip(common)
            .and_then(|(last, common)| last.checked_sub(common));
    }

    fn is_discarded(&self, request: &Request) -> bool {
        self.discard.iter().all(|source| request.discards(source))
    }
}

impl fmt::Display for Side {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let amount = self.own_writes.map_or("an unknown number of writes".to_owned(), writes);
        write!(formatter, "Only in {}: {amount}", self.name)?;
        if let Some((host, ahead)) = self.stored_lead() {
            return write!(formatter, ". On {host}, {ahead}.");
        }

        if let Some(revision) = self.revision() {
            write!(formatter, ", up to revision {revision}")?;
        }
        match self.last_time {
            Some(time) => write!(formatter, " ({}).", format_utc(time)),
            None => formatter.write_str("."),
        }
    }
}

impl Choice {
    /// Whether a cluster is kept against one that was made from it, and whose backups would count as the newer ones.
    pub(super) fn keeps_former_cluster(&self) -> bool {
        self.cause == Cause::TwoClusters && self.kept.revision() < self.given_up.revision()
    }

    /// Decides again, as if only the kept history existed.
    pub(super) fn continuation(
        &self,
        situation: &Situation,
        newest: Decision,
        goal: Goal,
    ) -> Result<Continuation, CommandError> {
        let mut comparison = newest.comparison.clone();
        if let Some((host, ahead)) = self.kept.stored_lead().cloned() {
            return Ok(Continuation::Ahead {
                host,
                ahead,
                comparison,
            });
        }
        let Some(best) = &self.kept.best else {
            let cause = format!("{} cannot be read from here", self.kept.name);
            return Err(CommandError::refused(cause).hint(Hint::text("start those members, and run this again")));
        };

        let must_rebuild = goal == Goal::ForceNewCluster;
        if self.cause == Cause::TwoClusters {
            comparison.wanted = Some(best.source.origin);
            return decide(situation, comparison, must_rebuild).map(Continuation::Members);
        }

        // A replay has verified that the archive continues the member. A backup may be of either history.
        let source = &newest.newest.source;
        let is_given_up = self
            .given_up
            .stored
            .as_ref()
            .is_some_and(|(_, ahead)| ahead.is_in(source));
        let is_kept = source.kind == SourceKind::MemberAndArchive || self.kept.hosts.is_empty();
        if self.cause != Cause::MembersRolledBack && is_kept && !is_given_up {
            return Ok(Continuation::Members(newest));
        }

        let mut situation = situation.clone();
        for member in &mut situation.members {
            if self.given_up.hosts.contains(&member.name) {
                member.condition = Condition::Damaged("its history is given up".to_owned());
            }
        }
        for (host, survey) in &mut comparison.surveys {
            survey
                .sources
                .retain(|source| source.kind == SourceKind::Member && self.kept.hosts.contains(host));
            survey.unread.retain(|unread| unread.kind != UnreadKind::Stored);
        }
        Ok(Continuation::Members(Decision {
            data: Data::Member,
            ..decide(&situation, comparison, must_rebuild)?
        }))
    }
}

fn members(comparison: &Comparison) -> impl Iterator<Item = (&str, &Source)> {
    comparison
        .sources()
        .filter(|(_, source)| source.kind == SourceKind::Member)
}

fn hosts_of(comparison: &Comparison, cluster: ClusterId) -> Vec<String> {
    let own = members(comparison).filter(|(_, source)| source.origin.cluster == cluster);
    own.map(|(host, _)| host.to_owned()).collect()
}

/// The stored writes that reach furthest, and a host that can read them.
fn find_ahead(newest: &Decision) -> Option<(String, Ahead)> {
    // A host that has not yet rejoined a recovered cluster still has the finding of the former one.
    let chosen = newest.newest.source.origin.cluster;
    let concerns_chosen =
        |ahead: &Ahead| ahead.serving.cluster == chosen || (newest.way != Way::Keep && ahead.origin.cluster == chosen);

    // `max_by_key` returns the last of equal elements, and the first host is preferred.
    let surveys = newest.comparison.surveys.iter().rev();
    surveys
        .filter_map(|(host, survey)| Some((host.clone(), survey.ahead.clone()?)))
        .filter(|(_, ahead)| concerns_chosen(ahead))
        .max_by_key(|(_, ahead)| ahead.reach())
}
