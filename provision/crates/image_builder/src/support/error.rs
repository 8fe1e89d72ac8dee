use std::io;
use std::path::{Path, PathBuf};

use provision_base::exit_code::Exit;
use provision_base::hint::Hint;
use provision_base::shell_command;
use provision_base::subprocess::SubprocessError;

/// An error while building, booting or inspecting an image.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ImageError {
    /// A file could not be read or written.
    #[error("cannot {attempt} {}: {source}", path.display())]
    File {
        /// What was attempted, as in "read".
        attempt: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// An image description, a checks file or an argument is invalid.
    #[error("{subject}: {message}")]
    Description {
        /// The file or flag.
        subject: String,
        /// The problem, and the expected form.
        message: String,
    },
    /// An input of a step is missing.
    #[error("{what} {} is missing", path.display())]
    Missing {
        what: &'static str,
        path: PathBuf,
        /// How to create the missing input.
        remedy: Hint,
    },
    #[error(transparent)]
    Subprocess(#[from] SubprocessError),
    #[error("Packer has no QEMU plugin")]
    PluginNotInstalled,
    #[error("cannot build the base system: {reason}, and sudo is not installed")]
    NeedsRoot {
        /// Why a user namespace is no alternative.
        reason: String,
    },
    /// A guest did not reach an expected state.
    #[error("{machine}: {message}; end of its serial log {}:\n{tail}", log.display())]
    Guest {
        machine: String,
        /// The state that was expected.
        message: String,
        log: PathBuf,
        tail: String,
    },
    /// A guest has reported this, in its own words.
    #[error("the guest's first boot has failed:\n{reason}")]
    FirstBoot { reason: String },
    #[error("the guest does not serve: {reason}")]
    NotServing { reason: String },
    /// Checks of the built image failed.
    #[error("{image}: {failed} of {total} checks failed: {names}")]
    Verification {
        /// The image's file.
        image: String,
        failed: usize,
        total: usize,
        names: String,
    },
    /// An image does not match its checksums, or has no trusted signature.
    #[error("{image}: {reason}")]
    Untrusted {
        /// The image's name or file.
        image: String,
        reason: String,
    },
    /// An image exceeds the budget in its description.
    #[error("{image}: {what} is over budget: {usage}")]
    OverBudget {
        /// The image's name or file.
        image: String,
        /// The quantity that exceeds the budget.
        what: String,
        /// The actual value and the limit.
        usage: String,
    },
    /// Two systems differ.
    #[error("{first} and {second} differ")]
    Different { first: String, second: String },
    /// An error whose next step only its caller knows.
    #[error("{error}")]
    Advised { error: Box<ImageError>, hint: Hint },
    /// Another run holds the directory's lock.
    #[error("{} is held by another run", path.display())]
    Busy {
        /// The lock file.
        path: PathBuf,
    },
}

impl ImageError {
    pub(crate) fn hints(&self) -> Vec<Hint> {
        match self {
            ImageError::PluginNotInstalled => vec![Hint::run(
                "run",
                shell_command!["packer", "plugins", "install", "github.com/hashicorp/qemu"],
            )],
            ImageError::NeedsRoot { .. } => vec![Hint::text("run this command as root")],
            ImageError::OverBudget { .. } => vec![Hint::text("reduce it, or raise [budget] in its image.toml")],
            ImageError::Busy { .. } => vec![Hint::text("wait for it to finish, or choose another directory")],
            ImageError::Missing { remedy, .. } => vec![remedy.clone()],
            ImageError::Advised { error, hint } => [error.hints(), vec![hint.clone()]].concat(),
            _ => Vec::new(),
        }
    }

    /// The exit code for this error.
    pub(crate) fn exit(&self) -> Exit {
        match self {
            Self::Description { .. } => Exit::BadConfiguration,
            Self::Different { .. } => Exit::ChangesPending,
            Self::Busy { .. } => Exit::Deferred,
            Self::Verification { .. } | Self::Untrusted { .. } | Self::OverBudget { .. } => Exit::VerificationFailed,
            Self::Advised { error, .. } => error.exit(),
            _ => Exit::Failed,
        }
    }

    pub(crate) fn hint(self, hint: Hint) -> Self {
        Self::Advised {
            error: Box::new(self),
            hint,
        }
    }

    /// The file at `path` is invalid.
    pub(crate) fn invalid(path: &Path, message: impl Into<String>) -> Self {
        Self::description(path.display().to_string(), message)
    }

    pub(crate) fn missing(what: &'static str, path: &Path, remedy: Hint) -> Self {
        Self::Missing {
            what,
            path: path.to_owned(),
            remedy,
        }
    }

    pub(crate) fn description(subject: impl Into<String>, message: impl Into<String>) -> Self {
        Self::Description {
            subject: subject.into(),
            message: message.into(),
        }
    }
}

/// Returns a `map_err` adapter that adds the operation and path to an I/O error.
pub(crate) fn file_error<'a>(attempt: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> ImageError + use<'a> {
    move |source| ImageError::File {
        attempt,
        path: path.to_owned(),
        source,
    }
}
