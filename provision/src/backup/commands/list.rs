//! `provision backup list`: lists the backups, and the time spans that can be restored from them and the log archive.

use std::collections::BTreeSet;

use clap::Args;
use provision_base::text::pluralize;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use crate::backup::catalog::Listings;
use crate::backup::catalog::locations::{BackupDirArguments, remote_of};
use crate::backup::ownership::Lineage;
use crate::backup::reading::replay::{BackupSelection, Recovery};
use crate::backup::stored::{BackupInfo, Incarnation, RemoteBackupInfo, RemoteBackups, TimeRange, snapshot};
use crate::command::{CommandError, ErrorKind};
use crate::config::{ByteSize, Spec, StoragePrefix};
use crate::exit_code::Exit;
use crate::invocation::arguments::{ClusterArgument, ClusterCall, TestPaths};
use crate::output::{Output, StepStatus};

#[derive(Debug, Args)]
pub(crate) struct ListArguments {
    /// List the backups of all clusters in backup.remote
    #[arg(long)]
    remote: bool,
    #[command(flatten)]
    backup_dir: BackupDirArguments,
    #[command(flatten)]
    test_paths: TestPaths,
    #[command(flatten)]
    all_hosts: ClusterArgument,
}

impl ListArguments {
    pub(crate) fn cluster_call(&self) -> Option<ClusterCall<'_>> {
        let dir = self
            .backup_dir
            .dir
            .as_ref()
            .map(|dir| format!("--dir={}", dir.display()));
        let mut line = vec!["backup", "list"];
        line.extend(self.remote.then_some("--remote"));
        line.extend(dir.as_deref());
        self.all_hosts.call(&line)
    }
}

/// One backup. These lines come before the result, the oldest first.
#[derive(Serialize, JsonSchema)]
pub(crate) struct BackupLine<B> {
    pub(crate) backup: B,
}

/// The summary of the listed backups, and the times that can be restored.
#[derive(Serialize, JsonSchema)]
pub(crate) struct BackupList {
    /// The number of backups, including those that are not verified.
    pub(crate) count: usize,
    /// The listed directory; absent with `--remote`.
    #[serde(skip_serializing_if = "Option::is_none")]
    folder: Option<String>,
    /// The URL of the listed bucket; only with `--remote`.
    #[serde(skip_serializing_if = "Option::is_none")]
    remote: Option<String>,
    /// The start and the end of the last of `spans`; null if there is none.
    archive: Option<[String; 2]>,
    #[serde(default)]
    spans: Vec<RestorableSpan>,
    /// Why backups in the bucket cannot be read; absent if all can.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) read_errors: Vec<String>,
}

/// A time span of which the log archive can restore every second.
#[derive(Serialize, JsonSchema)]
struct RestorableSpan {
    cluster: StoragePrefix,
    /// RFC 3339, UTC.
    from: String,
    /// RFC 3339, UTC.
    until: String,
}

