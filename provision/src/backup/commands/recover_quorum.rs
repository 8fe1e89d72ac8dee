//! `provision recover-quorum`: one member permanently continues without the others.
//!
//! This recovery is never automatic, because an isolated member cannot know whether the other members are lost or still
//! have a leader.

use std::time::Duration;

use clap::Args;
use serde_json::json;

use crate::backup::catalog::{HostIdentity, record_incarnation};
use crate::backup::commands::common::BackupDirArguments;
use crate::backup::local_member::{LocalMember, OwnUrls, ServiceArguments};
use crate::backup::{self, BackupError, MemberDirs, split_brain_check};
use crate::clock::Deadline;
use crate::command::CommandError;
use crate::command::confirm::{confirm, finish_plan_only};
use crate::config::Spec;
use crate::exit_code::Exit;
use crate::host::arguments::{GlobalArguments, TestPaths};
use crate::host::maintenance::lock::lock_maintenance_or_fail;
use crate::host::prepare::{WhenMissing, configuration};
use crate::output::{Output, StepStatus};

/// The phase label of this command's log lines.
const PHASE: &str = "recover";
/// Timeout for the recovery. It is long enough to copy and check data of the largest recommended size on a slow disk.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

#[derive(Debug, Args)]
pub(crate) struct RecoverArguments {
    /// Print this member's term and revision, to compare with the other remaining members, and change nothing
    #[arg(long)]
    look: bool,
    /// Print the plan and change nothing
    #[arg(long, visible_alias = "dry-run", conflicts_with = "look")]
    plan: bool,
    /// The cluster's name (cluster.token), to confirm without a prompt
    #[arg(long, value_name = "NAME")]
    confirm: Option<String>,
    #[command(flatten)]
    backup_dir: BackupDirArguments,
    #[command(flatten)]
    test_paths: TestPaths,
    #[command(flatten)]
    service: ServiceArguments,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &RecoverArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    let member = LocalMember::new(&spec, &arguments.service)?;
    let _host = if arguments.look { None } else { member.lock(global)? };
    if let Some(description) = member.describe_if_has_leader() {
        return Err(BackupError::Refused(format!(
            "the cluster has a leader ({description}), so a majority of its members is running; replace the lost members instead"
        ))
        .into());
    }
    let deadline = Deadline::within(RECOVERY_TIMEOUT);
    if arguments.look {
        return inspect(&member, arguments, deadline, output);
    }
    let peers = member.known_peers(&arguments.test_paths.tool())?;
    split_brain_check::refuse_if_cluster_is_running(&spec, peers, None, output)?;
    let copies = arguments.backup_dir.dir(&spec);
    show_plan(&spec, &member, &copies.display().to_string(), output);
    if arguments.plan {
        return Ok(finish_plan_only(Exit::ChangesPending, output));
    }
    let _lock = lock_maintenance_or_fail(&arguments.test_paths.state_dir)?;
    let given = arguments.confirm.as_deref();
    let what = "continuing without the other members";
    confirm(spec.token.as_str(), given, what, output)?;

    member.stop()?;
    let dirs = MemberDirs {
        data: member.data_dir(),
        wal: member.wal_dir(),
    };
    let tool = arguments.test_paths.tool();
    let bar = output.bar(PHASE);
    bar.message("copying the member's data, and checking the copy");
    let (copy, before) = backup::copy_aside(dirs, copies, &tool, deadline)?;
    bar.clear();
    let text = format!(
        "the member's previous data is in {} ({} keys, revision {} in its database)",
        copy.display(),
        before.keys,
        before.revision
    );
    output.log(StepStatus::Changed, PHASE, &text, json!({ "copy": copy }));
    let name = OwnUrls::from_spec(&spec)?.name;
    let log = copy.join("log");
    bar.message("removing the other members from the member's data");
    let state = &arguments.test_paths.state_dir;
    let ended = HostIdentity::new(None, member.data_dir(), state).incarnation;
    let status = backup::force_new_cluster(dirs, &name, before, &log, &tool, deadline)?;
    // Record the incarnation that has just ended: its log archive may have writes that this member missed.
    if let Some(ended) = ended
        && let Err(error) = record_incarnation(state, &format!("{:x}-{ended:016x}", status.cluster_id))
    {
        output.log(StepStatus::Warning, PHASE, &error.to_string(), json!({}));
    }
    bar.clear();
    let text = format!(
        "member {:x} of cluster {:x} is now the only member, at revision {}",
        status.member_id, status.cluster_id, status.revision
    );
    let facts = json!({ "revision": status.revision });
    output.log(StepStatus::Changed, PHASE, &text, facts);
    member.start(true)?;
    let next = "Make a backup (provision backup create). On each other host, move the old data away before anything is started there, and let the host join as a new member; an old member that starts again would disturb this one.";
    output.progress(next);
    output.result(json!({
        "member": format!("{:x}", status.member_id),
        "cluster": format!("{:x}", status.cluster_id),
        "revision": status.revision,
        "copy": copy,
    }));
    Ok(Exit::Done)
}

/// Prints the values that the operator compares between the remaining hosts.
fn inspect(
    member: &LocalMember<'_>,
    arguments: &RecoverArguments,
    deadline: Deadline,
    output: &Output,
) -> Result<Exit, CommandError> {
    let (text, facts) = match member.status() {
        Some(status) => (
            format!(
                "running without a leader: term {}, applied {}, revision {}",
                status.term, status.applied_index, status.revision
            ),
            json!({ "term": status.term, "applied": status.applied_index, "revision": status.revision }),
        ),
        None => {
            let tool = arguments.test_paths.tool();
            let checked = tool
                .check(member.data_dir(), member.wal_dir(), deadline.remaining())
                .map_err(BackupError::Tool)?;
            (
                format!(
                    "stopped, data intact: revision {}, {} keys",
                    checked.revision, checked.keys
                ),
                json!({ "revision": checked.revision, "keys": checked.keys }),
            )
        }
    };
    output.log(StepStatus::Ok, PHASE, &text, facts.clone());
    output.progress(
        "Run this on every host that still has its data. Recover only on the one with the highest term, or if the terms are equal, the highest revision.",
    );
    output.result(facts);
    Ok(Exit::Done)
}

fn show_plan(spec: &Spec, member: &LocalMember<'_>, copies: &str, output: &Output) {
    let mut steps = Vec::new();
    if member.is_active() {
        steps.push("stop holdfast.service".to_owned());
    }
    steps.push(format!(
        "copy everything in {} to {copies}, and check the copy",
        member.data_dir().display()
    ));
    steps.push(
        "start the server once on loopback with --force-new-cluster: it removes all other members and continues with its own data, which may be less than the others had"
            .to_owned(),
    );
    if member.has_service() {
        steps.push(format!("start holdfast.service, serving {}", spec.local_client()));
    }
    steps.push("the other hosts join again, as new members with empty data directories".to_owned());
    for step in steps {
        output.log(StepStatus::Pending, PHASE, &step, json!({}));
    }
}
