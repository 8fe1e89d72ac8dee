//! `provision recover-quorum`: the earlier command for a lost quorum. It is `provision recover`, except that it always
//! makes a new cluster, and refuses while there is a leader.

use clap::Args;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::recover::{HostRecovery, PHASE, RecoverArguments};
use crate::backup::newest::Comparison;
use crate::backup::rebuild::Rebuild;
use crate::command::confirm::finish_plan_only;
use crate::command::{CommandError, Hint, shell_command};
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::host::maintenance::lock::lock_maintenance_or_fail;
use crate::host::prepare::{WhenMissing, configuration};
use crate::output::{Output, StepStatus};

#[derive(Debug, Args)]
pub(crate) struct RecoverQuorumArguments {
    /// Print this member's term and revision, to compare with the other remaining members, and change nothing
    #[arg(long, conflicts_with = "plan")]
    pub(crate) look: bool,
    #[command(flatten)]
    pub(crate) recover: RecoverArguments,
}

/// The result of `--look`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct SurvivorState {
    term: u64,
    pub(crate) applied: u64,
    pub(crate) revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<u64>,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &RecoverQuorumArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    let rebuild = Rebuild::new(&spec, &arguments.recover.locations, output)?;

    if let Some(description) = rebuild.member.describe_if_has_leader() {
        let cause = format!("the cluster has a leader ({description}), so a majority of its members is running");
        return Err(CommandError::refused(cause).hint(Hint::run(
            "on the host of a lost member",
            shell_command!["provision", "recover"],
        )));
    }
    if arguments.look {
        return look(&rebuild, output);
    }

    let mut recovery = HostRecovery::decide(global, &rebuild, &arguments.recover, true, output)?;
    if !recovery.confirm(&recovery.describe_rebuild()?)? {
        return Ok(finish_plan_only(Exit::ChangesPending, output));
    }

    // The copy is consistent only if the member has stopped.
    rebuild.member.stop()?;
    let copy = rebuild.copy_data()?;
    let text = format!("the member's previous data is in {}", copy.display());
    output.log(StepStatus::Changed, PHASE, &text, json!({ "copy": copy }));
    let rebuilt = recovery.rebuild()?;

    output.progress("Next: provision backup create");
    output.result(json!({
        "member": rebuilt.member,
        "cluster": rebuilt.cluster,
        "revision": rebuilt.data.revision,
        "copy": copy,
    }));
    Ok(Exit::Done)
}

fn look(rebuild: &Rebuild<'_>, output: &Output) -> Result<Exit, CommandError> {
    let _lock = lock_maintenance_or_fail(rebuild.state_dir())?;
    let found = rebuild.read_member()?;
    let position = Comparison::of_host(&rebuild.own.name, found.survey)
        .newest()?
        .source
        .position;

    let state = SurvivorState {
        term: position.term,
        applied: position.index,
        revision: position.revision,
        keys: rebuild
            .tool
            .count_keys(&found.snapshot?.snapshot, rebuild.deadline.remaining())
            .ok(),
    };

    let text = format!(
        "data intact: term {}, applied {}, revision {}",
        state.term, state.applied, state.revision
    );
    output.log(StepStatus::Ok, PHASE, &text, json!(state));
    output.progress(
        "Run this on every host that still has its data. Recover on the one with the highest term, or if those \
         are equal, the highest applied index.",
    );
    output.result(json!(state));
    Ok(Exit::Done)
}
