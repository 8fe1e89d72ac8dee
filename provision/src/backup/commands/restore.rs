//! `provision restore`: replaces this member's data with a backup.

use std::time::Duration;

use clap::Args;
use provision_base::text::pluralize;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::point_in_time::Recovery;
use super::selection::{SelectedSnapshot, SourceArguments, record_lineage};
use crate::backup::commands::common::BackupDirArguments;
use crate::backup::local_member::{LocalMember, OwnUrls, ServiceArguments};
use crate::backup::recovery::RestoreOutcome;
use crate::backup::revision::{BUMP_MIN, highest_saved_revision, next_revision};
use crate::backup::{self, BackupError, NewMember, RemoteBackups, split_brain_check};
use crate::clock;
use crate::clock::Deadline;
use crate::command::confirm::confirm;
use crate::command::{CommandError, Failure, Hint, shell_command};
use crate::config::{Spec, cluster_id_from_flags};
use crate::exit_code::Exit;
use crate::host::ServerTool;
use crate::host::arguments::{GlobalArguments, TestPaths};
use crate::host::maintenance::lock::lock_maintenance_or_fail;
use crate::host::prepare::{WhenMissing, configuration};
use crate::output::{Output, StepStatus};

/// The phase label of this command's log lines.
const PHASE: &str = "restore";
/// Timeout for the restore. It is long enough to restore and check a database of the largest recommended size on a slow
/// disk.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

#[derive(Debug, Args)]
pub(crate) struct RestoreArguments {
    #[command(flatten)]
    source: SourceArguments,
    /// All members of the new cluster, the same on each of their hosts; defaults to this member alone
    #[arg(long, value_name = "NAME=URL,...")]
    initial_cluster: Option<String>,
    /// Raise the revision by this number; 0 keeps it. By default it rises above any that a client has seen
    #[arg(long, value_name = "N")]
    bump_revision: Option<u64>,
    /// Print the plan and change nothing; the cluster may be running
    #[arg(long, visible_alias = "dry-run")]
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

/// The result of `--plan`, which `provision deploy --restore` reads.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RestorePreview {
    backup: String,
    /// Has no default on purpose: a host of an earlier release might choose the wrong backup.
    pub(crate) summary: String,
    pub(crate) revision: u64,
    obstacle: Option<String>,
    #[serde(default)]
    pub(crate) ca_fingerprint: Option<String>,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &RestoreArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    let restore = Restore::new(&spec, arguments, output)?;
    if arguments.plan {
        restore.preview()
    } else {
        restore.execute(global)
    }
}

/// A restore of this host's member, which is either previewed or executed.
struct Restore<'a> {
    spec: &'a Spec,
    arguments: &'a RestoreArguments,
    output: &'a Output,
    member: LocalMember<'a>,
    tool: ServerTool,
    own: OwnUrls,
    /// The members of the new cluster, as `NAME=URL,...`.
    initial_cluster: String,
    /// Whether this member is the only one of the new cluster.
    is_alone: bool,
}

