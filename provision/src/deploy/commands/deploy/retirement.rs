//! Stops the units of a host whose member was removed, and deletes its keys. Its data and backups stay.

use super::steps::Executor;
use crate::config::MemberName;
use crate::deploy::fleet::{Fleet, show};
use crate::deploy::{ClusterFile, DeployError, HostEntry, Input, PresentConfig};
use crate::exit_code::Exit;
use crate::output::StepStatus;

pub(super) const DISABLE_UNITS: &str = r#"
    for unit in $(systemctl list-unit-files --no-legend --state=enabled 'holdfast*' | cut -d ' ' -f 1); do
        case $unit in holdfast-client-*) ;; *) systemctl disable --quiet --now "$unit" ;; esac;
    done"#;
const DELETE_KEYS: &str = r#"
    cd "$1" 2>/dev/null || exit 0; rm -rf authority signer.json;
    for role in server peer client metrics; do rm -f "$role.key" "$role.crt"; done; sync -f ."#;

/// A host that cannot be reached only causes a warning, because it is often gone. `has_ca` says whether a remaining
/// host has the cluster's own CA.
pub(super) fn retire(executor: &Executor<'_>, name: &str, has_ca: bool) {
    let (status, text) = match try_retire(executor, name, has_ca) {
        Ok(()) if has_ca => (
            StepStatus::Changed,
            "disabled its units and deleted its keys; its data stays".to_owned(),
        ),
        Ok(()) => (
            StepStatus::Changed,
            "disabled its units; its data and keys stay".to_owned(),
        ),
        Err(error) => (
            StepStatus::Warning,
            format!(
                "its host keeps its keys, and the CA if it had it ({error}). Repeat --remove when it is reachable, destroy its disk, or run provision pki rotate-ca --cluster"
            ),
        ),
    };
    show(executor.output, status, name, "members", &text, None);
}

fn try_retire(executor: &Executor<'_>, name: &str, has_ca: bool) -> Result<(), DeployError> {
    let failed = |why: String| DeployError::new(Exit::Failed, why);
    let name = MemberName::try_from(name.to_owned()).map_err(failed)?;
    let ssh = executor
        .secrets
        .destination(&name)
        .map_err(|error| failed(error.to_string()))?
        .ok_or_else(|| failed("this machine has never deployed it".to_owned()))?;
    let remaining = &executor.hosts[0];
    let file = ClusterFile {
        hosts: vec![HostEntry {
            name,
            ssh,
            ..remaining.entry.clone()
        }],
        ..executor.fleet.file.clone()
    };
    let mut fleet = Fleet::new(&file, Some(executor.arguments.wait.as_duration()))?;
    let remote = &mut fleet.hosts[0];
    remote.probe(&[])?;
    let state = remote.inspect(&|_| {})?;
    let is_former_member = state.cluster_id() == remaining.state.cluster_id()
        && state
            .member_id()
            .is_some_and(|id| remaining.state.members.iter().all(|member| member.id != id))
        && executor.fleet.hosts.iter().all(|host| host.boot != remote.boot);
    let spec = PresentConfig::of(&state).ok().and_then(|present| present.spec());
    let Some(spec) = spec.filter(|_| is_former_member) else {
        return Err(failed(format!("{} is no longer that host", remote.entry.ssh)));
    };
    remote.script(DISABLE_UNITS, &[], Input::None, &|_| {})?;
    if has_ca {
        remote.script(DELETE_KEYS, &[spec.tls.dir.as_str()], Input::None, &|_| {})?;
    }
    Ok(())
}
