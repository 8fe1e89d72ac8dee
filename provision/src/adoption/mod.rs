//! `provision adopt`: replaces an etcd on this host with holdfast, on the same data.
//!
//! In a cluster, the members are replaced one at a time, and each host waits for its turn. If holdfast does not become
//! healthy, etcd gets its data back. With `--back`, the operator can also return the data to etcd later, or give
//! etcd a store that `provision` has created.

mod back;
mod common;
mod comparison;
mod discovery;
mod gateway;
mod hook;
mod kubeadm;
mod login;
mod results;
mod rollback;
mod selection;
mod switch;
mod takeover;

pub(crate) use common::AdoptArguments;

use self::selection::{Candidates, Wanted};
use crate::command::CommandError;
use crate::command::guard::Loss;
use crate::config::Spec;
use crate::existing_etcd::AdoptionRecord;
use crate::exit_code::Exit;
use crate::host::server::etcd_drop_in;
use crate::invocation::arguments::GlobalArguments;
use crate::output::Output;

provision_base::command_results! {
    results::AdoptedMember => ["adopt"],
    results::ReturnedMember => ["adopt"],
}

pub(crate) fn run(global: &GlobalArguments, arguments: &AdoptArguments, output: &Output) -> Result<Exit, CommandError> {
    if let Some(hook) = arguments.hook {
        hook::run(hook, output)
    } else if arguments.back {
        back::run(global, arguments, output)
    } else if etcd_drop_in::exists() {
        switch::to_holdfast(global, arguments, output)
    } else {
        takeover::run(global, arguments, output)
    }
}

/// What `deploy` needs to know about the etcd servers of this host.
#[derive(Default)]
pub(crate) struct Preview {
    /// The configuration that a takeover would write, if an etcd has the data or the ports of the wanted member.
    pub(crate) config: Option<String>,
    pub(crate) notes: Vec<String>,
    pub(crate) losses: Vec<Loss>,
    /// Otherwise, on a host without a member: that of the etcd that `provision adopt` would choose, or its refusal.
    pub(crate) other: Option<Result<String, String>>,
}

/// # Errors
/// When an etcd is in the place of the `wanted` member, and cannot be taken over.
pub(crate) fn preview(wanted: &Spec) -> Result<Preview, CommandError> {
    let candidates = Candidates::find()?;
    let Some(discovered) = discovery::discover(&candidates, Wanted::Member(wanted), None)? else {
        let other = discovery::discover(&candidates, Wanted::Any, None).transpose();
        return Ok(Preview {
            other: other.map(|found| found.map(|etcd| etcd.text).map_err(|error| error.to_string())),
            ..Preview::default()
        });
    };
    let steps = [
        discovered.inheritance_step(),
        discovered.stand_in_step(),
        discovered.defrag_timers.step(),
    ];
    let steps = steps
        .into_iter()
        .flatten()
        .map(|step| format!("the adoption will {step}"));
    Ok(Preview {
        losses: discovered.losses(),
        config: Some(discovered.text),
        notes: steps.chain(discovered.warnings).collect(),
        other: None,
    })
}

/// The refusals of a takeover that [`preview`] leaves out, because they depend on a flag or take long. Changes nothing.
pub(crate) fn rehearse(wanted: &Spec, is_unmanaged: bool) -> Result<(), CommandError> {
    if let Some(discovered) = discovery::discover(&Candidates::find()?, Wanted::Member(wanted), None)? {
        comparison::compare(&discovered.spec, &discovered.endpoint)?;
        takeover::refuse_managed(is_unmanaged, &discovered.etcd.supervisor)?;
    }
    Ok(())
}

/// Whether a takeover was interrupted.
pub(crate) fn is_unfinished() -> Result<bool, CommandError> {
    Ok(AdoptionRecord::unfinished()?.is_some())
}
