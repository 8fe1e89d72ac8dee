//! Chooses the way back to one healthy cluster. Only [`Decision::show`] does I/O.

use provision_base::text::list_words;
use serde_json::json;

use super::fork::Choice;
use super::request::{Goal, Request};
use crate::backup::catalog::ahead::Ahead;
use crate::command::guard::{Consent, Loss};
use crate::command::{CommandError, ErrorKind, Hint, rerun, shell_command};
use crate::config::{ClusterId, StoragePrefix};
use crate::diagnosis::{Condition, Member, Situation};
use crate::output::{Output, StepStatus};
use crate::survey::{Comparison, Found, Position, Reading, Source, SourceKind, Survey, UnreadKind};

/// What a rebuild reads on its host.
#[derive(Clone, Debug)]
pub(crate) enum Data {
    /// The best combination of the member, the backups and the log archive.
    Newest,
    /// Only the member, because the stored data may have another history.
    Member,
    /// The stored writes that the members lack.
    Ahead(Ahead),
    /// What a restore names.
    Stored,
}

/// The verified data of a restore.
pub(super) struct Stored {
    pub(super) found: Found,
    /// What the restore undoes in the backups and in the log archive.
    pub(super) undone: Vec<String>,
    pub(super) losses: Vec<Loss>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// The cluster serves. Its other members start, or rejoin.
    Keep,
    /// A quorum of this many voters has its data, so starting them loses nothing.
    Start { voters: usize },
    /// The host with the newest data becomes a cluster of one, which the others join.
    Rebuild,
}

#[derive(Clone, Debug)]
pub(crate) struct Decision {
    pub(crate) way: Way,
    pub(crate) newest: Found,
    /// The hosts that move their data aside, and rejoin.
    pub(crate) given_up: Vec<String>,
    pub(crate) losses: Vec<Loss>,
    /// Also has the members whose hosts have made no survey.
    pub(crate) comparison: Comparison,
    pub(crate) data: Data,
    /// What a restore undoes, in sentences.
    pub(crate) undone: Vec<String>,
    pub(crate) choice: Option<Choice>,
}

impl Decision {
    /// A rebuild from data that the operator has chosen, whatever the members have.
    fn rebuild(situation: &Situation, comparison: Comparison, newest: Found, data: Data) -> Decision {
        let others = situation.select(|member| has_reachable_data(member) && member.name != newest.host);
        Decision {
            way: Way::Rebuild,
            given_up: others.iter().map(|member| member.name.clone()).collect(),
            newest,
            losses: Vec::new(),
            comparison,
            data,
            undone: Vec::new(),
            choice: None,
        }
    }

    pub(super) fn restore_ahead(situation: &Situation, comparison: Comparison, found: Found, ahead: Ahead) -> Decision {
        Decision::rebuild(situation, comparison, found, Data::Ahead(ahead))
    }

    pub(super) fn restore(situation: &Situation, members: Comparison, stored: Stored, goal: Goal) -> Decision {
        let Stored {
            found,
            undone,
            mut losses,
        } = stored;
        let restored = &found.source;
        let undone = [members.later_than(restored), undone].concat();

        // An operator who asks for the latest data of a cluster that is down does not want less than a surviving member has.
        // A restore on one host is different: there, the operator has had to stop the member on purpose.
        if goal == Goal::RestoreLatest && situation.file.is_some() && situation.is_outage() {
            let loss = |(host, member): (&str, &Source)| {
                let (amount, recover) = (member.lead_over(restored)?, situation.recover());
                Some(Loss {
                    consent: Consent::Discard(host.to_owned()),
                    text: format!(
                        "{host}: its member is ahead, and the restore undoes {amount}. To keep them, run: {recover}"
                    ),
                })
            };
            losses.extend(members.sources().filter_map(loss));
            losses.extend(members.unread_losses(restored));
        }
        Decision {
            losses,
            undone,
            ..Decision::rebuild(situation, members, found, Data::Stored)
        }
    }

