//! The fourth step: executes the steps of a plan, each with requests to its hosts.

mod certificates;
mod check;
mod credentials;
mod describe;
mod finish;
mod record;
mod rehearsal;
mod retirement;

pub(crate) use certificates::{copy_authority, delete_saved_ca, read_authority_file, save_ca, write_authority_file};
pub(crate) use check::preview_checks;
pub(crate) use credentials::Credentials;
pub(crate) use describe::describe;
pub(crate) use finish::{
    back_up, end_recovery, finish_recovery_of_another_run, make_first_backup, save_secrets, set_clients, show_result,
    write_and_read_key,
};
pub(crate) use record::{record_deployment, recorded};
pub(crate) use rehearsal::rehearse;
pub(crate) use retirement::{BucketSecret, delete_bucket_secrets, retire};

use super::context::Context;
use super::observe::Host;
use super::plan::{Action, Step, is_known_member};
use super::requests::{Change, ExportSecret, ImportSecret, NewRecipient};
use crate::client::parallel_map;
use crate::clock;
use crate::command::{CommandError, Hint, shell_command};
use crate::config::SecretSource;
use crate::exit_code::Exit;
use crate::output::StepStatus;
use crate::paths;
use crate::remote::{Input, Progress, Readers, Script};

/// The work of one step on one host.
struct Task<'a> {
    context: &'a Context<'a>,
    host: &'a Host,
    progress: Progress<'a>,
}

/// Runs the steps in order, and counts those that may have changed a host.
pub(crate) fn steps(context: &Context<'_>, steps: &[Step<'_>]) -> Result<(), CommandError> {
    // The same action on one host after the other has its warnings in common.
    for same in steps.chunk_by(|first, second| first.action == second.action) {
        let mut warnings = Vec::new();
        let result = same
            .iter()
            .try_for_each(|step| execute_and_count(context, step, &mut warnings));
        let (phase, _) = describe(context, &same[0].action, same[0].hosts[0]);
        context.show_once(StepStatus::Warning, phase, warnings);
        result?;
    }
    Ok(())
}

/// The name of a host, and a warning about it.
type Warning<'a> = (&'a str, String);

fn execute_and_count<'a>(
    context: &Context<'_>,
    step: &Step<'a>,
    warnings: &mut Vec<Warning<'a>>,
) -> Result<(), CommandError> {
    let result = execute_step(context, step, warnings);
    let is_refused = |error: &CommandError| error.exit() == Exit::RefusedForSafety;
    let is_unchanged = step.hosts.len() == 1 && result.as_ref().is_err_and(is_refused);
    if !step.action.is_check() && !is_unchanged {
        context.count_change();
    }
    result
}

/// Runs the step on its hosts in parallel, and waits for all of them.
fn execute_step<'a>(
    context: &Context<'_>,
    Step { action, hosts }: &Step<'a>,
    all_warnings: &mut Vec<Warning<'a>>,
) -> Result<(), CommandError> {
    let (phase, _) = describe(context, action, hosts[0]);
    let table = context.output.progress_table(phase);
    let results = parallel_map(hosts, |host| {
        let (start_time, row) = (clock::now(), table.row(host.name()));
        row.show(&describe(context, action, host).1);
        let task = Task {
            context,
            host,
            progress: &|text| row.show(text),
        };
        (host, task.run(action), start_time.elapsed())
    });
    drop(table);
    let mut errors = Vec::new();
    for (host, warnings, elapsed) in results {
        let (phase, text) = describe(context, action, host);
        let status = match (&warnings, action) {
            (Err(_), _) => StepStatus::Failed,
            (Ok(_), Action::Check(_)) => StepStatus::Ok,
            (Ok(_), _) => StepStatus::Changed,
        };
        context.show_timed(status, host.name(), phase, &text, Some(elapsed));
        errors.push(warnings.map(|texts| all_warnings.extend(texts.into_iter().map(|text| (host.name(), text)))));
    }
    CommandError::collect(errors).map(drop)
}

