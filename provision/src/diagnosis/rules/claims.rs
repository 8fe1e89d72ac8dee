//! Judges the claims behind "Healthy". A claim is proven only by evidence from every host, not by the lack of a finding.

use std::time::Duration;

use provision_base::text::list_words;

use super::server::with_log_lines;
use super::server_log;
use super::start::{or_undo_suspects, with_suspects};
use crate::applications::{AccessRules, ManagedUser, WantedAccess, compare_access, implied_users};
use crate::diagnosis::evidence::{Access, Claim, Evidence, JudgedClaim, Verdict};
use crate::diagnosis::observation::{Cure, Drift, Observed};
use crate::diagnosis::{
    BackupAge, Diagnosis, Finding, Look, Member, Observation, Permits, Remedy, Situation, State, Step,
};

/// A server that has crashed this often within the window is in a crash loop. Fewer crashes may have separate causes.
const CRASHES_MIN: usize = 3;
pub(in crate::diagnosis) const CRASH_WINDOW: Duration = Duration::from_secs(600);

impl Claim {
    const ALL: [Claim; 7] = [
        Claim::Commits,
        Claim::StaysUp,
        Claim::CanStart,
        Claim::Applications,
        Claim::Configuration,
        Claim::Backups,
        Claim::Readable,
    ];

    /// Continues "it is unknown whether".
    fn statement(self) -> &'static str {
        match self {
            Claim::Commits => "writes are committed",
            Claim::StaysUp => "the server has stayed up",
            Claim::CanStart => "the server could start again",
            Claim::Applications => "the applications have their permissions",
            Claim::Configuration => "the host matches its configuration",
            Claim::Backups => "the store has a backup",
            Claim::Readable => "the report is complete",
        }
    }

    fn is_refuted_by(self, state: State) -> bool {
        use State::*;

        let states: &[State] = match self {
            Claim::Commits => &[DataLost, QuorumLost, Stopped, NoLeader, WritesRefused, WritesStalled],
            Claim::StaysUp => &[ServerFailed, Stopped, CrashLoop],
            Claim::CanStart => &[ServerFailed, CannotStart],
            Claim::Applications => &[AccessDiffers, ClientRefused, CertificateExpired, ClockWrong],
            Claim::Configuration => &[ChangesPending, DeploymentUnfinished],
            Claim::Backups => &[Cloned, RolledBack, BackupFailed, DrillFailed, NoRecentBackup],
            Claim::Readable => &[],
        };
        states.contains(&state)
    }

    /// Why the report of a serving host does not prove this claim, apart from the findings that refute it.
    fn missing_evidence(self, observation: &Observation, has_file_users: bool) -> Option<Gap> {
        fn error_of<T>(part: Option<&Observed<T>>) -> Option<String> {
            part?.as_ref().err().cloned()
        }

        let Some(evidence) = &observation.extended.evidence else {
            return Some(Gap::Error("it has gathered no evidence".to_owned()));
        };
        let why = match self {
            Claim::Commits => match &evidence.commit {
                Verdict::Proven => None,
                Verdict::Refuted(why) | Verdict::Unknown(why) => Some(why.clone()),
            },
            Claim::StaysUp | Claim::CanStart | Claim::Configuration if observation.units.is_none() => {
                return Some(Gap::NoSystemd);
            }
            Claim::StaysUp => error_of(evidence.crashes.as_ref()),
            Claim::CanStart => error_of(evidence.denied.as_ref()).or(error_of(observation.unit_files.as_ref())),
            Claim::Applications => match &evidence.access {
                Ok(access) if !has_file_users && access.lacks_reference() => return Some(Gap::NoClientRecord),
                Ok(access) => access.firewall_error.clone(),
                Err(error) => Some(error.clone()),
            },
            Claim::Configuration => match &observation.extended.drift {
                Some(Err(failure)) => Some(failure.error.clone()),
                Some(Ok(_)) | None => error_of(observation.units.as_ref()),
            },
            Claim::Backups => error_of(evidence.is_in_bucket.as_ref()).or(error_of(evidence.other_store.as_ref())),
            Claim::Readable => observation.read_errors.first().cloned(),
        };
        why.map(Gap::Error)
    }
}

/// Why a host has no evidence for a claim.
#[derive(Clone, PartialEq, Eq)]
enum Gap {
    Error(String),
    OtherRelease(String),
    NoSystemd,
    NoBackupHere,
    NoClientRecord,
}

impl Access {
    /// Whether provision has made users, but nothing says which permissions they should have.
    fn lacks_reference(&self) -> bool {
        self.configured.is_empty() && self.deployed.is_none() && !self.state.managed.is_empty()
    }
}