    /// Prints what was compared, unless the members that continue have everything.
    pub(crate) fn show(&self, output: &Output) {
        if let Some(choice) = &self.choice {
            output.line(&choice.description);
        } else if let Data::Stored = self.data {
            for text in &self.undone {
                output.log(StepStatus::Warning, "restore", text, json!({}));
            }
            self.comparison.show_unread(&self.newest.source, output);
        } else if self.way != Way::Keep || self.replaces_data() {
            self.comparison.show(&self.newest, output);
        }
    }

    /// Whether the comparison has shown the member of `host` as damaged or unreadable.
    pub(super) fn has_unread_member(&self, host: &str) -> bool {
        self.comparison
            .unread()
            .any(|(its_host, unread)| its_host == host && unread.kind != UnreadKind::Stored)
    }

    /// Whether any data is replaced, so that the operator must confirm it.
    pub(crate) fn replaces_data(&self) -> bool {
        self.way == Way::Rebuild || !self.given_up.is_empty()
    }
}

/// A host that cannot be observed counts as lost if the operator names it, unless its member is seen to serve.
pub(super) fn forget_discarded_hosts(situation: &mut Situation, request: &Request) {
    for member in &mut situation.members {
        if member.observation.is_none() && !member.is_serving() && request.discards(&member.name) {
            (member.condition, member.revision) = (Condition::Unreachable, None);
        }
    }
}

/// The only voter keeps serving with damaged data, because no other member could. A recovery repairs it as if it had
/// stopped.
pub(super) fn mark_damaged_single_member(situation: &mut Situation) {
    for member in &mut situation.members {
        if let Some(damage) = member.damage_of_only_voter() {
            member.condition = Condition::Damaged(damage.to_owned());
        }
    }
}

/// # Errors
/// When the cluster may be serving, although that cannot be seen.
pub(super) fn required_reading(situation: &Situation, goal: Goal) -> Result<Reading, CommandError> {
    if goal.is_restore() {
        return Ok(Reading::Position);
    }

    if let Some(hidden) = situation.hidden_members() {
        // The diagnosis may know why, as with expired certificates.
        let (diagnosis, hidden) = (situation.diagnose(), hidden.advised(situation));
        let refusal = diagnosis
            .failure()
            .unwrap_or(&hidden)
            .error(ErrorKind::RefusedForSafety);

        let unobserved = situation.select(|member| member.is_hidden() && member.observation.is_none());
        let flags = unobserved
            .iter()
            .flat_map(|member| Consent::Discard(member.name.clone()).flag());
        let discard = Hint::run(
            "if such a host is lost for good, switch it off, or run",
            rerun::with(flags),
        );
        return Err(refusal.with_hints((!unobserved.is_empty()).then_some(discard)));
    }

    if situation.is_outage() {
        Ok(Reading::Everything)
    } else if goal == Goal::ForceNewCluster {
        let refusal = CommandError::refused("the cluster has a leader, so a majority of its members is running");
        Err(refusal.hint(Hint::run("to bring a lost member back", situation.recover())))
    } else {
        Ok(Reading::Listings)
    }
}

