//! The order of the space on a disk. Each of these gives way to those before it:
//!
//! 1. the server
//! 2. the newest verified backup
//! 3. the room for a recovery
//! 4. the archive since that backup
//! 5. older backups, of which their archive goes first
//!
//! The archive since the newest backup has the only copy of its writes. So it stops growing, and the plan wants a new backup,
//! which makes it an older one. It is removed without that only if the server or that backup could not write otherwise.
//!
//! Nothing is given up for a goal that would be missed anyway.

use super::input::{Disk, NextBackup};
use super::outcome::{Item, KeepReason, Plan, Verdict};
use crate::config::{Backup, ByteSize};
use crate::desired::space::{recovery_space, working_space};

/// The archive needs this much room in order to continue.
pub(crate) const ARCHIVE_STEP: u64 = 1 << 20;
/// A backup is made for space only after its own size has been archived, and at least this much. That bounds its cost.
const GROWTH_MIN: u64 = 8 << 20;
/// The older archive leaves a fifth of the file system to other programs. A kubelet evicts pods below 15 %.
const SPARE_DIVISOR: u64 = 5;
/// It may always take a quarter of what the order leaves it.
const HISTORY_DIVISOR: u64 = 4;
/// The inodes that stay for the server and the backups.
const INODES_RESERVED: u64 = 100;

/// A listing in the order in which it gives way.
#[derive(Default)]
pub(super) struct Ranked {
    pub(super) expired: Vec<Item>,
    /// The older archive, the oldest first. The items of one cut go together.
    pub(super) history: Vec<Vec<Item>>,
    /// The backups that the settings keep besides the newest, the oldest first.
    pub(super) older: Vec<Item>,
    /// The archive since the newest backup.
    pub(super) newest_parts: Vec<Item>,
    /// The newest backup, and all that is protected.
    pub(super) fixed: Vec<Item>,
    /// The bytes of `newest_parts` that a new backup would turn into history.
    pub(super) growth: u64,
}

/// What is stored once some steps have given way.
#[derive(Clone, Copy, Default)]
struct Stored {
    bytes: u64,
    /// The part of that which is the archive, with the backups that only it needs.
    archive: u64,
    segments: u64,
    /// The largest database that a restore would build.
    database: u64,
}

impl Stored {
    fn with<'a>(mut self, items: impl IntoIterator<Item = &'a Item>, is_history: bool) -> Stored {
        for item in items {
            self.bytes += item.bytes;
            self.segments += item.segments().len() as u64;
            self.archive += if is_history || item.backup().is_none() {
                item.bytes
            } else {
                0
            };
            self.database = self.database.max(item.backup().map_or(0, |_| item.bytes));
        }
        self
    }
}

/// The goals of a plan. Each includes those that follow it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Goal {
    /// A drill can run beside the server.
    Drill,
    /// The archive can grow.
    Archive,
    Recovery,
    ServerShare,
    /// This many bytes are available.
    Free(u64),
}

struct Limits<'a> {
    disk: Disk,
    settings: &'a Backup,
    /// The number of segments that are stored now.
    segments: u64,
}

impl Limits<'_> {
    /// The bytes that may be stored with this goal. `None` if no removal reaches it.
    fn of(&self, goal: Goal, stored: Stored) -> Option<u64> {
        let (shares, database) = (&self.disk.shares, ByteSize::from_bytes(stored.database));
        let step = if self.settings.has_local_archive() {
            ARCHIVE_STEP
        } else {
            0
        };
        match goal {
            Goal::Drill => {
                let beside_drill = shares.limit(working_space(self.settings, database).bytes());
                Some(self.of(Goal::Archive, stored)?.min(beside_drill))
            }
            Goal::Archive => self.of(Goal::Recovery, stored)?.checked_sub(step),
            Goal::Recovery => Some(
                shares
                    .limit_leaving(recovery_space(database).bytes())?
                    .min(shares.limit(0)),
            ),
            Goal::ServerShare => Some(shares.limit_leaving(shares.headroom())?.min(shares.limit(0))),
            Goal::Free(bytes) => shares.limit_leaving(bytes),
        }
    }

    fn is_met(&self, goal: Goal, stored: Stored) -> bool {
        Some(stored.bytes) <= self.of(goal, stored)
    }

    /// The bytes that the archive may have before its oldest part goes.
    fn of_archive(&self, goal: Goal, stored: Stored) -> u64 {
        let Disk {
            shares,
            size,
            member_log,
            ..
        } = self.disk;
        let (backups, database) = (stored.bytes - stored.archive, ByteSize::from_bytes(stored.database));
        let room = self.of(goal, stored).unwrap_or(0).saturating_sub(backups);

        let for_drill = shares.needed_to_run(working_space(self.settings, database).bytes());
        let for_stopped_member = recovery_space(database).plus(member_log).bytes();
        let spare = (size.bytes() / SPARE_DIVISOR).max(for_drill).max(for_stopped_member);
        let beside_spare = shares.limit_leaving(spare).unwrap_or(0).saturating_sub(backups);
        let bytes = beside_spare.clamp(room / HISTORY_DIVISOR, room);

        // The archive takes at most half of the inodes.
        match (self.disk.free_inodes, stored.archive.checked_div(stored.segments)) {
            (Some(free), Some(average)) => bytes.min(((free + self.segments) / 2).saturating_mul(average)),
            _ => bytes,
        }
    }

    /// The bytes that the archive lacks in order to grow.
    fn missing_for_archive(&self, stored: Stored) -> u64 {
        if self.disk.free_inodes.is_some_and(|free| free < INODES_RESERVED) {
            return ARCHIVE_STEP;
        }
        let shares = &self.disk.shares;
        let capacity = shares.limit_leaving(0).unwrap_or(0);
        let free = recovery_space(ByteSize::from_bytes(stored.database))
            .bytes()
            .max(shares.headroom() + self.disk.temporary);
        let wanted = stored.bytes + ARCHIVE_STEP;
        (wanted + free)
            .saturating_sub(capacity)
            .max(wanted.saturating_sub(shares.limit(0)))
    }
}

