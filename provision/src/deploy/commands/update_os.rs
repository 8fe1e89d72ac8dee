//! `provision update-os --cluster`: updates and reboots the hosts one at a time, the leader last.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use provision_base::package_manager::PackageManager;

use crate::clock::{self, Deadline};
use crate::cluster_file::ClusterFile;
use crate::command::{CommandError, ErrorKind, Hint};
use crate::deploy::context::{Context, LOCK_TIMEOUT, Options};
use crate::deploy::observe::{ClusterMember, HostState, inspect};
use crate::deploy::requests::UpdateOs;
use crate::deploy::results::UpdatedHosts;
use crate::exit_code::Exit;
use crate::maintenance::commands::update_os::UpdateOsArguments;
use crate::output::{Output, StepStatus};
use crate::remote::{Progress, Remote};

const PHASE: &str = "update-os";
/// How long a host may take to reboot and rejoin. Servers spend minutes in their firmware.
const REBOOT_TIMEOUT: Duration = Duration::from_secs(20 * 60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn run(path: &Path, arguments: &UpdateOsArguments, output: &Output) -> Result<Exit, CommandError> {
    let UpdateOsArguments {
        plan: is_plan,
        wait,
        reboot,
        ..
    } = *arguments;
    let options = Options {
        takes_locks: !is_plan,
        wait: LOCK_TIMEOUT,
        ..Options::changing()
    };
    let context = Context::open(ClusterFile::read(path)?, options, output)?;
    CommandError::collect(context.remotes.iter().map(|host| require_apt(host)))
        .map_err(CommandError::before_any_change)?;

    let mut hosts = context.on_all("inspect", |host, progress| Ok((host.clone(), inspect(host, progress)?)))?;
    let health = hosts.iter().map(
        |(host, state)| match ClusterMember::why_none_can_restart(&state.members) {
            Some(why) if !is_plan => Err(host.error(Exit::Unhealthy, &format!("{why}, so no host was updated"))),
            _ => Ok(()),
        },
    );
    CommandError::collect(health)?;
    hosts.sort_by_key(|(_, state)| state.is_leader());

    let (mut results, mut exit, mut has_changed) = (BTreeMap::new(), Exit::Done, false);
    for (host, before) in hosts {
        let name = host.entry.name.as_str();
        let stop = |has_changed: bool, mut error: CommandError| {
            if has_changed {
                error = error.with_kind(ErrorKind::PartlyDone);
            }
            error
                .and("The remaining hosts were not updated.")
                .hint(Hint::text("run the command again to continue"))
        };
        let table = output.progress_table(PHASE);
        let row = table.row(name);
        let outcome = host.send_once(&UpdateOs { is_plan, wait, reboot }, &|text| row.show(text));
        drop(row);
        for step in outcome.steps {
            has_changed |= step.status == StepStatus::Changed;
            if !matches!(step.status, StepStatus::Skipped | StepStatus::Failed) {
                context.show(step.status, name, PHASE, &step.detail);
            }
        }
        let (result, is_pending) = outcome.result.map_err(|error| stop(has_changed, error))?;
        if is_pending {
            exit = Exit::ChangesPending;
        }
        if result.rebooting && !is_plan {
            let (start_time, row) = (clock::now(), table.row(name));
            let after = wait_for_reboot(&host, &|text| row.show(text)).map_err(|error| stop(true, error))?;
            drop(row);
            // A host that has fallen back earlier must not block all later updates.
            if let Some(problem) = after.kernel_problem.filter(|_| before.kernel_problem.is_none()) {
                return Err(stop(true, host.error(Exit::Unhealthy, &problem)));
            }
            let text = "rebooted, and all members are healthy";
            context.show_timed(StepStatus::Ok, name, PHASE, text, Some(start_time.elapsed()));
        }
        results.insert(name.to_owned(), result);
    }
    output.result(UpdatedHosts { hosts: results });
    Ok(exit)
}

/// In a mixed cluster, the run would otherwise stop halfway.
fn require_apt(host: &Remote) -> Result<(), CommandError> {
    if host.machine().package_manager == PackageManager::Apt {
        return Ok(());
    }
    Err(host
        .error(Exit::Failed, "it has no apt; only Debian and Ubuntu can be updated")
        .hint(Hint::text("update and reboot the hosts yourself, one at a time")))
}

/// Waits until the host has another boot id, and all members are healthy.
fn wait_for_reboot(host: &Remote, progress: Progress<'_>) -> Result<HostState, CommandError> {
    let (old_boot, deadline) = (host.machine().boot, Deadline::within(REBOOT_TIMEOUT));
    progress("waiting for the reboot");
    loop {
        std::thread::sleep(POLL_INTERVAL);
        // A shared connection would not notice that the host is gone.
        host.disconnect();
        let why = match host.refresh() {
            Ok(()) if host.machine().boot == old_boot => "it is still running".to_owned(),
            Ok(()) => {
                progress("waiting for the members");
                match inspect(host, progress).map(|state| (ClusterMember::why_none_can_restart(&state.members), state))
                {
                    Ok((None, state)) => return Ok(state),
                    Ok((Some(why), _)) => why,
                    Err(error) => error.to_string(),
                }
            }
            Err(error) => error.to_string(),
        };
        if deadline.remaining().is_zero() {
            let minutes = REBOOT_TIMEOUT.as_secs() / 60;
            let text = format!("it is not back {minutes} minutes after its reboot: {why}");
            return Err(host.error(Exit::Unhealthy, &text));
        }
    }
}