/// With `must_rebuild`, a new cluster is made even if a quorum could start.
pub(crate) fn decide(
    situation: &Situation,
    mut comparison: Comparison,
    must_rebuild: bool,
) -> Result<Decision, CommandError> {
    // A member without a survey may have the newest data, so it takes part in the comparison.
    for member in &situation.members {
        if comparison.survey_of(&member.name).is_none() {
            comparison
                .surveys
                .push((member.name.clone(), survey_from_outside(situation, member)));
        }
    }

    let newest = find_newest(situation, &comparison)?;
    let cluster = newest.source.origin.cluster;
    let surveyed = with_surveys(situation, &comparison);

    // A serving cluster reports its voters. For one that is down, the newest data has the best list.
    let is_serving = situation.serving_clusters().contains_key(&cluster);
    let voters = match comparison.survey_of(&newest.host) {
        Some(survey) if !is_serving && !survey.voters.is_empty() => survey.voters.clone(),
        _ => surveyed.voters(Some(cluster)),
    };

    // A quorum has every acknowledged write. If a backup or the archive is ahead all the same, its disks were rolled
    // back. But a member that could not be copied, for example for lack of space, is no reason to use a backup.
    let is_any_unread = comparison.unread().any(|(_, unread)| unread.kind == UnreadKind::Member);
    let may_members_be_newest = newest.source.kind == SourceKind::Member || is_any_unread;

    // If the host has recorded another cluster than its data has, a rebuild was interrupted there.
    let recorded = situation.member(&newest.host).and_then(|member| member.cluster);
    let is_half_rebuilt = recorded.is_some_and(|recorded| recorded != cluster);

    // A member that has diverged never starts again.
    let is_closed = situation.member(&newest.host).is_some_and(has_diverged);

    // Only a quorum can change the list of members, so it must form without those that have moved.
    let is_cut_off = |member: &Member| situation.has_moved(member) && !member.is_serving();
    let mut in_place = surveyed.clone();
    in_place.members.retain(|member| !is_cut_off(member));

    let can_start =
        may_members_be_newest && !is_closed && !is_half_rebuilt && in_place.can_have_quorum(Some(cluster), &voters);
    let way = if is_serving {
        Way::Keep
    } else if can_start && !must_rebuild {
        Way::Start { voters: voters.len() }
    } else {
        Way::Rebuild
    };
    refuse_if_out_of_reach(situation, way, &newest)?;

    let keeps_data = |member: &Member| match way {
        Way::Rebuild => member.name == newest.host,
        Way::Keep | Way::Start { .. } => can_continue_in(member, cluster, &voters) && !is_cut_off(member),
    };
    let given_up: Vec<String> = surveyed
        .members
        .iter()
        .filter(|member| has_reachable_data(member) && !keeps_data(member))
        .map(|member| member.name.clone())
        .collect();

    let losses = losses_of(&comparison, &surveyed, way, &newest, &given_up);
    let decision = Decision {
        way,
        newest,
        given_up,
        losses,
        comparison,
        data: Data::Newest,
        undone: Vec::new(),
        choice: None,
    };
    refuse_unobserved_service(situation, &decision)?;
    assert_source_is_newest(&decision);
    assert_way_is_safe(&decision, situation);
    Ok(decision)
}

/// What is lost with the data that does not continue.
fn losses_of(
    comparison: &Comparison,
    surveyed: &Situation,
    way: Way,
    newest: &Found,
    given_up: &[String],
) -> Vec<Loss> {
    // Members of the cluster that continues lose nothing: they get each other's entries.
    let mut discarded = comparison.clone();
    if way != Way::Rebuild {
        for (host, survey) in &mut discarded.surveys {
            let own_cluster = surveyed.member(host).and_then(|member| member.cluster);
            let is_foreign = own_cluster.is_some_and(|own| own != newest.source.origin.cluster);
            let is_discarded = given_up.contains(host) && is_foreign;
            survey
                .sources
                .retain(|source| is_discarded && source.kind == SourceKind::Member);
            survey
                .unread
                .retain(|unread| is_discarded && unread.kind == UnreadKind::Member);
        }
    }
    let mut losses = discarded.unread_losses(&newest.source);
    losses.extend(discarded.diverged_losses(&newest.source));
    losses
}

fn has_reachable_data(member: &Member) -> bool {
    member.observation.is_some() && member.condition != Condition::Empty
}

/// Whether the member has stopped serving because its committed entries conflict with a leader's log.
pub(super) fn has_diverged(member: &Member) -> bool {
    member
        .observation
        .as_ref()
        .is_some_and(|observation| observation.divergence.is_some())
}

fn find_newest(situation: &Situation, comparison: &Comparison) -> Result<Found, CommandError> {
    let newest = comparison.newest();

    // No backup is read while a cluster serves, so the comparison's own error would mislead.
    let lacks_wanted_cluster = newest.is_err() && comparison.wanted.is_some();
    if lacks_wanted_cluster && !situation.serving_clusters().is_empty() {
        let cause = "another cluster serves, and no backup replaces a serving one";
        let stop = shell_command!["systemctl", "stop", "holdfast"];
        return Err(CommandError::refused(cause).hint(Hint::run("to give its data up, first run on its hosts", stop)));
    }
    newest
}

