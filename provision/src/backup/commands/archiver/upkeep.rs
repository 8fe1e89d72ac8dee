//! Gives the archive a backup to continue from, and executes the plan that keeps it within its time and its space.

use std::time::{Duration, Instant};

use super::CHECK_INTERVAL;
use super::session::{ArchiveSession, member_error};
use crate::backup::catalog::ahead;
use crate::backup::pruning::{Demand, ObsoleteSegments, plan_for_bucket, plan_for_dir, prune_dir};
use crate::backup::retention::{ARCHIVE_STEP, Scope, Space};
use crate::backup::stored::archive::IDLE_INTERVAL;
use crate::backup::stored::{BackupError, UnixTime};
use crate::client::MemberError;
use crate::clock;
use crate::command::{CommandError, Failure};
use crate::desired::space::{DATABASE_STEP, FileSystem};

/// The longest time between two plans.
const INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// The delay before a failed backup is retried. It is long, because each attempt reads the whole database.
const BACKUP_RETRY: Duration = Duration::from_secs(1800);
/// How soon the archiver tries again to get the lock for a backup that it cannot do without.
const LOCK_RETRY: Duration = Duration::from_secs(3);
/// A plan examines every segment, so it holds until this part of its slack is written. A byte that the database gains also
/// takes more than two in the room for a recovery.
const SLACK_DIVISOR: u64 = 4;

/// When the next plan is due, and what is left of the last one.
pub(super) struct Upkeep {
    due: Instant,
    /// The bytes that may be archived before it is due.
    allowed: u64,
    /// It is also due once fewer bytes are available on the disk.
    available_min: u64,
    obsolete: ObsoleteSegments,
}

impl Upkeep {
    pub(super) fn due_now() -> Upkeep {
        Upkeep {
            due: clock::now(),
            allowed: u64::MAX,
            available_min: 0,
            obsolete: ObsoleteSegments::default(),
        }
    }

    pub(super) fn count(&mut self, bytes: usize) {
        self.allowed = self.allowed.saturating_sub(bytes as u64);
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        now >= self.due || self.allowed == 0
    }

    fn repeat_within(&mut self, duration: Duration) {
        self.due = self.due.min(clock::now() + duration);
    }
}

impl ArchiveSession<'_, '_> {
    pub(super) fn keep_up(&mut self) -> Result<(), CommandError> {
        let settings = &self.archiver.configuration.spec.backup;
        let keep = settings.archive.keep.as_duration();
        self.upkeep.due = clock::now() + (keep / 2).min(INTERVAL_MAX);

        // Another host may have found data that is ahead, or the operator may have given it up there.
        let position = self.member.position().map_err(BackupError::from)?;
        let mut records = self.archiver.records(&position);
        records.fetch(settings)?;
        ahead::adopt_decision(&mut self.member, &mut records)?;

        // An archive in a bucket must not depend on this host's disk.
        let mut store = self.repository()?.incarnation(position.storage_prefix())?;
        store
            .bases
            .retain(|base| base.remote.is_some() == settings.remote.is_some());
        let newest = store.chains.last().and_then(|chain| store.starts_of(chain).pop());

        // After a move, a backup must say which machine writes the archive.
        let machine = self.host().author.machine.unwrap_or_default();
        let since = (UnixTime(position.now) - keep).max(machine.archives_from.unwrap_or_default());
        let lacks_base = newest.is_none_or(|start| start.time() <= since);
        if lacks_base && !self.back_up()? {
            // The job that has the lock may be making the backup.
            self.upkeep.repeat_within(if self.archiver.backup_failed.is_some() {
                IDLE_INTERVAL
            } else {
                LOCK_RETRY
            });
        }

        let wants_backup = self.make_room()?;
        if !lacks_base && !wants_backup {
            self.archiver.backup_failed = None;
        }
        if settings.remote.is_some() {
            self.plan_bucket(Space::Unknown)?;
        }
        Ok(())
    }

