//! Finds the protections that the cluster has, and that the file would turn off.

use super::{Intent, Plan};
use crate::command::guard::Consent;
use crate::config::{Spec, TlsMode};
use crate::deploy::observe::{Backups, Host};

struct Protection {
    key: &'static str,
    name: &'static str,
    /// Whether the protection is on; `None` if another one that it depends on is off.
    is_on: fn(&Spec) -> Option<bool>,
}

const ENCRYPTION: &str = "backup.remote.encrypt_to";
const PROTECTIONS: [Protection; 6] = [
    Protection {
        key: "backup.enabled",
        name: "the backups",
        is_on: |spec| Some(spec.backup.enabled),
    },
    Protection {
        key: "backup.archive",
        name: "the log archive",
        is_on: |spec| Some(spec.backup.archive.enabled),
    },
    Protection {
        key: "backup.remote",
        name: "the copies in the bucket",
        is_on: |spec| Some(spec.backup.remote.is_some()),
    },
    Protection {
        key: ENCRYPTION,
        name: "the encryption of backups",
        is_on: |spec| Some(!spec.backup.remote.as_ref()?.encrypt_to.is_empty()),
    },
    Protection {
        key: "tls.mode",
        name: "TLS",
        is_on: |spec| Some(spec.tls.mode != TlsMode::Off),
    },
    Protection {
        key: "tls.client_auth",
        name: "the check of client certificates",
        is_on: |spec| (spec.tls.mode != TlsMode::Off).then_some(spec.tls.client_auth),
    },
];

pub(super) fn guard(plan: &mut Plan<'_>, hosts: &[Host], intent: &Intent) {
    for loss in hosts.iter().flat_map(|host| &host.secrets.losses) {
        if !plan.losses.iter().any(|it| it.consent == loss.consent) {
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
        let affected = hosts
            .iter()
            .filter(|host| was_on(host) && is_on(host.spec()) == Some(false));
        let names: Vec<&str> = affected.map(Host::name).collect();
        if !names.is_empty() {
            let text = format!("the file turns off {name} on {}; check {key}", names.join(", "));
            plan.lose(Consent::Disable(key.to_owned()), text);
        }
    }
}
