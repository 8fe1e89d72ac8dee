//! `[preflight]`: the thresholds of the host checks, and the checks that the operator overrides.

use super::day::Day;
use super::load::Validator;
use super::nearest::nearest;
use super::raw::{RawPreflight, span_of, spanned_or};
use super::{CheckId, TimeSpan};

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

pub(super) fn check_fsync(raw: &RawPreflight, validator: &mut Validator<'_>) -> (TimeSpan, TimeSpan) {
    let warn = spanned_or(raw.fsync_p99_warn.as_ref(), TimeSpan::from_millis(10));
    let fail = spanned_or(raw.fsync_p99_fail.as_ref(), TimeSpan::from_millis(150));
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
