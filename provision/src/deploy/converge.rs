//! Observes, plans, confirms and executes, until the hosts match the file.

use super::confirm::Preview;
use super::context::Context;
use super::drift::{self, Drift};
use super::observe::{Host, RecoveryRecord, enter_round, find_backups, observe};
use super::plan::applications::{self, AccessPlan, PHASE as CLIENTS};
use super::plan::{self, Action, CaIdentity, Intent, Plan};
use super::requests::Change;
use super::{confirm, execute, monitoring, read_only};
use crate::cluster_file::history::History;
use crate::command::guard::Consent;
use crate::command::rerun::same_command;
use crate::command::{CommandError, ErrorKind, Hint, shell_command};
use crate::exit_code::Exit;
use crate::output::StepStatus;
use crate::setup::warning::WarningTopic;

pub(crate) const RESTART_CLIENTS: &str = "The cluster continues at a new revision, so restart the clients that watch.";

/// How often the hosts are inspected and changed in one run. The longest run starts or adopts members, changes
/// them, upgrades those that it started, secures them in two rounds, and finds nothing more to do.
const ROUNDS_MAX: usize = 7;

/// What the operator has asked for, and how far the run is.
#[derive(Default)]
pub(crate) struct Run {
    pub(crate) intent: Intent,
    pub(crate) is_preview: bool,
    /// Whether the preview fails on drift.
    pub(crate) is_strict: bool,
    /// Whether the command is a restore or a recovery.
    pub(crate) is_recovery: bool,
    /// Whether the command has made the first backup itself.
    pub(crate) has_backup: bool,
    /// Whether the run has found no data on any host.
    is_new: bool,
    /// Whether the run has compared the file with the deployed ones.
    has_shown_history: bool,
}

impl Run {
    pub(crate) fn new(intent: Intent, is_preview: bool) -> Run {
        Run {
            intent,
            is_preview,
            ..Run::default()
        }
    }

    /// The intent, with what is known at this moment.
    pub(crate) fn intent(&self, context: &Context<'_>) -> Result<Intent, CommandError> {
        let saved = context.secrets.ca()?;
        Ok(Intent {
            file: context.file_argument(),
            clients: context.file.clients.clone(),
            has_begun: context.changes() > 0,
            skipped: context.options.skip.clone(),
            absent: context.absent.clone(),
            known_cluster: context.secrets.cluster_id()?,
            is_job: !context.options.keeps_credentials,
            saved_ca: saved.map(|ca| CaIdentity {
                fingerprint: ca.fingerprint(),
                created: ca.created(),
            }),
            ..self.intent.clone()
        })
    }

    pub(crate) fn observe(&mut self, context: &Context<'_>) -> Result<Vec<Host>, CommandError> {
        let mut hosts = observe(context)?;
        enter_round(context, &mut hosts)?;
        if !std::mem::replace(&mut self.has_shown_history, true) {
            confirm::show_history(context, &hosts)?;
        }
        Ok(hosts)
    }
}

/// Adds to a failure how the operator continues.
pub(crate) fn with_next_step(context: &Context<'_>, failure: CommandError) -> CommandError {
    let has_begun = context.changes() > 0;

    // A refusal names its own next step. The hosts have at most been prepared for a comparison.
    let is_refusal = matches!(failure.exit(), Exit::BadConfiguration | Exit::RefusedForSafety);
    if !failure.needs_progress_note() && (!has_begun || is_refusal) {
        return failure;
    }

    if !has_begun {
        return failure.before_any_change();
    }
    let next = Hint::run("once the cause is fixed, this resumes from here", same_command());
    failure.with_kind(ErrorKind::PartlyDone).hint(next)
}

pub(crate) fn converge(context: &Context<'_>, run: &mut Run) -> Result<Exit, CommandError> {
    if run.is_preview {
        return preview(context, run);
    }

    let hosts = converge_members(context, run)?;
    finish(context, run, &hosts)
}

