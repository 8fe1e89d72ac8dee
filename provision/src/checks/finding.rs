//! The result of one check.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::config::CheckId;

/// The outcome of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "CheckVerdict")]
pub(crate) enum Verdict {
    Ok,
    Warn,
    Fail,
    /// Overridden by the operator.
    Skip,
    /// The check could not determine a result.
    Unknown,
}

/// One check's result.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Finding {
    pub(crate) id: CheckId,
    pub(crate) verdict: Verdict,
    /// Whether `preflight.require` names the check.
    pub(crate) is_required: bool,
    /// The measured value.
    pub(crate) value: String,
    /// The threshold that the measured value was compared with.
    pub(crate) threshold: String,
    /// What to do; empty if there is nothing to do.
    pub(crate) advice: String,
    /// An optional improvement, for a check that has passed.
    pub(crate) recommendation: Option<String>,
    /// The measured numbers, machine-readable.
    pub(crate) numbers: Value,
}

/// A finding in the JSON output, which `provision deploy` reads.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct FindingEvent {
    pub(crate) check: String,
    pub(crate) status: Verdict,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) required: bool,
    pub(crate) value: String,
    pub(crate) threshold: String,
    pub(crate) fix: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    recommendation: Option<String>,
    #[serde(default)]
    numbers: Value,
}

/// With its advice.
impl std::fmt::Display for FindingEvent {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let FindingEvent {
            check,
            value,
            threshold,
            fix,
            ..
        } = self;
        let result = describe_result(check, value);
        write!(formatter, "{result} (wanted: {threshold}); {fix}")
    }
}

/// The start of the value of a check without a result.
pub(super) const NOT_DETERMINED: &str = "not determined";

/// A clause such as `check cpu.count found 1`.
pub(crate) fn describe_result(check: &str, value: &str) -> String {
    // The value may begin with the directory that it is about.
    match value.split_once(&format!("{NOT_DETERMINED}: ")) {
        Some((subject, why)) => format!("check {check} is {NOT_DETERMINED}: {subject}{why}"),
        None => format!("check {check} found {value}"),
    }
}

impl Finding {
    pub(super) fn new(
        id: CheckId,
        verdict: Verdict,
        value: impl Into<String>,
        threshold: impl Into<String>,
    ) -> Finding {
        Finding {
            id,
            verdict,
            is_required: false,
            value: value.into(),
            threshold: threshold.into(),
            advice: String::new(),
            recommendation: None,
            numbers: Value::Null,
        }
    }

    pub(super) fn advice(mut self, advice: impl Into<String>) -> Finding {
        self.advice = advice.into();
        self
    }

    pub(super) fn recommendation(mut self, recommendation: Option<String>) -> Finding {
        self.recommendation = recommendation;
        self
    }

    pub(super) fn numbers(mut self, numbers: Value) -> Finding {
        self.numbers = numbers;
        self
    }

    /// The finding as JSON.
    pub(crate) fn to_json(&self) -> Value {
        json!(self.to_event())
    }

    pub(super) fn to_event(&self) -> FindingEvent {
        FindingEvent {
            check: self.id.name().to_owned(),
            status: self.verdict,
            required: self.is_required,
            value: self.value.clone(),
            threshold: self.threshold.clone(),
            fix: self.advice.clone(),
            recommendation: self.recommendation.clone(),
            numbers: self.numbers.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_without_a_result_has_found_nothing() {
        assert_eq!(describe_result("cpu.count", "1"), "check cpu.count found 1");
        assert_eq!(
            describe_result("disk.device", "node.data_dir: not determined: no device"),
            "check disk.device is not determined: node.data_dir: no device"
        );
    }
}
