//! Explanations of the host checks.

use super::Explanation;
use crate::config::CheckId;

pub(super) fn explanation(id: CheckId) -> Explanation {
    let text = id.about();
    Explanation {
        name: id.name().to_owned(),
        kind: "check",
        parts: vec![
            ("asks", text.question.to_owned()),
            ("why", text.why.to_owned()),
            ("how it is measured", text.measured.to_owned()),
            ("threshold", text.threshold.to_owned()),
            ("what to do", text.fix.to_owned()),
            ("source", text.source.to_owned()),
            (
                "to override",
                format!(
                    "[preflight] skip = [{{ name = \"{id}\", reason = \"…\" }}]; add until = 2027-06-30 to let the override expire."
                ),
            ),
            (
                "to require",
                format!("[preflight] require = [\"{id}\"]; any result but ok then fails, and no override applies."),
            ),
        ],
    }
}