/// `--plan`: fails as the deployment would before its first change. With `--strict`, that failure is drift too.
fn preview(context: &Context<'_>, run: &mut Run) -> Result<Exit, CommandError> {
    let mut hosts = run.observe(context)?;
    let mut found = drift::find(context, &hosts);
    confirm::show_drift(context, &found);
    for host in &mut hosts {
        // The drift has these units.
        host.plan_warnings
            .retain(|warning| warning.topic != WarningTopic::Disabled);
    }

    let mut preview = Preview::default();
    let untried = read_only::complete(context, &mut hosts);
    preview.steps.extend(untried.into_iter().map(|text| (None, text)));
    let verdict = preview_round(context, run, &hosts, &mut preview);
    if !run.is_strict {
        verdict?;
        return Ok(confirm::end_plan(context, preview, found));
    }

    let refusal = Vec::from_iter(verdict.err().as_ref().map(Drift::refusal));
    confirm::show_drift(context, &refusal);
    let file = context.file_argument();
    found.extend(
        preview
            .steps
            .iter()
            .map(|(host, text)| Drift::pending(host.clone(), text, &file)),
    );
    found.extend(refusal);
    Ok(confirm::end_strict_plan(context, preview, found))
}

/// Takes the steps of [`converge_members`] and [`execute_round`] in their order, as far as they change nothing.
fn preview_round(
    context: &Context<'_>,
    run: &mut Run,
    hosts: &[Host],
    preview: &mut Preview,
) -> Result<(), CommandError> {
    let plan = plan_round(context, run, hosts)?;
    let client_steps = if run.is_strict {
        // The certificates on this machine are not a part of the cluster.
        on_signer(hosts, &plan, plan_access(context, hosts, &plan)?.changes)
    } else {
        preview_clients(context, hosts, &plan)?
    };
    preview
        .steps
        .extend(confirm::show_plan(context, hosts, &plan, client_steps));
    preview.is_partial = plan.is_partial;

    confirm::require_flags(&plan.losses, &run.intent.consents)?;
    preview.unchecked = execute::preview_checks(context, &plan)?;
    execute::rehearse(context, &plan.steps)
}

/// Returns the hosts once no step is left for their members.
pub(crate) fn converge_members(context: &Context<'_>, run: &mut Run) -> Result<Vec<Host>, CommandError> {
    // The steps of a round refer to its hosts, and the next round compares its own with them.
    let mut rounds: [Vec<Host>; ROUNDS_MAX] = Default::default();
    let mut previous = (Vec::new(), Vec::new());
    for hosts in &mut rounds {
        // 1. Observe.
        *hosts = run.observe(context)?;

        // 2. Plan.
        let plan = plan_round(context, run, hosts)?;

        // 3. Confirm.
        confirm::show_settings(context, hosts);
        confirm::require_consent(context, &plan.losses, &mut run.intent.consents)?;

        // 4. Execute.
        context.secrets.create()?;
        if plan.steps.is_empty() {
            return Ok(hosts.clone());
        }
        // Both rounds of securing a cluster may have the same steps, with other settings.
        let attempt = (plan.steps.clone(), Vec::from_iter(hosts.iter().map(|host| host.round)));
        if attempt == previous {
            break;
        }
        execute_round(context, run, hosts, &plan)?;
        warn_about_lost_keys(context, hosts, &plan);
        if run.is_new {
            keep_recreated_stores(run, &plan);
        }
        for step in plan.steps.iter().filter(|step| step.action == Action::Replace) {
            run.intent.replace.retain(|name| name != step.hosts[0].name());
        }
        previous = attempt;
    }
    let text = "the hosts still differ from the file after all steps were done";
    Err(CommandError::of_hosts(Exit::PartlyDone, text).hint(Hint::text(
        "check whether another tool changes them; --plan shows what remains",
    )))
}

