//! Compares the applied settings with the wanted ones. Every command that changes settings asks here what would be lost.

use std::fmt;

use super::{Backup, HttpUrl, Spec, TlsMode};
use crate::command::guard::{Consent, Loss};

/// Protection, access or data that a change of settings takes away.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SettingLoss {
    pub(crate) key: &'static str,
    effect: String,
}

struct Protection {
    key: &'static str,
    name: &'static str,
    /// Whether the protection is on; `None` if another one that it depends on is off.
    is_on: fn(&Spec) -> Option<bool>,
}

pub(crate) const CLUSTER_NAME: &str = "cluster.token";
pub(crate) const TLS: &str = "tls.mode";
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
        // The consent to turn off the backups covers their archive.
        is_on: |spec| (spec.backup.enabled || spec.backup.archive.enabled).then_some(spec.backup.archive.enabled),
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
        key: TLS,
        name: "TLS",
        is_on: |spec| Some(spec.tls.mode != TlsMode::Off),
    },
    Protection {
        key: "tls.client_auth",
        name: "the check of client certificates",
        is_on: |spec| (spec.tls.mode != TlsMode::Off).then_some(spec.tls.client_auth),
    },
];

pub(crate) fn losses(applied: &Spec, wanted: &Spec) -> Vec<SettingLoss> {
    let mut losses = turned_off(&active(applied), wanted);
    let mut lose = |key, effect: &str| {
        losses.push(SettingLoss {
            key,
            effect: effect.to_owned(),
        });
    };

    for key in shortened_settings(&applied.backup, &wanted.backup) {
        lose(key, "deletes backups sooner");
    }
    if applied.token != wanted.token {
        lose(CLUSTER_NAME, "changes the name by which a restore finds the backups");
    }

    let is_local = |spec: &Spec| spec.listen.client.iter().all(HttpUrl::is_loopback);
    if !is_local(applied) && is_local(wanted) {
        lose("listen.client", "shuts out the clients of other hosts");
    }
    losses
}

/// The keys of the protections that are on.
pub(crate) fn active(spec: &Spec) -> Vec<String> {
    let active = PROTECTIONS
        .iter()
        .filter(|protection| (protection.is_on)(spec) == Some(true));
    active.map(|protection| protection.key.to_owned()).collect()
}

/// Like [`losses`], if all that is known of the applied settings is which protections were [`active`].
pub(crate) fn turned_off(were_active: &[String], wanted: &Spec) -> Vec<SettingLoss> {
    PROTECTIONS
        .iter()
        .filter(|protection| were_active.iter().any(|key| key == protection.key))
        .filter(|protection| (protection.is_on)(wanted) == Some(false))
        .map(|protection| SettingLoss {
            key: protection.key,
            effect: format!("turns off {}", protection.name),
        })
        .collect()
}

/// Like [`losses`], if all that is known of the applied settings is that the bucket has encrypted backups.
pub(crate) fn lost_encryption(wanted: &Spec) -> Option<SettingLoss> {
    wanted
        .backup
        .remote
        .as_ref()?
        .encrypt_to
        .is_empty()
        .then(|| SettingLoss {
            key: ENCRYPTION,
            effect: "turns off the encryption of backups".to_owned(),
        })
}

fn shortened_settings(old: &Backup, new: &Backup) -> impl Iterator<Item = &'static str> {
    let (kept, keeps) = (old.retention, new.retention);
    let has_fewer_backups = keeps.hourly < kept.hourly || keeps.daily < kept.daily || keeps.weekly < kept.weekly;
    let has_shorter_archive = old.archive.enabled && new.archive.enabled && new.archive.keep < old.archive.keep;
    let keys = [
        has_fewer_backups.then_some("backup.retention"),
        has_shorter_archive.then_some("backup.archive.keep"),
    ];
    keys.into_iter().flatten()
}

impl fmt::Display for SettingLoss {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} ({})", self.effect, self.key)
    }
}

impl SettingLoss {
    pub(crate) fn on(&self, hosts: &str) -> Loss {
        let SettingLoss { key, effect } = self;
        Loss {
            consent: Consent::Disable((*key).to_owned()),
            text: format!("the file {effect} on {hosts}; check {key}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(text: &str) -> Spec {
        crate::config::parse(text, None).expect("valid")
    }

    #[test]
    fn change_is_a_loss_only_in_one_direction() {
        for (more, less, key) in [
            ("", "backup.enabled = false", "backup.enabled"),
            ("", "backup.archive.enabled = false", "backup.archive"),
            ("", "backup.retention = { daily = 1 }", "backup.retention"),
            ("", "listen.accept_unauthenticated = true", "tls.mode"),
            ("listen.client = ['https://0.0.0.0:2379']", "", "listen.client"),
        ] {
            let keys: Vec<_> = losses(&spec(more), &spec(less)).iter().map(|loss| loss.key).collect();
            assert_eq!(keys, [key]);
            assert_eq!(losses(&spec(less), &spec(more)), []);
        }
    }
}
