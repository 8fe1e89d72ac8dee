//! All that the operator's machine does differently for a host of an earlier release.
//!
//! Each row also applies to the releases below it. Keys that a release lacks are not listed: their fields have defaults.
//!
//! | release | what it lacks | what happens instead |
//! |---|---|---|
//! | 0.5.0 | TLS and plain connections on one port | A cluster of several members is upgraded before it is secured. |
//! | 0.5.0 | `tls.require_users` | It gets its settings without the key, and only `[[clients]]` enables authentication. |
//! | 0.4.0 | the effects in the result of a plan, and the topics of warnings | [`plan`] reads the printed steps. |
//! | 0.4.0 | `recovery-step --no-wait` | It watches the archive by its own clock. |
//! | 0.3.0 | the steps for signs of life and for two histories | It refuses if a member has a leader or an unknown state, does not watch the archive, and saves no keys ([`recovery`]). |
//! | 0.3.0 | most of the observation in its status | [`status`] reads the printed rows. |
//! | 0.2.0 | `recovery-step`, and `restore --allow` | It cannot combine its member with the archive, and does not record the units that stop with the member. |
//! | 0.2.0 | `check --settings-only` | It also probes its disk, so the hosts are checked one after the other. |
//! | 0.2.0 | the file with the applied settings | Its configuration is read. |
//! | 0.1.0 | `upgrade --downgrade` | It goes back without the flag. |
//! | 0.1.0 | a record of deployments | Its backups show that it was deployed. |

pub(super) mod plan;
pub(crate) mod recovery;
pub(super) mod status;

use super::observe::Host;
use crate::cluster_file::listeners::REQUIRE_USERS;
use crate::cluster_file::settings::Settings;
use crate::command::CommandError;
use crate::remote::{Package, RecoveryStep, Remote, Script};
use crate::{config, paths, version};

/// The release of the `provision` that answers on a host, by its [`PROTOCOL`](crate::remote::PROTOCOL).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Release {
    V0_1_0,
    V0_2_0,
    V0_3_0,
    V0_4_0,
    V0_5_0,
    Current,
}

impl Release {
    pub(crate) fn of(host: &Host) -> Release {
        match host.state.protocol {
            ..2 => Release::V0_1_0,
            2 | 3 => Release::V0_2_0,
            4 => Release::V0_3_0,
            5 => Release::V0_4_0,
            6 => Release::V0_5_0,
            _ => Release::Current,
        }
    }

    /// Whether it knows `tls.require_users`, and can serve TLS and plain connections on one port.
    pub(super) fn has_closed_defaults(self) -> bool {
        self > Release::V0_5_0
    }

    pub(super) fn has_typed_plan(self) -> bool {
        self > Release::V0_4_0
    }

    pub(super) fn has_settings_only_check(self) -> bool {
        self > Release::V0_2_0
    }

    /// Whether `restore` has `--allow`.
    pub(crate) fn takes_consents(self) -> bool {
        self > Release::V0_2_0
    }

    /// Whether `recovery-step` has `--no-wait`.
    pub(crate) fn reads_end_of_archive(self) -> bool {
        self > Release::V0_4_0
    }

    pub(crate) fn has(self, step: RecoveryStep) -> bool {
        use RecoveryStep::{Check, ReadAll, ReadMember, Rebuild, Stop};
        match self {
            Release::V0_1_0 | Release::V0_2_0 => false,
            Release::V0_3_0 => matches!(step, ReadMember | ReadAll | Check | Stop | Rebuild),
            Release::V0_4_0 | Release::V0_5_0 | Release::Current => true,
        }
    }
}

/// `settings` without the key that release 0.5.0 rejects.
pub(super) fn readable_settings(settings: &Settings) -> Settings {
    let mut settings = settings.clone();
    settings.remove(REQUIRE_USERS);
    settings
}

/// Whether [`readable_settings`] would change the settings in `text`.
pub(super) fn has_unreadable_key(text: &str) -> bool {
    config::values_of(text).contains_key(REQUIRE_USERS)
}

/// Release 0.1.0 has no `upgrade --downgrade`. The package's own `provision` runs that request.
pub(super) fn has_downgrade_flag(package: &Package) -> bool {
    !version::is_older(&package.version, "0.2.0")
}

/// Up to release 0.2.0, a host has no separate file with the applied settings.
pub(super) fn applied_settings(remote: &Remote) -> Result<String, CommandError> {
    remote.run(&Script::ReadFile(paths::CONFIG_FILE))
}

/// Release 0.1.0 recorded no deployments, so the clusters that it has deployed are recognised by their backups.
pub(super) fn has_unrecorded_deployment(hosts: &[Host]) -> bool {
    hosts.iter().any(Host::has_backups)
}

/// A host or server of release 0.1.0 reports only the names of its clients, so each of them may have the old CA.
pub(super) fn clients_with_unknown_ca(hosts: &[Host]) -> impl Iterator<Item = &String> {
    hosts
        .iter()
        .filter(|host| host.state.clients.is_empty())
        .flat_map(|host| &host.state.connecting)
}
