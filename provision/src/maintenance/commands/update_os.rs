//! `provision update-os`: installs security updates when it is this host's turn, and reboots if they need it.

use std::time::Duration;

use clap::Args;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::client::{ClusterLock, MemberAddress};
use crate::clock::{self, Deadline};
use crate::command::signals::ignore_hangup;
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{RebootPolicy, Spec, TimeSpan};
use crate::exit_code::Exit;
use crate::host::file_error;
use crate::host::maintenance::lock::wait_for_maintenance_lock;
use crate::host::os_update::apt::{self, Update};
use crate::host::os_update::{OsUpdateError, kernel_fallback, reboot_reason, window};
use crate::invocation::arguments::{ClusterArgument, GlobalArguments};
use crate::invocation::prepare::{WhenMissing, configuration, lock_host};
use crate::maintenance::rolling::reboot::{self, Reboot};
use crate::maintenance::rolling::turn::wait_for_turn;
use crate::maintenance::rolling::{self, LiveCluster, RollingError};
use crate::output::{Output, StepStatus};
use crate::paths;

const PHASE: &str = "update-os";

#[derive(Debug, Args)]
pub(crate) struct UpdateOsArguments {
    /// Refresh the package lists and print what is pending; exit code 4 if there is something
    #[arg(long, visible_alias = "dry-run")]
    pub(crate) plan: bool,
    /// How long to wait for this host's turn
    #[arg(long, value_name = "TIME", default_value = "1h")]
    pub(crate) wait: TimeSpan,
    /// When to reboot
    #[arg(long, value_name = "WHEN", default_value = "needed")]
    pub(crate) reboot: RebootPolicy,
    /// Wait, install and reboot only during the window of `[os_updates]`; used by the timer
    #[arg(long, conflicts_with_all = ["plan", "wait", "cluster"], hide = true)]
    in_window: bool,
    /// Revoke the lease of the cluster's lock when the member is healthy; used by a unit after the reboot
    #[arg(long, value_name = "LEASE", conflicts_with_all = ["plan", "cluster"], hide = true)]
    unlock: Option<i64>,
    #[command(flatten)]
    pub(crate) all_hosts: ClusterArgument,
}

impl UpdateOsArguments {
    pub(crate) fn new(plan: bool, wait: TimeSpan, reboot: RebootPolicy) -> UpdateOsArguments {
        UpdateOsArguments {
            plan,
            wait,
            reboot,
            in_window: false,
            unlock: None,
            all_hosts: ClusterArgument::default(),
        }
    }
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &UpdateOsArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    if !apt::is_installed() {
        return Err(OsUpdateError::NoApt.into());
    }
    if !nix::unistd::geteuid().is_root() {
        return Err(OsUpdateError::NotRoot.into());
    }
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    if let Some(lease) = arguments.unlock {
        reboot::unlock(&spec, lease)?;
        let text = "the member is healthy; released the cluster's lock";
        output.log(StepStatus::Changed, PHASE, text, json!({}));
        return Ok(Exit::Done);
    }
    let window = if arguments.in_window {
        let remaining = window::remaining(&spec.os_updates, clock::unix_seconds())?;
        Some(Deadline::within(remaining))
    } else {
        None
    };
    let run = UpdateRun {
        global,
        arguments,
        spec: &spec,
        endpoint: MemberAddress::local(&spec),
        window,
        output,
    };
    let outcome = run.execute()?;
    output.result(&outcome);
    Ok(if arguments.plan && outcome.has_work {
        Exit::ChangesPending
    } else {
        Exit::Done
    })
}

/// What a run did, or with `--plan` would do.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct UpdateResult {
    /// The number of packages.
    updated: usize,
    pub(crate) rebooting: bool,
    /// Reported by the exit code.
    #[serde(skip)]
    has_work: bool,
}

struct UpdateRun<'a> {
    global: &'a GlobalArguments,
    arguments: &'a UpdateOsArguments,
    spec: &'a Spec,
    endpoint: MemberAddress,
    /// The end of the maintenance window, if the run is limited to it.
    window: Option<Deadline>,
    output: &'a Output,
}

