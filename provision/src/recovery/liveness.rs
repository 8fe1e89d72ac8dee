//! Whether the members that a new cluster leaves out may be alive. Both clusters would then accept writes.
//!
//! Silence proves no loss, so the question names each such member. A sign of life is a refusal, which only a consent
//! with that member's name overrules.

use std::collections::BTreeMap;

use provision_base::text::list_words;
use serde::{Deserialize, Serialize};

use super::decision::{Decision, Way};
use super::pipeline::Target;
use super::request::{Goal, Request};
use crate::backup::UnixTime;
use crate::command::guard::Consent;
use crate::command::{CommandError, Hint, rerun, shell_command};
use crate::config::StoragePrefix;
use crate::diagnosis::Situation;
use crate::survey::{SourceKind, UnreadKind};

/// The result of a request to the peer port of a member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Contact {
    pub(super) name: String,
    pub(super) response: Response,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Response {
    /// No connection was established, for this reason.
    Silent(String),
    /// The member runs without a leader.
    Running,
    /// The port accepts connections, but the member's state cannot be read, for this reason.
    Unknown(String),
}

/// What the log archive in the bucket says about its cluster. It grows only while there is a quorum.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ArchiveActivity {
    /// The time up to which it reaches.
    pub(super) end: Option<UnixTime>,
    pub(super) has_grown: bool,
    /// Why it is unknown whether the archive grows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<String>,
}

/// How the log archive is observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Watch {
    /// Until its next segment is overdue.
    Wait,
    /// Only its end is read, which the caller compares with an earlier one.
    ReadEnd,
}

/// The members without which a new cluster begins.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    /// Why each of them could not be read.
    unread: BTreeMap<String, String>,
    archive: ArchiveActivity,
}

impl Liveness {
    /// Fails at a sign of life. `earlier` is the result of a previous check in this run.
    pub(super) fn check(
        target: &dyn Target,
        situation: &Situation,
        decision: &Decision,
        request: &Request,
        earlier: Option<&Liveness>,
    ) -> Result<Liveness, CommandError> {
        let mut liveness = Liveness::default();
        if decision.way != Way::Rebuild {
            return Ok(liveness);
        }
        let unread = decision
            .comparison
            .unread()
            .filter(|(_, unread)| unread.kind != UnreadKind::Stored);
        liveness
            .unread
            .extend(unread.map(|(host, unread)| (host.to_owned(), unread.why.clone())));

        // The cluster's file may no longer list a voter.
        let voters = decision
            .comparison
            .survey_of(&decision.newest.host)
            .map_or(&[][..], |survey| &survey.voters);
        let unlisted = voters
            .iter()
            .filter(|name| situation.file.is_some() && situation.member(name).is_none());
        liveness
            .unread
            .extend(unlisted.map(|name| (name.clone(), "the file does not list it".to_owned())));

        // 1. The peer ports. The plan stops the members of the observed hosts.
        let host = &decision.newest.host;
        let serving = situation
            .observed()
            .filter(|(member, _)| member.is_serving() || member.damage_of_only_voter().is_some());
        let stopping: Vec<String> = serving.map(|(member, _)| member.name.clone()).collect();
        let mut signs = BTreeMap::new();
        for Contact { name, response } in target.probe_members(host, &stopping)? {
            if is_observed(situation, &name) {
                continue;
            }
            let why = match &response {
                Response::Silent(why) => why.clone(),
                Response::Running => "its member runs".to_owned(),
                Response::Unknown(why) => format!("its peer port accepts connections: {why}"),
            };
            if !matches!(response, Response::Silent(_)) && !request.discards(&name) {
                signs.insert(name.clone(), format!("{name} may be alive, because {why}"));
            }
            liveness.unread.insert(name, why);
        }
        if !signs.is_empty() {
            let cause = Vec::from_iter(signs.values().cloned()).join("\n");
            return Err(refusal(&cause, &Vec::from_iter(signs.into_keys())));
        }

        // 2. The log archive, which shows a quorum even through a firewall.
        let mut suspects = liveness.silent(situation);
        if suspects.is_empty() && may_be_a_copy(situation, request) {
            suspects.push(host.clone());
        }
        suspects.retain(|name| !request.discards(name));
        if let Some(origin) = replaced_log(decision, request.goal)
            && !suspects.is_empty()
            && stopping.is_empty()
            && !has_read_majority(situation, decision, voters, origin)
        {
            let earlier_end = earlier.and_then(|earlier| earlier.archive.end);
            let watch = earlier_end.map_or(Watch::Wait, |_| Watch::ReadEnd);
            liveness.archive = target.watch_archive(host, origin, watch)?;
            if liveness.archive.has_grown || (earlier_end.is_some() && liveness.archive.end > earlier_end) {
                let cause = format!(
                    "the log archive of cluster {} is growing, so that cluster still serves elsewhere",
                    origin.cluster
                );
                return Err(refusal(&cause, &suspects));
            }
            if let Some(error) = &liveness.archive.error {
                let cause = format!(
                    "cluster {} may still serve elsewhere, because its log archive cannot be watched: {error}",
                    origin.cluster
                );
                return Err(refusal(&cause, &suspects));
            }
        }
        Ok(liveness)
    }