impl Task<'_> {
    /// Returns the warnings of the action.
    fn run(&self, action: &Action<'_>) -> Result<Vec<String>, CommandError> {
        let Task { context, host, .. } = *self;
        let wait = context.options.wait;
        let overwrites = self.overwrites();
        match action {
            Action::Check(quota) => return check::run(context, host, *quota, self.progress),
            Action::Install => self.install()?,
            Action::InstallSecrets => self.install_secrets()?,
            Action::Adopt => self.send(&Change::Adopt {
                wait,
                pause: host.spec().rolling_pause,
                is_unmanaged: context.options.is_unmanaged,
                data_dir: host.state.etcd_data_dir.as_ref().map(Into::into),
            })?,
            Action::DiscardCertificates => self.discard_certificates()?,
            Action::RestoreCa => self.restore_ca()?,
            Action::FetchCa { store, may_fail } => match self.send(&Change::FetchCa(*store)) {
                Err(error) if *may_fail => return Ok(vec![format!("the cluster gets a new CA: {}", error.cause())]),
                fetched => fetched?,
            },
            Action::InitCa => {
                self.send(&Change::InitCa)?;

                // A saved CA is the sign of an earlier store, so that of a new cluster is saved once the cluster serves.
                if host.state.has_data {
                    save_ca(context, host)?;
                }
            }
            Action::GetCertificates(signer) => self.get_certificates(signer)?,
            Action::Bootstrap => self
                .configure(&Change::Bootstrap {
                    wait,
                    is_checked: self.is_checked(),
                    overwrites,
                })
                .map_err(|error| self.suggest_replacement(error))?,
            Action::FinishRecovery => self.configure(&Change::Bootstrap {
                wait,
                is_checked: true,
                overwrites,
            })?,
            Action::Apply { now } => self.configure(&Change::Apply {
                wait: (!now).then_some(wait),
                overwrites,
            })?,
            Action::RemoveLost(name) => self.send(&Change::RemoveLost(name.clone()))?,
            Action::Remove(name) => self.send(&Change::Remove(name.clone()))?,
            Action::Join => self.join(&Change::Join {
                is_checked: self.is_checked(),
            })?,
            Action::Replace => self.join(&Change::Replace {
                name: host.name().to_owned(),
                is_checked: self.is_checked(),
            })?,
            Action::Upgrade => self.upgrade()?,
        }
        Ok(Vec::new())
    }

    /// The planner has refused any drift that the operator did not give up.
    fn overwrites(&self) -> bool {
        !self.host.drifted.is_empty()
    }

    /// The plan has the checks of the empty hosts and of the members. A second check could fail after other hosts were
    /// changed. No check may keep a recovery from starting a member.
    fn is_checked(&self) -> bool {
        let (host, state) = (self.host, &self.host.state);
        !state.has_data || is_known_member(host) || state.member.is_some() || host.entry().keeps_settings
    }

    fn send(&self, request: &Change) -> Result<(), CommandError> {
        self.host.remote.send_until_unlocked(request, self.progress).result
    }

    fn run_script(&self, script: &Script<'_>) -> Result<(), CommandError> {
        self.host.remote.run_with_progress(script, self.progress).map(drop)
    }

    /// Sends a request that replaces the host's configuration, and keeps what `deploy` did not write.
    fn configure(&self, request: &Change) -> Result<(), CommandError> {
        if self.host.has_manual_config && !self.overwrites() {
            self.run_script(&Script::KeepCopy(paths::CONFIG_FILE))?;
        }
        self.send_settings(request)
    }

    /// A server finds some damage only when it starts.
    fn suggest_replacement(&self, error: CommandError) -> CommandError {
        let (name, state) = (self.host.name(), &self.host.state);
        if state.has_data && state.member.is_none() && self.context.remotes.len() > 2 {
            error.hint(Hint::run(
                format!("if the data of {name} is damaged"),
                shell_command!["provision", "recover", "--cluster", self.context.file_argument()],
            ))
        } else {
            error
        }
    }

    fn join(&self, request: &Change) -> Result<(), CommandError> {
        // The commands for joining cannot overwrite files.
        if self.overwrites() {
            self.configure(&Change::Apply {
                wait: None,
                overwrites: true,
            })?;
        }
        self.send_settings(request)
    }

    /// Drop-ins would override the settings that the request has applied.
    fn send_settings(&self, request: &Change) -> Result<(), CommandError> {
        self.send(request)?;
        if self.host.entry().keeps_settings {
            return Ok(());
        }
        self.run_script(&Script::MoveDropInsAside)
    }

    fn install(&self) -> Result<(), CommandError> {
        self.host.remote.install_package(self.progress)
    }

    fn install_secrets(&self) -> Result<(), CommandError> {
        let readers = |source: &SecretSource| match source {
            SecretSource::Credential(_) => Readers::None,
            SecretSource::File(_) => Readers::Service,
        };
        for file in self.host.entry().secret_files.iter().filter(|file| file.from.exists()) {
            self.run_script(&Script::WriteFile {
                path: &file.destination(),
                content: Input::File(&file.from),
                hash: &file.hash()?,
                readers: readers(&file.to),
            })?;
        }
        for (source, other) in &self.host.secrets.borrowed {
            let ciphertext = other.send(&ExportSecret {
                path: source.stored_path().into(),
                recipient: self.host.remote.send(&NewRecipient)?,
            })?;
            self.host.remote.send(&ImportSecret {
                path: source.stored_path().into(),
                ciphertext,
                is_for_service: matches!(readers(source), Readers::Service),
            })?;
        }

        // systemd passes a credential to the archiver only when it starts.
        self.run_script(&Script::RestartArchiver)
    }

    /// The package is installed last, so that a restart never starts a server that has not been tried.
    fn upgrade(&self) -> Result<(), CommandError> {
        let (remote, options) = (&self.host.remote, &self.context.options);
        self.send(&Change::TryServer {
            binary: remote.packaged(paths::SERVER_BINARY).into(),
            wait: options.wait,
            trial: options.upgrade.trial,
            is_downgrade: options.upgrade.may_downgrade,
            is_repeated: options.upgrade.may_repeat,
        })
        .map_err(suggest_old_package)?;
        if remote.staged_package().is_some() {
            self.install()?;
            self.send(&Change::UseInstalledServer {
                trial: options.upgrade.trial,
            })?;
        }
        Ok(())
    }
}

fn suggest_old_package(error: CommandError) -> CommandError {
    if matches!(error.exit(), Exit::VerificationFailed | Exit::RefusedForSafety) {
        error.hint(Hint::text(
            "to keep the previous version, name its package in deploy.packages",
        ))
    } else {
        error
    }
}
