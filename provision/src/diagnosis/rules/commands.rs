//! The findings about commands that have not finished their work. They also replace the advice that would work against
//! such a command.

use crate::diagnosis::observation::OpenRecord;
use crate::diagnosis::{Finding, Member, Remedy, Situation, State, Step};
use crate::host::records::commands::{CommandRecord, Role};

impl Situation {
    pub(super) fn add_unfinished_commands(&self, found: &mut Vec<Finding>) {
        for (member, observation) in self.observed() {
            if let Some(reload) = &observation.commands.failed_reload {
                show_failed_reload(member, reload, found);
            }
            for open in &observation.commands.unfinished {
                found.extend(self.unfinished_command(member, open));
            }
        }

        // The advice for a stopped server would start it with the data that the restore is to replace.
        let restores = |finding: &&Finding| matches!(finding.remedy.step, Step::Repeat { is_restore: true, .. });
        if let Some(Finding { remedy, .. }) = found.iter().find(restores).cloned() {
            let is_absence = |finding: &&mut Finding| super::claims::is_absence(finding.state);
            for finding in found.iter_mut().filter(is_absence) {
                finding.remedy = remedy.clone();
            }
        }
    }

    fn unfinished_command(&self, member: &Member, open: &OpenRecord) -> Option<Finding> {
        let finding =
            |cause: &str, effect, remedy| Finding::on(&member.name, State::CommandUnfinished, cause, effect, remedy);
        let forget = Step::ForgetCommand(open.path.clone());
        let Some(record) = &open.record else {
            let remedy = Remedy::new(forget).after("check whether a restore or a setup has to be repeated");
            let cause = "the record of an unfinished command is unreadable";
            return Some(finding(cause, "that command is unknown", remedy.on(&[member])).detail(&open.path));
        };

        let operation = &record.operation;
        let is_restore = operation.role == Role::Restore;
        let mut repeat = Remedy::new(Step::Repeat {
            command: operation.command.clone(),
            is_restore,
        });
        if record.error.is_some() {
            repeat = repeat.after("correct that");
        }
        let (effect, remedy) = match operation.role {
            _ if record.is_data_in_place => (
                "the data is in place, but the server and its jobs may not run",
                Remedy::new(Step::Recover(None)).on(&[member]),
            ),
            Role::Restore if member.is_serving() => {
                let keep = Remedy::new(Step::Recover(None)).note("to keep the data that it serves");
                let restore = format!(
                    "to restore all the same, and lose the writes since, stop the server and repeat {}",
                    operation.command
                );
                (
                    "the member may serve the data that was to be replaced",
                    keep.on(&[member]).hint(restore),
                )
            }
            // The cluster has its data, and the record of the deployment says that members have yet to join.
            Role::Restore if operation.is_remote && !self.is_outage() => return None,
            Role::Restore => {
                let file = self.cluster_file().map(str::to_owned);
                let recover = Step::Recover(file.filter(|_| operation.is_remote));
                let repeat = match (operation.is_remote, &self.file) {
                    (false, _) => repeat.on(&[member]),
                    (true, None) => repeat.note("on the machine with the cluster's file"),
                    (true, Some(_)) => repeat,
                };
                let give_up = "to give the restore up (data that it has already replaced stays in member.removed-*)";
                let remedy = repeat.or(give_up, recover);
                ("the data may not be restored yet", remedy)
            }
            _ => (
                "its work may be partly done",
                repeat.on(&[member]).or("to leave it unfinished", forget),
            ),
        };

        let how = match &record.error {
            Some(_) => "has failed",
            None if operation.is_remote => "was interrupted, or still runs",
            None => "was interrupted",
        };
        let cause = format!("{} {how}", operation.command);
        Some(finding(&cause, effect, remedy).detail(describe(record)))
    }
}

fn describe(record: &CommandRecord) -> String {
    let operation = &record.operation;
    let start = timespec::format_utc(operation.unix_seconds);
    let error = record.error.as_ref().map(|error| format!(": {error}"));
    format!("started by {} at {start}{}", operation.who, error.unwrap_or_default())
}

/// The same reload would fail in the same way.
fn show_failed_reload(member: &Member, reload: &CommandRecord, found: &mut [Finding]) {
    let advises_reload = |finding: &&mut Finding| {
        finding.state == State::ChangesPending
            && finding.hosts == [member.name.as_str()]
            && finding.remedy.step == Step::Reload
    };
    for finding in found.iter_mut().filter(advises_reload) {
        let remedy = finding.remedy.clone().after("correct that");
        let (cause, effect) = ("the last reload has failed", "the changes have no effect yet");
        *finding = Finding::on(&member.name, State::ChangesPending, cause, effect, remedy).detail(describe(reload));
    }
}
