//! The result of a diagnosis, as text and as JSON.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::command::{CommandError, ErrorKind, Hint, ShellCommand};
use crate::exit_code::Exit;

/// From the most urgent to the least. Scripts read the names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum State {
    TwoClusters,
    /// A member has committed entries that its leader lacked. Only the operator can choose between the two histories.
    Diverged,
    /// No member is seen to serve, but some cannot be observed.
    Unknown,
    NotSetUp,
    DataLost,
    QuorumLost,
    Stopped,
    NoLeader,
    WritesRefused,
    /// The data of a member is damaged, or is that of a former cluster.
    MemberUnusable,
    /// An outdated list of hosts can cause the states below, and their commands need the current file.
    FileOutdated,
    /// It precedes the members that are down, because the deployment was about to start them.
    DeploymentUnfinished,
    MemberDown,
    HostUnobserved,
    /// Any other failure, such as that of a timer or of the log archive.
    Degraded,
    ChangesPending,
    /// The member is alone, although its configuration lists others.
    MembersMissing,
    MixedVersions,
    BackupFailed,
    NoRecentBackup,
    FileChanged,
}

impl State {
    pub(crate) fn exit(self) -> Exit {
        match self {
            State::FileOutdated
            | State::FileChanged
            | State::MembersMissing
            | State::BackupFailed
            | State::MixedVersions
            | State::NoRecentBackup => Exit::Done,
            State::DeploymentUnfinished | State::ChangesPending => Exit::ChangesPending,
            _ => Exit::Unhealthy,
        }
    }
}

/// One thing that is wrong, and its command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Finding {
    pub(crate) state: State,
    /// A sentence without its capital and its full stop.
    pub(crate) summary: String,
    pub(crate) command: ShellCommand,
    /// Where or when to run the command, such as "on db-3".
    pub(crate) when: Option<String>,
}

impl Finding {
    pub(crate) fn new(state: State, summary: impl Into<String>, command: ShellCommand) -> Finding {
        Finding {
            state,
            summary: summary.into(),
            command,
            when: None,
        }
    }

    pub(crate) fn when(self, when: impl Into<String>) -> Finding {
        Finding {
            when: Some(when.into()),
            ..self
        }
    }

    pub(crate) fn next_line(&self) -> String {
        match &self.when {
            Some(when) => format!("Next, {when}: {}", self.command),
            None => format!("Next: {}", self.command),
        }
    }

    pub(crate) fn hint(&self) -> Hint {
        Hint::run(self.when.as_deref().unwrap_or("next"), self.command.clone())
    }

    /// The error of a command that cannot continue because of this finding.
    pub(crate) fn error(&self, kind: ErrorKind) -> CommandError {
        CommandError::new(kind, self.summary.clone()).hint(self.hint())
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Diagnosis {
    /// The state of the members if they are healthy, such as "3 of 3 members serving".
    pub(crate) serving: String,
    /// The most urgent first.
    pub(crate) findings: Vec<Finding>,
}

impl Diagnosis {
    pub(crate) fn exit(&self) -> Exit {
        let exits = self.findings.iter().map(|finding| finding.state.exit());
        exits.max_by_key(|exit| exit.code()).unwrap_or(Exit::Done)
    }

    /// The most urgent finding that affects clients or the redundancy.
    pub(crate) fn failure(&self) -> Option<&Finding> {
        self.findings
            .iter()
            .find(|finding| finding.state.exit() == Exit::Unhealthy)
    }

    pub(crate) fn sentence(&self) -> String {
        let Some(first) = self.findings.first() else {
            return format!("Healthy: {}.", self.serving);
        };
        match self.exit() {
            Exit::Done => format!("Healthy, with warnings: {}, but {}.", self.serving, first.summary),
            Exit::Unhealthy => format!("Needs attention: {}.", first.summary),
            _ => format!("Needs attention: {}, but {}.", self.serving, first.summary),
        }
    }

    /// One sentence, and one command unless all is well.
    pub(crate) fn headline(&self) -> String {
        match self.findings.first() {
            Some(first) => format!("{}\n{}", self.sentence(), first.next_line()),
            None => self.sentence(),
        }
    }

    pub(crate) fn json(&self) -> Value {
        let first = self.findings.first();
        json!({
            "state": first.map_or(json!("healthy"), |first| json!(first.state)),
            "sentence": self.sentence(),
            "command": first.map(|first| &first.command),
            "findings": self.findings,
        })
    }
}
