//! `provision backup undo`: like `holdfast undo`, but also for points in time whose revisions have been compacted.

use std::path::Path;

use clap::Args;
use provision_base::text::shell_word;
use serde::Deserialize;

use crate::backup::catalog::ANCESTOR_FILE;
use crate::backup::catalog::locations::BackupDirArguments;
use crate::backup::reading::replay::{BackupSelection, Recovery, RestoreTarget, parse_time};
use crate::backup::stored::{BackupError, UnixTime, is_same_log};
use crate::client::{MemberAddress, MemberClient};
use crate::clock::Deadline;
use crate::command::{CommandError, Hint, rerun};
use crate::config::{ClusterId, Spec, StoragePrefix};
use crate::exit_code::Exit;
use crate::host::maintenance::lock::lock_maintenance_or_fail;
use crate::host::records::state_file;
use crate::invocation::arguments::{ClusterArgument, ClusterCall, TestPaths};
use crate::output::Output;

#[derive(Debug, Args)]
pub(crate) struct UndoArguments {
    /// The key. With --namespace, the API server's --etcd-prefix, if that is not /registry
    #[arg(value_name = "KEY", required_unless_present = "namespace")]
    key: Option<String>,
    /// All keys that begin with KEY
    #[arg(long)]
    prefix: bool,
    /// A namespace of Kubernetes, with all objects in it
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    /// The time to revert to: "10 minutes ago", 10m, or "2026-12-20 14:03:10 UTC"
    #[arg(long, value_name = "TIME")]
    to: String,
    /// Exclude keys with this prefix; may be repeated
    #[arg(long, value_name = "PREFIX")]
    exclude: Vec<String>,
    /// Only bring back the keys that are missing; keys that exist stay as they are
    #[arg(long)]
    only_deleted: bool,
    /// Also undo keys that had or have a lease
    #[arg(long)]
    include_leased: bool,
    /// Execute the plan that was made at this revision: keys that were written later are skipped
    #[arg(long, value_name = "N")]
    plan_revision: Option<u64>,
    /// Take the keys from this cluster's archive, as `provision backup list --remote` names it
    #[arg(long, value_name = "ID")]
    from_cluster: Option<StoragePrefix>,
    /// Make the changes without asking
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    backup_dir: BackupDirArguments,
    #[command(flatten)]
    test_paths: TestPaths,
    #[command(flatten)]
    all_hosts: ClusterArgument,
    /// The command to print instead of this one; given by a run with --cluster
    #[arg(long, value_name = "TEXT", hide = true)]
    repeat_command: Option<String>,
}

impl UndoArguments {
    /// The call of a host, if `--cluster` is given. The time is the caller's, whose zone may differ from the host's.
    pub(crate) fn cluster_call(&self) -> Result<Option<ClusterCall<'_>>, CommandError> {
        let second = parse_time("--to", &self.to)?;
        let mut words = vec!["backup".to_owned(), "undo".to_owned(), format!("--to=@{second}")];
        words.extend(self.plan_revision.map(|it| format!("--plan-revision={it}")));
        words.extend(self.from_cluster.map(|it| format!("--from-cluster={it}")));
        words.extend(self.backup_dir.dir.iter().map(|it| format!("--dir={}", it.display())));
        words.extend(self.shared_words(second));
        Ok(self.all_hosts.call(&Vec::from_iter(words.iter().map(String::as_str))))
    }

    /// The end of a command line, with the arguments that this command and `holdfast undo` both take.
    fn shared_words(&self, second: u64) -> Vec<String> {
        let repeat = self.repeat_command.clone().unwrap_or_else(|| repeat_command(second));
        let mut words = vec![format!("--repeat-command={repeat}")];
        let switches = [
            (self.prefix, "--prefix"),
            (self.only_deleted, "--only-deleted"),
            (self.include_leased, "--include-leased"),
            (self.yes, "--yes"),
        ];
        words.extend(switches.iter().filter(|it| it.0).map(|it| it.1.to_owned()));
        words.extend(self.namespace.iter().map(|it| format!("--namespace={it}")));
        words.extend(self.exclude.iter().map(|it| format!("--exclude={it}")));
        words.extend(self.key.iter().flat_map(|key| ["--".to_owned(), key.clone()]));
        words
    }
}