pub(crate) fn run(spec: &Spec, arguments: &ListArguments, output: &Output) -> Result<Exit, CommandError> {
    let directory = arguments.backup_dir.dir(spec);
    let mut unverified = 0;
    let mut row = |time: &str, size: u64, rest: String, fault: Option<&str>| {
        let size = ByteSize::from_bytes(size).rounded();
        let note = fault.map_or_else(String::new, |fault| format!("  NOT VERIFIED: {fault}"));
        unverified += usize::from(fault.is_some());
        output.line(&format!("{time}  {size:>10}  {rest}{note}"));
    };
    let (mut unreadable, listings) = (Vec::new(), Listings::default());
    let (count, location) = if arguments.remote {
        let remote = RemoteBackups::open(remote_of(spec)?, output.bar("backup"))?.listing_once(&listings);
        let backups = remote.list(None)?;
        for backup in &backups {
            output.event(json!(BackupLine { backup }));
            let rest = format!("cluster {} {}", backup.directory, backup.name);
            row(&backup.time, backup.size, rest, fault_of(backup));
            if let Some(text) = backup.read_error() {
                output.log(StepStatus::Warning, "backup", &text, json!({}));
                unreadable.push(text);
            }
        }
        if let Some(text) = remote.versioning_warning() {
            output.log(StepStatus::Warning, "backup", text, json!({}));
        }
        (backups.len(), remote.display_url())
    } else {
        let backups = snapshot::list(directory)?;
        let authors = BTreeSet::from_iter(backups.iter().filter_map(author_of));
        for backup in &backups {
            output.event(json!(BackupLine { backup }));
            let mut rest = format!("revision {:<14} {}", backup.revision, backup.name);
            if let Some(author) = author_of(backup).filter(|_| authors.len() > 1) {
                rest += &format!("  made by {author}");
            }
            // Without its metadata, which this user may lack the permission to read, a backup can still be intact.
            let fault = if backup.meta.is_some() { "damaged" } else { "unreadable" };
            let fault = (!backup.verified).then_some(fault);
            row(&backup.time, backup.size, rest, fault);
        }
        (backups.len(), directory.display().to_string())
    };
    let exceptions = match unverified {
        0 => String::new(),
        _ => format!(", {unverified} of them not verified"),
    };
    output.line(&format!("{} in {location}{exceptions}", pluralize(count, "backup")));

    let mut spans = Vec::new();
    let is_archived = spec.backup.archive.enabled;
    if is_archived || arguments.remote || spec.backup.remote.is_none() {
        let mut recovery = Recovery::open(spec, directory, spec.data_dir.as_path(), &arguments.test_paths, output)?;
        recovery.repository = recovery.repository.listing_once(&listings);
        for incarnation in &incarnations(&recovery, arguments.remote)? {
            spans.extend(show_spans(incarnation, output));
        }
        if spans.is_empty() && is_archived {
            output.line("the log archive cannot restore any time yet; see: journalctl -u holdfast-archive");
        }
    }
    let (folder, remote) = if arguments.remote {
        (None, Some(location))
    } else {
        (Some(location), None)
    };
    output.result(BackupList {
        count,
        folder,
        remote,
        archive: spans.last().map(|span| [span.from.clone(), span.until.clone()]),
        spans,
        read_errors: unreadable,
    });
    Ok(Exit::Done)
}

fn author_of(backup: &BackupInfo) -> Option<&str> {
    Some(&backup.meta.as_ref()?.host.as_ref()?.name)
}

/// Why a backup in the bucket is not verified.
fn fault_of(backup: &RemoteBackupInfo) -> Option<&'static str> {
    if backup.verified {
        None
    } else if !backup.is_complete {
        Some("incomplete")
    } else if backup.may_be_valid() {
        Some("unreadable")
    } else {
        Some("damaged")
    }
}

/// The incarnations that `restore --at` would choose from, or all incarnations in the remote.
fn incarnations(recovery: &Recovery<'_>, is_remote: bool) -> Result<Vec<Incarnation>, CommandError> {
    if !is_remote {
        return match recovery.lineage(BackupSelection::default(), |own| !own.spans().is_empty()) {
            Err(error) if error.kind() == ErrorKind::Usage => Ok(Vec::new()),
            lineage => Ok(lineage?.incarnations),
        };
    }
    let mut all = Lineage::default();
    for id in recovery.repository.ids()? {
        all.incarnations.push(recovery.repository.incarnation(id)?);
    }
    all.retain_bases(|base| base.remote.is_some());
    all.incarnations.sort_by_key(Incarnation::start);
    Ok(all.incarnations)
}

fn show_spans(incarnation: &Incarnation, output: &Output) -> Vec<RestorableSpan> {
    let id = incarnation.id;
    let show = |span: TimeRange| {
        let (from, until) = (span.start().to_string(), span.end().to_string());
        output.line(&format!(
            "with the log archive, any second from {from} to {until} can be restored (cluster {id})"
        ));
        RestorableSpan {
            cluster: id,
            from,
            until,
        }
    };
    incarnation.spans().into_iter().map(show).collect()
}
