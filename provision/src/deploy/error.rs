//! Why a command for a whole cluster fails.

use crate::command::{CommandError, ErrorKind, Hint};
use crate::exit_code::Exit;
use provision_base::hint::with_hints;

/// Why a deployment cannot continue: the cause for each affected host, and the next steps. Unlike a
/// [`CommandError`], it can be merged with the errors of other hosts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", with_hints(&.problems.join("\n"), .hints))]
pub(crate) struct DeployError {
    pub(crate) exit: Exit,
    pub(crate) problems: Vec<String>,
    pub(crate) hints: Vec<Hint>,
}

impl From<DeployError> for CommandError {
    fn from(mut error: DeployError) -> CommandError {
        let hints = std::mem::take(&mut error.hints);
        CommandError::new(ErrorKind::of_exit(error.exit), error).with_hints(hints)
    }
}

impl DeployError {
    pub(crate) fn new(exit: Exit, problem: impl Into<String>) -> DeployError {
        DeployError {
            exit,
            problems: vec![problem.into()],
            hints: Vec::new(),
        }
    }

    pub(crate) fn refused(problems: Vec<String>) -> DeployError {
        DeployError {
            exit: Exit::RefusedForSafety,
            problems,
            hints: Vec::new(),
        }
    }

    /// An error that concerns one host.
    pub(crate) fn on(host: impl std::fmt::Display, exit: Exit, problem: &str) -> DeployError {
        DeployError::new(exit, format!("{host}: {problem}"))
    }

    /// The exit code, cause and hints of `error`.
    pub(crate) fn of(error: &CommandError) -> DeployError {
        DeployError::new(error.exit(), error.cause().to_string()).with_hints(error.hints().to_vec())
    }

    /// Adds a hint, unless another host has led to the same one.
    pub(crate) fn hint(mut self, hint: Hint) -> DeployError {
        if !self.hints.contains(&hint) {
            self.hints.push(hint);
        }
        self
    }

    pub(crate) fn with_hints(self, hints: impl IntoIterator<Item = Hint>) -> DeployError {
        hints.into_iter().fold(self, DeployError::hint)
    }

    /// Adds a line to the cause.
    pub(crate) fn and(mut self, line: impl Into<String>) -> DeployError {
        self.problems.push(line.into());
        self
    }

    pub(crate) fn before_any_change(self) -> DeployError {
        self.and("Nothing was changed.")
    }

    /// All values, or the problems of all failed results with the exit code of the first.
    pub(crate) fn collect<T>(results: impl IntoIterator<Item = Result<T, DeployError>>) -> Result<Vec<T>, DeployError> {
        let (mut values, mut errors) = (Vec::new(), Vec::new());
        for result in results {
            match result {
                Ok(value) => values.push(value),
                Err(error) => errors.push(error),
            }
        }
        errors.into_iter().reduce(DeployError::merge).map_or(Ok(values), Err)
    }

    fn merge(mut self, other: DeployError) -> DeployError {
        self.problems.extend(other.problems);
        self.with_hints(other.hints)
    }
}
