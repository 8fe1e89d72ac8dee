use std::io;
use std::path::{Path, PathBuf};

use provision_base::exit_code::Exit;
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
    #[error("{what} {} is missing: {remedy}", path.display())]
    Missing {
        what: &'static str,
        path: PathBuf,
        /// How to create the missing input.
        remedy: String,
    },
    #[error(transparent)]
    Subprocess(#[from] SubprocessError),
    #[error("Packer has no QEMU plugin: run `packer plugins install github.com/hashicorp/qemu`")]
    PluginNotInstalled,
    #[error("only root can build the base system, and sudo is not installed; run this command as root")]
    NeedsRoot,
    /// A guest did not reach an expected state.
    #[error("{machine}: {message}; end of its serial log {}:\n{tail}", log.display())]
    Guest {
        machine: String,
        /// The state that was expected.
        message: String,
        log: PathBuf,
        tail: String,
    },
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
    #[error("{image}: {what} is over budget: {usage}; reduce it, or raise [budget] in its image.toml")]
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
    /// Another run holds the directory's lock.
    #[error("{} is held by another run: wait for it to finish, or choose another directory", path.display())]
    Busy {
        /// The lock file.
        path: PathBuf,
    },
}

impl ImageError {
    /// The exit code for this error.
    pub(super) fn exit(&self) -> Exit {
        match self {
            Self::Description { .. } => Exit::BadConfiguration,
            Self::Different { .. } => Exit::ChangesPending,
            Self::Busy { .. } => Exit::Deferred,
            Self::Verification { .. } | Self::Untrusted { .. } | Self::OverBudget { .. } => Exit::VerificationFailed,
            _ => Exit::Failed,
        }
    }

    /// The file at `path` is invalid.
    pub(super) fn invalid(path: &Path, message: impl Into<String>) -> Self {
        Self::description(path.display().to_string(), message)
    }

    pub(super) fn missing(what: &'static str, path: &Path, remedy: impl Into<String>) -> Self {
        Self::Missing {
            what,
            path: path.to_owned(),
            remedy: remedy.into(),
        }
    }

    pub(super) fn description(subject: impl Into<String>, message: impl Into<String>) -> Self {
        Self::Description {
            subject: subject.into(),
            message: message.into(),
        }
    }
}

/// Returns a `map_err` adapter that adds the operation and path to an I/O error.
pub(super) fn file_error<'a>(attempt: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> ImageError + use<'a> {
    move |source| ImageError::File {
        attempt,
        path: path.to_owned(),
        source,
    }
}
