//! The rows of `provision status` for the bucket and the log archive.

use std::path::Path;
use std::sync::mpsc::channel;
use std::time::Duration;

use crate::backup::catalog::{BackupRepository, HostIdentity};
use crate::backup::{self, BackupError};
use crate::client::{MemberAddress, MemberClient};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::Spec;
use crate::host::render::ARCHIVE_UNIT;
use crate::host::{maintenance, unit_state};
use crate::output::Output;
use crate::{clock, paths};

/// Timeout for the member's response, and for the first response of the bucket.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for listing the archive; enough for a week of segments.
const LISTING_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum age of a healthy archive. The archive of an idle cluster is updated once a minute, and a takeover by
/// another host takes two minutes.
const AGE_MAX: Duration = Duration::from_secs(180);

/// A row's name and its text; the text is `Ok` if the row is healthy, and `Err` otherwise.
pub(crate) type StatusRow = (&'static str, Result<String, CommandError>);

/// The rows for the configured features.
pub(crate) fn rows(spec: &Spec) -> Vec<StatusRow> {
    let (sender, results) = channel();
    // The object store client retries for minutes, so the thread is abandoned on a timeout.
    std::thread::spawn({
        let spec = spec.clone();
        move || {
            let _ = sender.send(bucket(&spec));
            if spec.backup.archive.enabled {
                let _ = sender.send(archive(&spec));
            }
        }
    });
    let next = |timeout: Duration| {
        let late = format!("no response from backup.remote within {} s", timeout.as_secs());
        results
            .recv_timeout(timeout)
            .unwrap_or_else(|_| Err(CommandError::failed(late)))
    };
    let bucket = next(TIMEOUT);
    let archive = spec.backup.archive.enabled.then(|| match bucket {
        Ok(_) => next(LISTING_TIMEOUT),
        Err(_) => Err(CommandError::failed(
            "changes cannot be archived, and the archive cannot be read, until the bucket works again",
        )),
    });
    spec.backup
        .remote
        .as_ref()
        .map(|_| ("bucket", bucket))
        .into_iter()
        .chain(archive.map(|it| ("archive", it)))
        .collect()
}

fn repository(spec: &Spec) -> Result<BackupRepository<'_>, BackupError> {
    let bar = Output::from_process(true).bar("status");
    BackupRepository::open(&spec.backup, spec.backup.dir.as_path(), bar)
}

fn bucket(spec: &Spec) -> Result<String, CommandError> {
    if spec.backup.remote.is_none() {
        return Ok(String::new());
    }
    let repository = repository(spec)?;
    repository.ids()?;
    let remote = repository.remote.as_ref().map(backup::RemoteBackups::display_url);
    Ok(format!("{} responds", remote.unwrap_or_default()))
}

fn archive(spec: &Spec) -> Result<String, CommandError> {
    let stalled = |cause: String| {
        CommandError::failed(cause).hint(Hint::run("see", shell_command!["journalctl", "-u", "holdfast-archive"]))
    };
    let state = maintenance::archive_state(Path::new(paths::ARCHIVE_STATE))?;
    if let Some(problem) = state.and_then(|state| state.problem) {
        return Err(stalled(problem));
    }
    let member = MemberClient::connect_for_probe(&MemberAddress::local(spec), TIMEOUT);
    let position = member.and_then(|mut member| member.position()).ok();
    let state_directory = Path::new(paths::MAINTENANCE_DIR);
    let host = HostIdentity::new(position.as_ref(), spec.data_dir.as_path(), state_directory);
    let lineage = repository(spec)?.lineage(&host)?;
    let current = lineage.incarnations.last().filter(|it| it.replaced_at.is_none());
    let Some(span) = current.and_then(|current| current.spans().pop()) else {
        // The archiver of a new or recovered cluster first makes a backup.
        let age = host
            .incarnation
            .map(|id| clock::unix_seconds().saturating_sub(backup::catalog::start_of(id)));
        if age.is_some_and(|age| age < AGE_MAX.as_secs()) && unit_state(ARCHIVE_UNIT).as_deref() == Some("active") {
            return Ok("the cluster is new, and its archive is just beginning".to_owned());
        }
        return Err(stalled(
            "no point in time of this member's incarnation of the cluster can be restored".to_owned(),
        ));
    };
    let (from, until) = (timespec::format_utc(*span.start()), timespec::format_utc(*span.end()));
    let now = position.map_or_else(clock::unix_seconds, |position| position.now);
    let age_max = AGE_MAX + spec.backup.archive.interval.as_duration();
    if now.saturating_sub(*span.end()) > age_max.as_secs() {
        Err(stalled(format!("nothing after {until} can be restored")))
    } else {
        Ok(format!("any second from {from} to {until} can be restored"))
    }
}
