//! `provision backup archive`: continuously stores the cluster's log next to the backups.
//!
//! It runs on every host. With a bucket, the leader's host writes the archive, and another host takes over if the
//! archive falls behind; concurrent archivers do no harm. Without a bucket, each host keeps its own archive.
//!
//! It *pauses* while its member is down or the leader runs etcd. Everything else that stops it is a failure.

mod rollback;
mod session;
mod upkeep;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use super::create::base_for_archive;
use crate::backup::catalog::ahead::Records;
use crate::backup::catalog::clone_check::{self, Standing};
use crate::backup::catalog::locations::BackupDirArguments;
use crate::backup::catalog::{self, BackupRepository, LocalBackups};
use crate::backup::making::source;
use crate::backup::stored::archive::{self, Segment, SegmentChain};
use crate::backup::stored::{BackupError, LogIndex};
use crate::client::{LogPosition, MemberAddress, MemberClient, MemberError};
use crate::command::{CommandError, Failure, signals};
use crate::config::StoragePrefix;
use crate::exit_code::Exit;
use crate::host::maintenance;
use crate::host::maintenance::ArchiveState;
use crate::host::maintenance::lock::{ArchiverLock, LockAttempt, try_lock_maintenance, wait_for_maintenance_lock};
use crate::invocation::arguments::{GlobalArguments, TestPaths};
use crate::invocation::prepare::{Configuration, WhenMissing, configuration};
use crate::output::{Output, StepStatus};
use crate::{clock, host, paths};

/// The phase label of this command's log lines.
const PHASE: &str = "archive";
/// How often an idle host checks whether its member is the leader; also the initial retry delay.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often to reread the configuration, check the progress of other hosts, and record the state.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long a member that responds, or a running job, may hold the archive up before that is a failure.
const PAUSE_MAX: Duration = Duration::from_secs(180);
/// The maximum backoff after a storage error.
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Another host takes over when the archive lags by more than `interval` plus this duration.
const TAKEOVER_AFTER: Duration = Duration::from_secs(120);
/// After failing for this long, the process exits: only a restart of its unit loads new credentials.
const RESTART_AFTER: Duration = Duration::from_secs(600);
/// Time allowed to flush the remaining entries after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Args)]
pub(crate) struct ArchiveArguments {
    /// Archive the current log, then exit
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    backup_dir: BackupDirArguments,
    #[command(flatten)]
    test_paths: TestPaths,
}

/// How far the log was archived.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ArchivedLog {
    /// The index of the last entry in the archive.
    last: LogIndex,
}

struct Archiver<'a> {
    global: &'a GlobalArguments,
    configuration: &'a Configuration,
    arguments: &'a ArchiveArguments,
    output: &'a Output,
    is_stopping: Arc<AtomicBool>,
    state: ArchiveState,
    /// The time at which the current series of failures started.
    failing: Option<Instant>,
    /// The time from which on the current pause counts towards [`PAUSE_MAX`].
    paused: Option<Instant>,
    /// The time and the error of the last failed backup attempt.
    backup_failed: Option<(Instant, String)>,
    /// Whether the failure to remove old segments has already been logged.
    has_reported_pruning: bool,
    /// The name of the newest backup, and the largest size of the database since.
    database_peak: (Option<String>, u64),
}

/// The reason why this host is the one that archives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ArchiverRole {
    /// There is no bucket: the host has its own archive.
    Alone,
    Leader,
    /// This host has taken over, because the leader's host has fallen behind.
    Fallback,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &ArchiveArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let configuration = &read_configuration(global, arguments)?;
    let recorded = maintenance::archive_state(&arguments.test_paths.state_file(paths::ARCHIVE_STATE));
    let mut archiver = Archiver {
        global,
        configuration,
        arguments,
        output,
        is_stopping: signals::catch_termination(STOP_TIMEOUT).map_err(host::file_error("handle", "signals"))?,
        state: recorded.ok().flatten().unwrap_or_default(),
        failing: None,
        paused: None,
        backup_failed: None,
        has_reported_pruning: false,
        database_peak: (None, 0),
    };
    let mut backoff = POLL_INTERVAL;
    loop {
        let is_last = archiver.is_last_run();
        let error = match archiver.run_session() {
            Ok(()) if is_last || archiver.must_exit() => return archiver.exit(),
            Ok(()) => continue,
            Err(error) => error,
        };
        if archiver.may_pause_for(&error) {
            archiver.record_pause(error.to_string());
            archiver.sleep(match session::member_error(&error) {
                Some(_) => POLL_INTERVAL,
                None => CHECK_INTERVAL / 2,
            });
            if is_last || archiver.has_new_configuration() {
                return archiver.exit();
            }
            continue;
        }

        // A restarting member is back quickly, so do not back off.
        let is_member_error = session::member_error(&error).is_some();
        let is_first = archiver.failing.is_none();
        backoff = if is_first || is_member_error {
            POLL_INTERVAL
        } else {
            (backoff * 2).min(BACKOFF_MAX)
        };
        archiver.record(0, Some(error.to_string()));
        if arguments.once || archiver.failing.is_some_and(|it| it.elapsed() > RESTART_AFTER) {
            return Err(error);
        }
        archiver.sleep(backoff);
        if is_last || archiver.has_new_configuration() {
            return archiver.exit();
        }
    }
}

