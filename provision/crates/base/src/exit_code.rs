//! Exit codes of the process. Units, scripts and operators rely on these numbers.

use std::process::ExitCode;

/// How a command ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// Done, or nothing to do.
    Done = 0,
    /// A failure that no other code describes.
    Failed = 1,
    /// At least one check of the host failed.
    CheckFailed = 2,
    /// The configuration or the command line is invalid; nothing was changed.
    BadConfiguration = 3,
    /// Changes are pending, or a file was edited by hand.
    ChangesPending = 4,
    /// The work was deferred, because a lock is held or a condition is not met. The systemd units count this code as
    /// success.
    Deferred = 5,
    /// The member or the cluster is not healthy.
    Unhealthy = 6,
    /// Part of the work is done; the next run resumes it.
    PartlyDone = 7,
    /// Refused because data could be lost.
    RefusedForSafety = 8,
    /// The result (a backup, an image) failed its verification.
    VerificationFailed = 9,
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

    /// The meaning of another process's exit code. An unknown one is a failure.
    #[must_use]
    pub fn from_code(code: i32) -> Exit {
        Exit::ALL
            .into_iter()
            .find(|exit| i32::from(exit.code()) == code)
            .unwrap_or(Exit::Failed)
    }

    /// The numeric exit code.
    #[must_use]
    pub fn code(self) -> u8 {
        self as u8
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        ExitCode::from(exit.code())
    }
}
