//! The result of a diagnosis, as text and as JSON.

use std::borrow::Cow;

use provision_base::text::list_words;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Serialize, Serializer};
use serde_json::json;

use super::evidence::JudgedClaim;
use super::{Advice, Remedy, Situation};
use crate::command::{CommandError, ErrorKind, Hint, ShellCommand};
use crate::exit_code::Exit;

/// A cause precedes its consequences, and otherwise the more urgent state comes first. Scripts read the names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum State {
    TwoClusters,
    /// A member has committed entries that its leader lacked. Only the operator can choose between the two histories.
    Diverged,
    /// This machine is a clone, or another one with a copy of its disk may have replaced it.
    Cloned,
    /// The archive or a backup has writes that the serving cluster lacks, and the operator has not decided yet.
    RolledBack,
    /// A command has left its work unfinished. It precedes the states that this can cause.
    CommandUnfinished,
    DiskFull,
    /// The clock has jumped so far that certificates are rejected.
    ClockWrong,
    CertificateExpired,
    /// The server has failed, cannot start, or is frozen.
    ServerFailed,
    /// The server runs, but it could not start again.
    CannotStart,
    /// No member is seen to serve, but some cannot be observed.
    Unknown,
    /// A rolling operation, another command or a reboot may be why a member is down.
    OperationRunning,
    NotSetUp,
    DataLost,
    QuorumLost,
    Stopped,
    NoLeader,
    /// A member that keeps running may have wrong data.
    Corrupt,
    WritesRefused,
    /// The data of a member is damaged, or is that of a former cluster.
    MemberUnusable,
    /// An outdated list of hosts can cause the states below, and their commands need the current file.
    FileOutdated,
    /// It precedes the members that are down, because the deployment was about to start them.
    DeploymentUnfinished,
    MemberDown,
    HostUnobserved,
    /// A member serves, but another host cannot connect to one of its ports.
    Network,
    /// A member has a leader, but a proposal through it is not committed.
    WritesStalled,
    CrashLoop,
    /// The users, their permissions or the switch for authentication differ from `[[clients]]`.
    AccessDiffers,
    /// The members keep denying an application's calls, or its TLS handshakes keep failing.
    ClientRefused,
    /// It can make the archive seem old, and a bucket reject requests.
    ClockSkew,
    /// The database is above its quota, and only the reserve of the quota guard keeps it writable.
    ReserveInUse,
    /// The network reaches the store without credentials, and the operator has not accepted that.
    Open,
    /// Any other failure, such as that of a timer or of the log archive.
    Degraded,
    /// A claim is neither proven nor refuted.
    Unproven,
    ChangesPending,
    /// The member is alone, although its configuration lists others.
    MembersMissing,
    CertificateExpiring,
    DiskFilling,
    StoreFilling,
    SlowDisk,
    MixedVersions,
    BackupFailed,
    DrillFailed,
    NoRecentBackup,
    /// Backups that the retention would keep were removed for lack of space.
    RetentionNotMet,
    /// Another scheduled job has failed.
    JobFailed,
    FileChanged,
    /// Something that the operator may have intended, such as a drop-in.
    Notice,
}

impl State {
    fn exit(self) -> Exit {
        match self {
            State::FileOutdated | State::OperationRunning | State::ClockSkew => Exit::Done,
            State::CommandUnfinished | State::DeploymentUnfinished | State::ChangesPending => Exit::ChangesPending,
            _ if self <= State::Degraded => Exit::Unhealthy,
            _ => Exit::Done,
        }
    }

    /// Whether clients or the redundancy are affected, as opposed to the maintenance.
    pub(crate) fn affects_service(self) -> bool {
        self.exit() == Exit::Unhealthy && !matches!(self, State::ReserveInUse | State::Open | State::Degraded)
    }

    pub(crate) fn name(self) -> String {
        json!(self).as_str().expect("a state is a string").to_owned()
    }
}

/// One thing that is wrong. It reads "CAUSE (DETAIL), so EFFECT".
///
/// A rule makes it with a [`Remedy`]. Only one with an [`Advice`] has a command to show.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Finding<R = Remedy> {
    pub(crate) state: State,
    pub(crate) exit: Exit,
    pub(crate) hosts: Vec<String>,
    cause: Cause,
    /// The evidence from the first host, such as an error message.
    detail: Option<String>,
    effect: String,
    pub(crate) remedy: R,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Cause {
    /// It is followed by "on HOSTS", so that one finding can stand for several hosts.
    OnHosts(String),
    /// It names the hosts itself, or concerns all of them.
    Clause(String),
    /// The evidence fits both of these clauses.
    Either([String; 2]),
}

