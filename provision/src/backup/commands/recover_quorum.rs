//! `provision recover-quorum`: one member permanently continues without the others.
//!
//! This recovery is never automatic, because an isolated member cannot know whether the other members are lost or still
//! have a leader.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use provision_base::text::pluralize;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::common::SCRATCH;
use crate::backup::NewMember;
use crate::backup::catalog::{BackupRepository, HostIdentity, record_incarnation};
use crate::backup::commands::common::BackupDirArguments;
use crate::backup::local_member::{LocalMember, OwnUrls, ServiceArguments};
use crate::backup::revision::{highest_saved_revision, next_revision};
use crate::backup::snapshot::remove_tree;
use crate::backup::{self, BackupError, MemberDirs, ScratchDir, split_brain_check};
use crate::clock;
use crate::clock::Deadline;
use crate::command::confirm::{confirm, finish_plan_only};
use crate::command::guard::Consent;
use crate::command::{CommandError, Failure, Hint};
use crate::config::{ByteSize, ClusterId, Spec, StoragePrefix};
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
    pub(crate) look: bool,
    /// Print the plan and change nothing
    #[arg(long, visible_alias = "dry-run", conflicts_with = "look")]
    pub(crate) plan: bool,
    /// The cluster's name (cluster.token), to confirm without a prompt
    #[arg(long, value_name = "NAME")]
    pub(crate) confirm: Option<String>,
    /// Compare the hosts of this file over ssh, continue with the best, and rebuild the others; see provision deploy
    #[arg(long, value_name = "FILE", conflicts_with_all = ["no_service", "dir"])]
    pub(crate) cluster: Option<PathBuf>,
    /// With --cluster: allow a step that takes access or protection away, as for provision deploy
    #[arg(long, value_name = "STEP:TARGET", requires = "cluster")]
    pub(crate) allow: Vec<Consent>,
    #[command(flatten)]
    backup_dir: BackupDirArguments,
    #[command(flatten)]
    test_paths: TestPaths,
    #[command(flatten)]
    service: ServiceArguments,
}

/// What a recovery would keep: the result of `--look`, which `--cluster` reads.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct SurvivorState {
    term: u64,
    pub(crate) applied: u64,
    pub(crate) revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<u64>,
}

impl fmt::Display for SurvivorState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "term {}, applied {}, revision {}",
            self.term, self.applied, self.revision
        )?;
        self.keys.map_or(Ok(()), |keys| {
            write!(formatter, ", {}", pluralize(keys as usize, "key"))
        })
    }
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
        return Err(CommandError::refused(format!(
            "the cluster has a leader ({description}), so a majority of its members is running"
        ))
        .hint(Hint::text("replace the lost members instead")));
    }
    let deadline = Deadline::within(RECOVERY_TIMEOUT);
    if arguments.look {
        return inspect(&spec, &member, arguments, deadline, output);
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
    let dirs = member.dirs();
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
    let own = OwnUrls::from_spec(&spec)?;
    let log = copy.join("log");
    bar.message("removing the other members from the member's data");
    let state = &arguments.test_paths.state_dir;
    let ended = HostIdentity::new(None, member.data_dir(), state).incarnation;
    // If the command is interrupted, a reboot must not start the member alone with its old revision.
    member.disable()?;
    let status = backup::force_new_cluster(dirs, &own.name, before, &log, &tool, deadline)?;
    // Record the incarnation that has just ended: its log archive may have writes that this member missed.
    if let Some(ended) = ended
        && let Err(error) = record_incarnation(
            state,
            StoragePrefix {
                cluster: ClusterId(status.cluster_id),
                incarnation: Some(ended),
            },
        )
    {
        output.log(StepStatus::Warning, PHASE, &error.with_advice(), json!({}));
    }
    // Clients may have seen revisions that this member lacks. Rebuilding it like a backup also gives the cluster a new
    // ID, which keeps the old members out.
    bar.message("raising the revision");
    let recovered = status.revision.cast_unsigned();
    let known = recovered.max(highest_local_revision(&spec, copies, output));
    let bump = next_revision(known, clock::unix_time()) - recovered;
    let token = format!("{}-{bump:x}", spec.token.as_str());
    let new = NewMember {
        name: &own.name,
        initial_cluster: &own.initial_cluster(),
        advertised: &own.advertised,
        token: &token,
        bump: Some(bump),
    };
    let rebuilt = backup::restore_from_backup(dirs, &dirs.database(), &new, &tool, deadline)?;
    for intermediate in &rebuilt.kept {
        remove_tree(intermediate)?;
    }
    bar.clear();
    let (member_id, cluster_id) = (new.member_id(), new.cluster_id());
    let text = format!(
        "member {member_id:x} of cluster {cluster_id:x} is now the only member, with the {} of revision {recovered}, at revision {}",
        pluralize(rebuilt.keys as usize, "key"),
        rebuilt.revision
    );
    let facts = json!({ "revision": rebuilt.revision });
    output.log(StepStatus::Changed, PHASE, &text, facts);
    member.record(&new)?;
    member.start(true)?;
    let next = "Make a backup: provision backup create. Do not start any other member with its old data. On each other host: provision replace NAME";
    output.progress(next);
    output.result(json!({
        "member": format!("{member_id:x}"),
        "cluster": format!("{cluster_id:x}"),
        "revision": rebuilt.revision,
        "copy": copy,
    }));
    Ok(Exit::Done)
}