/// Marks the items that give way. The result has no items yet.
pub(super) fn share_disk(ranked: &mut Ranked, disk: Disk, settings: &Backup) -> Plan {
    // The room for a recovery is that of the newest backup. A protected one from a larger store does not stop the archive.
    let newest = ranked
        .fixed
        .iter()
        .filter(|item| item.verdict == Verdict::Stays(KeepReason::Newest));
    let database = newest.map(|item| item.bytes).fold(disk.database.bytes(), u64::max);
    let fixed = Stored {
        database,
        ..Stored::default().with(&ranked.fixed, false)
    };
    let essential = fixed.with(&ranked.newest_parts, false);

    // `remaining[n]` is stored once `n` steps have given way: first those of the history, then the older backups.
    let mut remaining = vec![essential];
    for backup in ranked.older.iter().rev() {
        remaining.insert(0, remaining[0].with([backup], false));
    }
    for step in ranked.history.iter().rev() {
        remaining.insert(0, remaining[0].with(step, true));
    }
    let present = remaining[0].with(&ranked.expired, false);
    let limits = Limits {
        disk,
        settings,
        segments: present.segments,
    };

    // 1. Choose the highest goal that can be reached, and the steps that may give way to it.
    let is_beside_server = disk.shares.server_growth().bytes() > 0;
    let for_writes = is_beside_server.then_some(Goal::Free(disk.shares.headroom()));
    let next_backup = disk.next_backup;
    let urgent = next_backup
        .map(|next| Goal::Free(next.needed(&disk.shares)))
        .or(for_writes);
    let is_routine = next_backup.is_none();
    let goals = if is_routine {
        &[Goal::Drill, Goal::Archive, Goal::Recovery]
    } else {
        urgent.as_slice()
    };

    let spares_backups = matches!(next_backup, Some(NextBackup::BeforeChange(_)));
    let history_steps = ranked.history.len();
    let steps = match (disk.may_displace, spares_backups) {
        (false, _) => 0,
        (true, true) => history_steps,
        (true, false) => history_steps + ranked.older.len(),
    };
    let reachable = |goal: &Goal| limits.is_met(*goal, remaining[steps]);
    let mut goal = goals.iter().copied().find(reachable);

    // Each byte of its share helps the server, provided that it can write at all.
    if goal.is_none() && is_routine && for_writes.is_some_and(|goal| reachable(&goal)) {
        goal = Some(Goal::ServerShare);
    }

    // 2. As a last resort, the archive since the newest backup goes too.
    let may_remove_newest = goal.is_none() && disk.may_displace && !spares_backups;
    if may_remove_newest && urgent.is_some_and(|goal| limits.is_met(goal, fixed)) {
        ranked
            .newest_parts
            .iter_mut()
            .for_each(|item| item.verdict = Verdict::Displaced);
        goal = urgent;
    }

    // 3. Give way until the goal is met. The history also stays within its own room.
    let is_enough = |goal: Goal, stored: Stored, has_history: bool| {
        let is_too_long = is_routine && has_history && stored.archive > limits.of_archive(goal, stored);
        limits.is_met(goal, stored) && !is_too_long
    };
    let taken = goal.map_or(0, |goal| {
        let suffices = |count: &usize| is_enough(goal, remaining[*count], *count < history_steps);
        (0..steps).find(suffices).unwrap_or(steps)
    });
    let history = ranked.history.iter_mut().map(Vec::as_mut_slice);
    for step in history.chain(ranked.older.chunks_mut(1)).take(taken) {
        step.iter_mut().for_each(|item| item.verdict = Verdict::Displaced);
    }

    // 4. A new backup lets the archive keep at least half of its room, and spares the older backups.
    let (after, target) = (remaining[taken], goal.unwrap_or(Goal::Archive));
    let growth_max = (limits.of_archive(target, after) / 2).max(database).max(GROWTH_MIN);
    let after_backup = Stored {
        bytes: essential.bytes - ranked.growth,
        ..essential
    };
    let would_resume = !limits.is_met(Goal::Archive, essential)
        && limits.is_met(Goal::Archive, after_backup)
        && ranked.growth >= (database / 8).max(ARCHIVE_STEP);
    let can_gain = is_routine && disk.may_displace && settings.has_local_archive();

    // Unless space is short, expired backups stay until the backup's timer removes them.
    let is_short = goal.is_some_and(|goal| taken > 0 || !is_enough(goal, present, history_steps > 0));
    let kept = if is_short { after } else { present };
    let mut slack = limits.of(target, kept).unwrap_or(0).saturating_sub(kept.bytes);
    if can_gain {
        slack = slack.min(growth_max.saturating_sub(ranked.growth));
    }
    if can_gain && taken < history_steps {
        slack = slack.min(limits.of_archive(target, kept).saturating_sub(kept.archive));
    }
    let missing = match next_backup {
        Some(next) => disk.shares.missing(next.needed(&disk.shares)),
        None => limits.missing_for_archive(Stored { database, ..present }),
    };
    Plan {
        items: Vec::new(),
        is_short,
        missing,
        wants_backup: can_gain && (ranked.growth >= growth_max || would_resume),
        slack,
    }
}