fn plan_round<'a>(context: &Context<'_>, run: &mut Run, hosts: &'a [Host]) -> Result<Plan<'a>, CommandError> {
    let is_empty = |host: &Host| !host.state.has_data && host.state.etcd_config.is_none();
    if !run.is_new && hosts.iter().all(is_empty) {
        run.is_new = true;
        run.intent.backups = find_backups(&hosts[0].remote, None)?;
    }

    let mut plan = plan::deployment(hosts, &run.intent(context)?)?;
    let access = plan_access(context, hosts, &plan);
    if let Some(why) = access.iter().find_map(|access| access.listing_error.as_ref()) {
        context.show(
            StepStatus::Warning,
            hosts[0].name(),
            CLIENTS,
            &format!("cannot list the users: {why}"),
        );
    }

    // A run that has begun, and a recovery, first get all members back.
    let is_untouched = context.changes() == 0 && RecoveryRecord::find(hosts).is_none();
    if is_untouched || run.is_preview {
        plan.losses.extend(access?.losses);
    }
    plan.losses = confirm::with_undone(context, hosts, &plan.losses, &run.intent.consents);
    Ok(plan)
}

fn plan_access<'a>(context: &Context<'_>, hosts: &'a [Host], plan: &Plan<'a>) -> Result<AccessPlan<'a>, CommandError> {
    // After the loss of all hosts, no settings are left to keep. A question would leave the backup's users their access.
    let history = History::newest(hosts.iter().map(|host| &host.history), &context.file);
    let has_only_the_file = RecoveryRecord::find(hosts).is_some() && history.last_finished().is_none();
    if context.keeps_settings() || has_only_the_file {
        return Ok(applications::plan_for_recovery(&context.file, hosts, plan.signer));
    }
    applications::plan(&context.file, hosts, plan.signer)
}

fn execute_round(context: &Context<'_>, run: &Run, hosts: &[Host], plan: &Plan<'_>) -> Result<(), CommandError> {
    // A file that fails the checks is not recorded, so going back from it needs no consent.
    let check_count = plan.steps.iter().take_while(|step| step.action.is_check()).count();
    let (checks, changes) = plan.steps.split_at(check_count);
    execute::steps(context, checks)?;
    // A recovery gets as far as it can.
    if !run.is_recovery && context.changes() == 0 {
        execute::rehearse(context, changes)?;
    }

    // A recovery with the deployed file is no deployment: after an interruption, the diagnosis names the recovery again.
    let history = History::newest(hosts.iter().map(|host| &host.history), &context.file);
    let is_deployed = history.last().is_none_or(|last| last.entries == context.file.entries);
    if context.keeps_settings() || (run.is_recovery && is_deployed) {
        return execute::steps(context, changes);
    }
    execute::recorded(context, hosts, || execute::steps(context, changes))
}

/// A new host has taken the name of a lost one. [`execute::retire`] says the same of a host that has left the file.
fn warn_about_lost_keys(context: &Context<'_>, hosts: &[Host], plan: &Plan<'_>) {
    let is_lost = |host: &&Host| {
        let removal = Action::RemoveLost(host.name().to_owned());
        host.state.pki.trusted.is_empty() && plan.steps.iter().any(|step| step.action == removal)
    };
    let names = Vec::from_iter(hosts.iter().filter(is_lost).map(Host::name));
    if plan.signer.is_some() && !names.is_empty() {
        let text = format!(
            "the former disk of {} has the CA's key. If it may be in other hands, run: {}",
            names.join(" and "),
            shell_command!["provision", "pki", "rotate-ca", "--cluster", context.file_argument()]
        );
        context.warn("pki", &text);
    }
}

/// Otherwise the hosts would report the backups of the former cluster as ahead of the new one.
fn keep_recreated_stores(run: &Run, plan: &Plan<'_>) {
    if !run
        .intent
        .consents
        .iter()
        .any(|consent| matches!(consent, Consent::Recreate(_)))
    {
        return;
    }
    let bootstraps = plan.steps.iter().filter(|step| step.action == Action::Bootstrap);
    for host in bootstraps.flat_map(|step| &step.hosts) {
        // After a failure, the diagnosis names the remedy.
        let _ = host.remote.send(&Change::KeepNewStore);
    }
}

