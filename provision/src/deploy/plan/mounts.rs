//! Keeps a deployment from replacing a member whose disk may only be unmounted.

use super::{Intent, Plan};
use crate::command::{Hint, guard};
use crate::deploy::observe::Host;

pub(super) fn guard(plan: &mut Plan<'_>, hosts: &[Host], intent: &Intent) {
    let mut losses = Vec::new();
    for host in hosts {
        for missing in host.state.observation().obstacles.missing_file_systems {
            losses.extend(missing.loss(host.name()));
            plan.notes
                .push(format!("{}: {missing}. Its data is not used", host.name()));
        }
    }

    let open = guard::without_consent(&losses, &intent.consents);
    if !open.is_empty() {
        plan.refusals.extend(open.iter().map(|loss| loss.text.clone()));
        plan.advise(Hint::run(
            "to continue without that data",
            guard::consenting_command(&open),
        ));
    }
}
