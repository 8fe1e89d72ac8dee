//! The requests that change a host, and have no result. Each runs the command that an operator would run there.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{run_pki, spec};
use crate::adoption::{self, AdoptArguments};
use crate::backup::catalog::ahead;
use crate::backup::reading::ca;
use crate::checks::{FindingEvent, Verdict};
use crate::command::guard::Consent;
use crate::command::{CommandError, Hint};
use crate::config::{StoragePrefix, TimeSpan};
use crate::exit_code::Exit;
use crate::invocation::arguments::{GlobalArguments, WithCluster};
use crate::maintenance::commands::upgrade::{self, UpgradeArguments};
use crate::membership::commands::join::{self, ReplaceArguments};
use crate::membership::commands::remove::{self, RemoveArguments};
use crate::membership::host::MembershipArguments;
use crate::membership::{self, JoinMode};
use crate::output::Output;
use crate::pki::commands::PkiCommand;
use crate::pki::commands::renew::RenewArguments;
use crate::pki::commands::rotate::RotateArguments;
use crate::pki::{CaCopy, CertDir, delete_keys};
use crate::remote::request::{Request, SettingsUse, require_exit};
use crate::setup::commands::apply::{self, ApplyArguments};
use crate::setup::commands::bootstrap::{self, BootstrapArguments};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Change {
    Adopt {
        wait: TimeSpan,
        pause: TimeSpan,
        is_unmanaged: bool,
        data_dir: Option<PathBuf>,
    },
    Bootstrap {
        wait: TimeSpan,
        is_checked: bool,
        overwrites: bool,
    },
    /// Without `wait`, the host does not take the cluster's lock.
    Apply {
        wait: Option<TimeSpan>,
        overwrites: bool,
    },
    Join {
        is_checked: bool,
    },
    /// Replaces the host's own member.
    Replace {
        name: String,
        is_checked: bool,
    },
    /// Removes the member of another host, which has lost its data.
    RemoveLost(String),
    Remove(String),
    TryServer {
        binary: PathBuf,
        wait: TimeSpan,
        trial: TimeSpan,
        is_downgrade: bool,
        is_repeated: bool,
    },
    /// Points the unit to the installed binary, without a restart.
    UseInstalledServer {
        trial: TimeSpan,
    },
    InitCa,
    /// Takes the CA from the encrypted backups of this store.
    FetchCa(StoragePrefix),
    SetCaCopyAside,
    DeleteCaCopies,
    /// Deletes all keys of a host whose member was removed.
    DeleteKeys,
    RenewCertificates,
    ReplaceKeys,
    StartRotation,
    /// Records that the store was created empty on purpose.
    KeepNewStore,
}

impl Request for Change {
    type Response = ();

    const CHANGES_HOST: bool = true;

    fn settings(&self) -> SettingsUse {
        match self {
            Change::Bootstrap { .. } | Change::Apply { .. } | Change::Join { .. } | Change::Replace { .. } => {
                SettingsUse::ToApply
            }
            Change::InitCa
            | Change::FetchCa(_)
            | Change::SetCaCopyAside
            | Change::DeleteCaCopies
            | Change::KeepNewStore => SettingsUse::OfFile,
            Change::Adopt { .. } => SettingsUse::Edited,
            Change::RemoveLost(_)
            | Change::Remove(_)
            | Change::TryServer { .. }
            | Change::UseInstalledServer { .. }
            | Change::RenewCertificates
            | Change::ReplaceKeys
            | Change::DeleteKeys
            | Change::StartRotation => SettingsUse::Applied,
        }
    }

    fn serve(self, global: &GlobalArguments, output: &Output) -> Result<(), CommandError> {
        let result = self.run(global, output);

        // Some commands check the host again, and fail because of a finding.
        let findings = output.recorded::<FindingEvent>();
        let failed = findings.iter().filter(|finding| finding.status == Verdict::Fail);
        result
            .and_then(|exit| require_exit(exit, Exit::Done, output))
            .map_err(|error| failed.fold(error, CommandError::and))
    }
}

