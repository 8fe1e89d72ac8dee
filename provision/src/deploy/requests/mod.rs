//! The requests of a deployment, each beside the code that serves it on the host.

mod change;
mod inspect;
mod transfer;

pub(crate) use change::Change;
pub(crate) use inspect::{FindDrift, Inspect, PreviewChecks, Rehearse, RehearseAdoption, config_files};
pub(crate) use transfer::{ExportAuthority, ExportSecret, ImportSecret, NewRecipient};

use serde::{Deserialize, Serialize};

use crate::applications::WantedClients;
use crate::backup::catalog::locations::remote_of;
use crate::backup::commands::create::{CreateArguments, SavedBackup};
use crate::backup::commands::{self as backups, BackupCommand};
use crate::backup::{self, BackupMeta, RemoteBackups};
use crate::checks::{DeploymentChecks, FindingEvent};
use crate::command::CommandError;
use crate::config::{HttpUrl, RebootPolicy, Spec, TimeSpan};
use crate::exit_code::Exit;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::maintenance::commands::update_os::{self, UpdateOsArguments, UpdateResult};
use crate::output::Output;
use crate::pki::CertificateSpec;
use crate::pki::commands::issue::{self, Signed};
use crate::pki::commands::rotate::RotateArguments;
use crate::pki::commands::{self as pki, PkiCommand};
use crate::remote::request::{Handler, ReadOnly, Request, SettingsUse, requests, require_exit, result_of};
use crate::setup::commands::plan::{self, PlanArguments};
use crate::setup::results::HostPlan;
use crate::setup::warning::PlanWarning;

requests![
    Inspect,
    Plan,
    PreviewChecks,
    Rehearse,
    RehearseAdoption,
    FindDrift,
    Check,
    Change,
    WantedClients,
    Sign,
    AdvanceRotation,
    NewRecipient,
    ExportAuthority,
    ExportSecret,
    ImportSecret,
    CreateBackup,
    HasLocalBackups,
    ListBucket,
    UpdateOs,
];

pub(crate) const READ_ONLY_HANDLERS: &[Handler] = &[
    Handler::read_only::<Inspect>(),
    Handler::read_only::<Plan>(),
    Handler::read_only::<PreviewChecks>(),
    Handler::read_only::<Rehearse>(),
    Handler::read_only::<FindDrift>(),
];

fn spec(global: &GlobalArguments) -> Result<Spec, CommandError> {
    Ok(configuration(global, WhenMissing::Refuse)?.spec)
}

fn run_pki(global: &GlobalArguments, command: &PkiCommand, output: &Output) -> Result<Exit, CommandError> {
    pki::run(global, command, backup::recorded_ca, output)
}

/// What the settings would change.
#[derive(Serialize, Deserialize)]
pub(crate) struct Plan;

impl Request for Plan {
    type Response = (HostPlan, Vec<PlanWarning>);

    fn serve(self, global: &GlobalArguments, output: &Output) -> Result<Self::Response, CommandError> {
        let exit = plan::run(global, &PlanArguments::default(), output)?;
        Ok((result_of(exit, Exit::ChangesPending, output)?, output.recorded()))
    }
}