impl UpdateRun<'_> {
    fn execute(&self) -> Result<UpdateResult, CommandError> {
        if reboot::is_scheduled() {
            self.log(StepStatus::Pending, "this host is about to reboot");
            return Ok(UpdateResult {
                updated: 0,
                rebooting: true,
                has_work: true,
            });
        }
        self.check_window("installation")?;
        if let Some(problem) = kernel_fallback::problem() {
            self.log(StepStatus::Warning, &problem);
        }
        if !self.arguments.plan {
            ignore_hangup().map_err(file_error("handle", "signals"))?;
        }
        self.output.progress("Refreshing the package lists");
        apt::refresh()?;
        let is_interrupted = apt::is_interrupted()?;
        let update = match apt::resolve() {
            // apt may be unable to plan until the interrupted run is completed.
            Err(OsUpdateError::Child(_)) if is_interrupted => Update::default(),
            update => update?,
        };
        let reason = reboot_reason::find();
        let rebooting = self.wants_reboot(reason.as_deref());
        let planned = UpdateResult {
            updated: update.packages.len(),
            rebooting,
            has_work: is_interrupted || rebooting || !update.packages.is_empty(),
        };
        if !planned.has_work {
            self.log(StepStatus::Ok, "no security updates are pending");
            self.report_skipped_reboot(reason.as_deref());
            return Ok(planned);
        }
        if self.arguments.plan {
            self.show_plan(is_interrupted, &update, reason.as_deref());
            return Ok(planned);
        }
        // All hosts download at the same time, which keeps the turns short.
        if !is_interrupted && !update.packages.is_empty() {
            self.output.progress("Downloading the updates");
            update.download()?;
        }
        self.take_turn()
    }

    fn take_turn(&self) -> Result<UpdateResult, CommandError> {
        let wait = self.arguments.wait.as_duration();
        let limit = self.window.map_or(wait, Deadline::remaining);
        let lock = wait_for_turn(self.spec, &self.endpoint, limit, PHASE, self.output)?;
        let _host = lock_host(self.global)?;
        let timeout = self.limited(self.spec.backup.timeout.as_duration());
        let _maintenance = wait_for_maintenance_lock(paths::MAINTENANCE_DIR.as_ref(), timeout, self.output)?;
        let packages = self.install()?;
        let reason = reboot_reason::record(&packages)?;
        let rebooting = self.wants_reboot(reason.as_deref());
        if rebooting {
            self.reboot(&lock, reason.as_deref())?;
        } else {
            self.report_skipped_reboot(reason.as_deref());
        }
        Ok(UpdateResult {
            updated: packages.len(),
            rebooting,
            has_work: true,
        })
    }

    /// Installs the updates that are pending now, after the wait for the turn. Returns the installed packages.
    fn install(&self) -> Result<Vec<String>, CommandError> {
        self.check_window("installation")?;
        if apt::is_interrupted()? {
            apt::repair(self.limited(apt::LOCK_TIMEOUT))?;
            self.log(StepStatus::Changed, "completed an interrupted run of dpkg");
        }
        let update = apt::resolve()?;
        if !update.packages.is_empty() {
            self.check_window("installation")?;
            self.output.progress("Installing the updates");
            update.install(self.limited(apt::LOCK_TIMEOUT))?;
            let text = format!("installed {}", update.packages.join(", "));
            self.log(StepStatus::Changed, &text);
        }
        Ok(update.packages)
    }

    fn reboot(&self, lock: &ClusterLock, reason: Option<&str>) -> Result<(), CommandError> {
        self.check_window("reboot")?;
        if reboot::would_upgrade_server()? {
            return Err(
                deferred("a reboot would start a version of the server that has not run here yet".to_owned()).hint(
                    Hint::run("first run", shell_command!["provision", "upgrade", "--rolling"]),
                ),
            );
        }
        let config = &self.global.config;
        let config = std::path::absolute(config).map_err(file_error("find", config.display()))?;
        let mut work = Reboot {
            endpoint: &self.endpoint,
            lock,
            config: &config.to_string_lossy(),
        };
        let mut cluster = LiveCluster::new(self.spec, &self.endpoint, lock, self.output, &mut work);
        if let Some(name) = rolling::shut_down(&mut cluster)?.new_leader {
            self.log(StepStatus::Changed, &format!("leadership moved to {name}"));
        }
        let text = format!("rebooting in a moment: {}", reason.unwrap_or("as requested"));
        self.log(StepStatus::Changed, &text);
        Ok(())
    }

    fn show_plan(&self, is_interrupted: bool, update: &Update, reason: Option<&str>) {
        let step = |text: &str| self.log(StepStatus::Pending, text);
        step("take the cluster's lock");
        if is_interrupted {
            step("complete an interrupted run of dpkg");
        }
        if !update.packages.is_empty() {
            step(&format!("install {}", update.packages.join(", ")));
        }
        match (self.arguments.reboot, reason) {
            (RebootPolicy::Never, _) => self.report_skipped_reboot(reason),
            (_, Some(reason)) => step(&format!("reboot: {reason}")),
            (RebootPolicy::Always, None) => step("reboot"),
            (RebootPolicy::Needed, None) => step("reboot if the updates need it"),
        }
    }

    fn wants_reboot(&self, reason: Option<&str>) -> bool {
        match self.arguments.reboot {
            RebootPolicy::Needed => reason.is_some(),
            RebootPolicy::Always => true,
            RebootPolicy::Never => false,
        }
    }

    fn report_skipped_reboot(&self, reason: Option<&str>) {
        if let Some(reason) = reason {
            let text = format!("a reboot is needed: {reason}. Next: provision update-os");
            self.log(StepStatus::Warning, &text);
        }
    }

    /// Defers `step` outside the maintenance window.
    fn check_window(&self, step: &str) -> Result<(), CommandError> {
        if self.window.is_some_and(|end| end.remaining().is_zero()) {
            return Err(deferred(format!(
                "the maintenance window is closed, so the {step} waits for the next one"
            ))
            .hint(Hint::run("to continue now", shell_command!["provision", "update-os"])));
        }
        Ok(())
    }

    /// `timeout`, or the rest of the maintenance window if that is shorter.
    fn limited(&self, timeout: Duration) -> Duration {
        let rest = self.window.map(Deadline::remaining);
        rest.map_or(timeout, |rest| rest.min(timeout))
    }

    fn log(&self, status: StepStatus, text: &str) {
        self.output.log(status, PHASE, text, json!({}));
    }
}

fn deferred(why: String) -> CommandError {
    RollingError::Deferred(vec![why]).into()
}
