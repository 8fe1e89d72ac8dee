//! Why a command for a whole cluster fails.

use crate::command::{ErrorKind, Failure};
use crate::exit_code::Exit;

/// Why a deployment cannot continue: for each affected host, the cause and the next step.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .problems.join("\n"))]
pub(crate) struct DeployError {
    pub(crate) exit: Exit,
    pub(crate) problems: Vec<String>,
}

impl Failure for DeployError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::of_exit(self.exit)
    }
}

impl DeployError {
    pub(crate) fn new(exit: Exit, problem: impl Into<String>) -> DeployError {
        DeployError {
            exit,
            problems: vec![problem.into()],
        }
    }

    pub(crate) fn refused(problems: Vec<String>) -> DeployError {
        DeployError {
            exit: Exit::RefusedForSafety,
            problems,
        }
    }

    /// An error that concerns one host.
    pub(crate) fn on(host: impl std::fmt::Display, exit: Exit, problem: &str) -> DeployError {
        DeployError::new(exit, format!("{host}: {problem}"))
    }

    /// Adds a line, such as the next step.
    pub(crate) fn and(mut self, line: impl Into<String>) -> DeployError {
        self.problems.push(line.into());
        self
    }

    pub(crate) fn before_any_change(self) -> DeployError {
        self.and("Nothing was changed.")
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
