//! `provision recover-quorum`: one member permanently continues without the others.
//!
//! Never done automatically: an isolated member cannot know whether the others are lost or have a leader.

use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::CommandError;
use super::backup::{Means, Place};
use super::confirm::{confirm, planned};
use super::local_member::{MemberHere, OwnUrls, ServiceArguments};
use super::maintenance_lock::demand_maintenance;
use super::prepare::{WhenMissing, configuration};
use super::split_check;
use crate::clock::Deadline;
use crate::commands::arguments::Global;
use crate::exit_code::Exit;
use crate::maintenance::catalog::{HostIdentity, record_incarnation};
use crate::maintenance::{self, Folders, MaintenanceError};
use crate::output::{Output, StepStatus};
use crate::spec::Spec;

/// The name of the log lines in the journal.
const PHASE: &str = "recover";
/// Enough to copy and check data of the largest recommended size on a slow disk.
const LIMIT: Duration = Duration::from_secs(2 * 3600);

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
    place: Place,
    #[command(flatten)]
    means: Means,
    #[command(flatten)]
    service: ServiceArguments,
}

pub(crate) fn run(
    global: &Global,
    arguments: &RecoverArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    let here = MemberHere::of(&spec, &arguments.service)?;
    let _host = match arguments.look {
        true => None,
        false => here.lock(global)?,
    };
    if let Some(says) = here.answers() {
        return Err(MaintenanceError::Refused(format!(
            "the cluster has a leader ({says}), so a majority of its members is running; replace the lost members instead"
        ))
        .into());
    }
    let deadline = Deadline::within(LIMIT);
    if arguments.look {
        return look(&here, arguments, deadline, output);
    }
    let peers = here.known_peers(&arguments.means.tool())?;
    split_check::refuse_beside(&spec, peers, None, output)?;
    let copies = arguments.place.folder(&spec);
    show_plan(&spec, &here, &copies.display().to_string(), output);
    if arguments.plan {
        return Ok(planned(Exit::ChangesPending, output));
    }
    let _lock = demand_maintenance(&arguments.means.state_dir)?;
    let given = arguments.confirm.as_deref();
    confirm(
        spec.token.as_str(),
        given,
        "continuing without the other members",
        output,
    )?;

    here.stop()?;
    let folders = Folders {
        data: here.data_dir(),
        wal: here.wal_dir(),
    };
    let tool = arguments.means.tool();
    let bar = output.bar(PHASE);
    bar.say("copying the member's data, and checking the copy");
    let (copy, before) = maintenance::copy_aside(folders, copies, &tool, deadline)?;
    bar.clear();
    let text = format!(
        "the member's previous data is in {} ({} keys, revision {} in its database)",
        copy.display(),
        before.keys,
        before.revision
    );
    output.log(StepStatus::Changed, PHASE, &text, json!({ "copy": copy }));
    let name = OwnUrls::of(&spec)?.name;
    let log = copy.join("log");
    bar.say("removing the other members from the member's data");
    let state = &arguments.means.state_dir;
    let ended = HostIdentity::of(None, here.data_dir(), state).incarnation;
    let status = maintenance::force_alone(folders, &name, before, &log, &tool, deadline)?;
    // Its archive may have writes that this member has missed.
    if let Some(ended) = ended
        && let Err(error) =
            record_incarnation(state, &format!("{:x}-{ended:016x}", status.cluster_id))
    {
        output.log(StepStatus::Warning, PHASE, &error.to_string(), json!({}));
    }
    bar.clear();
    let text = format!(
        "member {:x} of cluster {:x} is now the only member, at revision {}",
        status.member_id, status.cluster_id, status.revision
    );
    output.log(
        StepStatus::Changed,
        PHASE,
        &text,
        json!({ "revision": status.revision }),
    );
    here.start(true)?;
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
fn look(
    here: &MemberHere<'_>,
    arguments: &RecoverArguments,
    deadline: Deadline,
    output: &Output,
) -> Result<Exit, CommandError> {
    let (text, facts) = match here.status() {
        Some(status) => (
            format!(
                "running without a leader: term {}, applied {}, revision {}",
                status.term, status.applied_index, status.revision
            ),
            json!({ "term": status.term, "applied": status.applied_index, "revision": status.revision }),
        ),
        None => {
            let tool = arguments.means.tool();
            let checked = tool
                .check(here.data_dir(), here.wal_dir(), deadline.remaining())
                .map_err(MaintenanceError::Tool)?;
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
        "Run this on every host whose disk is left. Recover only on the one with the highest term, or if the terms are equal, the highest revision.",
    );
    output.result(facts);
    Ok(Exit::Done)
}

fn show_plan(spec: &Spec, here: &MemberHere<'_>, copies: &str, output: &Output) {
    let mut steps = Vec::new();
    if here.is_active() {
        steps.push("stop holdfast.service".to_owned());
    }
    steps.push(format!(
        "copy everything in {} to {copies}, and check the copy",
        here.data_dir().display()
    ));
    steps.push(
        "start the server once on loopback with --force-new-cluster: it removes all other members and continues with its own data, which may be less than the others had"
            .to_owned(),
    );
    if here.has_service() {
        steps.push(format!(
            "start holdfast.service, serving {}",
            spec.local_client()
        ));
    }
    steps.push("the other hosts join again, as new members with empty data folders".to_owned());
    for step in steps {
        output.log(StepStatus::Pending, PHASE, &step, json!({}));
    }
}
