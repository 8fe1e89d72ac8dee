//! The steps that set this host up, lock it, and start its units.

use std::path::Path;

use super::authority::{lacks_ca, missing_certificates};
use super::rebuild::Rebuild;
use crate::command::{CommandError, ErrorKind, Hint, shell_command};
use crate::config::{ClusterId, TimeSpan};
use crate::diagnosis::{Condition, Member};
use crate::exit_code::Exit;
use crate::host::files::lock::FileLock;
use crate::host::maintenance::lock::wait_for_maintenance_lock;
use crate::host::{DiskStep, disk_steps, is_data_disk_unmounted};
use crate::invocation::arguments::{ConfigVersion, GlobalArguments};
use crate::invocation::prepare::{WhenMissing, prepare};
use crate::membership::JoinMode;
use crate::membership::host::{self, MembershipArguments};
use crate::output::{Output, StepStatus};
use crate::recovery::plan::{Action, Plan, Step};
use crate::recovery::request::Goal;
use crate::setup::execute::DISK_PHASE;
use crate::setup::{self, Checks, Request, converge};
use crate::{paths, pki};

/// How long a run waits for a running backup, and for the other members.
const WAIT: TimeSpan = TimeSpan::from_secs(5 * 60);

#[derive(Default)]
pub(crate) struct Locks {
    host: Option<FileLock>,
    maintenance: Option<FileLock>,
}

impl Locks {
    /// Also mounts the data disk, and creates the directories that were lost. A new host has neither the service's account
    /// nor the directory of the maintenance lock, so it needs another call after its setup.
    pub(crate) fn take(&mut self, global: &GlobalArguments, rebuild: &Rebuild<'_>) -> Result<(), CommandError> {
        if self.host.is_none() {
            self.host = rebuild.member.lock(global)?;
        }
        if self.maintenance.is_none() && !is_new_host(rebuild) {
            let steps = pending_disk_steps(rebuild);
            rebuild.member.prepare_dirs()?;
            for step in steps {
                rebuild
                    .output
                    .log(StepStatus::Changed, DISK_PHASE, &step.to_string(), step.to_json());
            }

            self.maintenance = Some(wait_for_maintenance_lock(
                rebuild.state_dir(),
                WAIT.as_duration(),
                rebuild.output,
            )?);
        }
        Ok(())
    }

    /// Sets a new host up, and takes the locks. The data disk is mounted before any certificate is issued, because it may
    /// have the CA. A single host that has none even then waits until its data is chosen.
    pub(crate) fn set_up(&mut self, global: &GlobalArguments, rebuild: &Rebuild<'_>) -> Result<(), CommandError> {
        setup::apply_files_without_certificates(&mut prepare(global, WhenMissing::Refuse)?, rebuild.output)?;
        self.take(global, rebuild)?;
        match missing_certificates(rebuild.spec) {
            Some(missing) if !lacks_ca(rebuild.spec) => Ok(missing.issue()?),
            _ => Ok(()),
        }
    }

    /// Only protects the scratch directory.
    pub(crate) fn take_for_reading(&mut self, rebuild: &Rebuild<'_>) -> Result<(), CommandError> {
        self.maintenance = Some(wait_for_maintenance_lock(
            rebuild.state_dir(),
            WAIT.as_duration(),
            rebuild.output,
        )?);
        Ok(())
    }
}

pub(super) fn pending_disk_steps(rebuild: &Rebuild<'_>) -> Vec<DiskStep> {
    if rebuild.member.has_service() {
        disk_steps(rebuild.spec)
    } else {
        Vec::new()
    }
}

/// A plan must not choose among the sources while it cannot see the member's data.
pub(crate) fn require_comparable(rebuild: &Rebuild<'_>) -> Result<(), CommandError> {
    if !rebuild.state_dir().exists() || is_data_disk_unmounted(rebuild.spec) {
        let cause = "the comparison needs this host's directories and its data disk, which --plan does not set up";
        return Err(CommandError::usage(cause).hint(Hint::text(
            "without --plan, the command still asks before it replaces data",
        )));
    }
    Ok(())
}

pub(crate) fn is_new_host(rebuild: &Rebuild<'_>) -> bool {
    rebuild.member.has_service() && !Path::new(paths::UNIT_DIR).join(paths::SERVER_UNIT).exists()
}

pub(super) fn plan_setup(rebuild: &Rebuild<'_>) -> Plan {
    let (spec, mut plan) = (rebuild.spec, Plan::default());
    let can_issue = || {
        missing_certificates(spec).is_some_and(|missing| !missing.creates_ca)
            && pki::trusted_cas(spec).is_empty()
            && !lacks_ca(spec)
    };
    if is_new_host(rebuild) || (rebuild.member.has_service() && can_issue()) {
        let text = "install the files, the units and the certificates that this host lacks";
        plan.steps
            .push(Step::new(Action::SetUp, vec![rebuild.own.name.clone()], text));
    }
    plan
}

/// Adds to the plan of a restore what the run itself would do before it reads the data.
pub(super) fn preview_setup(rebuild: &Rebuild<'_>, plan: &mut Plan) {
    plan.steps.splice(0..0, plan_setup(rebuild).steps);

    if is_data_disk_unmounted(rebuild.spec) {
        let note = "the data disk is not mounted, so it is unknown which of its writes the restore would undo";
        plan.notes.push(note.to_owned());
    }
}

/// Replaces this host's member with a new member of `cluster`.
pub(super) fn rejoin(
    global: &GlobalArguments,
    own: &Member,
    cluster: ClusterId,
    output: &Output,
) -> Result<Exit, CommandError> {
    // Other peers may still serve a former cluster.
    let via = own
        .observation
        .iter()
        .flat_map(|observation| &observation.peers)
        .find(|peer| peer.condition == Condition::Serving && peer.cluster == Some(cluster));

    let membership = MembershipArguments {
        peer: via.and_then(|peer| peer.url.parse().ok()),
        checked: true,
        ..MembershipArguments::default()
    };
    host::join(global, &membership, JoinMode::Replace, output)
}

/// Starts the timers and the archiver, and records the membership. No failing check may hold up a recovery.
pub(super) fn start_timers(rebuild: &Rebuild<'_>, goal: Goal) -> Result<(), CommandError> {
    let request = Request {
        checks: Checks::Skip,
        ..Request::bootstrap(WAIT.as_duration())
    };
    let applied = GlobalArguments::for_this_host(ConfigVersion::Applied);
    if !rebuild.member.has_service() || converge(&applied, &request, rebuild.output)?.exit() == Exit::Done {
        return Ok(());
    }

    let cause = "the member serves, but its timers were not started because of the conflicts above";
    let error = CommandError::new(ErrorKind::PartlyDone, cause).hint(Hint::run(
        "resolve them, and run",
        shell_command!["provision", "bootstrap"],
    ));
    if goal == Goal::Recover {
        return Err(error);
    }

    // The exit code would invite a script to replace the data once more.
    rebuild.warn(&error.to_string());
    Ok(())
}
