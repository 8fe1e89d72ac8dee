//! Executes the steps of a plan in order, and rolls them back if one fails before the server is started, or if a
//! working server does not survive its restart.

use std::time::Duration;

use crate::command::{ErrorKind, Failure, Hint, shell_command};
use crate::config::ClusterRecord;
use crate::desired::state::DesiredFile;
use crate::desired::{Access, DesiredState};
use crate::host::facts::{FactsError, recorded_state, write_state};
use crate::host::records::state::{FixedAccess, Sha256Hex, State, UnfinishedRun};
use crate::host::{Entry, FileAttributes, Host, HostError, UnitAction};
use crate::setup::plan::{Phase, Plan, ServerInputs, Step, WriteReason};
use crate::{clock, paths};

/// How long the server may take to serve with its previous settings.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(300);

/// The outcome of one step.
#[derive(Debug)]
pub(crate) struct ExecutedStep<'a> {
    pub(crate) step: &'a Step,
    pub(crate) failed: bool,
    pub(crate) elapsed: Duration,
}

/// Why a run stopped, and which of its changes remain on the host.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApplyError {
    /// All changes of the run were rolled back.
    #[error("cannot {step}: {cause}\nThe earlier changes of this run were rolled back{}", kept_suffix(.kept))]
    RolledBack {
        step: Box<Step>,
        cause: HostError,
        kept: Vec<String>,
    },
    /// Some changes of the run were not rolled back and remain on the host.
    #[error(transparent)]
    PartlyDone(Box<PartlyDone>),
    #[error("the file system has ignored the change of the owner or mode of {0}; all other steps are done")]
    AccessIgnored(String),
    /// The state file cannot be read or written.
    #[error(transparent)]
    State(#[from] FactsError),
}

impl Failure for ApplyError {
    fn kind(&self) -> ErrorKind {
        match self {
            ApplyError::PartlyDone(_) | ApplyError::AccessIgnored(_) => ErrorKind::PartlyDone,
            _ => ErrorKind::Failed,
        }
    }

    fn hints(&self) -> Vec<Hint> {
        let (cause, next) = match self {
            ApplyError::RolledBack { cause, .. } => (cause, Hint::text("correct the cause and run the command again")),
            ApplyError::PartlyDone(partly) => (&partly.cause, partly.hint.clone()),
            ApplyError::AccessIgnored(_) => return vec![Hint::text("use a file system that has owners and modes")],
            ApplyError::State(error) => return error.hints(),
        };
        cause.hints().into_iter().chain([next]).collect()
    }
}

/// The completed and the missing steps of a run that stopped.
#[derive(Debug, thiserror::Error)]
#[error("cannot {step}: {cause}\nDone and kept:\n{}\nNot done:\n{}", bullet_list(.done), bullet_list(.not_done))]
pub(crate) struct PartlyDone {
    step: Step,
    cause: HostError,
    done: Vec<String>,
    not_done: Vec<String>,
    hint: Hint,
}

impl PartlyDone {
    /// The step that failed, and why.
    pub(crate) fn failure(&self) -> String {
        format!("cannot {}: {}", self.step, self.cause)
    }
}

fn kept_suffix(kept: &[String]) -> String {
    if kept.is_empty() {
        String::new()
    } else {
        format!(" (kept: {})", kept.join(", "))
    }
}

fn bullet_list(items: &[String]) -> String {
    if items.is_empty() {
        return "  (nothing)".to_owned();
    }
    items
        .iter()
        .map(|item| format!("  - {item}"))
        .collect::<Vec<_>>()
        .join("\n")
}

/// How to undo a step.
#[derive(Debug)]
enum Undo {
    RestoreFile { path: String, before: Entry },
    RestoreAttributes { path: String, attributes: FileAttributes },
    RemoveDir { path: String },
    ActOnUnit { unit: String, action: UnitAction },
    ReloadManager,
    ReloadServer,
}

