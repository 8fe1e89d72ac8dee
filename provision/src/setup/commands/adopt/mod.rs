//! `provision adopt`: replaces an etcd on this host with holdfast, on the same data.
//!
//! In a cluster, the members are replaced one at a time, and each host waits for its turn. If holdfast does not become
//! healthy, etcd gets its data back. With `--back`, the operator can also return the data to etcd later.

mod back;
mod common;
mod discovery;
mod kubeadm;
mod login;
mod rollback;
mod takeover;

pub(crate) use common::AdoptArguments;

use crate::command::CommandError;
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::output::Output;
use crate::setup::adopt::RunningEtcd;

pub(crate) fn run(global: &GlobalArguments, arguments: &AdoptArguments, output: &Output) -> Result<Exit, CommandError> {
    if arguments.back {
        back::run(global, arguments, output)
    } else {
        takeover::run(global, arguments, output)
    }
}

/// The configuration that a takeover would write, and notes for the operator; `None` if no etcd runs on this host.
pub(crate) fn preview() -> Result<Option<(String, Vec<String>)>, CommandError> {
    if RunningEtcd::all()?.is_empty() {
        return Ok(None);
    }
    let discovered = discovery::discover()?;
    let dependents = discovered
        .dependents_step()
        .map(|step| format!("the adoption will {step}"));
    let notes = dependents.into_iter().chain(discovered.warnings).collect();
    Ok(Some((discovered.text, notes)))
}

/// Whether a takeover was interrupted.
pub(crate) fn is_unfinished() -> Result<bool, CommandError> {
    Ok(rollback::AdoptionRecord::unfinished()?.is_some())
}
