//! One refresh of `provision status --watch`: for a terminal, as one line for a log, and as JSON.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};

use super::HostStatus;
use crate::client::{Alarm, MemberStatus};
use crate::diagnosis::observation::{Certificate, Probe, Response, Unit};
use crate::exit_code::Exit;
use crate::maintenance::fragmentation;
use crate::output::{StepStatus, wrap_text};

/// The assumed width of a terminal.
const WIDTH: usize = 80;
/// The width of the first column.
const LABEL_WIDTH: usize = 16;

/// ANSI codes.
const GREEN: &str = "32";
const YELLOW: &str = "33";
const RED: &str = "31";
const FAINT: &str = "2";

impl HostStatus {
    /// `paint` colours a text with an ANSI code, or returns it unchanged.
    pub(in crate::status) fn watch_screen(&self, paint: &dyn Fn(&str, &str) -> String) -> Vec<String> {
        let colour = match self.diagnosis.failure() {
            Some(_) => RED,
            None if self.diagnosis.findings.is_empty() => GREEN,
            None => YELLOW,
        };
        let wrap = |text: &str| text.lines().flat_map(|line| wrap_text(line, WIDTH)).collect::<Vec<_>>();
        let mut lines = vec![timespec::format_utc(self.observation().unix_seconds)];
        lines.extend(wrap(&self.diagnosis.headline()).iter().map(|line| paint(colour, line)));

        lines.push(String::new());
        lines.push(paint(
            FAINT,
            "member          role       version  database     free   quota  latency  behind",
        ));
        for (name, probe) in self.probes() {
            lines.extend(labelled(name, self.member_lines(probe)));
        }

        lines.push(String::new());
        lines.extend(labelled("alarms", vec![self.alarms_text()]));
        for row in self
            .rows()
            .iter()
            .filter(|row| ["units", "backup", "tls"].contains(&row.phase.as_str()))
        {
            let mut wrapped = wrap_text(&row.detail, WIDTH);
            if row.phase != "units" {
                wrapped = labelled(&row.phase, wrap_text(&row.detail, WIDTH - LABEL_WIDTH));
            }
            lines.extend(wrapped.into_iter().map(|line| {
                if row.status == StepStatus::Ok {
                    line
                } else {
                    paint(YELLOW, &line)
                }
            }));
        }
        lines.extend(self.diagnosis.further().iter().flat_map(|further| wrap(further)));
        lines
    }

    fn member_lines(&self, probe: &Probe) -> Vec<String> {
        let Response { status, latency, .. } = match &probe.client {
            Ok(response) => response,
            Err(error) => return wrap_text(&format!("does not answer: {error}"), WIDTH - LABEL_WIDTH),
        };
        vec![format!(
            "{:<9}  {:<7}  {:<10}  {:>3.0} %  {:>4.0} %  {:>7}  {:>6}",
            status.role().unwrap_or("no leader"),
            status.version,
            status.size.rounded(),
            fragmentation(status) * 100.0,
            self.observation().percent_of_quota(status),
            millis(*latency),
            self.entries_behind(status),
        )]
    }

    /// Shows only the worst value of each kind.
    pub(in crate::status) fn watch_line(&self) -> String {
        let observation = self.observation();
        let share = self
            .statuses()
            .map(|status| observation.percent_of_quota(status))
            .fold(0.0, f64::max);
        let latency = self.situation.responses().map(|(_, response)| response.latency).max();
        let units: Vec<&str> = observation
            .units()
            .filter(|unit| !unit.is_as_wanted())
            .map(|unit| unit.state.name.as_str())
            .collect();
        let parts = [
            self.responding_count(),
            format!("leader {}", self.leader().unwrap_or("none")),
            format!("{share:.1} % of quota"),
            latency.map_or("no latency".to_owned(), |latency| {
                format!("latency {}", millis(latency))
            }),
            format!("alarms {}", self.alarms_text()),
            match &units[..] {
                [] => "units as expected".to_owned(),
                units => format!("unexpected unit state: {}", units.join(" ")),
            },
        ];
        let next = self
            .diagnosis
            .findings
            .first()
            .map(|first| format!(" {}", first.remedy.next_line()));
        let time = timespec::format_utc(observation.unix_seconds);
        format!(
            "{time}  {}. {}{}",
            parts.join(", "),
            self.diagnosis.sentence(),
            next.unwrap_or_default()
        )
    }

