//! Shows what a shorter retention would delete. The units delete it later, so it is a warning and no step of the plan.

use serde_json::json;

use crate::backup::commands::expired_backups;
use crate::config::{ByteSize, Retention};
use crate::desired::space::DiskUsage;
use crate::invocation::prepare::PreparedTarget;
use crate::output::Output;
use crate::setup::warning::WarningTopic;

/// Compares the wanted settings with those in force on this host.
pub(crate) fn warn(prepared: &PreparedTarget, output: &Output) {
    let (Some(applied), wanted) = (&prepared.applied, &prepared.configuration.spec) else {
        return;
    };
    let (old, new) = (&applied.spec.backup, &wanted.backup);
    let warn = |text: String, facts| WarningTopic::Retention.warn(&text, facts, output);

    // A larger quota enlarges the server's share of the disk.
    if wanted.database_limit() > applied.spec.database_limit()
        && let Ok(usage) = DiskUsage::measure(wanted, new.dir.as_path())
        && let Some(backups) = usage.backups
        && let excess @ 1.. = backups.bytes().saturating_sub(usage.divide(wanted).limit(0))
    {
        let excess = ByteSize::from_bytes(excess).rounded();
        warn(
            format!("the server will need {excess} that backups have now, so the oldest ones will be deleted"),
            json!({}),
        );
    }

    // A class that a new `retention` leaves out becomes 0, which no changed line shows.
    if new.retention != old.retention {
        let describe = |kept: Retention| {
            format!(
                "{} hourly, {} daily and {} weekly",
                kept.hourly, kept.daily, kept.weekly
            )
        };
        let (from, to) = (describe(old.retention), describe(new.retention));
        warn(format!("{to} backups will be kept instead of {from}"), json!({}));
    }

    if new.dir != old.dir {
        warn(
            format!(
                "the backups in {} stay there, and a restore finds them only with --dir",
                old.dir
            ),
            json!({}),
        );
    }

    let (had_archive, has_archive) = (old.archive.enabled, new.archive.enabled);
    let has_shorter_archive = had_archive && (!has_archive || new.archive.keep < old.archive.keep);
    if has_shorter_archive && has_archive {
        let (from, to) = (old.archive.keep, new.archive.keep);
        warn(
            format!("the log archive will reach back {to} instead of {from}; older changes will be deleted"),
            json!({}),
        );
    }

    // A listing can take long, so it happens only if the rule or its directory changes.
    if !has_shorter_archive && new.retention == old.retention && new.dir == old.dir {
        return;
    }
    match expired_backups(wanted, output) {
        Ok(expired) => {
            for backup in expired {
                warn(
                    format!("the next scheduled backup will delete {backup}"),
                    json!({ "backup": backup }),
                );
            }
        }
        Err(error) => warn(
            format!("backups may be deleted, but they cannot be listed: {error}"),
            json!({}),
        ),
    }
}
