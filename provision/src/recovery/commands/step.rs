//! `provision recovery-step`: the parts of a recovery that `provision recover --cluster` runs on a host.

use clap::{Args, ValueEnum};
use serde_json::json;

use crate::backup::ahead;
use crate::backup::newest::Reading;
use crate::command::CommandError;
use crate::config::StoragePrefix;
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::host::prepare::{WhenMissing, configuration};
use crate::output::Output;
use crate::recovery::host::rebuild::{LocationArguments, Rebuild};
use crate::recovery::host::units::{self, Locks};
use crate::recovery::liveness::Response;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RecoveryStep {
    /// Print the survey of the member
    ReadMember,
    /// Also compare it with the listings of the backups and of the log archive
    ReadListings,
    /// Print the survey of the member, the backups and the log archive
    ReadAll,
    /// Print how the other members respond, and fail if the cluster runs without this host
    Probe,
    /// Also fail if the state of a member is unknown; release 0.3.0 sends this
    Check,
    /// Print whether the log archive grows
    WatchArchive,
    /// Stop the member, and record the units that stop with it
    Stop,
    /// Continue alone with the newest data
    Rebuild,
    /// Continue alone with the data of the member
    RebuildMember,
    /// Save the keys of the stopped member
    SaveMember,
    /// Verify the stored writes that the member lacks, and print their source
    ReadAhead,
    /// Continue alone with those writes
    RestoreAhead,
    /// Save their keys
    SaveAhead,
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
    /// A member that may have a leader, because the run stops it
    #[arg(long, value_name = "NAME")]
    stopping: Vec<String>,
    /// The cluster that the step is about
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
    let cluster = arguments.from_cluster;

    let mut locks = Locks::default();
    if arguments.read_only {
        locks.take_for_reading(&rebuild)?;
    } else if arguments.step.reads_data() {
        locks.take(global, &rebuild)?;
        if units::is_new_host(&rebuild) {
            units::set_up(global, output)?;
            locks.take(global, &rebuild)?;
        }
    }

    let survey = |reading| {
        rebuild
            .read(reading, cluster)
            .map(|data| output.result(json!(data.survey)))
    };
    match arguments.step {
        RecoveryStep::ReadMember => survey(Reading::Member)?,
        RecoveryStep::ReadListings => survey(Reading::Listings)?,
        RecoveryStep::ReadAll => survey(Reading::Everything)?,
        RecoveryStep::ReadAhead => output.result(json!(rebuild.read_ahead(cluster)?.0)),
        RecoveryStep::Probe => output.result(json!(rebuild.probe_members(&arguments.stopping, None)?)),
        RecoveryStep::Check => {
            for contact in rebuild.probe_members(&[], None)? {
                if let Response::Unknown(why) = contact.response {
                    return Err(CommandError::refused(format!(
                        "{} may have a leader: {why}",
                        contact.name
                    )));
                }
            }
        }
        RecoveryStep::WatchArchive => output.result(json!(cluster.map(|origin| rebuild.watch_archive(origin)))),
        RecoveryStep::Stop => rebuild.member.stop()?,
        RecoveryStep::SaveMember => rebuild.save_member(),
        RecoveryStep::SaveAhead => rebuild.save_ahead(cluster),
        RecoveryStep::Rebuild | RecoveryStep::RebuildMember | RecoveryStep::RestoreAhead => {
            rebuild.probe_members(&[], None)?;
            rebuild.member.stop()?;
            let data = match arguments.step {
                RecoveryStep::RebuildMember => rebuild.read(Reading::Member, None)?,
                RecoveryStep::RestoreAhead => rebuild.read_ahead(cluster)?.1,
                _ => rebuild.read(Reading::Everything, cluster)?,
            };
            rebuild.install(data, arguments.revision.unwrap_or(u64::MAX))?;
        }
        RecoveryStep::DiscardAhead => rebuild.discard_ahead()?,
        RecoveryStep::KeepNewStore => ahead::keep_new_store(&spec)?,
    }
    Ok(Exit::Done)
}

impl RecoveryStep {
    fn reads_data(self) -> bool {
        !matches!(
            self,
            Self::Probe | Self::Check | Self::WatchArchive | Self::Stop | Self::DiscardAhead | Self::KeepNewStore
        )
    }

    /// The command line that runs it.
    pub(crate) fn words(self, cluster: Option<StoragePrefix>) -> Vec<String> {
        let name = self
            .to_possible_value()
            .expect("no step is skipped")
            .get_name()
            .to_owned();
        let cluster = cluster.map(|cluster| format!("--from-cluster={cluster}"));
        ["recovery-step".to_owned(), name].into_iter().chain(cluster).collect()
    }
}