pub(crate) fn run(spec: &Spec, arguments: &UndoArguments, output: &Output) -> Result<Exit, CommandError> {
    let second = parse_time("--to", &arguments.to)?;
    // Take the maintenance lock, because the restore drill (`provision backup drill`) uses the same scratch directory.
    let _lock = lock_maintenance_or_fail(&arguments.test_paths.state_dir)?;
    let recovery = Recovery::beside_server(spec, arguments.backup_dir.dir(spec), &arguments.test_paths, output)?;
    // Unlike a restore, an undo never falls back to the archive of another cluster.
    let own = recovery
        .host
        .running
        .ok_or_else(|| CommandError::refused(format!("no member responds at {}", spec.local_client())))?;
    let plan_revision = match (arguments.plan_revision, arguments.from_cluster) {
        (None, Some(former)) if !is_same_log(former, own) => Some(default_plan_revision(
            spec,
            &arguments.test_paths.state_dir,
            former,
            own,
            output,
        )?),
        (given, _) => given,
    };
    let lineage = recovery.repository.lineage(&recovery.host)?;
    let choice = BackupSelection {
        cluster: arguments
            .from_cluster
            .or(lineage.restore_plan(UnixTime(second)).is_none().then_some(own)),
        ..BackupSelection::default()
    };
    let deadline = Deadline::within(spec.backup.timeout.as_duration());
    let restored = recovery.restore(RestoreTarget::Second(second), choice, deadline)?;

    let mut words = vec![format!("--snapshot-time={second}")];
    words.extend(output.is_json().then(|| "--write-out=json".to_owned()));
    words.extend(plan_revision.map(|it| format!("--plan-revision={it}")));
    words.extend(arguments.shared_words(second));
    let (tool, member) = (arguments.test_paths.tool(), MemberAddress::local(spec));
    let code = tool.undo(&member, &restored.snapshot, &words);
    Ok(match code.map_err(BackupError::Tool)? {
        Some(0) => Exit::Done,
        Some(2) => Exit::BadConfiguration,
        _ => Exit::Failed,
    })
}

/// The part of [`ANCESTOR_FILE`] that says where a recovered cluster began.
#[derive(Deserialize)]
struct RecoveredStart {
    origin: StoragePrefix,
    successor: ClusterId,
    first_revision: Option<u64>,
}

/// The revision at which `own` was made from `former`. A plan of that revision spares the writes since the recovery.
fn default_plan_revision(
    spec: &Spec,
    state: &Path,
    former: StoragePrefix,
    own: StoragePrefix,
    output: &Output,
) -> Result<u64, CommandError> {
    let present = MemberClient::status_at(&MemberAddress::local(spec))?.revision;
    let revert_all = rerun::with(["--plan-revision".to_owned(), present.to_string()]);

    let recorded = state_file::read::<RecoveredStart>(&state.join(ANCESTOR_FILE));
    let why = match recorded {
        Ok(Some(RecoveredStart {
            origin,
            successor,
            first_revision: Some(revision),
        })) if is_same_log(origin, former) && successor == own.cluster => {
            output.progress(&format!(
                "Keys that were written since the recovery, at revision {revision}, are skipped. To revert them too, \
                 or if that revision is compacted, run: {revert_all}"
            ));
            return Ok(revision);
        }
        Ok(_) => format!("this host has no record of a recovery from {former}"),
        Err(error) => error.to_string(),
    };
    let cause = format!("the keys of {former} may replace later writes of this cluster, because {why}");
    Err(CommandError::refused(cause)
        .hint(rerun::hint(
            "to skip the keys that were written since the recovery, give the revision that it has printed",
            &["--plan-revision", "REVISION"],
        ))
        .hint(Hint::run("to revert those keys too", revert_all)))
}

/// Builds the shell command that repeats the current invocation. The time is made absolute, and the flags that
/// `holdfast undo` appends are left out.
fn repeat_command(second: u64) -> String {
    let command = rerun::same_command();
    let mut words = Vec::new();
    let mut given = command.words().iter();
    while let Some(word) = given.next() {
        match word.split_once('=').map_or(word.as_str(), |(flag, _)| flag) {
            flag @ ("--to" | "--plan-revision") if flag == word => _ = given.next(),
            "--to" | "--plan-revision" | "--yes" => {}
            _ => words.push(shell_word(word)),
        }
    }
    format!("{} --to {}", words.join(" "), timespec::format_utc(second))
}