impl<'a> Restore<'a> {
    fn new(spec: &'a Spec, arguments: &'a RestoreArguments, output: &'a Output) -> Result<Restore<'a>, CommandError> {
        let own = OwnUrls::from_spec(spec)?;
        let initial_cluster = arguments
            .initial_cluster
            .clone()
            .unwrap_or_else(|| own.initial_cluster());
        let is_alone = initial_cluster
            .split(',')
            .all(|entry| entry.split_once('=').is_some_and(|(name, _)| name == own.name));
        if !is_alone {
            arguments.source.require_same_on_all_hosts()?;
        }
        Ok(Restore {
            spec,
            arguments,
            output,
            member: LocalMember::new(spec, &arguments.service)?,
            tool: arguments.test_paths.tool(),
            own,
            initial_cluster,
            is_alone,
        })
    }

    /// Shows the plan. A running cluster, which [`Self::execute`] refuses, is only reported.
    fn preview(&self) -> Result<Exit, CommandError> {
        let Restore {
            spec,
            arguments,
            output,
            ..
        } = *self;
        let server_check = self.refuse_if_server_is_running();
        let _lock = lock_maintenance_or_fail(&arguments.test_paths.state_dir)?;
        let deadline = Deadline::within(RESTORE_TIMEOUT);
        let reachable = without_failing_bucket(spec, arguments, output);
        let recovery = self.open_recovery(&reachable)?;
        let selected = arguments.source.select(spec, &recovery, &self.tool, deadline)?;
        let obstacle = server_check
            .and_then(|()| self.refuse_if_cluster_is_running(self.peers(), &selected))
            .err()
            .map(|refusal| refusal.to_string());
        self.show_plan(&selected);
        if let Some(obstacle) = &obstacle {
            let text = format!("this would be refused now: {obstacle}");
            output.log(StepStatus::Warning, PHASE, &text, json!({}));
        }
        output.result(json!(RestorePreview {
            summary: summary(&selected),
            ca_fingerprint: selected.base.and_then(|base| base.ca_fingerprint),
            backup: selected.description,
            revision: selected.revision,
            obstacle
        }));
        Ok(Exit::ChangesPending)
    }

    /// Shows the plan, and executes it once the operator has confirmed it.
    fn execute(&self, global: &GlobalArguments) -> Result<Exit, CommandError> {
        let Restore {
            spec,
            arguments,
            output,
            ..
        } = *self;
        let _host = self.member.lock(global)?;
        self.refuse_if_server_is_running()?;
        let _lock = lock_maintenance_or_fail(&arguments.test_paths.state_dir)?;
        let deadline = Deadline::within(RESTORE_TIMEOUT);
        self.member.prepare_dirs()?;
        let reachable = without_failing_bucket(spec, arguments, output);
        let recovery = self.open_recovery(&reachable)?;
        let selected = arguments.source.select(spec, &recovery, &self.tool, deadline)?;
        let peers = self.peers();
        let had_others = peers
            .iter()
            .any(|peer| !self.own.advertised.split(',').any(|own| own == peer));
        self.refuse_if_cluster_is_running(peers, &selected)?;
        self.show_plan(&selected);
        confirm(spec.token.as_str(), arguments.confirm.as_deref(), "the restore", output)?;

        self.member.stop()?;
        let bump = match arguments.bump_revision {
            Some(bump) => bump,
            None => default_bump(
                selected.revision,
                highest_revision(spec, &recovery, &self.member, &self.tool, deadline),
                self.is_alone,
            )?,
        };
        let token = new_token(spec, &selected, bump);
        if let Err(error) = record_lineage(spec, &recovery, &selected, &arguments.test_paths.state_dir) {
            let text = format!(
                "another restore of the previous cluster may need --from-cluster: {}",
                error.with_advice()
            );
            output.log(StepStatus::Warning, PHASE, &text, json!({}));
        }
        let new = NewMember {
            name: &self.own.name,
            initial_cluster: &self.initial_cluster,
            advertised: &self.own.advertised,
            token: &token,
            bump: (bump > 0).then_some(bump),
        };
        let replaced = self.replace_data(&selected, &new, deadline)?;
        self.member.record(&new)?;
        self.member.start(self.is_alone)?;

        output.progress(self.next_step());
        if self.is_alone && had_others {
            output.progress("Do not start any other member with its old data: they would form a second cluster. On each of the other hosts, first: systemctl disable --now holdfast.service, then provision replace NAME");
        }
        output.result(json!({
            "backup": selected.description,
            "revision": replaced.revision,
            "keys": replaced.keys,
            "kept": replaced.kept,
            "token": token,
        }));
        Ok(Exit::Done)
    }

    fn refuse_if_server_is_running(&self) -> Result<(), CommandError> {
        let Some(description) = self.member.describe_if_has_leader() else {
            return Ok(());
        };
        let refusal = CommandError::refused(format!(
            "the server answers at {} ({description}), and a restore would replace its data",
            self.spec.local_client()
        ))
        .hint(Hint::run(
            "to restore anyway, first run on all hosts of the cluster",
            shell_command!["systemctl", "disable", "--now", "holdfast.service"],
        ));
        Err(refusal)
    }

    fn open_recovery<'b>(&'b self, reachable: &'b Spec) -> Result<Recovery<'b>, BackupError> {
        Recovery::open(
            reachable,
            self.arguments.backup_dir.dir(self.spec),
            self.member.data_dir(),
            &self.arguments.test_paths,
            self.output,
        )
    }

    /// The peer URLs of the previous cluster and of the new one.
    fn peers(&self) -> Vec<String> {
        let mut peers = self
            .member
            .known_peers(&self.tool)
            // Unreadable data may be the reason for the restore, so on an error fall back to the peers in the
            // configuration.
            .unwrap_or_else(|_| {
                self.spec
                    .cluster
                    .listed()
                    .iter()
                    .map(|it| it.peer.to_string())
                    .collect()
            });
        let listed = self
            .initial_cluster
            .split(',')
            .filter_map(|entry| entry.split_once('='));
        peers.extend(listed.map(|(_, peer)| peer.to_owned()));
        peers
    }

    /// Refuses if one of `peers` has a leader, except in the cluster that this restore creates.
    fn refuse_if_cluster_is_running(
        &self,
        peers: Vec<String>,
        selected: &SelectedSnapshot,
    ) -> Result<(), CommandError> {
        let token = new_token(self.spec, selected, self.arguments.bump_revision.unwrap_or(BUMP_MIN));
        let new = split_brain_check::NewCluster {
            id: cluster_id_from_flags(&self.initial_cluster, &token),
            own: &self.own.advertised,
        };
        split_brain_check::refuse_if_cluster_is_running(self.spec, peers, Some(&new), self.output)
    }

    fn show_plan(&self, selected: &SelectedSnapshot) {
        let data = self.member.data_dir().display();
        let mut steps = vec![format!("restore {}", summary(selected))];
        if self.member.is_active() {
            steps.push("stop holdfast.service".to_owned());
        }
        steps.push(format!(
            "create a member of a new cluster from it, next to the data in {data}: {}",
            self.initial_cluster
        ));
        steps.push(match self.arguments.bump_revision {
            None => "raise the revision and mark all earlier ones as compacted, so that clients start over".to_owned(),
            Some(0) => "keep the revision: clients that have seen later revisions will miss changes".to_owned(),
            Some(bump) => format!(
                "raise the revision by {bump} and mark all earlier ones as compacted, so that clients that have seen later revisions start over"
            ),
        });
        steps.push(format!(
            "switch to the new data in one step; the present content of {data} is kept there under another name"
        ));
        if self.member.has_service() {
            steps.push(format!("start holdfast.service, serving {}", self.spec.local_client()));
        }
        for step in steps {
            self.output.log(StepStatus::Pending, PHASE, &step, json!({}));
        }
    }

    fn replace_data(
        &self,
        selected: &SelectedSnapshot,
        new: &NewMember<'_>,
        deadline: Deadline,
    ) -> Result<RestoreOutcome, BackupError> {
        let bar = self.output.bar(PHASE);
        bar.message("restoring the backup");
        let replaced = backup::restore_from_backup(self.member.dirs(), &selected.snapshot, new, &self.tool, deadline)?;
        bar.clear();
        let text = format!(
            "{} is restored: {}, revision {}",
            selected.description,
            pluralize(replaced.keys as usize, "key"),
            replaced.revision
        );
        let facts = json!({ "revision": replaced.revision });
        self.output.log(StepStatus::Changed, PHASE, &text, facts);
        for kept in &replaced.kept {
            let text = format!("the previous data is kept in {}", kept.display());
            self.output.log(StepStatus::Ok, PHASE, &text, json!({ "kept": kept }));
        }
        Ok(replaced)
    }

    /// What the operator has to do after the restore.
    fn next_step(&self) -> &'static str {
        match (self.is_alone, self.member.has_service()) {
            (true, true) => "The member is running. Restart the clients that watch; then: provision backup create",
            (true, false) => "Start the server, then restart the clients that watch; then: provision backup create",
            (false, _) => {
                "Run the same command on the other hosts, with the same backup and --initial-cluster; the cluster is available once a majority of them have started. To see whether it is: provision members"
            }
        }
    }
}

