//! Stops the units of a host whose member was removed, and deletes its keys. Its data and backups stay.

use crate::command::shell_command;
use crate::config::{LeafRole, MemberName};
use crate::deploy::context::Context;
use crate::deploy::history::History;
use crate::deploy::observe::{Host, PresentConfig, inspect};
use crate::deploy::remote::Script;
use crate::deploy::{DeployError, HostEntry};
use crate::exit_code::Exit;
use crate::output::StepStatus;

/// A host that cannot be reached only causes a warning, because it is often gone. `has_ca` says whether a remaining
/// host has the cluster's own CA.
pub(crate) fn retire(context: &Context<'_>, hosts: &[Host], name: &str, has_ca: bool) {
    let (status, text) = match try_retire(context, hosts, name, has_ca) {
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
                "its keys are still on its host, and so is the CA's key if that host had it. Repeat --remove when \
                 the host is reachable, destroy its disk, or run {}. The cause: {error}",
                shell_command!["provision", "pki", "rotate-ca", "--cluster", context.file_argument()]
            ),
        ),
    };
    context.show(status, name, "members", &text);
}

fn try_retire(context: &Context<'_>, hosts: &[Host], name: &str, has_ca: bool) -> Result<(), DeployError> {
    let failed = |why: String| DeployError::new(Exit::Failed, why);
    let name = MemberName::try_from(name.to_owned()).map_err(failed)?;
    let recorded = History::newest(hosts.iter().map(|host| &host.history), &context.file).destination(&name);
    let saved = context
        .secrets
        .destination(&name)
        .map_err(|error| failed(error.to_string()))?;
    let ssh = recorded
        .or(saved)
        .ok_or_else(|| failed("no deployed file names its ssh destination".to_owned()))?;
    let remaining = &hosts[0];
    let remote = context.remote_for(HostEntry {
        name,
        ssh,
        ..remaining.entry().clone()
    });
    remote.probe(&[])?;
    let state = inspect(&remote, &|_| {})?;
    let is_former_member = state.cluster_id() == remaining.state.cluster_id()
        && state
            .member_id()
            .is_some_and(|id| remaining.state.members.iter().all(|member| member.id != id))
        && hosts
            .iter()
            .all(|host| host.remote.machine().boot != remote.machine().boot);
    let spec = PresentConfig::of(&state).ok().and_then(|present| present.spec());
    let Some(spec) = spec.filter(|_| is_former_member) else {
        return Err(failed(format!("{} is no longer that host", remote.entry.ssh)));
    };
    remote.run(&Script::DisableUnits)?;
    let dir = spec.tls.dir.as_str();
    if has_ca && !remote.run(&Script::FindDir(dir))?.is_empty() {
        let pairs = LeafRole::ALL.map(|role| ["key", "crt"].map(|end| format!("{dir}/{role}.{end}")));
        let others = ["authority", "signer.json"].map(|name| format!("{dir}/{name}"));
        remote.run(&Script::Remove(&[pairs.as_flattened(), &others].concat()))?;
        remote.run(&Script::SyncFileSystem(dir))?;
    }
    Ok(())
}
