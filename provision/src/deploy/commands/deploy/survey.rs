//! Finds out how each host differs from the cluster's file, without changing it.

use crate::deploy::fleet::{Fleet, Progress, Remote};
use crate::deploy::{DeployError, Input, Observed, PresentConfig};
use crate::exit_code::Exit;
use crate::host::UnitAction;
use crate::output::Output;
use crate::paths::SERVER_UNIT;
use crate::setup::plan::UnitStepFacts;
use crate::version;

pub(super) fn observe<'a>(
    fleet: &mut Fleet<'a>,
    may_downgrade: bool,
    output: &Output,
) -> Result<Vec<Observed<'a>>, DeployError> {
    fleet.on_all("inspect", output, |host, progress| {
        let observed = observe_host(host, progress)?;
        let state = &observed.state;
        let present = state.running_version.as_ref().or(state.stopped_version.as_ref());
        if let (Some(package), Some(present)) = (&host.package, present)
            && !may_downgrade
            && version::is_older(&package.version, present)
        {
            let text = format!(
                "its server is version {present}, but {} is version {}; name the newer package, or add --downgrade",
                package.path.display(),
                package.version
            );
            return Err(host.error(Exit::RefusedForSafety, &text));
        }
        Ok(observed)
    })
}

fn observe_host<'a>(host: &mut Remote<'a>, progress: Progress<'_>) -> Result<Observed<'a>, DeployError> {
    let entry = host.entry;
    // The first script waits for the commands of an earlier run, which may install the package.
    host.script(":", &[], Input::None, progress)?;
    if host.needs_install {
        host.refresh()?;
    }
    host.stage_package(progress)?;
    host.stage_config(&entry.config_text())?;
    let state = host.inspect(progress)?;
    let present = PresentConfig::of(&state)
        .map_err(|why| host.error(Exit::BadConfiguration, &format!("{why}; correct or remove it")))?;
    host.stage_config(&present.complete(&entry.settings).to_config())?;

    let plan = host
        .provision(&["plan"], Input::None, progress)?
        .success_or(Exit::ChangesPending)?;
    let (drifted, conflicts): (Vec<_>, Vec<_>) = plan
        .conflicts()?
        .into_iter()
        .partition(|conflict| conflict.facts.can_be_overwritten);
    let restarts = |step: &UnitStepFacts| step.unit == SERVER_UNIT && step.action == UnitAction::Restart;
    Ok(Observed {
        entry,
        present: present.spec(),
        changes: present.changes(&entry.settings),
        has_manual_config: present.is_manual,
        has_package: host.package.is_some(),
        needs_install: host.needs_install,
        is_package_held: host.is_package_held,
        needs_secrets: host.needs_secrets(progress)?,
        needs_apply: plan.exit == Exit::ChangesPending || present.has_drop_ins,
        needs_restart: plan.unit_steps()?.iter().any(restarts),
        drifted: drifted.into_iter().map(|conflict| conflict.facts.path).collect(),
        conflicts: conflicts.into_iter().map(|conflict| conflict.detail).collect(),
        state,
    })
}