/// The highest revision in this host's backups, which exceeds the member's if its data predates a restore. The bucket
/// is left out, so that its timeouts cannot prolong the outage.
fn highest_local_revision(spec: &Spec, dir: &Path, output: &Output) -> u64 {
    let mut local = spec.backup.clone();
    local.remote = None;
    BackupRepository::open(&local, dir, output.bar(PHASE))
        .map_or(0, |repository| highest_saved_revision(&repository, spec.token.as_str()))
}

/// Prints the values that the operator compares between the remaining hosts.
fn inspect(
    spec: &Spec,
    member: &LocalMember<'_>,
    arguments: &RecoverArguments,
    deadline: Deadline,
    output: &Output,
) -> Result<Exit, CommandError> {
    let (condition, state) = match member.status() {
        Some(status) => (
            "running without a leader",
            SurvivorState {
                term: status.term,
                applied: status.applied_index,
                revision: status.revision.cast_unsigned(),
                keys: None,
            },
        ),
        None => (
            "stopped or waiting for a quorum, data intact",
            recover_copy(spec, member, arguments, deadline)?,
        ),
    };
    output.log(StepStatus::Ok, PHASE, &format!("{condition}: {state}"), json!(state));
    output.progress("Run this on every host that still has its data. Recover only on the one with the highest revision, or if those are equal, the highest applied index.");
    output.result(json!(state));
    Ok(Exit::Done)
}

/// Recovers a copy of the data. The database alone lacks the end of the log, and a server that waits for a quorum locks
/// it.
fn recover_copy(
    spec: &Spec,
    member: &LocalMember<'_>,
    arguments: &RecoverArguments,
    deadline: Deadline,
) -> Result<SurvivorState, CommandError> {
    let _lock = lock_maintenance_or_fail(&arguments.test_paths.state_dir)?;
    let tool = arguments.test_paths.tool();
    let scratch = ScratchDir::create(arguments.backup_dir.dir(spec).join(SCRATCH), ByteSize::from_bytes(0))?;
    let (data, before) = backup::copy_aside(member.dirs(), scratch.path(), &tool, deadline)?;
    let wal = member.wal_dir().map(|_| data.join("wal"));
    let copy = MemberDirs {
        data: &data,
        wal: wal.as_deref(),
    };
    let log = tool
        .log_state(copy.data, copy.wal, deadline.remaining())
        .map_err(BackupError::Tool)?;
    let header = backup::force_new_cluster(
        copy,
        &OwnUrls::from_spec(spec)?.name,
        before,
        &data.join("log"),
        &tool,
        deadline,
    )?;
    Ok(SurvivorState {
        term: log.term,
        applied: log.commit_index,
        revision: header.revision.cast_unsigned(),
        keys: tool.count_keys(&copy.database(), deadline.remaining()).ok(),
    })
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
    steps.push("raise the revision and mark all earlier ones as compacted, so that clients start over".to_owned());
    if member.has_service() {
        steps.push(format!("start holdfast.service, serving {}", spec.local_client()));
    }
    steps.push("the other hosts join again, as new members with empty data directories".to_owned());
    for step in steps {
        output.log(StepStatus::Pending, PHASE, &step, json!({}));
    }
    // Not a step, because `--cluster` would show it a second time.
    output.progress(&format!("Warning: {}", loss_warning(spec)));
}

/// Tells the operator what a recovery can lose. The comparison with the archive is left to the operator, so that the
/// timeouts of a bucket cannot prolong the outage.
pub(crate) fn loss_warning(spec: &Spec) -> String {
    let loss = "writes that this member has not received are lost, even acknowledged ones";
    if spec.backup.archive.enabled {
        format!(
            "{loss}. The log archive may have them; to compare its revision, run on this member's host: \
             provision restore --at latest --plan"
        )
    } else {
        loss.to_owned()
    }
}
