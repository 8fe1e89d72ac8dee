//! The first backup of a new store. The store serves without it, so a failure is only a warning.

use provision_base::subprocess::Subprocess;
use serde_json::json;

use crate::config::Spec;
use crate::desired::BACKUP_TIMER;
use crate::host::systemd;
use crate::output::{Output, StepStatus};

const UNIT: &str = "holdfast-backup.service";

/// The command that starts the backup's unit once a minute until it succeeds, for an hour at most. After that, or after
/// a reboot, the schedule tries again.
pub(crate) fn retry_command() -> Vec<String> {
    let attempts = format!("for attempt in `seq 60`; do sleep 60; systemctl start {UNIT} && break; done");
    let words = [
        "systemd-run",
        "--quiet",
        "--collect",
        "--unit=holdfast-backup-retry",
        "--description=Holdfast: retry the first backup",
        // Whatever turns the backups off also ends the attempts.
        &format!("--property=PartOf={BACKUP_TIMER}"),
        "sh",
        "-c",
        &attempts,
    ];
    words.map(str::to_owned).into()
}

/// Runs the unit of the scheduled backups, which has their credentials and their sandbox. The caller must not hold the
/// maintenance lock.
pub(crate) fn make(spec: &Spec, output: &Output) {
    if !spec.backup.enabled {
        return;
    }
    let unit = systemd::control().args(["start", UNIT]);
    if unit.timeout(spec.backup.timeout.as_duration()).run().is_ok() {
        return output.log(StepStatus::Changed, "backup", "made a backup", json!({}));
    }

    let retry = retry_command();
    let is_retried = Subprocess::new(&retry[0]).args(&retry[1..]).run().is_ok();
    let when = if is_retried { "in a minute" } else { "on its schedule" };
    let text = format!("the backup failed, and is tried again {when}; see: journalctl -u holdfast-backup");
    output.log(StepStatus::Warning, "backup", &text, json!({}));
}
