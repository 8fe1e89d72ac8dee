//! Exit codes of the process. Units, scripts and operators rely on these numbers.

use std::process::ExitCode;

/// How a command ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// Done, or nothing to do.
    Done,
    /// A failure that no other code describes.
    Failed,
    /// At least one check of the host failed.
    CheckFailed,
    /// The configuration or the command line is invalid; nothing was changed.
    BadConfiguration,
    /// Changes are pending, or a file was edited by hand.
    ChangesPending,
    /// The work was deferred, because a lock is held or a condition is not met. The systemd units count this code as
    /// success.
    Deferred,
    /// The member does not respond, or reports that it is unhealthy.
    Unhealthy,
    /// Part of the work is done; the next run resumes it.
    PartlyDone,
    /// Refused because data could be lost.
    RefusedForSafety,
    /// The result (a backup, an image) failed its verification.
    VerificationFailed,
}

impl Exit {
    /// All codes, ordered by number.
    pub const ALL: [Exit; 10] = [
        Exit::Done,
        Exit::Failed,
        Exit::CheckFailed,
        Exit::BadConfiguration,
        Exit::ChangesPending,
        Exit::Deferred,
        Exit::Unhealthy,
        Exit::PartlyDone,
        Exit::RefusedForSafety,
        Exit::VerificationFailed,
    ];

    /// The numeric exit code.
    #[must_use]
    pub fn code(self) -> u8 {
        match self {
            Exit::Done => 0,
            Exit::Failed => 1,
            Exit::CheckFailed => 2,
            Exit::BadConfiguration => 3,
            Exit::ChangesPending => 4,
            Exit::Deferred => 5,
            Exit::Unhealthy => 6,
            Exit::PartlyDone => 7,
            Exit::RefusedForSafety => 8,
            Exit::VerificationFailed => 9,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        ExitCode::from(exit.code())
    }
}