/// The service does not fall back to the defaults, which neither encrypt nor use the bucket.
fn read_configuration(global: &GlobalArguments, arguments: &ArchiveArguments) -> Result<Configuration, CommandError> {
    let when_missing = if arguments.once {
        WhenMissing::Defaults
    } else {
        WhenMissing::Refuse
    };
    configuration(global, when_missing)
}

impl<'a> Archiver<'a> {
    /// Whether to archive the current log and exit.
    fn is_last_run(&self) -> bool {
        self.arguments.once || self.is_stopping.load(Ordering::Relaxed)
    }

    /// Whether `error` is no failure of the archive. A member that does not serve has findings and alerts of its own.
    fn may_pause_for(&mut self, error: &CommandError) -> bool {
        use tonic::Code::{PermissionDenied, Unauthenticated};

        let now = clock::now();
        match error.downcast_ref() {
            _ if self.arguments.once => false,
            Some(BackupError::Member(MemberError::Unreachable { .. }) | BackupError::NoTimestamps) => {
                self.paused = None;
                true
            }
            Some(BackupError::Member(
                MemberError::Tls(_)
                | MemberError::Refused {
                    code: PermissionDenied | Unauthenticated,
                    ..
                },
            )) => false,
            Some(BackupError::Member(_) | BackupError::NewIncarnation | BackupError::ArchiveWaitsForJob) => {
                now - *self.paused.get_or_insert(now) < PAUSE_MAX
            }
            _ => false,
        }
    }

    /// Takes the maintenance lock. The service does not wait for it, because it could archive nothing meanwhile.
    fn try_lock(&self) -> Result<Option<ArchiverLock>, CommandError> {
        let state = &self.arguments.test_paths.state_dir;
        let lock = if self.arguments.once {
            let timeout = self.configuration.spec.backup.timeout.as_duration();
            wait_for_maintenance_lock(state, timeout, self.output)?
        } else if let LockAttempt::Acquired(lock) = try_lock_maintenance(state, true)? {
            lock
        } else {
            return Ok(None);
        };
        Ok(Some(ArchiverLock::new(state, lock)))
    }

    /// The caller holds the maintenance lock.
    fn make_base(&mut self) -> Result<(), CommandError> {
        if self.state.problem.is_none() && !self.arguments.once {
            self.record_pause("it makes a backup to continue from".to_owned());
        }
        let ArchiveArguments {
            backup_dir, test_paths, ..
        } = self.arguments;
        base_for_archive(self.configuration, backup_dir, test_paths, self.output)
    }