/// What is known about the data of a member whose host has made no survey.
fn survey_from_outside(situation: &Situation, member: &Member) -> Survey {
    if let Some((cluster, revision)) = member.cluster.zip(member.revision) {
        let origin = StoragePrefix {
            cluster,
            incarnation: None,
        };
        return Survey {
            sources: vec![Source::member(origin, Position::committed(0, 0, revision))],
            ..Survey::default()
        };
    }

    match &member.condition {
        Condition::Empty => Survey::default(),
        Condition::Damaged(damage) => Survey::unread_member(UnreadKind::DamagedMember, damage.clone()),
        Condition::Unreachable => {
            let why = situation
                .error_of(member)
                .map_or("it does not respond".to_owned(), ToString::to_string);
            Survey::unread_member(UnreadKind::LostMember, why)
        }
        _ => Survey::unread_member(UnreadKind::Member, "only its own host can read its data".to_owned()),
    }
}

/// Reading the data shows damage that no server has met yet, and the cluster of a host that has recorded none.
fn with_surveys(situation: &Situation, comparison: &Comparison) -> Situation {
    let mut situation = situation.clone();
    for member in &mut situation.members {
        let Some(survey) = comparison.survey_of(&member.name) else {
            continue;
        };

        if let Some(own) = survey.sources.iter().find(|source| source.kind == SourceKind::Member) {
            member.cluster = Some(own.origin.cluster);
        }
        if let Some(damaged) = survey
            .unread
            .iter()
            .find(|unread| unread.kind == UnreadKind::DamagedMember)
        {
            member.condition = Condition::Damaged(damaged.why.clone());
        }
    }
    situation
}

fn can_continue_in(member: &Member, cluster: ClusterId, voters: &[String]) -> bool {
    let is_of_cluster = member.cluster.is_none_or(|own| own == cluster);
    match member.condition {
        Condition::Serving | Condition::Unknown(_) => is_of_cluster,
        Condition::NoLeader | Condition::Stopped => is_of_cluster && voters.contains(&member.name),
        Condition::Damaged(_) | Condition::Empty | Condition::Unreachable => false,
    }
}

/// Refuses a way that needs a step on a host where this command cannot run.
fn refuse_if_out_of_reach(situation: &Situation, way: Way, newest: &Found) -> Result<(), CommandError> {
    // With a file, the other hosts join through a serving one.
    let is_usable = |member: &Member| {
        member.observation.is_some() && member.is_serving() && member.cluster == Some(newest.source.origin.cluster)
    };
    let needs_serving_host = way == Way::Keep && situation.file.is_some();
    if needs_serving_host && !situation.members.iter().any(is_usable) {
        let login = situation.member(&newest.host).and_then(|member| member.login.clone());
        let cause = format!(
            "the cluster serves on {}, but no host of a serving member can be observed",
            newest.host
        );
        return Err(CommandError::refused(cause).with_hints(login.map(|login| Hint::run("check", login))));
    }

    let name = &newest.host;
    if way == Way::Rebuild
        && situation
            .member(name)
            .is_some_and(|member| member.observation.is_none())
    {
        let cause = format!("{name} has newer data, at revision {}", newest.source.position.revision);
        return Err(CommandError::refused(cause).hint(Hint::run(
            format!("run on {name}"),
            shell_command!["provision", "recover"],
        )));
    }
    Ok(())
}

/// Refuses to start a cluster beside members that serve, and that this command cannot stop.
pub(super) fn refuse_unobserved_service(situation: &Situation, decision: &Decision) -> Result<(), CommandError> {
    let serving = situation.select(|member| member.observation.is_none() && member.is_serving());
    if decision.way == Way::Keep || serving.is_empty() {
        return Ok(());
    }

    let names = list_words(&serving);
    let cause = format!("other data is being served on {names}, so starting this data would make two clusters");
    let stop = shell_command!["systemctl", "disable", "--now", "holdfast.service"];
    Err(CommandError::refused(cause).hint(Hint::run(format!("first run on {names}"), stop)))
}