impl Gap {
    fn reason(&self) -> &str {
        match self {
            Gap::Error(why) | Gap::OtherRelease(why) => why,
            Gap::NoClientRecord => "its last deployment is unfinished, or was not recorded",
            Gap::NoSystemd => "systemd does not run there",
            Gap::NoBackupHere => "it has no backup yet, and does not see those of the other hosts",
        }
    }
}

impl Situation {
    /// The diagnosis of `status`, whose hosts have gathered [`Evidence`].
    pub(crate) fn diagnose_with_claims(&self) -> Diagnosis {
        let mut found = self.findings();
        for (member, observation, evidence) in self.evidence() {
            found.extend(crash_loop(member, observation, evidence));
            found.extend(self.cannot_start(member, observation));
            found.extend(
                self.lost_address(member, evidence)
                    .or_else(|| self.closed_port(member, evidence))
                    .or_else(|| self.blocked_endpoint(member, observation, evidence)),
            );

            // A lost quorum or a full disk is the better explanation.
            if found.iter().all(|finding| !explains_stall(finding)) {
                found.extend(stalled_writes(member, observation, evidence));
            }
        }
        if self.serving_clusters().len() == 1 {
            found.extend(self.differing_access());
            found.extend(self.refused_applications());
            found.extend(self.empty_bucket(&found));
        }
        if let Some(operation) = self.running_operation(&found) {
            for finding in found.iter_mut().filter(|finding| is_absence(finding.state)) {
                finding.remedy = operation.remedy.clone();
            }
            found.push(operation);
        }

        let doubts = self.doubts();
        let claims = Vec::from_iter(Claim::ALL.map(|claim| self.judge(claim, &found, &doubts)));
        if found.iter().all(|finding| !finding.state.affects_service()) {
            let unproven = self.unproven(&claims, &found);
            found.extend(doubts.into_iter().map(|(_, finding)| finding).chain(unproven));
        }
        Diagnosis {
            claims,
            ..self.summarize(found)
        }
    }

    /// The evidence of the serving members.
    pub(super) fn evidence(&self) -> impl Iterator<Item = (&Member, &Observation, &Evidence)> {
        let serving = self.observed().filter(|(member, _)| member.is_serving());
        serving.filter_map(|(member, observation)| Some((member, observation, observation.extended.evidence.as_ref()?)))
    }

    fn judge(&self, claim: Claim, found: &[Finding], doubts: &[(Claim, Finding)]) -> JudgedClaim {
        let refutation = found.iter().find(|finding| claim.is_refuted_by(finding.state));
        let gap = self.gaps(claim).next();
        let verdict = match (refutation, gap) {
            (Some(finding), _) => Verdict::Refuted(finding.summary()),
            (None, Some((member, gap))) => Verdict::Unknown(format!("{}: {}", member.name, gap.reason())),
            (None, None) => match doubts.iter().find(|(doubted, _)| *doubted == claim) {
                Some((_, finding)) => Verdict::Unknown(finding.summary()),
                None => Verdict::Proven,
            },
        };
        JudgedClaim { claim, verdict }
    }

    /// The hosts that lack the evidence for `claim`, and why. Without a file, the claims are about this host alone.
    fn gaps(&self, claim: Claim) -> impl Iterator<Item = (&Member, Gap)> {
        let count = if self.file.is_some() { self.members.len() } else { 1 };
        let lacks_backup = claim == Claim::Backups && !self.observations().any(knows_backup);
        self.members.iter().take(count).filter_map(move |member| {
            let gap = match (&member.observation, &member.other_release) {
                (_, Some(why)) => Gap::OtherRelease(why.clone()),
                (Some(observation), _) if member.is_serving() => claim
                    .missing_evidence(observation, self.deployed.users.is_some())
                    .or(lacks_backup.then_some(Gap::NoBackupHere))?,
                _ => Gap::Error("it is not seen to serve".to_owned()),
            };
            Some((member, gap))
        })
    }

    /// One finding for each reason, because one error often leaves several claims unknown.
    fn unproven(&self, claims: &[JudgedClaim], found: &[Finding]) -> Vec<Finding> {
        let is_unknown = |judged: &&JudgedClaim| matches!(judged.verdict, Verdict::Unknown(_));
        let mut seen = Vec::new();
        let mut findings = Vec::new();
        for JudgedClaim { claim, .. } in claims.iter().filter(is_unknown) {
            for (member, gap) in self.gaps(*claim) {
                // A bucket that fails has its own finding.
                let is_reported =
                    |finding: &Finding| finding.state == State::Degraded && finding.summary().contains(gap.reason());
                if seen.contains(&(&member.name, gap.clone())) || found.iter().any(is_reported) {
                    continue;
                }
                let remedy = match gap {
                    Gap::Error(_) => self.check_again_after("correct that"),
                    Gap::OtherRelease(_) => self.check_again_after("install one release here and on all hosts"),
                    Gap::NoSystemd => self.check_again_after("check that with whatever runs the server"),
                    Gap::NoClientRecord => self.check_again_after("deploy the cluster's file again"),
                    Gap::NoBackupHere => Remedy::new(Step::start_unit("holdfast-backup")),
                };
                let effect = format!("it is unknown whether {}", claim.statement());
                let finding = Finding::on(&member.name, State::Unproven, "evidence is missing", &effect, remedy);
                findings.push(finding.detail(gap.reason()));
                seen.push((&member.name, gap));
            }
        }
        findings
    }