    fn silent(&self, situation: &Situation) -> Vec<String> {
        self.unread
            .keys()
            .filter(|name| !is_observed(situation, name))
            .cloned()
            .collect()
    }

    /// What the operator confirms.
    pub(super) fn question(&self, goal: Goal) -> String {
        let what = if goal.is_restore() {
            "the restore"
        } else {
            "the recovery"
        };
        let unread: Vec<String> = self
            .unread
            .iter()
            .map(|(name, why)| format!("{name} ({why})"))
            .collect();
        if unread.is_empty() {
            what.to_owned()
        } else {
            format!("{what} without the data of {}", list_words(&unread))
        }
    }

    pub(super) fn note(&self, situation: &Situation) -> Option<String> {
        let silent = self.silent(situation);
        (!silent.is_empty()).then(|| {
            format!(
                "nothing proves that the data of {} is lost. Make sure that no member runs there, or it may form a second cluster",
                list_words(&silent)
            )
        })
    }
}

/// Whether so many voters of the log `origin` were read that the others cannot have a quorum.
fn has_read_majority(situation: &Situation, decision: &Decision, voters: &[String], origin: StoragePrefix) -> bool {
    let read = decision.comparison.sources().filter(|(host, source)| {
        let is_voter = voters.iter().any(|name| name == host) && is_observed(situation, host);
        is_voter && source.kind == SourceKind::Member && source.origin == origin
    });
    voters.len() > 1 && 2 * read.count() > voters.len()
}

fn is_observed(situation: &Situation, name: &str) -> bool {
    situation.observed().any(|(member, _)| member.name == name)
}

/// Whether the hosts may be new ones beside a cluster that still runs. An operator who wants a clone names its source.
fn may_be_a_copy(situation: &Situation, request: &Request) -> bool {
    let is_new = situation
        .observed()
        .all(|(member, observation)| !observation.has_served && !member.condition.has_usable_data());
    is_new && request.from_cluster.is_none()
}

/// The log that the new cluster replaces. The source of a restore may be another cluster, which keeps running.
fn replaced_log(decision: &Decision, goal: Goal) -> Option<StoragePrefix> {
    if !goal.is_restore() {
        return Some(decision.newest.source.origin);
    }
    let (_, member) = decision
        .comparison
        .sources()
        .find(|(_, source)| source.kind == SourceKind::Member)?;
    Some(member.origin)
}

fn refusal(cause: &str, names: &[String]) -> CommandError {
    let flags = names.iter().flat_map(|name| Consent::Discard(name.clone()).flag());
    CommandError::refused(format!(
        "{cause}\nA new cluster beside it would split the writes between the two."
    ))
    .hint(Hint::run(
        "check the network, and run on the other hosts",
        shell_command!["provision", "status"],
    ))
    .hint(Hint::run(
        "if you have stopped the other members, and give up their data",
        rerun::with(flags),
    ))
}
