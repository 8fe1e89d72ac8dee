//! Finds the protections that the cluster has, and that the file would turn off.

use super::{Intent, Plan};
use crate::command::guard::Consent;
use crate::config::protection::{ENCRYPTION, PROTECTIONS, Protection};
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
    for Protection { key, name, is_on } in PROTECTIONS {
        let was_on = |host: &Host| match &host.present {
            Some(present) if host.state.has_data && !host.runs_etcd() => is_on(present) == Some(true),
            _ => key == ENCRYPTION && was_encrypted,
        };
        let is_turned_off = |host: &&Host| was_on(host) && is_on(host.spec()) == Some(false);
        let names: Vec<&str> = hosts.iter().filter(is_turned_off).map(Host::name).collect();

        if !names.is_empty() {
            let text = format!("the file turns off {name} on {}; check {key}", names.join(", "));
            plan.lose(Consent::Disable(key.to_owned()), text);
        }
    }
}
