//! Executes the steps of a plan with requests to the hosts.

use std::time::Duration;

use super::requests::{RebuildData, RecoveryStep};
use super::{Cluster, Task};
use crate::client::parallel_map;
use crate::command::rerun::same_command;
use crate::command::{CommandError, ErrorKind};
use crate::deploy::converge::converge_members;
use crate::deploy::observe::{Host, RecoveryRecord};
use crate::deploy::{execute, plan};
use crate::output::StepStatus;
use crate::recovery::decision::{Data, Decision, Way};
use crate::recovery::plan::{Action, Step};
use crate::recovery::request::{REVOCATIONS, UNSAVED_KEYS};
use crate::remote::Script;
use crate::remote::request::{Outcome, Request};

impl Cluster<'_> {
    pub(super) fn execute_step(&mut self, step: &Step, decision: &Decision) -> Result<(), CommandError> {
        let context = self.context;
        let hosts: Vec<&Host> = step.hosts.iter().map(|name| self.host(name)).collect();
        match &step.action {
            Action::SetUp => {
                context.secrets.create()?;
                execute::steps(
                    context,
                    &plan::before_recovery(&self.hosts, &self.run.intent(context)?)?.steps,
                )?;
            }
            Action::Stop => self.stop_members(&hosts)?,
            Action::SaveMember => {
                for host in hosts {
                    let may_fail = self.request.discards(UNSAVED_KEYS) || decision.has_unread_member(host.name());
                    self.change(&[host], &RecoveryStep::SaveMember { may_fail })?;
                }
            }
            Action::SaveAhead(ahead) => {
                let may_fail = self.request.discards(UNSAVED_KEYS) || !ahead.must_be_saved();
                let serving = ahead.serving;
                self.change(&hosts, &RecoveryStep::SaveAhead { serving, may_fail })?;
            }
            Action::Rebuild => self.continue_alone(hosts[0], decision)?,
            Action::Assemble => self.assemble(decision)?,
            Action::DiscardAhead => self.change(&hosts, &RecoveryStep::DiscardAhead)?,
            Action::BackUp => {
                for (position, host) in hosts.iter().enumerate() {
                    // In the bucket, only the second tells two backups of one revision apart.
                    if position > 0 {
                        std::thread::sleep(Duration::from_secs(1));
                    }
                    execute::back_up(context, host, "a backup")?;
                }
                self.run.has_backup = true;
            }
        }
        Ok(())
    }

    /// Shows `activity` meanwhile. The host's own progress has advice on the next steps, which does not apply here.
    fn send<R: Request>(&self, host: &Host, request: &R, activity: &str) -> Outcome<R::Response> {
        let table = self.context.output.progress_table(self.request.goal.phase());
        let row = table.row(host.name());
        row.show(activity);
        host.remote.send_until_unlocked(request, &|_| {})
    }

    pub(super) fn query<R: Request>(
        &self,
        host: &str,
        request: &R,
        activity: &str,
    ) -> Result<R::Response, CommandError> {
        self.send(self.host(host), request, activity).result
    }

    /// Changes one host after the other, and prints what each has done. Its own plan precedes that.
    fn change(&self, hosts: &[&Host], request: &RecoveryStep) -> Result<(), CommandError> {
        for host in hosts {
            self.context.count_change();
            let Outcome { mut steps, result } = self.send(host, request, request.progress_text());
            result?;

            if let Some(first) = steps.iter().position(|step| step.status == StepStatus::Changed)
                && steps.iter().any(|step| step.status == StepStatus::Pending)
            {
                steps.drain(..first);
            }
            for step in steps {
                self.context
                    .show(step.status, host.name(), self.request.goal.phase(), &step.detail);
            }
        }
        Ok(())
    }

    /// Also disables them. The units that stop with a member start again with it.
    fn stop_members(&self, hosts: &[&Host]) -> Result<(), CommandError> {
        let stop = |host: &&Host| {
            self.context.count_change();
            let was_member = host.state.has_data || host.state.record.is_some();
            if was_member && host.present.is_some() {
                host.remote.send(&RecoveryStep::Stop)?;
            }
            host.remote.run(&Script::StopMember)
        };
        CommandError::collect(parallel_map(hosts, stop)).map(drop)
    }

    fn continue_alone(&self, best: &Host, decision: &Decision) -> Result<(), CommandError> {
        // The record is written first, so that a run after an interruption knows whose data is given up.
        self.context.count_change();
        execute::end_recovery(&self.hosts)?;
        let file = &self.context.file;
        let mut record = RecoveryRecord::new(self.task.description(), &self.hosts);
        record.access = Some(plan::applications::wanted_clients(&file.clients, file, &self.hosts, None).access);
        best.remote.write_record(RecoveryRecord::PATH, &record)?;

        // The unit of a host without data may be waiting for its next start.
        let may_run = |host: &&Host| !decision.given_up.iter().any(|name| name == host.name());
        self.stop_members(&Vec::from_iter(self.hosts.iter().filter(may_run)))?;

        self.change(&[best], &self.rebuild_step(decision)).map_err(|error| {
            error
                .with_kind(ErrorKind::PartlyDone)
                .and("The members are stopped, and keep their data.")
        })?;
        self.context.output.line(&format!(
            "If this run is interrupted from here on, continue with: {}",
            same_command()
        ));
        Ok(())
    }

    fn rebuild_step(&self, decision: &Decision) -> RecoveryStep {
        if let Task::Restore { wanted, .. } = self.task {
            return RecoveryStep::Restore {
                restore: self.restore_of(wanted),
                confirmation: self.context.file.name.to_string(),
            };
        }
        RecoveryStep::Rebuild {
            data: match &decision.data {
                Data::Ahead(ahead) => RebuildData::Ahead(ahead.serving),
                Data::Member => RebuildData::Member,
                Data::Newest | Data::Stored => RebuildData::Newest(decision.comparison.wanted),
            },
            revision: decision.newest.source.position.revision,
            users: self.users.clone(),
            discards_revocations: self.request.discards(REVOCATIONS),
        }
    }

    /// The planner of deployments knows in which order members may start, leave and join.
    fn assemble(&mut self, decision: &Decision) -> Result<(), CommandError> {
        if decision.way == Way::Rebuild {
            let finish = plan::Step {
                action: plan::Action::FinishRecovery,
                hosts: vec![self.host(&decision.newest.host)],
            };
            execute::steps(self.context, &[finish])?;
        } else if let Some((host, _)) = RecoveryRecord::find(&self.hosts)
            && decision.given_up.iter().any(|name| name == host.name())
        {
            // The operator has decided against the cluster of an unfinished recovery.
            execute::end_recovery(&self.hosts)?;
        }

        self.hosts = converge_members(self.context, &mut self.run)?;
        Ok(())
    }
}