impl ReadOnly for Plan {
    /// It names files and settings, but does not have their content.
    fn without_secrets(response: Self::Response) -> Self::Response {
        response
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Check(pub(crate) DeploymentChecks);

impl Request for Check {
    type Response = Vec<FindingEvent>;

    fn serve(self, global: &GlobalArguments, output: &Output) -> Result<Self::Response, CommandError> {
        self.0.run(&spec(global)?, output)
    }
}

/// Converges the users, the roles and the renewals.
impl Request for WantedClients {
    type Response = ();

    fn serve(self, global: &GlobalArguments, output: &Output) -> Result<(), CommandError> {
        self.execute(&spec(global)?, output)?;
        Ok(())
    }
}

/// Issues certificates with new keys, which the host does not keep.
#[derive(Serialize, Deserialize)]
pub(crate) struct Sign {
    pub(crate) certificates: Vec<CertificateSpec>,
    /// Whether the new CA of a rotation signs.
    pub(crate) uses_next_ca: bool,
}

impl Request for Sign {
    type Response = Signed;

    fn serve(self, global: &GlobalArguments, _: &Output) -> Result<Signed, CommandError> {
        issue::sign(&spec(global)?, &self.certificates, self.uses_next_ca)
    }
}

/// Takes the steps of the CA's rotation that need no waiting. The response says whether it is complete.
#[derive(Serialize, Deserialize)]
pub(crate) struct AdvanceRotation;

impl Request for AdvanceRotation {
    type Response = bool;

    const CHANGES_HOST: bool = true;

    fn settings(&self) -> SettingsUse {
        SettingsUse::Applied
    }

    fn serve(self, global: &GlobalArguments, output: &Output) -> Result<bool, CommandError> {
        let exit = run_pki(global, &PkiCommand::RotateCa(RotateArguments::default()), output)?;
        require_exit(exit, Exit::PartlyDone, output)?;
        Ok(exit == Exit::Done)
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct CreateBackup {
    /// The client URL of the member, if it is not the configured one.
    pub(crate) endpoint: Option<HttpUrl>,
    pub(crate) is_local: bool,
}

impl Request for CreateBackup {
    type Response = SavedBackup;

    const CHANGES_HOST: bool = true;

    fn settings(&self) -> SettingsUse {
        SettingsUse::Applied
    }

    fn serve(self, global: &GlobalArguments, output: &Output) -> Result<SavedBackup, CommandError> {
        let arguments = CreateArguments::new(self.endpoint, self.is_local);
        let exit = backups::run(global, &BackupCommand::Create(arguments), output)?;
        result_of(exit, Exit::Done, output)
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct HasLocalBackups;

impl Request for HasLocalBackups {
    type Response = bool;

    fn serve(self, global: &GlobalArguments, _: &Output) -> Result<bool, CommandError> {
        Ok(!backup::list(spec(global)?.backup.dir.as_path())?.is_empty())
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ListBucket;

#[derive(Serialize, Deserialize)]
pub(crate) struct BucketListing {
    /// The newest is last.
    pub(crate) verified: Vec<BackupMeta>,
    /// Why a complete backup cannot be read, if there is such a one.
    pub(crate) read_error: Option<String>,
}

impl Request for ListBucket {
    type Response = BucketListing;

    fn settings(&self) -> SettingsUse {
        SettingsUse::Applied
    }

    fn serve(self, global: &GlobalArguments, output: &Output) -> Result<BucketListing, CommandError> {
        let spec = spec(global)?;
        let listed = RemoteBackups::open(remote_of(&spec)?, output.bar("backup")).and_then(|bucket| bucket.list(None));
        let backups =
            listed.map_err(|error| CommandError::from(error).context("its backups cannot reach the bucket"))?;
        let read_error = backups.iter().rev().find_map(backup::RemoteBackupInfo::read_error);
        let verified = backups.into_iter().filter(|backup| backup.verified);
        Ok(BucketListing {
            verified: verified.filter_map(|backup| backup.meta).collect(),
            read_error,
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct UpdateOs {
    pub(crate) is_plan: bool,
    pub(crate) wait: TimeSpan,
    pub(crate) reboot: RebootPolicy,
}

impl Request for UpdateOs {
    /// With whether a plan has found work.
    type Response = (UpdateResult, bool);

    const CHANGES_HOST: bool = true;

    fn settings(&self) -> SettingsUse {
        SettingsUse::Applied
    }

    fn serve(self, global: &GlobalArguments, output: &Output) -> Result<Self::Response, CommandError> {
        let arguments = UpdateOsArguments::new(self.is_plan, self.wait, self.reboot);
        let exit = update_os::run(global, &arguments, output)?;
        Ok((
            result_of(exit, Exit::ChangesPending, output)?,
            exit == Exit::ChangesPending,
        ))
    }
}
