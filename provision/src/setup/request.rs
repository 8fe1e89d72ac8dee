//! What a command asks of [`converge`](super::converge()).

use std::time::Duration;

use super::plan::Goal;
use crate::command::guard::Consent;
use crate::command::{ShellCommand, shell_command};
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::WhenMissing;

#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) goal: Goal,
    /// Whether the plan is only shown.
    pub(crate) is_plan: bool,
    pub(crate) when_missing: WhenMissing,
    pub(crate) overwrite_drift: bool,
    pub(crate) consents: Vec<Consent>,
    pub(crate) activation: Activation,
    /// How long to wait for the other first members, or for this host's turn.
    pub(crate) wait: Duration,
    pub(crate) checks: Checks,
    /// The cluster's name, if the operator wants an empty store on a host that has had data.
    pub(crate) recreate: Option<String>,
    /// Whether the run ends a pending first boot. That boot has further work after its own run.
    pub(crate) ends_first_boot: bool,
}

/// How a change reaches the running server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Activation {
    /// Refuses a change that needs a restart, and leaves stopped timers and the membership alone.
    Reload,
    /// Restarts it if necessary, without waiting for the other members.
    RestartNow,
    /// Restarts it if necessary, when the cluster can spare it.
    RestartInTurn,
}

/// Whether a host is checked before its server starts, and searched for the backups of an earlier store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Checks {
    Run,
    /// `deploy` has just done both, and neither may hold up a recovery.
    Skip,
}

impl Request {
    /// Installs the configuration, and starts no stopped server.
    pub(crate) fn apply() -> Request {
        Request {
            goal: Goal::Configured,
            is_plan: false,
            when_missing: WhenMissing::Refuse,
            overwrite_drift: false,
            consents: Vec::new(),
            activation: Activation::RestartInTurn,
            wait: Duration::ZERO,
            checks: Checks::Skip,
            recreate: None,
            ends_first_boot: false,
        }
    }

    /// Applies the whole configuration without a restart, or nothing.
    pub(crate) fn reload() -> Request {
        Request {
            activation: Activation::Reload,
            ..Request::apply()
        }
    }

    /// Ends with a serving member.
    pub(crate) fn bootstrap(wait: Duration) -> Request {
        Request {
            goal: Goal::Bootstrapped,
            when_missing: WhenMissing::Defaults,
            wait,
            checks: Checks::Run,
            ends_first_boot: true,
            ..Request::apply()
        }
    }

    pub(super) fn is_reload(&self) -> bool {
        self.activation == Activation::Reload
    }

    pub(super) fn starts_member(&self) -> bool {
        self.goal != Goal::Configured
    }

    /// The command that executes this request's plan.
    pub(super) fn command(&self, global: &GlobalArguments) -> ShellCommand {
        let command = if self.starts_member() {
            shell_command!["provision", "bootstrap"]
        } else {
            shell_command!["provision", "apply"]
        };
        command
            .args(global.flags())
            .args(self.overwrite_drift.then_some("--overwrite-drift"))
            .args(self.recreate.iter().map(|name| format!("--recreate={name}")))
    }
}