    /// All members have the same users, so the list of one is enough.
    fn differing_access(&self) -> Option<Finding> {
        let (observation, access) = self
            .evidence()
            .find_map(|(_, observation, evidence)| Some((observation, evidence.access.as_ref().ok()?)))?;
        let (wanted, file) = self.wanted_users(observation, access);

        let rules = AccessRules {
            requires_users: access.requires_users || (!wanted.is_empty() && !access.has_plain_port),
            issues_certificates: true,
            revoked: access.revoked.clone(),
        };
        let wanted_access = WantedAccess::new(&wanted, &access.state, rules);

        // The advice comes from the comparison that its command makes.
        let (detail, remedy) = match compare_access(&access.state, &wanted_access, &access.connecting) {
            Ok((changes, losses)) => {
                let detail = format!("the first missing step is to {}", changes.first()?);
                let permits = Permits::accepting(losses.clone());
                let step = file.map(|file| match file {
                    Some(file) => Step::Deploy(file.to_owned(), permits),
                    None => Step::Apply(permits),
                });
                let remedy = match step {
                    Ok(step) if losses.is_empty() => Remedy::new(step),
                    Ok(step) => {
                        Remedy::new(step).after("check that no application needs more access than [[clients]] gives it")
                    }
                    Err(action) => self.check_again_after(action),
                };
                (detail, remedy)
            }
            Err(refusal) => {
                let remedy = self.check_again_after("correct that, and apply [[clients]] again");
                (refusal.to_string(), remedy.hints_of(&refusal))
            }
        };
        let effect = if access.state.is_enabled {
            "an application may be locked out, or have too much access"
        } else {
            "every client may write all keys"
        };
        let cause = if wanted.is_empty() && !access.state.is_enabled {
            "authentication is disabled"
        } else {
            "the users and permissions differ from [[clients]]"
        };
        Some(Finding::about(&self.members, State::AccessDiffers, cause, effect, remedy).detail(detail))
    }

    /// The users that should exist, and the cluster's file if `deploy` makes them, and not `apply`. If that command would
    /// change more, the error says what a person must do.
    pub(super) fn wanted_users(
        &self,
        observation: &Observation,
        access: &Access,
    ) -> (Vec<ManagedUser>, Result<Option<&str>, &'static str>) {
        if let (Some(file), Some(users)) = (&self.file, &self.deployed.users) {
            return (users.clone(), Ok(Some(file)));
        }
        if access.configured.is_empty() && (access.deployed.is_some() || !access.state.managed.is_empty()) {
            let users = access.deployed.clone().unwrap_or_else(|| implied_users(&access.state));
            return (users, Err("deploy the cluster's file again"));
        }
        let is_harmless = |drift: &Drift| drift.describe().is_none() || drift.cure == Some(Cure::Apply);
        let file = if observation.drift().is_some_and(is_harmless) {
            Ok(None)
        } else {
            Err("review and apply the other pending changes")
        };
        (access.configured.clone(), file)
    }

    /// The advice for a member that is down would interfere with the operation that has stopped it.
    fn running_operation(&self, found: &[Finding]) -> Option<Finding> {
        let operation = self
            .observations()
            .find_map(|observation| observation.extended.evidence.as_ref()?.operation.as_ref())?;
        let first = found
            .iter()
            .filter(|finding| finding.state.affects_service())
            .min_by_key(|finding| finding.state)?;
        if !is_absence(first.state) {
            return None;
        }

        let absent = &first.hosts;
        let effect = format!("{} may be down on purpose", list_words(absent));
        let wait = self.check_again_after("wait for that operation to end");
        Some(Finding::about(
            absent,
            State::OperationRunning,
            operation,
            &effect,
            wait,
        ))
    }