    /// Executes the plan for a local archive, and fails unless that can then grow. Returns whether it still wants a backup.
    pub(super) fn make_room(&mut self) -> Result<bool, CommandError> {
        let local = self.archiver.local_backups();
        if local.spec.backup.remote.is_some() {
            return Ok(false);
        }

        // A new backup comes first, because it may spare older ones.
        let mut plan = plan_for_dir(local, self.demand()?)?;
        if plan.wants_backup && self.back_up()? {
            plan = plan_for_dir(local, self.demand()?)?;
        }
        let mut waits_for_job = plan.wants_backup && self.archiver.backup_failed.is_none();
        let mut slack = plan.slack;
        if plan.removals(Scope::Archive).next().is_some() {
            let (demand, output) = (self.demand()?, self.archiver.output);
            let lock = self.archiver.try_lock()?;
            match lock.map(|_lock| prune_dir(local, demand, Scope::Archive, output)) {
                Some(Ok(pruned)) => (slack, plan) = (pruned.plan.slack, pruned.plan),
                Some(Err(error)) if plan.missing > 0 => return Err(error.into()),
                // A file that cannot be removed must not stop an archive that has room.
                Some(Err(error)) => {
                    self.report_pruning(&error);
                    slack = SLACK_DIVISOR * DATABASE_STEP.bytes();
                }
                // The slack exists only once the plan is executed.
                None => (slack, waits_for_job) = (if plan.is_short { 0 } else { slack }, true),
            }
        }

        if plan.missing > 0 && waits_for_job {
            return Err(BackupError::ArchiveWaitsForJob.into());
        } else if plan.missing > 0 {
            return Err(BackupError::NoRoomForArchive(local.dir.display().to_string()).into());
        }

        self.upkeep.allowed = (slack / SLACK_DIVISOR).max(ARCHIVE_STEP);
        self.upkeep.available_min = self.available()?.saturating_sub(self.upkeep.allowed);
        if waits_for_job || plan.wants_backup {
            self.upkeep.repeat_within(3 * CHECK_INTERVAL);
        }
        Ok(plan.wants_backup)
    }

    /// Notices that the server or another program has taken the plan's slack.
    pub(super) fn check_free_space(&mut self) -> Result<(), BackupError> {
        if self.upkeep.available_min > 0 && self.available()? < self.upkeep.available_min {
            self.upkeep.allowed = 0;
        }
        Ok(())
    }

    fn available(&self) -> Result<u64, BackupError> {
        Ok(FileSystem::of(self.archiver.local_backups().dir)?.available.bytes())
    }

    fn demand(&mut self) -> Result<Demand, BackupError> {
        let newest = self.archiver.local_backups().own()?.pop().map(|backup| backup.name);
        let (since, peak) = &mut self.archiver.database_peak;
        if *since != newest {
            (*since, *peak) = (newest, 0);
        }
        *peak = self.member.status()?.size.bytes().max(*peak);
        Ok(Demand {
            database: *peak,
            next_backup: None,
        })
    }

    /// Makes a backup, unless a job has the lock or the last attempt has just failed. Returns whether it has.
    fn back_up(&mut self) -> Result<bool, CommandError> {
        let archiver = &mut *self.archiver;
        if archiver
            .backup_failed
            .as_ref()
            .is_some_and(|(at, _)| at.elapsed() < BACKUP_RETRY)
        {
            return Ok(false);
        }
        let Some(_lock) = archiver.try_lock()? else {
            return Ok(false);
        };

        // A member's error may be transient, so it does not delay the next attempt.
        let is_of_member = |error: &CommandError| {
            member_error(error).is_some() || matches!(error.downcast_ref(), Some(MemberError::Unreachable { .. }))
        };
        archiver.backup_failed = match archiver.make_base() {
            Ok(()) => None,
            Err(error) if archiver.arguments.once || is_of_member(&error) => return Err(error),
            Err(error) => Some((
                clock::now(),
                format!("the backup that the archive needs has failed: {error}"),
            )),
        };
        Ok(archiver.backup_failed.is_none())
    }

    pub(super) fn plan_bucket(&mut self, space: Space) -> Result<(), BackupError> {
        let (local, id) = (self.archiver.local_backups(), self.position.storage_prefix());
        self.upkeep.obsolete = ObsoleteSegments::of(&plan_for_bucket(local, id, space, self.archiver.output)?);
        Ok(())
    }

    /// A bucket may refuse deletes by design, so a failed removal is no failure of the archive.
    pub(super) fn remove_obsolete(&mut self, count: usize) {
        if let Err(error) = self.upkeep.obsolete.remove(count, self.storage) {
            self.report_pruning(&error);
        }
    }

    fn report_pruning(&mut self, error: &BackupError) {
        if !std::mem::replace(&mut self.archiver.has_reported_pruning, true) {
            let text = format!("old segments stay in the archive: {}", error.with_advice());
            self.archiver.warn(&text);
        }
    }
}
