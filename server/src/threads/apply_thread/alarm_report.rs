//! Logs alarms that are raised and disarmed, and exports them as metrics.

use std::sync::Arc;

use state_machine::{Alarm, Alarms};

use crate::telemetry::metrics::Metrics;

/// The alarms that were reported last.
pub(super) struct AlarmReport {
    alarms: Arc<Alarms>,
    metrics: Arc<Metrics>,
}

impl AlarmReport {
    /// Creates a report that starts with the alarms found at startup. Those alarms are not logged.
    pub(super) fn new(alarms: Arc<Alarms>, metrics: Arc<Metrics>) -> AlarmReport {
        let report = AlarmReport { alarms, metrics };
        for alarm in report.alarms.iter() {
            report.set_metric(alarm, true);
        }
        report
    }

    /// Reports the differences between the current alarms, `now`, and the alarms that were reported last.
    pub(super) fn update(&mut self, now: Arc<Alarms>) {
        if Arc::ptr_eq(&self.alarms, &now) {
            return;
        }
        let before = std::mem::replace(&mut self.alarms, now);
        let missing_in = |alarms: &Alarms, alarm: &Alarm| !alarms.iter().any(|one| one == *alarm);
        let now = &self.alarms;
        for alarm in now.iter().filter(|alarm| missing_in(&before, alarm)) {
            tracing::warn!("member-id" = %alarm.member, alarm = alarm.kind.name(), "alarm raised");
            self.set_metric(alarm, true);
        }
        for alarm in before.iter().filter(|alarm| missing_in(now, alarm)) {
            tracing::info!("member-id" = %alarm.member, alarm = alarm.kind.name(), "alarm disarmed");
            self.set_metric(alarm, false);
        }
    }

    fn set_metric(&self, alarm: Alarm, is_active: bool) {
        let metrics = &self.metrics.server;
        metrics.set_alarm(&alarm.member.to_string(), alarm.kind.name(), is_active);
    }
}