impl Finding {
    /// A finding whose cause is on one host, such as "the disk is full".
    pub(super) fn on(host: &str, state: State, cause: &str, effect: &str, remedy: Remedy) -> Finding {
        Finding {
            cause: Cause::OnHosts(cause.to_owned()),
            ..Finding::about(&[host], state, cause, effect, remedy)
        }
    }

    /// A finding whose cause is a whole clause, such as "a cannot reach b and c".
    pub(super) fn about(hosts: &[impl AsRef<str>], state: State, cause: &str, effect: &str, remedy: Remedy) -> Finding {
        Finding {
            state,
            exit: state.exit(),
            hosts: hosts.iter().map(|host| host.as_ref().to_owned()).collect(),
            cause: Cause::Clause(cause.to_owned()),
            detail: None,
            effect: effect.to_owned(),
            remedy,
        }
    }

    /// A finding whose evidence has two explanations, each with its own remedy. `remedy` must be right for both.
    pub(super) fn either(
        hosts: &[impl AsRef<str>],
        state: State,
        explanations: [(String, Remedy); 2],
        effect: &str,
        remedy: Remedy,
    ) -> Finding {
        let cause = Cause::Either(explanations.each_ref().map(|(cause, _)| cause.clone()));
        let add = |remedy: Remedy, (cause, own)| remedy.or_remedy(format!("if {cause}"), own);
        let remedy = explanations.into_iter().fold(remedy, add);
        Finding {
            cause,
            ..Finding::about(hosts, state, "", effect, remedy)
        }
    }

    pub(super) fn detail(mut self, detail: impl std::fmt::Display) -> Finding {
        // The headline is one line, also if an error has several.
        let line = detail.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
        self.detail = Some(line).filter(|line| !line.is_empty());
        self
    }

    pub(super) fn with_exit(self, exit: Exit) -> Finding {
        Finding { exit, ..self }
    }

    /// Adds the losses of the remedy.
    pub(crate) fn advised(self, situation: &Situation) -> Finding<Advice> {
        Finding {
            state: self.state,
            exit: self.exit,
            hosts: self.hosts,
            cause: self.cause,
            detail: self.detail,
            effect: self.effect,
            remedy: situation.advise(self.remedy),
        }
    }
}

impl<R> Finding<R> {
    /// The cause with its hosts, but without the detail, which may change from one moment to the next.
    pub(crate) fn short_cause(&self) -> String {
        match &self.cause {
            Cause::OnHosts(cause) => format!("{cause} on {}", list_words(&self.hosts)),
            Cause::Clause(clause) => clause.clone(),
            Cause::Either([first, second]) => format!("either {first}, or {second}"),
        }
    }

    fn cause(&self) -> String {
        match &self.detail {
            Some(detail) => format!("{} ({detail})", self.short_cause()),
            None => self.short_cause(),
        }
    }

    /// A sentence without its capital and its full stop.
    pub(crate) fn summary(&self) -> String {
        format!("{}, so {}", self.cause(), self.effect)
    }
}

impl Finding<Advice> {
    /// Adds the hosts of `other` if it says the same about them. Returns whether it does.
    pub(super) fn merge(&mut self, other: &Finding<Advice>) -> bool {
        let says_same = (self.state, &self.cause, &self.effect) == (other.state, &other.cause, &other.effect);
        if !says_same || !self.remedy.merge(&other.remedy) {
            return false;
        }
        self.hosts.extend(other.hosts.iter().cloned());
        self.hosts.sort();
        self.hosts.dedup();
        true
    }

    /// The lines for a finding that is not in the headline.
    pub(crate) fn as_further(&self) -> String {
        let start = format!("Also, {}.\n  {}", self.summary(), self.remedy.next_line());
        let hints = match self.cause {
            Cause::Either(_) => self.remedy.hints(),
            _ => self.remedy.caveats(),
        };
        hints.iter().fold(start, |text, hint| format!("{text}\n    {hint}"))
    }

    /// The error of a command that cannot continue because of this finding.
    pub(crate) fn error(&self, kind: ErrorKind) -> CommandError {
        let next = Hint::run(self.remedy.when().as_deref().unwrap_or("next"), self.remedy.command());
        CommandError::new(kind, self.summary())
            .hint(next)
            .with_hints(self.remedy.hints())
    }
}