/// Executes the steps of `plan`, which must have no conflicts, and records the written files.
///
/// Calls `report` after every step.
///
/// # Errors
/// When a step fails. The [`ApplyError`] describes which changes remain on the host.
pub(crate) fn execute(
    host: &mut dyn Host,
    desired: &DesiredState,
    plan: &Plan,
    report: &mut dyn FnMut(&ExecutedStep<'_>),
) -> Result<(), ApplyError> {
    assert!(plan.conflicts.is_empty(), "a plan with conflicts must not be executed");
    let before = recorded_state(host)?;
    if !plan.steps.is_empty() {
        record_intent(host, &before, plan)?;
    }
    let was_serving = plan.restarts_server() && is_server_ready(host);
    let mut undos = Vec::new();
    for (index, step) in plan.steps.iter().enumerate() {
        let start_time = clock::now();
        let result = execute_step(host, step, &mut undos);
        report(&ExecutedStep {
            step,
            failed: result.is_err(),
            elapsed: start_time.elapsed(),
        });
        if let Err(cause) = result {
            let failure = StepFailure {
                step,
                cause,
                index,
                was_serving,
            };
            return Err(handle_failure(host, desired, plan, &before, undos, failure));
        }
    }
    finish(host, desired, plan, &before, Some(&plan.server_inputs)).map_err(|error| {
        let has_started = plan.steps.iter().any(|step| step.phase() == Phase::Start);
        if !has_started {
            undo_all(host, undos);
            // This error can be ignored: the state file then keeps the record of the unfinished run, which identifies
            // the files that the run wrote.
            let _ = restore_state(host, &before);
        }
        error.into()
    })
}

/// Records the files to be written, so that the next run recognises them after an interruption.
fn record_intent(host: &mut dyn Host, before: &State, plan: &Plan) -> Result<(), FactsError> {
    let unfinished = before.unfinished.clone();
    let mut files = unfinished.map(|run| run.files).unwrap_or_default();
    for step in &plan.steps {
        if let Step::WriteFile { file, .. } = step {
            files.insert(file.path.clone(), Sha256Hex::of(file.content.as_bytes()));
        }
    }
    let state = State {
        unfinished: Some(UnfinishedRun { files }),
        has_had_store: Some(plan.has_had_store),
        ..before.clone()
    };
    let mut undos = Vec::new();
    make_state_dir(host, &mut undos)
        .and_then(|()| write_state(host, &state))
        .map_err(|error| {
            // Only directories have been created so far. An empty directory does no harm, so a failed rollback is
            // ignored.
            undo_all(host, undos);
            error.into()
        })
}

fn make_state_dir(host: &mut dyn Host, undos: &mut Vec<Undo>) -> Result<(), HostError> {
    if host.entry(paths::PROVISION_DIR)? == Entry::Missing {
        // The service group does not exist yet, so the directory's owner and mode are provisional. A step of the plan
        // sets the final values.
        make_parents(host, paths::PROVISION_DIR, undos)?;
        undos.push(Undo::RemoveDir {
            path: paths::PROVISION_DIR.to_owned(),
        });
        host.make_dir(paths::PROVISION_DIR, Access::root(0o750))?;
    }
    Ok(())
}

/// Records this host's cluster membership in the state file.
pub(crate) fn record_cluster(host: &mut dyn Host, cluster: Option<ClusterRecord>) -> Result<(), FactsError> {
    let before = recorded_state(host)?;
    make_state_dir(host, &mut Vec::new())?;
    write_state(host, &State { cluster, ..before })?;
    Ok(())
}

pub(super) fn record_fixed_access(host: &mut dyn Host, fixed: FixedAccess) -> Result<(), FactsError> {
    let mut state = recorded_state(host)?;
    state.fixed_access = Some(fixed);
    Ok(write_state(host, &state)?)
}

/// Lets the server create a store at its next start. The request comes before the record, so that an interrupted run does
/// not look like a loss of data.
pub(crate) fn request_store(host: &mut dyn Host, data_dir: &str, requires_users: bool) -> Result<(), HostError> {
    request_authentication(host, data_dir, requires_users)?;
    let text = "provision bootstrap has asked for a new store. The server removes this file when it has created one.\n";
    let path = format!("{data_dir}/{}", paths::STORE_REQUEST_NAME);
    host.replace_file(&path, text.as_bytes(), Access::root(0o644))?;

    let mut state = recorded_state(host).map_err(|error| HostError::Other(error.into()))?;
    state.has_had_store = Some(true);
    write_state(host, &state)
}

/// Has the server enable authentication before it serves its first client, or takes such a request back.
pub(crate) fn request_authentication(host: &mut dyn Host, data_dir: &str, is_wanted: bool) -> Result<(), HostError> {
    let text = "provision has asked for authentication. The server removes this file when it has enabled it.\n";
    let path = format!("{data_dir}/{}", paths::AUTH_REQUEST_NAME);
    if is_wanted {
        host.replace_file(&path, text.as_bytes(), Access::root(0o644))
    } else if host.entry(&path)? == Entry::Missing {
        Ok(())
    } else {
        host.remove_file(&path)
    }
}

/// Restores the state file to the content that it had before [`record_intent`].
fn restore_state(host: &mut dyn Host, before: &State) -> Result<(), HostError> {
    if *before != State::default() {
        return write_state(host, before);
    }
    host.remove_file(paths::STATE_FILE)?;
    host.remove_empty_dir(paths::PROVISION_DIR)
}

/// Records in the state file which files the run has written, and the inputs that the server is known to have.
fn finish(
    host: &mut dyn Host,
    desired: &DesiredState,
    plan: &Plan,
    before: &State,
    in_force: Option<&ServerInputs>,
) -> Result<(), FactsError> {
    // A run with the applied configuration leaves the operator's file alone, so its hash stays.
    let mut files = before.files.clone();
    files.retain(|path, _| path == paths::CONFIG_FILE);
    files.extend(
        desired
            .files
            .iter()
            .map(|file| (file.path.clone(), Sha256Hex::of(file.content.as_bytes()))),
    );

    let enabled = desired.units.iter().filter(|unit| unit.enabled);
    let is_operators_file = |file: &DesiredFile| file.path == paths::CONFIG_FILE;
    let mut after = State {
        files,
        enabled_units: Some(enabled.map(|unit| unit.name.to_owned()).collect()),
        protections: Some(desired.protections.clone()),
        has_closed_defaults: before.has_closed_defaults || desired.files.iter().any(is_operators_file),
        unfinished: None,
        // A step may have asked for a store.
        has_had_store: Some(plan.has_had_store || recorded_state(host)?.has_had_store == Some(true)),
        ..before.clone()
    };
    if let Some(inputs) = in_force {
        after.server_started_with = Some(inputs.all.clone());
        after.server_unit = Some(inputs.unit.clone());
    }

    if after != *before || !plan.steps.is_empty() {
        write_state(host, &after)?;
    }
    Ok(())
}

fn execute_step(host: &mut dyn Host, step: &Step, undos: &mut Vec<Undo>) -> Result<(), HostError> {
    match step {
        Step::VerifyUnits { units } => host.verify_units(units),
        Step::CreateAccounts => host.create_accounts(paths::SYSUSERS_FILE),
        Step::MakeDir { path, access } => {
            make_parents(host, path, undos)?;
            undos.push(Undo::RemoveDir { path: path.clone() });
            host.make_dir(path, *access)
        }
        Step::WriteFile { file, reason } => {
            make_parents(host, &file.path, undos)?;
            let before = host.entry(&file.path)?;
            if *reason == WriteReason::Overwrite
                && let Entry::File { content, .. } = &before
            {
                let kept = format!("{}.orig-{}", file.path, clock::unix_seconds());
                undos.push(Undo::RestoreFile {
                    path: kept.clone(),
                    before: Entry::Missing,
                });
                host.replace_file(&kept, content, file.access)?;
            }
            undos.push(Undo::RestoreFile {
                path: file.path.clone(),
                before,
            });
            host.replace_file(&file.path, file.content.as_bytes(), file.access)
        }
        Step::SetAccess { path, access, .. } => {
            if let Entry::File { attributes, .. } | Entry::Dir { attributes } = host.entry(path)? {
                undos.push(Undo::RestoreAttributes {
                    path: path.clone(),
                    attributes,
                });
            }
            host.set_access(path, *access)
        }
        // A rollback keeps the certificates: nothing uses them before the server starts.
        Step::MakeCertificates(wanted) => {
            let dir = wanted.spec.tls.ca_file().to_string();
            host.make_certificates(&dir, &|| Ok(wanted.issue()?))
        }
        Step::RequestStore {
            data_dir,
            requires_users,
        } => request_store(host, data_dir, *requires_users),
        Step::SetKernelSettings => host.set_kernel_settings(paths::SYSCTL_FILE),
        Step::RemoveFile { path } => {
            undos.push(Undo::RestoreFile {
                path: path.clone(),
                before: host.entry(path)?,
            });
            host.remove_file(path)
        }
        // A rollback keeps the reset, which is as valid for the previous schedule.
        Step::ResetTimer { timer } => host.reset_timer(timer),
        Step::ReloadServer => {
            undos.push(Undo::ReloadServer);
            host.reload_server()
        }
        Step::ReloadManager => {
            undos.push(Undo::ReloadManager);
            host.reload_manager()
        }
        Step::UnitCommand { unit, action, .. } => {
            host.act_on_unit(unit, *action)?;
            if let Some(action) = inverse(*action) {
                undos.push(Undo::ActOnUnit {
                    unit: unit.clone(),
                    action,
                });
            }
            Ok(())
        }
        Step::WaitUntilServing { client, timeout } => host.wait_until_serving(client, *timeout),
    }
}

/// Creates the missing directories above `path`, with the usual owner and mode of system directories.
fn make_parents(host: &mut dyn Host, path: &str, undos: &mut Vec<Undo>) -> Result<(), HostError> {
    for (end, _) in path.match_indices('/').filter(|(index, _)| *index > 0) {
        if host.entry(&path[..end])? == Entry::Missing {
            undos.push(Undo::RemoveDir {
                path: path[..end].to_owned(),
            });
            host.make_dir(&path[..end], Access::root(0o755))?;
        }
    }
    Ok(())
}

fn inverse(action: UnitAction) -> Option<UnitAction> {
    match action {
        UnitAction::Enable => Some(UnitAction::Disable),
        UnitAction::Disable => Some(UnitAction::Enable),
        UnitAction::Start => Some(UnitAction::Stop),
        UnitAction::Stop => Some(UnitAction::Start),
        UnitAction::Restart => None,
    }
}

struct StepFailure<'a> {
    step: &'a Step,
    cause: HostError,
    index: usize,
    was_serving: bool,
}

