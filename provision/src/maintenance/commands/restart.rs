//! `provision restart`: waits for this host's turn, then restarts this host's member.
//!
//! A host cannot restart the member of another host, so every host runs this command, in parallel if that is easiest.
//! The cluster's lock lets one host work at a time, and no host proceeds while a member is unhealthy.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use crate::backup::commands as backup;
use crate::client::{MemberAddress, inspect_cluster};
use crate::command::CommandError;
use crate::config::TimeSpan;
use crate::exit_code::Exit;
use crate::host::maintenance::lock::wait_for_maintenance_lock;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration, lock_host};
use crate::maintenance::rolling::turn::{show_plan, wait_for_turn};
use crate::maintenance::rolling::{self, LiveCluster};
use crate::output::{Output, StepStatus};
use crate::paths;

const PHASE: &str = "restart";
/// Timeout for the restarted member to serve again. A member with a large log needs minutes to start.
pub(super) const SERVE_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Args)]
pub(crate) struct RestartArguments {
    /// Wait for this host's turn; run the command on every host, in parallel if you like
    #[arg(long)]
    rolling: bool,
    /// With --rolling: how long to wait
    #[arg(long, value_name = "TIME", default_value = "1h")]
    wait: TimeSpan,
    /// Print the plan and what prevents it now, and change nothing
    #[arg(long, visible_alias = "dry-run")]
    plan: bool,
    /// Skip the backup
    #[arg(long)]
    no_backup: bool,
    /// No member follows, so there is no pause; given by a run with --cluster
    #[arg(long, hide = true)]
    last: bool,
    /// Directory of the lock
    #[arg(long, value_name = "DIR", default_value = paths::MAINTENANCE_DIR, hide = true)]
    state_dir: PathBuf,
}

/// The member was restarted, and all members are healthy.
#[derive(Serialize, JsonSchema)]
pub(crate) struct RestartResult {
    /// Always true.
    restarted: bool,
    /// The member to which leadership has moved; null if it has not moved.
    leadership_to: Option<String>,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &RestartArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    let endpoint = MemberAddress::local(&spec);
    if arguments.plan {
        let view = inspect_cluster(&spec, &endpoint)?;
        let steps = ["restart holdfast.service"];
        return Ok(show_plan(&view, PHASE, arguments.no_backup, &steps, output));
    }
    let limit = if arguments.rolling {
        arguments.wait.as_duration()
    } else {
        Duration::ZERO
    };
    let lock = wait_for_turn(&spec, &endpoint, limit, PHASE, output)?;
    if !arguments.no_backup {
        backup::before_change(global, &endpoint, paths::SERVER_BINARY.as_ref(), output)?;
    }
    // The host is locked only now, because waiting for the turn may take an hour and must not block other commands on
    // this host.
    let _host = lock_host(global)?;
    let timeout = spec.backup.timeout.as_duration();
    let _maintenance = wait_for_maintenance_lock(&arguments.state_dir, timeout, output)?;
    let mut work = rolling::ServiceRestart {
        endpoint: &endpoint,
        timeout: SERVE_TIMEOUT,
    };
    let mut cluster = LiveCluster::new(&spec, &endpoint, &lock, output, &mut work);
    let pause = if arguments.last {
        Duration::ZERO
    } else {
        spec.rolling_pause.as_duration()
    };
    let restarted = rolling::restart(&mut cluster, pause)?;
    let text = match &restarted.new_leader {
        Some(name) => format!("leadership moved to {name}; restarted, and all members are healthy"),
        None => "restarted, and all members are healthy".to_owned(),
    };
    output.log(StepStatus::Changed, PHASE, &text, json!({}));
    output.result(RestartResult {
        restarted: true,
        leadership_to: restarted.new_leader,
    });
    Ok(Exit::Done)
}
