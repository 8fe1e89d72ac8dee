//! `[preflight]`: the thresholds of the host checks, and the checks that the operator overrides or requires.

use super::day::Day;
use super::load::Validator;
use super::nearest;
use super::raw::{RawPreflight, span_of, spanned_or};
use super::time_span::Latency;
use super::{CheckId, Spec};

const FSYNC_WARN: Latency = Latency::from_millis(10);
const FSYNC_FAIL: Latency = Latency::from_millis(150);

/// A check that the operator overrides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SkippedCheck {
    pub(crate) id: CheckId,
    pub(crate) reason: String,
    /// The last day on which the override applies. If `None`, the override never expires.
    pub(crate) until: Option<Day>,
}

impl SkippedCheck {
    /// Parses `NAME=REASON` from the command line.
    ///
    /// # Errors
    /// When the check is unknown, or the reason is missing.
    pub(crate) fn from_argument(text: &str) -> Result<SkippedCheck, String> {
        let (name, reason) = text.split_once('=').unwrap_or((text, ""));
        let id = CheckId::by_name(name).ok_or_else(|| format!("unknown check {name:?}; {}", hint_for_check(name)))?;
        if reason.trim().is_empty() {
            return Err(format!(
                "the reason is missing; write {name}=REASON, which the report shows"
            ));
        }
        Ok(SkippedCheck {
            id,
            reason: reason.trim().to_owned(),
            until: None,
        })
    }
}

fn hint_for_check(name: &str) -> String {
    let known = CheckId::ALL.map(CheckId::name);
    match nearest(name, known) {
        Some(word) => format!("did you mean {word:?}?"),
        None => format!("known: {}", known.join(", ")),
    }
}

/// The limits for a warning and for a failure.
pub(super) fn check_fsync(raw: &RawPreflight, validator: &mut Validator<'_>) -> (Latency, Latency) {
    let warn = spanned_or(raw.fsync_p99_warn.as_ref(), FSYNC_WARN);
    let fail = spanned_or(raw.fsync_p99_fail.as_ref(), FSYNC_FAIL);

    // A lowered limit takes the warning with it, even one that is set: an image may have set it, and 0.4.0 wrote the
    // default into its files.
    if fail < FSYNC_FAIL {
        return (warn.min(fail), fail);
    }
    if warn > fail {
        let message =
            format!("preflight.fsync_p99_warn = \"{warn}\" must not be above preflight.fsync_p99_fail = \"{fail}\"");
        let at = span_of(raw.fsync_p99_warn.as_ref()).or(span_of(raw.fsync_p99_fail.as_ref()));
        validator.reject(at, message);
    }
    (warn, fail)
}

pub(super) fn check_skips(raw: &RawPreflight, validator: &mut Validator<'_>) -> Vec<SkippedCheck> {
    let mut skips = Vec::new();
    for skip in &raw.skip {
        let name = skip.name.get_ref();
        let reason = skip.reason.get_ref();
        if reason.trim().is_empty() {
            let message = format!("preflight.skip of {name:?} needs a reason; the report shows it");
            validator.reject(Some(skip.reason.span()), message);
        }
        match CheckId::by_name(name) {
            Some(id) => skips.push(SkippedCheck {
                id,
                reason: reason.clone(),
                until: skip.until.clone(),
            }),
            None => {
                let hint = hint_for_check(name);
                let message = format!("preflight.skip names the unknown check {name:?}; {hint}");
                validator.reject(Some(skip.name.span()), message);
            }
        }
    }
    skips
}

pub(super) fn check_requirements(raw: &RawPreflight, validator: &mut Validator<'_>) -> Vec<CheckId> {
    let mut required = Vec::new();
    for entry in &raw.require {
        let name = entry.get_ref();
        if let Some(id) = CheckId::by_name(name) {
            required.push(id);
        } else {
            let hint = hint_for_check(name);
            let message = format!("preflight.require names the unknown check {name:?}; {hint}");
            validator.reject(Some(entry.span()), message);
        }
    }
    required
}

impl Spec {
    pub(crate) fn requires_disk_probes(&self) -> bool {
        self.required_checks.iter().any(|id| id.needs_disk_probes())
    }
}

#[cfg(test)]
mod tests {
    use crate::config::load::assert_single_issue;
    use crate::config::parse;

    #[test]
    fn latency_limit_is_lowered_with_one_key() {
        let check = |keys: &str, expected: [&str; 2]| {
            let spec = parse(&format!("[preflight]\n{keys}"), None).expect(keys);
            let limits = [spec.fsync_p99_warn, spec.fsync_p99_fail];
            assert_eq!(limits.map(|limit| limit.to_string()), expected);
        };
        check("", ["10ms", "150ms"]);
        check("fsync_p99_fail = '50ms'", ["10ms", "50ms"]);
        check("fsync_p99_fail = '500us'", ["500us", "500us"]);
        check("fsync_p99_warn = '500us'", ["500us", "150ms"]);
        check("fsync_p99_warn = '10ms'\nfsync_p99_fail = '5ms'", ["5ms", "5ms"]);
        assert_single_issue("preflight.fsync_p99_warn = '200ms'", Some(1), "must not be above");
    }

    #[test]
    fn misspelt_requirement_is_refused() {
        let text = "[preflight]\nrequire = ['disk.devize']";
        assert_single_issue(text, Some(2), "did you mean \"disk.device\"");
    }
}
