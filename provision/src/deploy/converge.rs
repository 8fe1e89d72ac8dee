//! Observes, plans, confirms and executes, until the hosts match the file.

use super::context::Context;
use super::observe::{Host, observe};
use super::plan::applications::{self, PHASE as CLIENTS};
use super::plan::{self, Action, Intent, Step};
use super::{DeployError, confirm, execute};
use crate::command::CommandError;
use crate::exit_code::Exit;
use crate::output::StepStatus;

/// How often the hosts are inspected and changed in one run. The longest run starts or adopts members, changes
/// them, upgrades those that it started, and finds nothing more to do.
const ROUNDS_MAX: usize = 5;

/// What a run still has to do, and what it has done.
#[derive(Default)]
pub(crate) struct Run {
    pub(crate) intent: Intent,
    pub(crate) is_preview: bool,
    /// The host on which the cluster was restored or recovered.
    pub(crate) recovered_on: Option<String>,
}

impl Run {
    /// The intent, with what is known at this moment.
    pub(crate) fn intent(&self, context: &Context<'_>) -> Result<Intent, CommandError> {
        Ok(Intent {
            has_begun: context.changes() > 0,
            skipped: context.options.skip.clone(),
            known_cluster: context.secrets.cluster_id()?,
            saved_ca: context.secrets.ca()?.map(|ca| ca.fingerprint()),
            ..self.intent.clone()
        })
    }

    pub(crate) fn resume_command(&self, context: &Context<'_>) -> String {
        let Intent { replace, remove, .. } = &self.intent;
        let replace: String = replace.iter().map(|name| format!(" --replace {name}")).collect();
        let remove: String = remove.iter().map(|name| format!(" --remove {name}")).collect();
        format!("provision deploy {}{replace}{remove}", context.file.path.display())
    }

    /// A flag applies once.
    fn forget_flags_of(&mut self, steps: &[Step<'_>]) {
        for step in steps {
            match &step.action {
                Action::Replace => self.intent.replace.retain(|name| name != step.hosts[0].name()),
                Action::Remove(removed) => self.intent.remove.retain(|name| name != removed),
                _ => {}
            }
        }
    }

    /// Adds to a failure how the operator continues.
    pub(crate) fn with_next_step(
        &self,
        context: &Context<'_>,
        failure: CommandError,
        is_recovery: bool,
    ) -> CommandError {
        let Some(mut error) = failure.downcast_ref::<DeployError>().cloned() else {
            return failure;
        };
        if context.changes() == 0 {
            return error.before_any_change().into();
        }
        if is_recovery && self.recovered_on.is_none() {
            // The hosts are only prepared, so a refusal keeps its exit code.
            if error.exit != Exit::RefusedForSafety {
                error.exit = Exit::PartlyDone;
            }
            let next = "The recovery is not complete. Once the cause is fixed, run the command again.";
            return error.and(next).into();
        }
        error.exit = Exit::PartlyDone;
        let resume = self.resume_command(context);
        error
            .and(format!("Once the cause is fixed, this resumes from here: {resume}"))
            .into()
    }
}

pub(crate) fn converge(context: &Context<'_>, run: &mut Run) -> Result<Exit, CommandError> {
    let removed = run.intent.remove.clone();
    let mut first_backups = Vec::from_iter(run.recovered_on.clone());
    let mut previous_steps = None;
    for _ in 0..ROUNDS_MAX {
        let hosts = observe(context)?;
        let intent = run.intent(context)?;
        if previous_steps.is_none() {
            first_backups.extend(needing_first_backup(&hosts, &intent));
        }

        let plan = plan::deployment(&hosts, &intent)?;
        let access = match applications::plan(&context.file, &hosts, plan.signer) {
            Err(error) if context.changes() == 0 => return Err(error.into()),
            // A recovery first gets all its members back.
            access => access,
        };

        if let Some(why) = access.iter().find_map(|access| access.listing_error.as_ref()) {
            let text = format!("cannot list the users: {why}");
            context.show(StepStatus::Warning, hosts[0].name(), CLIENTS, &text);
        }
        if run.is_preview {
            return Ok(confirm::show_plan(context, &hosts, &plan, &access?.changes));
        }

        context.secrets.create()?;
        for host in &context.file.hosts {
            context.secrets.save_destination(&host.name, &host.ssh)?;
        }
        if plan.steps.is_empty() {
            for name in &removed {
                execute::retire(context, &hosts, name, plan.signer.is_some());
            }
            execute::set_clients(context, &access?)?;
            if context.changes() > 0 {
                execute::write_and_read_key(context, &hosts)?;
            }
            for host in hosts
                .iter()
                .filter(|host| first_backups.iter().any(|name| name == host.name()))
            {
                execute::make_first_backup(context, host);
            }
            context.remove_staged_files();
            let issued = execute::save_secrets(context, &hosts, plan.signer)?;
            confirm::show_notes(context, &hosts, &plan);
            return Ok(execute::show_result(context, &hosts, issued));
        }
        let steps = Some(format!("{:?}", plan.steps));
        if steps == previous_steps {
            break;
        }
        confirm::show_settings(context, &hosts);
        execute::steps(context, &plan.steps)?;
        run.forget_flags_of(&plan.steps);
        previous_steps = steps;
    }
    let text = "the hosts still differ from the file after all steps were done. Check whether another tool changes them; \
                --plan shows what remains";
    Err(DeployError::new(Exit::PartlyDone, text).into())
}

/// Only the host that has recovered the cluster knows which one it replaces, so it must make the first backup. After an
/// interrupted recovery it is one of those that already serve the new cluster.
fn needing_first_backup(hosts: &[Host], intent: &Intent) -> Vec<String> {
    let is_new = hosts
        .iter()
        .all(|it| !it.state.has_data && it.state.etcd_config.is_none());
    let is_restored = |host: &&Host| {
        let ids = host.state.member.as_ref().zip(intent.known_cluster);
        ids.is_some_and(|(member, known)| member.cluster_id != known)
    };
    let needing = hosts.iter().filter(is_restored).chain(hosts.first().filter(|_| is_new));
    needing.map(|host| host.name().to_owned()).collect()
}
