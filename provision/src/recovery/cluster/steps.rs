//! Executes the steps of a plan with requests to the hosts.

use std::time::Duration;

use super::stored::Wanted;
use super::{Cluster, Task};
use crate::client::parallel_map;
use crate::command::rerun::same_command;
use crate::command::{CommandError, ErrorKind};
use crate::config::StoragePrefix;
use crate::deploy::converge::converge_members;
use crate::deploy::earlier_releases::{Release, recovery as earlier_releases};
use crate::deploy::observe::{Host, RecoveryRecord};
use crate::deploy::{execute, plan};
use crate::exit_code::Exit;
use crate::output::StepStatus;
use crate::recovery::decision::{Data, Decision, Way};
use crate::recovery::plan::{Action, Step};
use crate::remote::RecoveryStep;
use crate::remote::{Outcome, Request, Script};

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
            Action::SaveMember => self.run_where_known(&hosts, RecoveryStep::SaveMember, None)?,
            Action::SaveAhead(ahead) => self.run_where_known(&hosts, RecoveryStep::SaveAhead, Some(ahead.serving))?,
            Action::CopyData => unreachable!("only the command on a host promises a copy"),
            Action::Rebuild => self.continue_alone(hosts[0], decision)?,
            Action::Assemble => self.assemble(decision)?,
            Action::DiscardAhead => self.run_where_known(&hosts, RecoveryStep::DiscardAhead, None)?,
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

    pub(super) fn send(&self, host: &Host, words: &[String]) -> Result<Outcome, CommandError> {
        let table = self.context.output.progress_table(self.request.goal.phase());
        let row = table.row(host.name());
        row.show(RecoveryStep::progress_text(words));
        self.send_quietly(host, words)
    }

    /// The host's own progress has advice on the next steps, which does not apply here.
    pub(super) fn send_quietly(&self, host: &Host, words: &[String]) -> Result<Outcome, CommandError> {
        execute::send_until_unlocked(self.context, &host.remote, Request::Forwarded(words), &|_| {})?
            .success_or(Exit::ChangesPending)
    }

    /// Sends a request that changes the host, and prints what it has done. Its own plan precedes that.
    fn change(&self, host: &Host, words: &[String]) -> Result<(), CommandError> {
        self.context.count_change();
        let mut steps = self.send(host, words)?.steps()?;
        if let Some(first) = steps.iter().position(|step| step.status == StepStatus::Changed)
            && steps.iter().any(|step| step.status == StepStatus::Pending)
        {
            steps.drain(..first);
        }
        for step in steps {
            self.context
                .show(step.status, host.name(), self.request.goal.phase(), &step.detail);
        }
        Ok(())
    }

    fn run_where_known(
        &self,
        hosts: &[&Host],
        step: RecoveryStep,
        cluster: Option<StoragePrefix>,
    ) -> Result<(), CommandError> {
        let mut knowing = hosts.iter().filter(|host| Release::of(host).has(step));
        knowing.try_for_each(|host| self.change(host, &step.words(cluster)))
    }

    /// Also disables them. The units that stop with a member start again with it.
    fn stop_members(&self, hosts: &[&Host]) -> Result<(), CommandError> {
        let stop = |host: &&Host| {
            self.context.count_change();
            let was_member = host.state.has_data || host.state.record.is_some();
            if was_member && host.present.is_some() && Release::of(host).has(RecoveryStep::Stop) {
                self.send_quietly(host, &RecoveryStep::Stop.words(None))?;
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

        self.change(best, &self.rebuild_words(best, decision))
            .map_err(|error| {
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

    fn rebuild_words(&self, host: &Host, decision: &Decision) -> Vec<String> {
        let source = &decision.newest.source;
        let (step, cluster) = match (self.task, &decision.data) {
            (Task::Restore { wanted, .. }, _) => return self.restore_words(host, wanted, self.confirmation()),
            (_, Data::Ahead(ahead)) => (RecoveryStep::RestoreAhead, Some(ahead.serving)),
            (_, Data::Member) => (RecoveryStep::RebuildMember, None),
            (_, Data::Newest | Data::Stored) => (RecoveryStep::Rebuild, decision.comparison.wanted),
        };
        if !Release::of(host).has(step) {
            let restore_latest = self.restore_words(host, &Wanted::Latest, self.confirmation());
            return earlier_releases::rebuild_words(source, self.confirmation(), restore_latest);
        }
        [
            step.words(cluster),
            vec![format!("--revision={}", source.position.revision)],
        ]
        .concat()
    }

    pub(super) fn confirmation(&self) -> String {
        format!("--confirm={}", self.context.file.name)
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