/// The changes of users and certificates that [`finish`] would make, each with its host.
pub(crate) fn preview_clients<'a>(
    context: &Context<'_>,
    hosts: &'a [Host],
    plan: &Plan<'a>,
) -> Result<Vec<(String, String)>, CommandError> {
    let changes = plan_access(context, hosts, plan)?.changes;
    let credentials = execute::Credentials::new(context, hosts, plan.signer);
    let renewals = credentials
        .iter()
        .flat_map(execute::Credentials::due)
        .map(|name| format!("issue a new certificate for {name}"));

    Ok(on_signer(hosts, plan, changes.into_iter().chain(renewals)))
}

fn on_signer(hosts: &[Host], plan: &Plan<'_>, steps: impl IntoIterator<Item = String>) -> Vec<(String, String)> {
    let host = plan.signer.unwrap_or(&hosts[0]).name();
    steps.into_iter().map(|text| (host.to_owned(), text)).collect()
}

/// The steps that need all members.
pub(crate) fn finish(context: &Context<'_>, run: &mut Run, hosts: &[Host]) -> Result<Exit, CommandError> {
    let plan = &plan::deployment(hosts, &run.intent(context)?)?;
    for name in run.intent.removed() {
        execute::retire(context, hosts, name, plan.signer.is_some());
    }
    // The members are final here, even if a later step fails.
    monitoring::update(context);
    let clients = plan_access(context, hosts, plan).and_then(|access| {
        confirm::require_consent(context, &access.losses, &mut run.intent.consents)?;
        execute::set_clients(context, hosts, &access)
    });
    let is_first = run.is_new || awaits_first_deployment(context, hosts);
    // A full store would refuse the test key. The result reports it, with its remedy.
    let is_full = hosts.iter().any(|host| !host.state.observation.refusals.is_empty());
    if (context.changes() > 0 || is_first) && !is_full {
        execute::write_and_read_key(context, hosts)?;
    }
    // A recovered cluster gets its backup even if its clients are refused.
    if !run.has_backup {
        execute::make_first_backup(context, hosts, is_first)?;
    }
    clients?;
    execute::record_deployment(context, hosts)?;
    context.remove_staged_files();
    let issued = execute::save_secrets(context, hosts, plan.signer)?;
    confirm::show_notes(context, hosts, plan);
    if !run.is_recovery {
        execute::finish_recovery_of_another_run(context, hosts)?;
    }
    let exit = execute::show_result(context, hosts, &issued);
    if RecoveryRecord::find(hosts).is_some() {
        context.output.line(RESTART_CLIENTS);
    }
    if !context.absent.is_empty() {
        let advice = if RecoveryRecord::find(hosts).is_some() {
            "With their old data these hosts may form a second cluster, so do not boot them. Reinstall or replace them"
        } else {
            "Bring them back, or reinstall them"
        };
        context.output.line(&format!(
            "Still missing: {}. {advice}, then run: {}",
            context.absent.join(", "),
            shell_command!["provision", "recover", "--cluster", context.file_argument()]
        ));
        return Ok(Exit::PartlyDone);
    }
    if run.is_recovery {
        execute::end_recovery(hosts)?;
    }
    Ok(exit)
}

/// Whether the members run, but no deployment has finished, as after an interrupted first run.
fn awaits_first_deployment(context: &Context<'_>, hosts: &[Host]) -> bool {
    let history = History::newest(hosts.iter().map(|host| &host.history), &context.file);

    // Release 0.1.0 recorded no deployments, so its clusters are recognised by their backups.
    history.last_finished().is_none() && !hosts.iter().any(Host::has_backups)
}