#[derive(Serialize, JsonSchema)]
struct FindingJson<'a> {
    state: State,
    summary: String,
    hosts: &'a [String],
    cause: String,
    effect: &'a str,
    command: ShellCommand,
    when: Option<String>,
    run_on: &'a [String],
    action: Option<&'a str>,
    alternatives: &'a [Hint],
    /// What the command takes away.
    losses: &'a [String],
    /// The possible causes, if the evidence does not decide between them.
    explanations: &'a [String],
}

impl Serialize for Finding<Advice> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let json = FindingJson {
            state: self.state,
            summary: self.summary(),
            hosts: &self.hosts,
            cause: self.cause(),
            effect: &self.effect,
            command: self.remedy.command(),
            when: self.remedy.when(),
            run_on: &self.remedy.run_on,
            action: self.remedy.action.as_deref(),
            alternatives: &self.remedy.alternatives,
            losses: &self.remedy.losses,
            explanations: match &self.cause {
                Cause::Either(both) => both,
                _ => &[],
            },
        };
        json.serialize(serializer)
    }
}

impl JsonSchema for Finding<Advice> {
    fn schema_name() -> Cow<'static, str> {
        "Finding".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        FindingJson::json_schema(generator)
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Diagnosis")]
pub(crate) struct DiagnosisJson {
    state: OverallState,
    sentence: String,
    /// The remedy of the first finding.
    command: Option<ShellCommand>,
    /// The most causal first.
    findings: Vec<Finding<Advice>>,
    /// Empty unless the evidence was gathered.
    claims: Vec<JudgedClaim>,
}

/// The state of the first finding, or `healthy`.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum OverallState {
    Healthy,
    #[serde(untagged)]
    Finding(State),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Diagnosis {
    /// The state of the members if they are healthy, such as "3 of 3 members serving".
    pub(crate) serving: String,
    /// The most causal first.
    pub(crate) findings: Vec<Finding<Advice>>,
    /// Empty unless the evidence was gathered.
    pub(crate) claims: Vec<JudgedClaim>,
}

impl Diagnosis {
    /// Any failure outweighs pending changes.
    pub(crate) fn exit(&self) -> Exit {
        let rank = |exit: &Exit| {
            (
                *exit == Exit::Unhealthy,
                *exit != Exit::Done,
                *exit != Exit::ChangesPending,
            )
        };
        self.findings
            .iter()
            .map(|finding| finding.exit)
            .max_by_key(rank)
            .unwrap_or(Exit::Done)
    }

    /// The first finding that is more than a warning or a pending change.
    pub(crate) fn failure(&self) -> Option<&Finding<Advice>> {
        self.findings.iter().find(|finding| finding.exit == Exit::Unhealthy)
    }

    pub(crate) fn find(&self, state: State) -> Option<&Finding<Advice>> {
        self.findings.iter().find(|finding| finding.state == state)
    }

    pub(crate) fn sentence(&self) -> String {
        let Some(first) = self.findings.first().map(Finding::summary) else {
            return format!("Healthy: {}.", self.serving);
        };
        match self.exit() {
            Exit::Done if self.find(State::Unproven).is_some() => {
                format!("Not proven healthy: {}, but {first}.", self.serving)
            }
            Exit::Done => format!("Healthy, with warnings: {}, but {first}.", self.serving),
            Exit::Unhealthy => format!("Needs attention: {first}."),
            _ => format!("Needs attention: {}, but {first}.", self.serving),
        }
    }

    /// One sentence, and the remedy unless all is well.
    pub(crate) fn headline(&self) -> String {
        let mut lines = vec![self.sentence()];
        if let Some(Finding { remedy, .. }) = self.findings.first() {
            lines.push(remedy.next_line());
            lines.extend(remedy.hints().iter().map(|hint| format!("  {hint}")));
        }
        lines.join("\n")
    }

    /// The findings that are not in the headline.
    pub(crate) fn further(&self) -> Option<String> {
        let further: Vec<String> = self.findings.iter().skip(1).map(Finding::as_further).collect();
        (!further.is_empty()).then(|| further.join("\n"))
    }

    pub(crate) fn json(&self) -> DiagnosisJson {
        let first = self.findings.first();
        DiagnosisJson {
            state: first.map_or(OverallState::Healthy, |first| OverallState::Finding(first.state)),
            sentence: self.sentence(),
            command: first.map(|first| first.remedy.command()),
            findings: self.findings.clone(),
            claims: self.claims.clone(),
        }
    }
}
