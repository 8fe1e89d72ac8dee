//! `provision defrag`: run by the timer, or by an operator at a quiet time.

mod cluster;
mod common;
mod recover_space;
pub(crate) mod results;
mod single;
mod space_advice;
mod space_state;

pub(crate) use common::DefragArguments;

use serde_json::json;

use crate::client::{MemberAddress, inspect_cluster};
use crate::command::CommandError;
use crate::exit_code::Exit;
use crate::host::disk::data_origin;
use crate::host::maintenance::lock::{LockAttempt, MAINTENANCE_BUSY, try_lock_maintenance};
use crate::host::maintenance::report::record_run;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::output::{Output, StepStatus};
use crate::paths;
use cluster::ClusterDefrag;
use common::PHASE;
use results::{Decision, DefragVerdict};

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &DefragArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let result = decide_and_run(global, arguments, output);
    // A store that stays full has its own alerts, and is not a failed defragmentation.
    let stays_full = arguments.recover_space && matches!(result, Ok(Exit::Unhealthy));
    if !arguments.plan && !stays_full {
        record_run(&arguments.state_dir, paths::DEFRAG_RUNS, &result, output);
    }
    result
}

fn decide_and_run(
    global: &GlobalArguments,
    arguments: &DefragArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let spec = configuration(global, WhenMissing::Defaults)?.spec;
    let url = arguments
        .endpoint
        .clone()
        .map_or_else(|| MemberAddress::local(&spec), |url| MemberAddress::new(&spec, url));
    let _lock = match try_lock_maintenance(&arguments.state_dir, !arguments.plan)? {
        LockAttempt::Acquired(lock) => Some(lock),
        LockAttempt::NotNeeded => None,
        LockAttempt::Busy => {
            let facts = json!({ "decision": Decision::Defer });
            output.log(StepStatus::Skipped, PHASE, MAINTENANCE_BUSY, facts);
            output.result(DefragVerdict {
                decision: Decision::Defer,
                why: MAINTENANCE_BUSY.to_owned(),
            });
            return Ok(Exit::Deferred);
        }
    };
    if !arguments.plan {
        data_origin::record(&spec, &arguments.state_dir, output);
    }

    let view = inspect_cluster(&spec, &url)?;
    if view.members.len() > 1 || arguments.recover_space {
        let job = ClusterDefrag::new(&spec, &url, &view, arguments, output)?;
        return if arguments.recover_space {
            recover_space::run(job, view)
        } else {
            cluster::run(&job, &view)
        };
    }
    single::run(&spec, &url, arguments, output)
}
