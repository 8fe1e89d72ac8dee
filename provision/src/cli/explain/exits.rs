//! Explanations of the exit codes.

use super::Explanation;
use crate::exit_code::Exit;

pub(super) fn name(exit: Exit) -> String {
    format!("exit.{}", exit.code())
}

pub(crate) fn meaning(exit: Exit) -> &'static str {
    match exit {
        Exit::Done => "done, or there was nothing to do",
        Exit::Failed => "failed, for a reason that no other code covers",
        Exit::CheckFailed => "a check of the host failed; nothing was changed",
        Exit::BadConfiguration => "the configuration or the command line is invalid; nothing was changed",
        Exit::ChangesPending => {
            "changes are pending; also an edited file in the plan of one host, and any drift with deploy --plan --strict"
        }
        Exit::Deferred => "deferred: a lock is held, or a condition is not met",
        Exit::Unhealthy => "the member or the cluster is not healthy",
        Exit::PartlyDone => "only part of the work is done",
        Exit::RefusedForSafety => "refused, because data, access, protection or a change made on a host could be lost",
        Exit::VerificationFailed => "the result failed its verification",
    }
}

pub(super) fn explanation(exit: Exit) -> Explanation {
    Explanation {
        name: name(exit),
        kind: "exit code",
        parts: vec![
            ("meaning", meaning(exit).to_owned()),
            ("what to do", what_to_do(exit).to_owned()),
        ],
    }
}

fn what_to_do(exit: Exit) -> &'static str {
    match exit {
        Exit::Done => "Nothing.",
        Exit::Failed => {
            "Read the line that begins with \"error:\"; it names the file, unit or program and its error. Correct that and run the command again."
        }
        Exit::CheckFailed => {
            "Look for FAIL in the report; the line below it says what to do, and provision explain NAME says why. provision check --fix applies the safe fixes. To override a check, give a reason in [preflight] skip. A check in preflight.require cannot be overridden."
        }
        Exit::BadConfiguration => {
            "The message names the file, the line and the closest known name. provision explain SECTION.KEY describes a setting."
        }
        Exit::ChangesPending => {
            "provision plan lists the steps; provision apply executes them. In a cluster, provision deploy does both, and its plan says how to remove each drift. A file that was edited by hand is overwritten only with --overwrite-drift, which keeps a copy beside it. To keep the edit, add it to the configuration."
        }
        Exit::Deferred => {
            "Nothing is broken, and the systemd units count this code as success. Run the command later, or wait for the timer. The message names the holder of the lock or the condition."
        }
        Exit::Unhealthy => {
            "Run provision status, which names the cause and the next step. journalctl -u holdfast has the log of the server."
        }
        Exit::PartlyDone => {
            "Read which step failed, correct the cause and run the same command again: it resumes where it stopped. A repeated provision deploy --restore does not restore a second time."
        }
        Exit::RefusedForSafety => {
            "The message says what is at risk, and which flag or command performs the operation anyway. If data is at risk, create a backup first."
        }
        Exit::VerificationFailed => {
            "Do not use the result. For a backup: check whether the disk is full or failing, then create another. For an image: the report names the failed check."
        }
    }
}
