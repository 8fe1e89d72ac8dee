//! The one table of the jobs that a host runs by itself, with the settings that control them.

use super::state::{
    ARCHIVE_UNIT, BACKUP_TIMER, CERT_RENEW_TIMER, CHECK_TIMER, DEFRAG_TIMER, DRILL_TIMER, METRICS_TIMER,
    OS_UPDATE_TIMER, REPAIR_TIMER,
};
use crate::config::{Calendar, Spec};

/// The timers that make up for a missed run, and whose schedule is a setting. That of the OS updates makes up for none,
/// and its command does nothing outside the window.
pub(crate) const PERSISTENT_TIMERS: [&str; 4] = [DEFRAG_TIMER, BACKUP_TIMER, DRILL_TIMER, CHECK_TIMER];

pub(crate) struct Job<'a> {
    /// The timer, or the service of a job that runs all the time.
    pub(crate) unit: &'static str,
    pub(crate) is_enabled: bool,
    /// Whether its files are installed although it is disabled.
    pub(crate) is_always_installed: bool,
    /// The setting that turns it off.
    pub(crate) switch: Option<&'static str>,
    /// The section whose `on_calendar` it follows, and that value.
    pub(crate) schedule: Option<(&'static str, &'a Calendar)>,
    /// Whether that section also has `jitter` and `timeout`.
    has_limits: bool,
}

#[rustfmt::skip]
pub(crate) fn jobs(spec: &Spec) -> [Job<'_>; 9] {
    [
        job(DEFRAG_TIMER, spec.defrag.enabled).switch("defrag.enabled").on("defrag", &spec.defrag.on_calendar).with_limits(),
        job(BACKUP_TIMER, spec.backup.enabled).switch("backup.enabled").on("backup", &spec.backup.on_calendar).with_limits(),
        job(DRILL_TIMER, spec.drill.enabled).switch("drill.enabled").on("drill", &spec.drill.on_calendar).with_limits(),
        job(CHECK_TIMER, spec.checks.enabled).switch("preflight.enabled").on("preflight", &spec.checks.on_calendar),
        job(METRICS_TIMER, spec.alerts.textfile_dir.is_some()).switch("alerts.textfile_dir"),
        job(REPAIR_TIMER, spec.auto_repair).switch("storage.auto_repair"),
        job(ARCHIVE_UNIT, spec.backup.archive.enabled).optional().switch("backup.archive"),
        job(OS_UPDATE_TIMER, spec.os_updates.enabled).optional().switch("os_updates.enabled").on("os_updates", &spec.os_updates.on_calendar),
        job(CERT_RENEW_TIMER, spec.tls.is_renewed()).optional(),
    ]
}

fn job(unit: &'static str, is_enabled: bool) -> Job<'static> {
    Job {
        unit,
        is_enabled,
        is_always_installed: true,
        switch: None,
        schedule: None,
        has_limits: false,
    }
}

impl<'a> Job<'a> {
    fn optional(mut self) -> Job<'a> {
        self.is_always_installed = false;
        self
    }

    fn switch(mut self, key: &'static str) -> Job<'a> {
        self.switch = Some(key);
        self
    }

    fn on(mut self, section: &'static str, calendar: &'a Calendar) -> Job<'a> {
        self.schedule = Some((section, calendar));
        self
    }

    fn with_limits(mut self) -> Job<'a> {
        self.has_limits = true;
        self
    }

    /// Each has a unit, one of its directives, and the setting that gives its value.
    pub(crate) fn directives(&self) -> Vec<(String, &'static str, String)> {
        let Some((section, _)) = self.schedule else {
            return Vec::new();
        };
        let mut directives = vec![(self.unit.to_owned(), "OnCalendar", format!("{section}.on_calendar"))];
        if self.has_limits {
            directives.push((self.unit.to_owned(), "RandomizedDelaySec", format!("{section}.jitter")));
            directives.push((
                self.unit.replace(".timer", ".service"),
                "TimeoutStartSec",
                format!("{section}.timeout"),
            ));
        }
        directives
    }
}
