//! Asks the hosts whether their commands would refuse a step. A plan does so, and a deployment before its first change.

use crate::client::parallel_map;
use crate::command::CommandError;
use crate::deploy::context::{Context, Options};
use crate::deploy::observe::Host;
use crate::deploy::plan::{Action, Step};
use crate::deploy::requests::{Rehearse, RehearseAdoption};

pub(crate) fn rehearse(context: &Context<'_>, steps: &[Step<'_>]) -> Result<(), CommandError> {
    let tasks = steps
        .iter()
        .flat_map(|step| step.hosts.iter().map(|host| (&step.action, *host)));
    let results = parallel_map(tasks, |(action, host)| rehearse_on(host, action, &context.options));
    CommandError::collect(results).map(drop)
}

/// Sends no request if the planner knows all that could stop the step.
fn rehearse_on(host: &Host, action: &Action<'_>, options: &Options) -> Result<(), CommandError> {
    let restarts_server = host.needs_restart;
    let lacks_new_binary = options.is_read_only && host.needs_install;
    match action {
        Action::Adopt if !host.state.is_adopting => host.remote.send(&RehearseAdoption {
            is_unmanaged: options.is_unmanaged,
        }),
        Action::Upgrade if !options.upgrade.may_repeat && !lacks_new_binary => host.remote.send(&Rehearse::Upgrade),
        Action::Apply { .. } | Action::Bootstrap | Action::Join | Action::Replace
            if restarts_server || host.spec().data_disk.is_some() =>
        {
            host.remote.send(&Rehearse::Configure { restarts_server })
        }
        _ => Ok(()),
    }
}
