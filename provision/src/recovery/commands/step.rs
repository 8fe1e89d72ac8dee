//! `provision recovery-step`: the parts of a recovery that `provision recover --cluster` runs on a host.

use clap::{Args, ValueEnum};
use serde_json::json;

use super::recover::{discard_ahead, prepare_host};
use crate::backup::ahead;
use crate::backup::rebuild::{LocationArguments, Rebuild};
use crate::command::CommandError;
use crate::config::StoragePrefix;
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::host::prepare::{WhenMissing, configuration};
use crate::output::Output;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RecoveryStep {
    /// Print the survey of the member
    ReadMember,
    /// Print the survey of the member, the backups and the log archive
    ReadAll,
    /// Fail if the cluster runs without this host
    Check,
    /// Stop the member, and record the units that stop with it
    Stop,
    /// Continue alone with the newest data
    Rebuild,
    /// Verify the stored writes that the member lacks, and print their source
    ReadAhead,
    /// Continue alone with those writes
    RestoreAhead,
    /// Give those writes up
    DiscardAhead,
    /// Record that the store was created empty on purpose
    KeepNewStore,
}

#[derive(Debug, Args)]
pub(crate) struct StepArguments {
    step: RecoveryStep,
    /// Mount no disk, and create no directory
    #[arg(long)]
    read_only: bool,
    /// The cluster that the operator has named
    #[arg(long, value_name = "ID")]
    from_cluster: Option<StoragePrefix>,
    /// The revision to which the operator has agreed
    #[arg(long, value_name = "N", required_if_eq("step", "rebuild"))]
    revision: Option<u64>,
    #[command(flatten)]
    locations: LocationArguments,
}

pub(crate) fn run(global: &GlobalArguments, arguments: &StepArguments, output: &Output) -> Result<Exit, CommandError> {
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    let rebuild = Rebuild::new(&spec, &arguments.locations, output)?;
    let prepare = || prepare_host(global, &rebuild, arguments.read_only, output);

    match arguments.step {
        RecoveryStep::ReadMember => {
            let _locks = prepare()?;
            output.result(json!(rebuild.survey_member()));
        }
        RecoveryStep::ReadAll => {
            let _locks = prepare()?;
            output.result(json!(rebuild.read_all(arguments.from_cluster)?.survey));
        }
        RecoveryStep::Check => rebuild.refuse_if_cluster_is_running(None)?,
        RecoveryStep::Stop => rebuild.member.stop()?,
        RecoveryStep::Rebuild => {
            let _locks = prepare()?;
            rebuild.refuse_if_cluster_is_running(None)?;
            rebuild.continue_with_newest(None, arguments.from_cluster, arguments.revision.unwrap_or(u64::MAX))?;
        }
        RecoveryStep::ReadAhead => {
            let _locks = prepare()?;
            output.result(json!(rebuild.read_ahead()?.0));
        }
        RecoveryStep::RestoreAhead => {
            let _locks = prepare()?;
            rebuild.refuse_if_cluster_is_running(None)?;
            rebuild.continue_with_ahead(rebuild.read_ahead()?.1)?;
        }
        RecoveryStep::DiscardAhead => drop(discard_ahead(&rebuild, output)?),
        RecoveryStep::KeepNewStore => ahead::keep_new_store(&spec)?,
    }
    Ok(Exit::Done)
}