    fn local_backups(&self) -> LocalBackups<'a> {
        let arguments = self.arguments;
        arguments
            .backup_dir
            .backups(&self.configuration.spec, &arguments.test_paths)
    }

    /// Ends early when the process is to stop.
    fn sleep(&self, duration: Duration) {
        let end = clock::now() + duration;
        while clock::now() < end && !self.is_last_run() {
            std::thread::sleep(POLL_INTERVAL / 2);
        }
    }

    fn must_exit(&self) -> bool {
        self.is_last_run() || self.has_new_configuration()
    }

    /// Whether the configuration has changed or has become unreadable. If so, the process exits and its unit restarts
    /// it. A single run keeps the configuration with which it started.
    fn has_new_configuration(&self) -> bool {
        let old = &self.configuration.spec;
        let is_same = |Configuration { spec: new, .. }| {
            new.backup == old.backup && new.listen == old.listen && new.tls == old.tls && new.token == old.token
        };
        !self.arguments.once && !read_configuration(self.global, self.arguments).is_ok_and(is_same)
    }

    /// The result of the process: a failure if it exits because of an unreadable configuration.
    fn exit(&self) -> Result<Exit, CommandError> {
        if !self.is_last_run() {
            read_configuration(self.global, self.arguments)?;
        }
        Ok(Exit::Done)
    }

    /// Waits until this host should be the archiver, then archives the log until that is no longer the case.
    fn run_session(&mut self) -> Result<(), CommandError> {
        let address = MemberAddress::local(&self.configuration.spec);
        let mut member = source::connect(&address).map_err(BackupError::from)?;
        self.require_own_archive()?;
        match self.await_turn(&mut member)? {
            Some((role, position)) => session::run(self, member, role, &position),
            None => Ok(()),
        }
    }

    /// Fails while another machine with a copy of this host's disk writes the archive.
    fn require_own_archive(&mut self) -> Result<(), CommandError> {
        let local = self.local_backups();
        let repository = BackupRepository::open(&local.spec.backup, local.dir, self.output.bar(PHASE))?;
        match clone_check::run(local.spec, &repository, local.state, self.output)? {
            Standing::Writer => Ok(()),
            Standing::Displaced => Err(BackupError::ArchiveTakenOver.into()),
            Standing::Clone => {
                // The original learns of its clone from a backup.
                if self.backup_failed.is_none() && local.own()?.is_empty() {
                    let made = self.try_lock()?.map(|_lock| self.make_base());
                    self.backup_failed = made
                        .and_then(Result::err)
                        .map(|error| (clock::now(), error.to_string()));
                }
                Err(BackupError::IsClone.into())
            }
        }
    }

    fn await_turn(&mut self, member: &mut MemberClient) -> Result<Option<(ArchiverRole, LogPosition)>, BackupError> {
        let spec = &self.configuration.spec;
        let mut head: Option<(StoragePrefix, Segment)> = None;
        let mut checked: Option<Instant> = None;
        let start_time = clock::now();
        loop {
            let (status, position) = (member.status()?, member.position()?);
            let id = position.storage_prefix();
            let is_due = checked.is_none_or(|checked| checked.elapsed() >= CHECK_INTERVAL);
            if is_due {
                self.record_incarnation(&position);
            }
            if position.incarnation.is_none() {
                return Err(BackupError::NoTimestamps);
            }
            if spec.backup.remote.is_none() {
                return Ok(Some((ArchiverRole::Alone, position)));
            }
            if status.leader_id == Some(status.member_id) || self.is_last_run() {
                return Ok(Some((ArchiverRole::Leader, position)));
            }
            if is_due {
                checked = Some(clock::now());
                // Only the active archiver notices a rollback, but every host reports it.
                self.records(&position).fetch(&spec.backup)?;
                let storage = archive::open(&spec.backup, self.arguments.backup_dir.dir(spec), id)?;
                let newest = match head.take().filter(|(of, _)| *of == id) {
                    Some((_, head)) => storage
                        .list_after(head)?
                        .into_iter()
                        .chain([head])
                        .max_by_key(|segment| (segment.end(), segment.last)),
                    None => SegmentChain::all(&storage.list()?).last().map(SegmentChain::head),
                };
                head = newest.map(|newest| (id, newest));
                let age = newest.map_or(start_time.elapsed().as_secs(), |it| {
                    position.now.saturating_sub(it.end().0)
                });
                let is_complete = newest.is_some_and(|it| it.last.0 >= position.applied_index);
                let limit = TAKEOVER_AFTER + spec.backup.archive.interval.as_duration();
                if age > limit.as_secs() && status.leader_id.is_some() && !status.is_learner {
                    return Ok(Some((ArchiverRole::Fallback, position)));
                }
                self.record(if is_complete { 0 } else { age }, None);
                if self.has_new_configuration() {
                    return Ok(None);
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The records of what is ahead of the member, which must have an incarnation.
    fn records(&self, position: &LogPosition) -> Records {
        let directory = self.arguments.backup_dir.dir(&self.configuration.spec);
        Records::read(directory, position.incarnation.unwrap_or_default())
    }

    /// Records the cluster's incarnation on this host. If the member's data is lost, the record distinguishes this
    /// host's backups from the backups of other clusters.
    fn record_incarnation(&self, position: &LogPosition) {
        let state = &self.arguments.test_paths.state_dir;
        if let Err(error) = catalog::record_incarnation(state, position.storage_prefix()) {
            self.warn(&error.with_advice());
        }
    }

    /// Records the state for the metrics and for `provision status`. A new problem is also logged.
    fn record(&mut self, behind_seconds: u64, problem: Option<String>) {
        let now = clock::unix_seconds();
        let is_new = self.failing.is_none() || problem != self.state.problem;
        if let Some(problem) = problem.as_ref().filter(|_| is_new && !self.arguments.once) {
            self.warn(problem);
        }
        if problem.is_none() {
            self.paused = None;
        }
        self.failing = problem.as_ref().map(|_| self.failing.unwrap_or_else(clock::now));
        let failing_since = problem.as_ref().map(|_| self.state.failing_since.unwrap_or(now));
        self.state = ArchiveState {
            unix_seconds: now,
            behind_seconds: behind_seconds.max(now.saturating_sub(failing_since.unwrap_or(now))),
            failing_since,
            problem,
            pause: None,
        };
        self.write_state();
    }

    /// Like [`Archiver::record`], for a pause. No alert fires for it.
    fn record_pause(&mut self, reason: String) {
        let now = clock::unix_seconds();
        if self.state.pause.as_ref() != Some(&reason) {
            self.warn(&format!("the archive pauses: {reason}"));
        } else if now.abs_diff(self.state.unix_seconds) < CHECK_INTERVAL.as_secs() {
            return;
        }
        self.failing = None;
        self.state = ArchiveState {
            unix_seconds: now,
            pause: Some(reason),
            ..ArchiveState::default()
        };
        self.write_state();
    }

    fn write_state(&self) {
        let path = self.arguments.test_paths.state_file(paths::ARCHIVE_STATE);
        if let Err(error) = maintenance::record_archive_state(&path, &self.state) {
            // A failure to record the state is only logged, because an alert fires when the recorded state becomes
            // stale.
            self.warn(&error.with_advice());
        }
    }

    fn warn(&self, text: &str) {
        self.output.log(StepStatus::Warning, PHASE, text, json!({}));
    }
}
