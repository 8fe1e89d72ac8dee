//! A whole cluster, described by one file on the operator's machine: the file, the state of its hosts, and the steps
//! that make them agree. `commands/deploy` executes the steps over [`Ssh`], with the commands of each host.

mod bucket;
mod clients;
mod cluster_file;
pub(crate) mod commands;
mod fleet;
mod host_state;
mod kubernetes_size;
mod outcome;
mod package;
mod planner;
#[cfg(test)]
mod planner_tests;
mod secrets;
mod settings;
mod split;
mod ssh;
mod starter;
mod takeover;

pub(crate) use cluster_file::{ClusterFile, HostEntry};
pub(crate) use fleet::{LONG_LIMIT, SHORT_LIMIT};
pub(crate) use host_state::{ClusterMember, ConfigFile, HostState, MemberState};
pub(crate) use kubernetes_size::KubernetesSize;
pub(crate) use package::Package;
pub(crate) use planner::{Action, DeployPlan, Intent, Observed, Step, plan, plan_before_restore, signing_host};
pub(crate) use secrets::SecretsDir;
pub(crate) use ssh::{ControlDir, Input, Reply, Ssh};
pub(crate) use starter::{HostArgument, Starter};
pub(crate) use takeover::{PresentConfig, SettingChange};

use crate::command::Failure;
use crate::exit_code::Exit;

/// Why a deployment cannot continue: for each affected host, the cause and the next step.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .problems.join("\n"))]
pub(crate) struct DeployError {
    pub(crate) exit: Exit,
    pub(crate) problems: Vec<String>,
}

impl Failure for DeployError {
    fn exit(&self) -> Exit {
        self.exit
    }
}

impl DeployError {
    pub(crate) fn new(exit: Exit, problem: impl Into<String>) -> DeployError {
        DeployError {
            exit,
            problems: vec![problem.into()],
        }
    }

    /// An error that concerns one host.
    pub(crate) fn on(host: impl std::fmt::Display, exit: Exit, problem: &str) -> DeployError {
        DeployError::new(exit, format!("{host}: {problem}"))
    }

    /// All values, or the problems of all failed results with the exit code of the first.
    pub(crate) fn collect<T>(results: impl IntoIterator<Item = Result<T, DeployError>>) -> Result<Vec<T>, DeployError> {
        let (mut values, mut failure) = (Vec::new(), None::<DeployError>);
        for result in results {
            match (result, &mut failure) {
                (Ok(value), _) => values.push(value),
                (Err(error), Some(first)) => first.problems.extend(error.problems),
                (Err(error), None) => failure = Some(error),
            }
        }
        failure.map_or(Ok(values), Err)
    }
}
