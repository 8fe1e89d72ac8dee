//! The units for backups, the log archive and restore drills.

use askama::Template;

use super::templates::render_template;
use crate::config::{Remote, Spec, UNIT_GRACE};
use crate::desired::state::RenderError;

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-backup.service")]
struct BackupService<'a> {
    dir: &'a str,
    /// Names of credentials that systemd passes to the unit.
    credentials: Vec<&'a str>,
    timeout: String,
}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-backup.timer")]
struct BackupTimer<'a> {
    checks_at_boot: bool,
    on_calendar: &'a str,
    jitter: String,
}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-backup-check.service")]
struct CheckService<'a> {
    dir: &'a str,
    credentials: Vec<&'a str>,
}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-retry-archive.service")]
struct RetryArchiveService {}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-archive.service")]
struct ArchiveService<'a> {
    dir: &'a str,
    credentials: Vec<&'a str>,
}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-backup-drill.service")]
struct DrillService<'a> {
    dir: &'a str,
    credentials: Vec<&'a str>,
    timeout: String,
}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-backup-drill.timer")]
struct DrillTimer<'a> {
    on_calendar: &'a str,
    jitter: String,
}

pub(in crate::desired) fn backup_service(spec: &Spec) -> Result<String, RenderError> {
    let remote = spec.backup.remote.as_ref();
    let template = BackupService {
        dir: spec.backup.dir.as_str(),
        credentials: remote.map(Remote::writing_credentials).unwrap_or_default(),
        timeout: spec.backup.timeout.plus(UNIT_GRACE).systemd(),
    };
    render_template("holdfast-backup.service", &template)
}

pub(in crate::desired) fn backup_timer(spec: &Spec) -> Result<String, RenderError> {
    let template = BackupTimer {
        checks_at_boot: checks_at_boot(spec),
        on_calendar: spec.backup.on_calendar.as_str(),
        jitter: spec.backup.on_calendar.jitter(spec.backup.jitter).systemd(),
    };
    render_template("holdfast-backup.timer", &template)
}

/// Whether the host needs [`check_service`], because no archiver looks at its bucket.
pub(in crate::desired) fn checks_at_boot(spec: &Spec) -> bool {
    spec.backup.remote.is_some() && !spec.backup.archive.enabled
}

pub(in crate::desired) fn check_service(spec: &Spec) -> Result<String, RenderError> {
    let remote = spec.backup.remote.as_ref();
    let template = CheckService {
        dir: spec.backup.dir.as_str(),
        credentials: remote.map(Remote::writing_credentials).unwrap_or_default(),
    };
    render_template("holdfast-backup-check.service", &template)
}

pub(in crate::desired) fn archive_service(spec: &Spec) -> Result<String, RenderError> {
    let remote = spec.backup.remote.as_ref();
    let template = ArchiveService {
        dir: spec.backup.dir.as_str(),
        credentials: remote.map(Remote::writing_credentials).unwrap_or_default(),
    };
    render_template("holdfast-archive.service", &template)
}

pub(in crate::desired) fn retry_archive_service() -> Result<String, RenderError> {
    render_template("holdfast-retry-archive.service", &RetryArchiveService {})
}

pub(in crate::desired) fn drill_service(spec: &Spec) -> Result<String, RenderError> {
    let remote = spec.backup.remote.as_ref();
    let template = DrillService {
        dir: spec.backup.dir.as_str(),
        credentials: remote.map(Remote::reading_credentials).unwrap_or_default(),
        timeout: spec.drill.timeout.plus(UNIT_GRACE).systemd(),
    };
    render_template("holdfast-backup-drill.service", &template)
}

pub(in crate::desired) fn drill_timer(spec: &Spec) -> Result<String, RenderError> {
    let template = DrillTimer {
        on_calendar: spec.drill.on_calendar.as_str(),
        jitter: spec.drill.on_calendar.jitter(spec.drill.jitter).systemd(),
    };
    render_template("holdfast-backup-drill.timer", &template)
}