    fn lost_address(&self, member: &Member, evidence: &Evidence) -> Option<Finding> {
        let address = evidence.access.as_ref().ok()?.lost_address?;
        let remedy = self
            .check_again_after("bring its interface up, or give the host that address again")
            .or(
                "if it has a new address, give the applications their files again after",
                Step::APPLY,
            );
        let (cause, effect) = (
            "the address that the applications were given is gone",
            "they cannot connect",
        );
        Some(Finding::on(&member.name, State::AccessDiffers, cause, effect, remedy).detail(address))
    }

    fn closed_port(&self, member: &Member, evidence: &Evidence) -> Option<Finding> {
        let (port, filter) = evidence.access.as_ref().ok()?.closed_port?;
        let mut remedy = self.check_again_after(format!("{} to the port {port}", filter.action("other hosts")));
        if self.members.len() == 1 {
            remedy = remedy.hint("if all applications run on this host, set listen.client to a loopback address");
        }
        let cause = format!("{} closes the client port {port}", filter.name());
        let effect = "no application on another host can connect";
        Some(Finding::on(&member.name, State::AccessDiffers, &cause, effect, remedy))
    }

    fn blocked_endpoint(&self, member: &Member, observation: &Observation, evidence: &Evidence) -> Option<Finding> {
        let error = evidence.access.as_ref().ok()?.endpoint_error.as_ref()?;
        let remedy = match observation.drift().filter(|drift| drift.describe().is_some()) {
            Some(drift) => drift.remedy().on(&[member]),
            None => self.check_again_after(or_undo_suspects(
                "check the host's firewall, and the server's certificate",
                observation,
            )),
        };
        let (cause, effect) = (
            "the applications' endpoint does not respond",
            "they probably cannot connect",
        );
        Some(
            Finding::on(&member.name, State::AccessDiffers, cause, effect, remedy)
                .detail(with_suspects(error, observation)),
        )
    }

    fn empty_bucket(&self, found: &[Finding]) -> Option<Finding> {
        let lacks_backup = |(_, _, evidence): &(_, _, &Evidence)| evidence.is_in_bucket == Some(Ok(false));
        let (member, ..) = self.evidence().find(lacks_backup)?;
        if found.iter().any(|finding| Claim::Backups.is_refuted_by(finding.state)) {
            return None;
        }
        let back_up = Remedy::new(Step::BackUp(self.file.clone()));
        let (cause, effect) = (
            "the bucket has no backup of this store",
            "it would not survive the loss of the hosts",
        );
        Some(Finding::about(&[member], State::NoRecentBackup, cause, effect, back_up))
    }
}

/// Whether the host sees a backup of its store, or needs none.
fn knows_backup(observation: &Observation) -> bool {
    let in_bucket = observation
        .extended
        .evidence
        .as_ref()
        .and_then(|evidence| evidence.is_in_bucket.as_ref());
    observation.backup != Some(BackupAge::Missing) || in_bucket == Some(&Ok(true))
}

/// Whether a stop on purpose can cause this state.
pub(super) fn is_absence(state: State) -> bool {
    use State::*;

    matches!(
        state,
        NotSetUp | DataLost | QuorumLost | Stopped | NoLeader | MemberDown | HostUnobserved | Network
    )
}

fn explains_stall(finding: &Finding) -> bool {
    finding.state.affects_service() && finding.state < State::WritesStalled
}

fn stalled_writes(member: &Member, observation: &Observation, evidence: &Evidence) -> Option<Finding> {
    let Verdict::Refuted(error) = &evidence.commit else {
        return None;
    };
    let is_disk_slow = observation
        .response()
        .is_some_and(|response| response.slow_disk_bytes.is_some());
    let (cause, remedy) = if is_disk_slow {
        let kernel_log = Remedy::look(Look::KernelLog).after("check the disk and its connection");
        ("the disk does not complete writes", kernel_log)
    } else {
        let remedy = server_log().note("to look for the cause, which is unknown");
        ("no entry is committed", with_log_lines(remedy, observation))
    };
    let effect = "writes through that member fail";
    Some(
        Finding::on(&member.name, State::WritesStalled, cause, effect, remedy.on(&[member]))
            .detail(with_suspects(error, observation)),
    )
}

fn crash_loop(member: &Member, observation: &Observation, evidence: &Evidence) -> Option<Finding> {
    let Some(Ok(crashes @ CRASHES_MIN..)) = evidence.crashes else {
        return None;
    };
    let remedy = server_log()
        .note("to see what ends it")
        .or("once the cause is corrected", Step::ResetCrashCount);
    let (cause, effect) = ("the server keeps crashing", "its clients get errors each time");
    let finding = Finding::on(&member.name, State::CrashLoop, cause, effect, remedy.on(&[member]));
    let restarts = format!("{crashes} restarts within {} minutes", CRASH_WINDOW.as_secs() / 60);
    Some(finding.detail(with_suspects(restarts, observation)))
}