impl Change {
    fn run(self, global: &GlobalArguments, output: &Output) -> Result<Exit, CommandError> {
        let membership = |checked| MembershipArguments {
            checked,
            ..MembershipArguments::default()
        };
        let replace = |name, is_checked| {
            let (membership, yes) = (membership(is_checked), true);
            join::run_replace(global, &ReplaceArguments { name, membership, yes }, output)
        };
        let renew = |new_keys| {
            let arguments = WithCluster::on_this_host(RenewArguments { all: false, new_keys });
            run_pki(global, &PkiCommand::Renew(arguments), output)
        };

        match self {
            Change::Adopt {
                wait,
                pause,
                is_unmanaged,
                data_dir,
            } => {
                let arguments = AdoptArguments::confirmed(data_dir, is_unmanaged, wait, pause);
                adoption::run(global, &arguments, output)
            }
            Change::Bootstrap {
                wait,
                is_checked,
                overwrites,
            } => {
                let arguments = BootstrapArguments {
                    wait,
                    checked: is_checked,
                    overwrite_drift: overwrites,
                    ..BootstrapArguments::default()
                };
                bootstrap::run(global, &arguments, output)
            }
            Change::Apply { wait, overwrites } => {
                let arguments = ApplyArguments {
                    wait: wait.unwrap_or_default(),
                    now: wait.is_none(),
                    overwrite_drift: overwrites,
                    ..ApplyArguments::default()
                };
                apply::run(global, &arguments, output)
            }
            Change::Join { is_checked } => {
                membership::host::join(global, &membership(is_checked), JoinMode::Join, output)
            }
            Change::Replace { name, is_checked } => replace(name, is_checked),
            Change::RemoveLost(name) => replace(name, false),
            Change::Remove(name) => {
                let (membership, yes) = (membership(false), true);
                remove::run(global, &RemoveArguments { name, membership, yes }, output)
            }
            Change::TryServer {
                binary,
                wait,
                trial,
                is_downgrade,
                is_repeated,
            } => {
                let arguments = UpgradeArguments {
                    program: Some(binary),
                    rolling: true,
                    wait,
                    trial,
                    downgrade: is_downgrade,
                    again: is_repeated,
                    ..UpgradeArguments::default()
                };
                upgrade::run(global, &arguments, output)
            }
            Change::UseInstalledServer { trial } => {
                let arguments = UpgradeArguments {
                    trial,
                    ..UpgradeArguments::default()
                };
                upgrade::run(global, &arguments, output)
            }
            Change::InitCa => run_pki(global, &PkiCommand::Init, output),
            Change::FetchCa(store) => {
                let spec = spec(global)?;
                let copy = ca::fetch(&spec, store, output)
                    .and_then(|copy| copy.ok_or_else(|| CommandError::failed("the bucket no longer has the CA")));
                let consent = Consent::NewCa(spec.token.to_string());
                let advice = Hint::text(format!(
                    "to continue with a new CA, which locks all clients out, add {consent}"
                ));
                copy.map_err(|error| error.hint(advice))?
                    .install(&CertDir::for_host(&spec.tls))?;
                Ok(Exit::Done)
            }
            Change::SetCaCopyAside => Ok(CaCopy::set_aside(&spec(global)?).map(|_| Exit::Done)?),
            Change::DeleteCaCopies => Ok(CaCopy::remove_all(&spec(global)?).map(|()| Exit::Done)?),
            Change::DeleteKeys => Ok(delete_keys(&spec(global)?).map(|()| Exit::Done)?),
            Change::RenewCertificates => renew(false),
            Change::ReplaceKeys => renew(true),
            Change::StartRotation => {
                let arguments = RotateArguments {
                    start_with_new_keys: true,
                    ..RotateArguments::default()
                };
                run_pki(global, &PkiCommand::RotateCa(arguments), output)
            }
            Change::KeepNewStore => {
                ahead::keep_new_store(&spec(global)?)?;
                Ok(Exit::Done)
            }
        }
    }
}