fn handle_failure(
    host: &mut dyn Host,
    desired: &DesiredState,
    plan: &Plan,
    before: &State,
    undos: Vec<Undo>,
    failure: StepFailure<'_>,
) -> ApplyError {
    let StepFailure {
        step,
        cause,
        index,
        was_serving,
    } = failure;
    let has_broken_server = was_serving && matches!(cause, HostError::ServerFailed(_) | HostError::NotServing(_));
    let has_started = plan.steps[..=index].iter().any(|step| step.phase() == Phase::Start);
    if !has_started || has_broken_server {
        let mut failed = undo_all(host, undos);
        if has_broken_server && !restart_server(host) {
            failed.push("the stop of the server, which does not serve with its previous settings either".to_owned());
        }
        // If the state file cannot be restored, it keeps the record of the unfinished run, which identifies the files
        // that the run wrote.
        let state_kept = restore_state(host, before).is_err();
        if failed.is_empty() && !state_kept {
            let made_user = plan.steps[..index].contains(&Step::CreateAccounts);
            let kept = made_user.then(|| format!("the user {}", paths::SERVICE_ACCOUNT));
            let certificates = plan.steps[..index].iter().find_map(|step| match step {
                Step::MakeCertificates(wanted) => Some(format!("the certificates in {}", wanted.spec.tls.dir)),
                _ => None,
            });
            let kept = kept.into_iter().chain(certificates).collect();
            return ApplyError::RolledBack {
                step: Box::new(step.clone()),
                cause,
                kept,
            };
        }
        return ApplyError::PartlyDone(Box::new(PartlyDone {
            step: step.clone(),
            cause,
            done: failed,
            not_done: plan.steps[index..].iter().map(Step::to_string).collect(),
            hint: Hint::text(
                "these changes could not be rolled back. Correct the cause and run the command again: it resumes here",
            ),
        }));
    }
    // The server may not have been started with the new inputs, so keep the previously recorded inputs.
    let purpose = match finish(host, desired, plan, before, None) {
        Ok(()) => "correct the cause (journalctl -u holdfast); the run resumes here with",
        // The state file still has the record of the unfinished run, so the next run recognises the files that this run
        // wrote.
        Err(_) => "the completed steps could not be recorded. Correct the cause, then run",
    };
    ApplyError::PartlyDone(Box::new(PartlyDone {
        step: step.clone(),
        cause,
        done: plan.steps[..index].iter().map(Step::to_string).collect(),
        not_done: plan.steps[index..].iter().map(Step::to_string).collect(),
        hint: Hint::run(purpose, shell_command!["provision", "bootstrap"]),
    }))
}

