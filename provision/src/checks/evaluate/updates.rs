//! Verdicts on security updates and on the reboot that they need. Neither check fails: an unpatched host can serve.

use serde_json::json;

use super::unknown;
use crate::checks::finding::{Finding, Verdict};
use crate::checks::measure::Measurements;
use crate::checks::measure_error::MeasureError;
use crate::config::CheckId;

const DAY_SECONDS: u64 = 86_400;
/// Allows for a weekly refresh of a list that was some days old when it was downloaded.
const LISTS_AGE_MAX_DAYS: u64 = 14;

pub(super) fn pending(measured: &Measurements) -> Finding {
    let id = CheckId::SystemUpdates;
    let threshold = format!("none, in lists of the last {LISTS_AGE_MAX_DAYS} days");
    let updates = match &measured.updates {
        Ok(updates) => updates,
        Err(why) => return unknown(id, &threshold, why),
    };
    let count = updates.packages.len();
    let days = measured.unix_seconds.saturating_sub(updates.lists_date) / DAY_SECONDS;
    let (verdict, value, advice) = if count > 0 {
        let value = format!("security updates pending: {count}");
        (Verdict::Warn, value, "install them: provision update-os")
    } else if days > LISTS_AGE_MAX_DAYS {
        let value = format!("the package lists are {days} days old, too old to tell");
        let advice = "refresh them: provision update-os --plan";
        (Verdict::Warn, value, advice)
    } else {
        (Verdict::Ok, "no security updates pending".to_owned(), "")
    };
    Finding::new(id, verdict, value, threshold)
        .advice(advice)
        .numbers(json!({ "pending": count, "lists_age_days": days }))
}

pub(super) fn reboot(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "none";
    let id = CheckId::SystemReboot;
    if let Some(problem) = &measured.kernel_problem {
        return Finding::new(id, Verdict::Warn, "the previous kernel runs", THRESHOLD).advice(problem);
    }

    let advice = match measured.updates {
        Err(MeasureError::NoApt) => "reboot this host while all other members are healthy",
        _ => "reboot when it is this host's turn: provision update-os",
    };
    match &measured.reboot_reason {
        None => Finding::new(id, Verdict::Ok, "no reboot pending", THRESHOLD),
        Some(reason) => Finding::new(id, Verdict::Warn, reason, THRESHOLD).advice(advice),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::evaluate::tests::check;
    use crate::checks::updates::SecurityUpdates;

    #[test]
    fn pending_updates_and_old_lists_warn() {
        let id = CheckId::SystemUpdates;
        let with = |count: usize, days: u64| {
            move |measured: &mut Measurements| {
                measured.updates = Ok(SecurityUpdates {
                    packages: vec!["libc6".to_owned(); count],
                    lists_date: measured.unix_seconds - days * DAY_SECONDS,
                });
            }
        };
        check(id, Verdict::Ok, with(0, 14));
        check(id, Verdict::Warn, with(0, 15));
        check(id, Verdict::Warn, with(1, 0));
        check(id, Verdict::Unknown, |measured| {
            measured.updates = Err(std::io::Error::other("no lists").into());
        });
    }

    #[test]
    fn pending_reboot_warns() {
        check(CheckId::SystemReboot, Verdict::Warn, |measured| {
            measured.reboot_reason = Some("a new kernel".to_owned());
        });
        check(CheckId::SystemReboot, Verdict::Warn, |measured| {
            measured.kernel_problem = Some("the newest kernel did not boot".to_owned());
        });
    }
}
