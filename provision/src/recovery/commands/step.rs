//! `provision recovery-step`: the parts of a recovery that `provision recover --cluster` runs on a host.

use clap::Args;

use crate::backup::ahead;
use crate::command::CommandError;
use crate::config::StoragePrefix;
use crate::exit_code::Exit;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::output::Output;
use crate::recovery::host::rebuild::{LocationArguments, Rebuild};
use crate::recovery::host::units::{self, Locks};
use crate::recovery::liveness::{Response, Watch};
use crate::recovery::results::{NoArchive, ProbedMembers};
use crate::remote::RecoveryStep;
use crate::survey::Reading;

#[derive(Debug, Args)]
pub(crate) struct StepArguments {
    step: RecoveryStep,
    /// Mount no disk, and create no directory
    #[arg(long)]
    read_only: bool,
    /// Print only where the log archive ends
    #[arg(long)]
    no_wait: bool,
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
        units::require_comparable(&rebuild)?;
        locks.take_for_reading(&rebuild)?;
    } else if arguments.step.reads_data() {
        locks.take(global, &rebuild)?;
        if units::is_new_host(&rebuild) {
            units::set_up(global, output)?;
            locks.take(global, &rebuild)?;
        }
    }

    let survey = |reading| rebuild.read(reading, cluster).map(|data| output.result(data.survey));
    match arguments.step {
        RecoveryStep::ReadMember => survey(Reading::Member)?,
        RecoveryStep::ReadListings => survey(Reading::Listings)?,
        RecoveryStep::ReadAll => survey(Reading::Everything)?,
        RecoveryStep::ReadAhead => output.result(rebuild.read_ahead(cluster)?.0),
        RecoveryStep::Probe => output.result(ProbedMembers(rebuild.probe_members(&arguments.stopping, None)?)),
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
        RecoveryStep::WatchArchive => {
            let watch = if arguments.no_wait { Watch::ReadEnd } else { Watch::Wait };
            match cluster {
                Some(origin) => output.result(rebuild.watch_archive(origin, watch)),
                None => output.result(NoArchive),
            }
        }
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
