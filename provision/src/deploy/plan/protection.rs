//! Collects what the hosts would lose with the file's settings.

use super::{Intent, Plan};
use crate::applications::LOCKOUT;
use crate::command::{Hint, shell_command};
use crate::config::Spec;
use crate::config::protection::{self, CLUSTER_NAME};
use crate::deploy::observe::{Backups, Host};

pub(super) fn guard(plan: &mut Plan<'_>, hosts: &[Host], intent: &Intent) {
    // Several hosts may report the same loss, which the operator should read once.
    for loss in hosts.iter().flat_map(|host| &host.secrets.losses) {
        if !plan.losses.iter().any(|listed| listed.consent == loss.consent) {
            plan.losses.push(loss.clone());
        }
    }

    // When all hosts are lost, only the bucket remembers.
    let was_encrypted = matches!(&intent.backups, Backups::Newest(backup) if backup.is_encrypted);
    let lost_on = |host: &Host| match applied(host) {
        Some(applied) => protection::losses(applied, host.spec()),
        None => Vec::from_iter(protection::lost_encryption(host.spec()).filter(|_| was_encrypted)),
    };

    // Another name is another cluster to `deploy`, which `identity` refuses.
    for loss in hosts.iter().flat_map(lost_on).filter(|loss| loss.key != CLUSTER_NAME) {
        let names: Vec<&str> = hosts
            .iter()
            .filter(|host| lost_on(host).contains(&loss))
            .map(Host::name)
            .collect();
        let loss = loss.on(&names.join(", "));
        if !plan.losses.contains(&loss) {
            plan.losses.push(loss);
        }
    }

    if let Some(host) = hosts.iter().find(|host| locks_users_out(host)) {
        plan.refuse(host, LOCKOUT);
        plan.advise(Hint::run(
            "to do without authentication, first run",
            shell_command!["holdfast", "auth", "disable"],
        ));
    }
}

/// The users that `provision` creates have no password, and that includes root.
fn locks_users_out(host: &Host) -> bool {
    let has_created_root = applied(host).is_some_and(Spec::requires_users);
    let has_such_users = matches!(
        &host.state.access,
        Some(Ok(access)) if access.is_enabled && (has_created_root || !access.managed.is_empty())
    );
    has_such_users
        && applied(host).is_some_and(Spec::names_users_by_certificate)
        && !host.spec().names_users_by_certificate()
}

fn applied(host: &Host) -> Option<&Spec> {
    host.present
        .as_ref()
        .filter(|_| host.state.has_data && !host.runs_etcd())
}
