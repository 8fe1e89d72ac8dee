//! Keeps a deployment from replacing a member whose disk may only be unmounted.

use super::{Intent, Plan};
use crate::command::{Hint, guard};
use crate::deploy::observe::Host;

pub(super) fn guard(plan: &mut Plan<'_>, hosts: &[Host], intent: &Intent) {
    let mut losses = Vec::new();
    for host in hosts {
        let (own_losses, notes) = host.state.observation.obstacles.disk_losses(host.name());
        losses.extend(own_losses);
        plan.notes.extend(notes);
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
