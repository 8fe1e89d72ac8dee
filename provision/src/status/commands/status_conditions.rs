//! The rows of `provision status` about damaged data and the space of prefixes.

use proto::holdfastpb::{BudgetUsage, ConditionsResponse, FillingPrefix};

use crate::command::shell_command;
use crate::config::{ByteSize, TimeSpan};
use crate::host::render::REPAIR_UNIT;
use crate::host::{server_damage, unit_failure};
use crate::setup::repair::LastRepair;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Severity {
    Good,
    Warning,
    /// Clients are affected.
    Unhealthy,
}

#[derive(Debug)]
pub(super) struct Row {
    pub(super) severity: Severity,
    pub(super) phase: &'static str,
    pub(super) text: String,
}

pub(super) fn rows(conditions: &ConditionsResponse, now: u64) -> Vec<Row> {
    let mut rows = Vec::from_iter(repair(now));
    rows.extend(scrub(conditions));
    rows.extend(conditions.filling.iter().map(filling));
    rows.extend(conditions.budgets.iter().map(budget));
    rows
}

fn repair(now: u64) -> Option<Row> {
    let last = LastRepair::read().ok().flatten();
    let in_progress = last.as_ref().filter(|last| last.is_in_progress(now));
    let (severity, text) = if let Some(damage) = server_damage().or(in_progress.map(|it| it.damage.clone())) {
        let state = unit_failure(REPAIR_UNIT).unwrap_or_else(|| "see journalctl -u holdfast-repair".to_owned());
        (
            Severity::Unhealthy,
            format!("{damage}. Its repair is tried every five minutes: {state}"),
        )
    } else {
        let last = last?;
        let text = format!(
            "rebuilt at {}, after: {}",
            timespec::format_utc(last.finished?),
            last.damage
        );
        (
            if last.is_recent(now) {
                Severity::Warning
            } else {
                Severity::Good
            },
            text,
        )
    };
    Some(Row {
        severity,
        phase: "repair",
        text,
    })
}

fn scrub(conditions: &ConditionsResponse) -> Option<Row> {
    let (severity, text) = if conditions.damage.is_empty() {
        let at = u64::try_from(conditions.scrubbed).ok().filter(|at| *at > 0)?;
        (
            Severity::Good,
            format!("found no damage at {}", timespec::format_utc(at)),
        )
    } else {
        (
            Severity::Unhealthy,
            format!(
                "{}; this member keeps running, and may serve wrong data",
                conditions.damage
            ),
        )
    };
    Some(Row {
        severity,
        phase: "scrub",
        text,
    })
}

fn filling(filling: &FillingPrefix) -> Row {
    let prefix = filling.prefix.escape_ascii().to_string();
    let (subject, refused) = match (&*prefix, filling.is_history) {
        ("", _) => (
            "no single prefix".to_owned(),
            "new keys and larger values of all clients",
        ),
        (_, true) => (format!("the history of {prefix}"), "puts there"),
        (_, false) => (prefix.clone(), "new keys and larger values there"),
    };
    let is_directory = !prefix.is_empty() && !prefix.ends_with('*');
    let usage = shell_command!["holdfast", "du"].args(is_directory.then_some(&prefix));
    let bytes = size(filling.bytes);
    let (severity, text) = if filling.is_refused {
        let cause = if prefix.is_empty() {
            format!("the store is in its last reserve ({bytes} in use)")
        } else {
            format!("{subject} has filled the store ({bytes})")
        };
        let remedy =
            "Stop the writer and delete its keys, which count until the next compaction, or raise storage.quota";
        (
            Severity::Unhealthy,
            format!("{cause}; {refused} are refused. {remedy}; see: {usage}"),
        )
    } else {
        let growth = match filling.bytes_per_hour {
            0 => String::new(),
            bytes => format!(", {} more each hour", size(bytes)),
        };
        let when = u64::try_from(filling.seconds_left).map(TimeSpan::from_secs);
        let when = when.map_or("near the quota".to_owned(), |left| format!("in {left}"));
        (
            Severity::Warning,
            format!("{subject} fills the store ({bytes}{growth}); {refused} will be refused {when}; see: {usage}"),
        )
    };
    Row {
        severity,
        phase: "space",
        text,
    }
}

fn budget(usage: &BudgetUsage) -> Row {
    Row {
        severity: if usage.bytes > usage.budget / 10 * 9 {
            Severity::Warning
        } else {
            Severity::Good
        },
        phase: "budget",
        text: format!(
            "{} uses {} of {}",
            usage.prefix.escape_ascii(),
            size(usage.bytes),
            size(usage.budget)
        ),
    }
}

fn size(bytes: u64) -> String {
    ByteSize::from_bytes(bytes).rounded()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filling_prefix_is_shown_with_growth_and_time_left() {
        let mut prefix = FillingPrefix {
            prefix: "/jobs/".into(),
            bytes: 3 << 20,
            bytes_per_hour: 1 << 20,
            seconds_left: 5400,
            ..FillingPrefix::default()
        };
        assert_eq!(
            filling(&prefix).text,
            "/jobs/ fills the store (3.0 MiB, 1.0 MiB more each hour); new keys and larger values there will be \
             refused in 1h30m; see: holdfast du /jobs/"
        );
        assert_eq!(filling(&prefix).severity, Severity::Warning);
        prefix.is_refused = true;
        assert_eq!(filling(&prefix).severity, Severity::Unhealthy);
    }
}
