//! Definitions that several pki commands use.

use std::path::Path;

use serde_json::json;

use crate::config::Spec;
use crate::host::systemd;
use crate::output::{Output, StepStatus};
use crate::paths;
use crate::pki::IssuedCertificate;

/// The phase label of the pki commands' log lines in the journal.
pub(super) const PHASE: &str = "pki";

/// Whether this host runs the first boot of an image, which retries until the host is a member.
pub(super) fn is_first_boot_pending() -> bool {
    Path::new(paths::FIRST_BOOT_UNIT).exists() && !Path::new(paths::FIRST_BOOT_DONE).exists()
}

pub(super) fn show_issued(made: &[IssuedCertificate], output: &Output) {
    for made in made {
        let until = timespec::format_utc(u64::try_from(made.not_after).unwrap_or(0));
        let text = format!("{} is valid until {until} ({})", made.role, made.why);
        let facts = json!({ "role": made.role.name(), "not_after": made.not_after });
        output.log(StepStatus::Changed, PHASE, &text, facts);
    }
}

/// Takes a change to the bucket, where it outlives the hosts.
pub(crate) fn start_backup(spec: &Spec, change: &str, output: &Output) {
    if !spec.backup.enabled || spec.backup.remote.is_none() {
        return;
    }
    let unit = systemd::control().args(["start", "--no-block", "holdfast-backup.service"]);
    if let Err(error) = unit.run() {
        output.progress(&format!("Only the next backup takes {change} to the bucket: {error}"));
    }
}
