//! Compares the applied settings with the wanted ones. Every command that changes settings asks here what would be lost.

use std::collections::BTreeSet;
use std::fmt;

use provision_base::text::list_words;

use super::{AdvertisedUrl, Backup, Host, HttpUrl, Spec, TlsMode};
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
const NAMES: &str = "tls.names";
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

    let names = dropped_names(applied, wanted);
    if !names.is_empty() {
        let effect = format!(
            "drops {}, which clients may use, from the certificate",
            list_words(&names)
        );
        lose(NAMES, &effect);
    }

    let network_ports = |spec: &Spec| {
        let on_network = spec.listen.client.iter().filter(|url| !url.is_loopback());
        BTreeSet::from_iter(on_network.map(HttpUrl::port))
    };
    if !network_ports(applied).is_subset(&network_ports(wanted)) {
        lose("listen.client", "shuts out the clients of other hosts");
    }
    losses
}

/// The names that clients may have been given, and that the cluster's CA would leave out of the server's next certificate.
fn dropped_names(applied: &Spec, wanted: &Spec) -> Vec<String> {
    if applied.tls.mode != TlsMode::ClusterCa || wanted.tls.mode != TlsMode::ClusterCa {
        return Vec::new();
    }
    let hosts = |urls: &[AdvertisedUrl]| {
        let urls = urls
            .iter()
            .filter_map(AdvertisedUrl::fixed)
            .filter(|url| !url.is_loopback());
        Vec::from_iter(urls.map(|url| url.host().clone()))
    };
    let names = |spec: &Spec, hosts: Vec<Host>| {
        let names = hosts.iter().map(Host::bare).chain(spec.tls.names.iter().cloned());
        BTreeSet::from_iter(names.map(|name| name.to_ascii_lowercase()))
    };

    // An address at which the member itself is reached stays in the certificate for as long as the host has it.
    let mut own = hosts(&applied.listen.advertise_peer);
    own.extend(applied.listen.client.iter().map(|url| url.host().clone()));
    let mut given = hosts(&applied.listen.advertise_client);
    given.retain(|host| !(matches!(host, Host::Ip(_)) && own.contains(host)));

    let staying = [
        hosts(&wanted.listen.advertise_client),
        hosts(&wanted.listen.advertise_peer),
    ];
    let staying = names(wanted, staying.concat());
    let stays = |name: &String| {
        let wildcard = name.split_once('.').map(|(_, domain)| format!("*.{domain}"));
        staying.contains(name) || wildcard.is_some_and(|wildcard| staying.contains(&wildcard))
    };
    names(applied, given).into_iter().filter(|name| !stays(name)).collect()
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
        let remedy = match *key {
            NAMES => format!("to keep a name, list it in {key}"),
            _ => format!("check {key}"),
        };
        Loss {
            consent: Consent::Disable((*key).to_owned()),
            text: format!("the file {effect} on {hosts}; {remedy}"),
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
    fn name_is_lost_unless_a_setting_still_covers_it() {
        let on = |host: &str| {
            format!("listen.client = ['https://0.0.0.0:2379']\nlisten.advertise_client = ['https://{host}:2379']\n")
        };
        let dropped = |wanted: &str| dropped_names(&spec(&on("old.test")), &spec(wanted));
        assert_eq!(dropped(&on("new.test")), ["old.test"]);
        assert_eq!(dropped("listen.client = ['https://0.0.0.0:2379']"), ["old.test"]);
        for kept in ["old.test", "OLD.test", "*.test"] {
            assert!(
                dropped(&format!("{}tls.names = ['{kept}']", on("new.test"))).is_empty(),
                "{kept}"
            );
        }

        // A member may move, and may get a balancer.
        let member = |address: &str, more: &str| {
            let members = format!("cluster.members = [{{ name = 'a', peer = 'https://{address}:2380' }}]");
            spec(&format!(
                "node.name = 'a'\ncluster.mode = 'static'\n{members}\nlisten.peer = ['https://0.0.0.0:2380']\n{more}"
            ))
        };
        let open = "listen.client = ['https://0.0.0.0:2379']";
        assert!(dropped_names(&member("10.0.0.1", open), &member("10.0.0.2", open)).is_empty());
        assert!(dropped_names(&member("a.test", open), &member("a.test", &on("all.test"))).is_empty());
        assert_eq!(
            dropped_names(&member("a.test", open), &member("b.test", open)),
            ["a.test"]
        );
    }

    #[test]
    fn change_is_a_loss_only_in_one_direction() {
        for (more, less, key) in [
            ("", "backup.enabled = false", "backup.enabled"),
            ("", "backup.archive.enabled = false", "backup.archive"),
            ("", "backup.retention = { daily = 1 }", "backup.retention"),
            ("", "listen.accept_unauthenticated = true", "tls.mode"),
            ("listen.client = ['https://0.0.0.0:2379']", "", "listen.client"),
            ("tls.names = ['store.test']", "", "tls.names"),
            (
                "listen.client = ['https://0.0.0.0:2479', 'https://0.0.0.0:2379']",
                "listen.client = ['https://0.0.0.0:2479']",
                "listen.client",
            ),
        ] {
            let keys: Vec<_> = losses(&spec(more), &spec(less)).iter().map(|loss| loss.key).collect();
            assert_eq!(keys, [key]);
            assert_eq!(losses(&spec(less), &spec(more)), []);
        }
    }
}
