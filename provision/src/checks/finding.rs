//! The result of one check.

use serde_json::{Value, json};

use crate::config::CheckId;

/// The outcome of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    /// The measured value.
    pub(crate) value: String,
    /// The threshold that the measured value was compared with.
    pub(crate) threshold: String,
    /// What to do; empty if there is nothing to do.
    pub(crate) advice: String,
    /// The measured numbers, machine-readable.
    pub(crate) numbers: Value,
}

impl Verdict {
    pub(crate) fn label(self) -> &'static str {
        match self {
            Verdict::Ok => "ok",
            Verdict::Warn => "warn",
            Verdict::Fail => "fail",
            Verdict::Skip => "skip",
            Verdict::Unknown => "unknown",
        }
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
            value: value.into(),
            threshold: threshold.into(),
            advice: String::new(),
            numbers: Value::Null,
        }
    }

    pub(super) fn advice(mut self, advice: impl Into<String>) -> Finding {
        self.advice = advice.into();
        self
    }

    pub(super) fn numbers(mut self, numbers: Value) -> Finding {
        self.numbers = numbers;
        self
    }

    /// The finding as JSON.
    pub(crate) fn to_json(&self) -> Value {
        json!({
            "check": self.id.name(),
            "status": self.verdict.label(),
            "value": self.value,
            "threshold": self.threshold,
            "fix": self.advice,
            "numbers": self.numbers,
        })
    }
}
