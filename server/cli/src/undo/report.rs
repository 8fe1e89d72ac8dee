//! The plan and the result of an undo, as text and as JSON.

use std::fmt::Write as _;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::json;

use super::Target;
use super::arguments::Arguments;
use super::plan::{Plan, State, Step};
use crate::keys::display;
use crate::output_format::pluralize;
use crate::{CommandError, time_format};

const WRITTEN_LATER: &str = "written after the plan";
/// The garbage collector remembers the UIDs of deleted owners, and takes their dependents for orphans.
const STOP_CONTROLLERS: &str = "Stop kube-controller-manager on all control plane nodes before this plan is executed, \
                                and start it afterwards. While it runs, it may delete or replace the restored objects.";

pub(super) struct Report<'a> {
    target: &'a Target,
    /// The command that executes this plan.
    command: String,
    /// The phrase by which messages refer to the selected keys: "this one key is" or "the keys are".
    subject: &'static str,
}

// Writing to a String cannot fail, so the results of `write!` are ignored.
impl<'a> Report<'a> {
    pub(super) fn new(arguments: &Arguments, target: &'a Target, revision: i64) -> Report<'a> {
        let command = arguments.pinned_command(target.revision, revision);
        let subject = if arguments.is_one_key() {
            "this one key is"
        } else {
            "the keys are"
        };
        Report {
            target,
            command,
            subject,
        }
    }

    /// Formats the plan: the target, one line for each key, and the totals.
    pub(super) fn plan(&self, plan: &Plan) -> String {
        let mut text = format!(
            "Back to {}; planned at revision {}\n",
            self.target.describe(),
            plan.revision
        );
        for step in &plan.steps {
            text += &line(plan, step);
        }
        for key in &plan.written_later {
            let _ = writeln!(text, "skip     {}  ({WRITTEN_LATER})", display::key(key));
        }
        if plan.steps.is_empty() && plan.excluded == 0 {
            return text + &format!("Nothing to undo: {} unchanged.\n", self.subject);
        }
        let [restore, change, delete] =
            ["restore", "change", "delete"].map(|name| plan.pending().filter(|step| action(step) == name).count());
        let _ = write!(
            text,
            "Total: {restore} to restore, {change} to change, {delete} to delete"
        );
        for (count, what) in [
            (plan.count(State::Done), "already done"),
            (skipped(plan) + plan.written_later.len(), "skipped"),
            (plan.excluded, "excluded"),
        ] {
            if count > 0 {
                let _ = write!(text, ", {count} {what}");
            }
        }
        if restore > 0 && change + delete > 0 {
            text += "\nTo bring back the deleted keys and leave the existing ones as they are, add --only-deleted.";
        }
        if plan.count(State::Leased) > 0 {
            text += "\nKeys with a lease are usually locks or registrations; --include-leased undoes them too.";
        }
        if let Some(warning) = warning(plan) {
            let _ = write!(text, "\n{warning}");
        }
        text + "\n"
    }

    pub(super) fn execute_hint(&self) -> String {
        format!("Nothing was written. To execute this plan, run:\n{}\n", self.command)
    }

    pub(super) fn resume_hint(&self) -> String {
        format!("to continue, run:\n{}", self.command)
    }

    /// Formats the result: the keys that could not be undone, and the totals.
    pub(super) fn result(&self, plan: &Plan) -> String {
        if plan.steps.is_empty() {
            return String::new();
        }
        let mut text = String::new();
        for step in plan.failed() {
            let (key, reason) = (display::key(&step.key), describe(step.state).1);
            let _ = writeln!(text, "not undone: {key}  ({reason})");
        }
        let _ = writeln!(
            text,
            "Undone: {} of {}, back to revision {}",
            plan.count(State::Done),
            pluralize(plan.steps.len(), "key"),
            self.target.revision
        );
        text
    }

    /// Formats the report as JSON. Keys and values are in Base64, as in etcd's JSON.
    pub(super) fn json(&self, plan: &Plan, is_executed: bool, error: Option<&CommandError>) -> String {
        let keys = plan.steps.iter().map(|step| {
            json!({
                "key": BASE64_STANDARD.encode(&step.key),
                "action": action(step),
                "value": step.desired.as_ref().map(|pair| BASE64_STANDARD.encode(&pair.value)),
                "lease": step.lease(),
                "state": describe(step.state).0,
            })
        });
        let count = |name| {
            plan.steps
                .iter()
                .filter(|step| action(step) == name)
                .filter(|step| !is_skipped(step))
                .count()
        };
        let later = plan.written_later.iter();
        let report = json!({
            "time": self.target.second.map(time_format::format_utc),
            "to_revision": self.target.revision,
            "plan_revision": plan.revision,
            "command": self.command,
            "executed": is_executed,
            "warning": warning(plan),
            "error": error.map(ToString::to_string),
            "totals": {
                "restore": count("restore"),
                "change": count("change"),
                "delete": count("delete"),
                "done": plan.count(State::Done),
                "skipped": skipped(plan),
                "excluded": plan.excluded,
            },
            "keys": keys.collect::<Vec<_>>(),
            "written_later": later.map(|key| BASE64_STANDARD.encode(key)).collect::<Vec<_>>(),
        });
        format!("{report}\n")
    }
}

fn warning(plan: &Plan) -> Option<&'static str> {
    let has_writes = plan.steps.iter().any(|step| !is_skipped(step));
    (plan.has_kubernetes_objects && has_writes).then_some(STOP_CONTROLLERS)
}

fn line(plan: &Plan, step: &Step) -> String {
    let key = display::key(&step.key);
    match step.state {
        State::Pending => {}
        State::Done => return format!("done     {key}\n"),
        state => return format!("skip     {key}  ({})\n", describe(state).1),
    }
    let mut text = format!("{:7}  {key}", action(step));
    if let Some(pair) = &step.desired {
        let _ = write!(text, "  {}", display::value(&pair.value));
    }
    if step.lease() != 0 {
        let _ = write!(text, "  (lease {:x})", step.lease());
    }
    let last = plan.last_changes.get(&step.key);
    let about = last.map(|change| change.format(" "));
    if let Some(about) = about.filter(|about| !about.is_empty()) {
        let verb = if step.observed_revision == 0 {
            "deleted"
        } else {
            "written"
        };
        let _ = write!(text, "  ({verb}{about})");
    }
    text + "\n"
}

fn action(step: &Step) -> &'static str {
    match (&step.desired, step.observed_revision) {
        (None, _) => "delete",
        (Some(_), 0) => "restore",
        (Some(_), _) => "change",
    }
}

fn is_skipped(step: &Step) -> bool {
    !matches!(step.state, State::Pending | State::Done)
}

fn skipped(plan: &Plan) -> usize {
    plan.steps.iter().filter(|step| is_skipped(step)).count()
}

/// The name of a state in JSON, and its description.
fn describe(state: State) -> (&'static str, &'static str) {
    match state {
        State::Pending => ("pending", "pending"),
        State::Done => ("done", "done"),
        State::Leased => ("leased", "it had or has a lease"),
        State::LeaseEnded | State::LeaseLost => ("lease_ended", "its lease has ended"),
        State::Conflict => ("busy", WRITTEN_LATER),
        State::TooLarge => ("too_large", "larger than the server's --max-request-bytes"),
    }
}