/// The configuration, without its bucket if that fails and the restore can do without it.
fn without_failing_bucket(spec: &Spec, arguments: &RestoreArguments, output: &Output) -> Spec {
    let mut spec = spec.clone();
    if let Some(remote) = &spec.backup.remote
        && !arguments.source.needs_bucket(arguments.backup_dir.dir(&spec))
        && let Err(error) = RemoteBackups::open(remote, output.bar(PHASE)).and_then(|remote| remote.clusters())
    {
        let text = format!("the bucket may have a newer backup: {}", error.with_advice());
        output.log(StepStatus::Warning, PHASE, &text, json!({}));
        spec.backup.remote = None;
    }
    spec
}

/// The highest revision of this cluster in the backups and in the member's data, as far as they can be read.
fn highest_revision(
    spec: &Spec,
    recovery: &Recovery<'_>,
    member: &LocalMember<'_>,
    tool: &ServerTool,
    deadline: Deadline,
) -> u64 {
    let present = tool.snapshot_status(&member.dirs().database(), deadline.remaining());
    let saved = highest_saved_revision(&recovery.repository, spec.token.as_str());
    saved.max(present.map_or(0, |status| status.revision))
}

/// The step from the revision `restored` to the first one of the new cluster. Several hosts must take the same step, so
/// theirs cannot depend on the time or on what each of them knows.
fn default_bump(restored: u64, known: u64, is_alone: bool) -> Result<u64, CommandError> {
    let bump = next_revision(known.max(restored), clock::unix_time()) - restored;
    if is_alone {
        Ok(bump)
    } else if known <= restored + BUMP_MIN {
        Ok(BUMP_MIN)
    } else {
        Err(CommandError::refused(format!(
            "the cluster has already served revision {known}, so clients that watch would miss changes"
        ))
        .hint(Hint::text(format!("add on all hosts: --bump-revision {bump}"))))
    }
}

/// Members get the same cluster ID only if they have the same data at the same revision.
fn new_token(spec: &Spec, selected: &SelectedSnapshot, bump: u64) -> String {
    let token = format!("{}-{}", spec.token.as_str(), selected.token_suffix);
    if bump == BUMP_MIN {
        token
    } else {
        format!("{token}-{bump:x}")
    }
}

/// What an operator needs to recognise a wrong choice.
fn summary(selected: &SelectedSnapshot) -> String {
    let mut facts = Vec::new();
    if let Some(base) = &selected.base {
        facts.extend(base.cluster_name.clone());
        facts.push(format!("backup of {}", base.time));
        facts.extend(base.doubt().map(str::to_owned));
    }
    facts.extend(selected.keys.map(|keys| pluralize(keys as usize, "key")));
    facts.push(format!("revision {}", selected.revision));
    format!("{} ({})", selected.description, facts.join(", "))
}