    pub(in crate::status) fn watch_json(&self) -> Value {
        let observation = self.observation();
        let member = |(name, probe): (&str, &Probe)| match &probe.client {
            Ok(Response { status, latency, .. }) => json!({
                "name": name,
                "id": status.member_id.to_string(),
                "role": status.role().unwrap_or("no leader"),
                "version": status.version,
                "size": status.size.bytes(),
                "in_use": status.in_use.bytes(),
                "quota": observation.quota_of(status).bytes(),
                "latency_us": u64::try_from(latency.as_micros()).unwrap_or(u64::MAX),
                "behind": self.entries_behind(status),
                "revision": status.revision,
                "errors": status.errors,
            }),
            Err(error) => json!({ "name": name, "error": error.to_string() }),
        };
        let unit = |unit: &Unit| {
            json!({
                "unit": unit.state.name,
                "active": unit.state.is_active,
                "wanted": unit.is_wanted,
                "trouble": unit.problem(),
                "next": unit.state.next,
            })
        };
        let certificate = |file: &Certificate| match &file.validity {
            Ok(validity) => json!({ "role": file.role, "ends": validity.not_after }),
            Err(error) => json!({ "role": file.role, "error": error }),
        };
        let newest_backup = observation
            .backups
            .as_ref()
            .and_then(|backups| backups.newest.clone().ok()?);
        json!({
            "time": observation.unix_seconds,
            "well": self.watch_exit() == Exit::Done,
            "diagnosis": self.diagnosis.json(),
            "leader": self.leader(),
            "members": Vec::from_iter(self.probes().into_iter().map(member)),
            "alarms": self.alarms(),
            "units": Vec::from_iter(observation.units().map(unit)),
            "newest_backup": newest_backup.map(|backup| backup.unix_seconds),
            "certificates": Vec::from_iter(observation.certificates.iter().map(certificate)),
        })
    }

    /// Scripts take any other code of `--watch` for a failure, so pending changes give 0.
    pub(in crate::status) fn watch_exit(&self) -> Exit {
        self.diagnosis.failure().map_or(Exit::Done, |failure| failure.exit)
    }

    fn statuses(&self) -> impl Iterator<Item = &MemberStatus> {
        self.situation.responses().map(|(_, response)| &response.status)
    }

    fn entries_behind(&self, status: &MemberStatus) -> u64 {
        let newest = self.statuses().map(|other| other.applied_index).max();
        newest.unwrap_or(0).saturating_sub(status.applied_index)
    }

    /// `None` if no member responds.
    fn alarms(&self) -> Option<Vec<String>> {
        self.statuses().next()?;
        let raised: BTreeSet<Alarm> = self.statuses().flat_map(MemberStatus::alarms).collect();
        let name = |alarm| match alarm {
            Alarm::NoSpace => "NOSPACE".to_owned(),
            Alarm::Corrupt => "CORRUPT".to_owned(),
            Alarm::Unknown(number) => format!("alarm {number}"),
        };
        Some(raised.into_iter().map(name).collect())
    }

    fn alarms_text(&self) -> String {
        match self.alarms() {
            None => "unknown".to_owned(),
            Some(alarms) if alarms.is_empty() => "none".to_owned(),
            Some(alarms) => alarms.join(", "),
        }
    }
}

/// Puts `label` before the first line. A label that is too long gets its own line.
fn labelled(mut label: &str, text: Vec<String>) -> Vec<String> {
    let mut lines = Vec::new();
    if label.chars().count() + 2 > LABEL_WIDTH {
        lines.push(std::mem::take(&mut label).to_owned());
    }
    for line in text {
        lines.push(format!("{:<LABEL_WIDTH$}{line}", std::mem::take(&mut label)));
    }
    lines
}

fn millis(latency: Duration) -> String {
    let millis = latency.as_secs_f64() * 1000.0;
    if millis < 100.0 {
        format!("{millis:.1} ms")
    } else {
        format!("{millis:.0} ms")
    }
}