fn is_server_ready(host: &dyn Host) -> bool {
    host.unit(paths::SERVER_UNIT).is_ok_and(|unit| unit.ready)
}

/// Returns whether the server serves again.
fn restart_server(host: &mut dyn Host) -> bool {
    host.act_on_unit(paths::SERVER_UNIT, UnitAction::Restart).is_ok()
        && clock::wait_for(ROLLBACK_TIMEOUT, || is_server_ready(host).then_some(())).is_some()
}

/// Rolls the steps back in reverse order. Returns the changes that could not be rolled back.
fn undo_all(host: &mut dyn Host, undos: Vec<Undo>) -> Vec<String> {
    let mut failed = Vec::new();
    let reload = undos.iter().any(|undo| matches!(undo, Undo::ReloadManager));
    let reload_server = undos.iter().any(|undo| matches!(undo, Undo::ReloadServer));
    for undo in undos.into_iter().rev() {
        let (what, result) = match undo {
            Undo::RestoreFile { path, before } => {
                let result = restore(host, &path, &before);
                (format!("{path} has new content"), result)
            }
            Undo::RestoreAttributes { path, attributes } => {
                let result = host.restore_attributes(&path, attributes);
                (format!("{path} has another owner or mode"), result)
            }
            // The step failed before it had created the directory.
            Undo::RemoveDir { path } if matches!(host.entry(&path), Ok(Entry::Missing)) => continue,
            Undo::RemoveDir { path } => {
                let result = host.remove_empty_dir(&path);
                (format!("the directory {path}"), result)
            }
            Undo::ActOnUnit { unit, action } => {
                let result = host.act_on_unit(&unit, action);
                (format!("{unit} needs: systemctl {}", action.verb()), result)
            }
            // These read the files, so they come last.
            Undo::ReloadManager | Undo::ReloadServer => continue,
        };
        if let Err(error) = result {
            failed.push(format!("{what} ({})", error.with_advice()));
        }
    }
    if reload && let Err(error) = host.reload_manager() {
        failed.push(format!(
            "systemd needs: systemctl daemon-reload ({})",
            error.with_advice()
        ));
    }
    if reload_server && let Err(error) = host.reload_server() {
        failed.push(format!("the server may have the new settings ({error})"));
    }
    failed
}

fn restore(host: &mut dyn Host, path: &str, before: &Entry) -> Result<(), HostError> {
    if host.entry(path)? == *before {
        // The step failed before it changed anything.
        return Ok(());
    }
    match before {
        Entry::File { content, attributes } => {
            host.replace_file(path, content, Access::root(attributes.mode))?;
            host.restore_attributes(path, *attributes)
        }
        _ => host.remove_file(path),
    }
}