// The invariants of a decision. They hold for any report of the hosts, so a failure is a bug.

fn assert_source_is_newest(decision: &Decision) {
    let (comparison, chosen) = (&decision.comparison, &decision.newest.source);
    assert!(chosen.is_verified, "the chosen source was never read");

    // The operator may name an older cluster on purpose. Then only the sources of the chosen log compete.
    let is_eligible = |source: &Source| comparison.wanted.is_none() || source.origin == chosen.origin;
    let sources: Vec<&Source> = comparison
        .sources()
        .map(|(_, source)| source)
        .filter(|source| source.is_verified)
        .collect();

    // The higher revision of a deposed leader does not count.
    let is_superseded = |source: &Source| sources.iter().any(|other| other.supersedes(source));
    let is_newer =
        |source: &Source| source.supersedes(chosen) || (source.is_ahead_of(chosen) && !is_superseded(source));
    let has_newer = sources.iter().any(|source| is_eligible(source) && is_newer(source));
    assert!(!has_newer, "the chosen source is not the newest");
}

fn assert_way_is_safe(decision: &Decision, situation: &Situation) {
    let Decision { newest, given_up, .. } = decision;
    let is_serving = situation.serving_clusters().contains_key(&newest.source.origin.cluster);
    assert_eq!(
        decision.way == Way::Keep,
        is_serving,
        "a cluster is kept if and only if it serves"
    );

    let observed = situation.select(|member| member.observation.is_some());
    for name in given_up {
        let is_observed = observed.iter().any(|member| member.name == *name);
        assert!(is_observed, "{name} is given up, but no command can run there");
    }
    if decision.way != Way::Rebuild {
        return;
    }

    // Only the source continues, or two clusters would serve.
    assert!(!given_up.contains(&newest.host), "the source of a rebuild is given up");
    for Member { name, .. } in situation.select(Member::is_serving) {
        let is_stopped = *name == newest.host || given_up.contains(name);
        assert!(is_stopped, "{name} serves beside the rebuilt cluster");
    }

    // Another attempt might read such a member, and find later writes.
    for (host, unread) in decision.comparison.unread() {
        let may_be_ahead = unread.kind == UnreadKind::Member && unread.lead_over(&newest.source).is_some();
        let consent = Consent::Discard(host.to_owned());
        let needs_consent = decision.losses.iter().any(|loss| loss.consent == consent);
        assert!(
            needs_consent || !may_be_ahead,
            "the unread member of {host} is discarded without consent"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::tests::after_move;

    /// The member of b is the newest.
    fn decide_after_move(moved: &[usize]) -> (Way, String) {
        let survey = |(name, revision): (&str, u64)| {
            let origin = StoragePrefix {
                cluster: ClusterId(1),
                incarnation: None,
            };
            let survey = Survey {
                sources: vec![Source::member(origin, Position::committed(2, revision, revision))],
                ..Survey::default()
            };
            (name.to_owned(), survey)
        };
        let surveys = [("a", 5), ("b", 6), ("c", 5)].map(survey).into();
        let decision = decide(&after_move(moved), Comparison { surveys, wanted: None }, false).expect("a decision");
        assert!(decision.losses.is_empty());
        (decision.way, decision.given_up.concat())
    }

    #[test]
    fn moved_minority_rejoins_and_moved_majority_continues_from_the_newest_member() {
        assert_eq!(decide_after_move(&[]), (Way::Keep, String::new()));
        assert_eq!(decide_after_move(&[2]), (Way::Keep, "c".to_owned()));
        assert_eq!(decide_after_move(&[1, 2]), (Way::Rebuild, "ac".to_owned()));
        assert_eq!(decide_after_move(&[0, 1, 2]), (Way::Rebuild, "ac".to_owned()));
    }
}
