//! The warnings about a configuration that `provision deploy` passes on. They precede the plan, and also a run without one.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::output::{Output, StepStatus};

/// A setting has no effect, or an effect that the steps of a plan do not show.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PlanWarning {
    pub(crate) topic: WarningTopic,
    pub(crate) detail: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum WarningTopic {
    /// Backups will be deleted, or no longer found.
    Retention,
    /// Scheduled runs will be skipped.
    Schedule,
    /// A unit was disabled with systemctl.
    Disabled,
    /// Another file overrides a setting, or has no effect.
    DropIn,
}

impl WarningTopic {
    /// The phase of the warning's line.
    pub(crate) fn phase(self) -> &'static str {
        match self {
            WarningTopic::Retention => "retention",
            WarningTopic::Schedule => "schedule",
            WarningTopic::Disabled => "disabled",
            WarningTopic::DropIn => "drop-in",
        }
    }

    /// Prints a warning, whose event has the keys of [`PlanWarning`] and of `facts`.
    pub(super) fn warn(self, text: &str, facts: Value, output: &Output) {
        #[derive(Serialize)]
        struct Event {
            #[serde(flatten)]
            warning: PlanWarning,
            #[serde(flatten)]
            facts: Value,
        }

        let warning = PlanWarning {
            topic: self,
            detail: text.to_owned(),
        };
        output.log(StepStatus::Warning, self.phase(), text, json!(Event { warning, facts }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The report of a host has a topic under the key `phase`.
    #[test]
    fn topics_keep_their_released_names() {
        for name in ["retention", "schedule", "disabled", "drop-in"] {
            let topic = WarningTopic::deserialize(json!(name)).expect("a topic");
            assert_eq!((json!(topic), topic.phase()), (json!(name), name));
        }
    }
}
