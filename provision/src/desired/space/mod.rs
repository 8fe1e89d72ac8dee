//! Divides the space of a file system between the server and the jobs of the appliance.
//!
//! The server comes first. Backups, the log archive, drills and downloads share the rest. Data that was set aside only
//! makes that rest smaller, like the files of other programs.

#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use crate::config::{Backup, ByteSize, Cluster, Spec};

/// The size of one file of the log, which the server allocates in advance.
pub(crate) const LOG_SEGMENT: ByteSize = ByteSize::from_mib(64);
/// The database file grows in steps of this size.
pub(crate) const DATABASE_STEP: ByteSize = ByteSize::from_mib(16);
/// The five segments that the server keeps, and the next one.
const LOG_USUAL: u64 = 6 * LOG_SEGMENT.bytes();
/// Up to 512 MiB are written between two raft snapshots. They begin and end within a segment, and the next one is ready.
const LOG_MAX: u64 = 11 * LOG_SEGMENT.bytes();
/// With less free space, the next write can stop the server.
const SERVER_HEADROOM: u64 = LOG_SEGMENT.bytes() + DATABASE_STEP.bytes();
/// Up to this size, the jobs get a third of a small disk. With the default quota, it leaves the server its whole need on
/// every disk that passes the checks.
const FLOOR_MAX: u64 = 768 << 20;
/// The log of a drill's test member.
const DRILL_LOG: ByteSize = ByteSize::from_mib(256);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileSystem {
    pub(crate) size: ByteSize,
    pub(crate) used: ByteSize,
    /// Without the blocks that are reserved for root.
    pub(crate) available: ByteSize,
    pub(crate) has_free_inodes: bool,
    /// The bytes that are reserved for root. They cannot be measured while nothing is available.
    pub(crate) reserved: Option<u64>,
}

impl FileSystem {
    /// With the blocks that are reserved for root.
    pub(crate) fn free(&self) -> u64 {
        self.size.bytes().saturating_sub(self.used.bytes())
    }
}

/// A file system, and what the appliance keeps there. A part that is on another file system is `None`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskUsage {
    pub(crate) file_system: FileSystem,
    pub(crate) database: Option<ByteSize>,
    pub(crate) log: Option<ByteSize>,
    /// With the files of running or interrupted jobs.
    pub(crate) backups: Option<ByteSize>,
    pub(crate) archive: Option<ByteSize>,
    /// The path and the size of each copy that a restore, a repair or a removal has kept.
    pub(crate) set_aside: Vec<(String, ByteSize)>,
}

/// The result of [`DiskUsage::divide`], in bytes.
///
/// What the jobs may use never shrinks with more capacity or with a lower quota, so neither costs a backup.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shares {
    /// What the server needs in addition to its present files.
    server_growth: u64,
    /// What the server's need leaves for the jobs.
    rest: u64,
    /// What the jobs may keep even so.
    floor: u64,
    /// What the jobs have stored.
    stored: u64,
    available: u64,
    /// The bytes of the reserve that root has used. Freed space goes there first.
    deficit: u64,
}

impl DiskUsage {
    /// A file system that is yet to be made, for the data and the backups.
    pub(crate) fn of_new_host() -> DiskUsage {
        let zero = ByteSize::from_bytes(0);
        DiskUsage {
            file_system: FileSystem {
                size: zero,
                used: zero,
                available: zero,
                has_free_inodes: true,
                reserved: Some(0),
            },
            database: Some(zero),
            log: Some(zero),
            backups: Some(zero),
            archive: Some(zero),
            set_aside: Vec::new(),
        }
    }

    /// The space that the server and the jobs have together.
    pub(crate) fn capacity(&self) -> ByteSize {
        let used = sum([self.database, self.log, self.backups, self.archive]);
        self.file_system.available.plus(ByteSize::from_bytes(used))
    }

    pub(crate) fn divide(&self, spec: &Spec) -> Shares {
        let (capacity, used) = (self.capacity().bytes(), sum([self.database, self.log]));
        let need = self.server_need(spec, self.database.unwrap_or(ByteSize::from_bytes(0)));

        // A small store gets backups also on a disk that is too small for its quota.
        let unused = capacity - used;
        let floor = if need == 0 { unused } else { unused / 3 };
        let floor = floor.min(FLOOR_MAX).max(unused / 10);

        let file_system = self.file_system;
        Shares {
            server_growth: need - used,
            rest: capacity.saturating_sub(need),
            floor: floor.min(unused.saturating_sub(SERVER_HEADROOM.min(need - used))),
            stored: sum([self.backups, self.archive]),
            available: file_system.available.bytes(),
            deficit: file_system.reserved.unwrap_or(0).saturating_sub(file_system.free()),
        }
    }

    /// The capacity with which a store at its hard limit still gets its backups and drills, and can be restored. Its log is
    /// archived up to its quota.
    pub(crate) fn recommended_capacity(&self, spec: &Spec) -> ByteSize {
        // A copy includes the free pages, so even that of a store below its quota can be larger than the quota. A
        // compaction may take the file slightly beyond the limit.
        let largest = spec.database_limit().plus(DATABASE_STEP);
        let copies = if self.backups.is_some() && spec.backup.enabled {
            largest.plus(drill_space(&spec.backup, largest).max(working_space(&spec.backup, spec.quota)))
        } else {
            largest
        };

        // Even if the server has used its whole share, a job leaves it one more step.
        let server = ByteSize::from_bytes(self.server_need(spec, largest)).plus(DATABASE_STEP);
        server.plus(copies)
    }

    /// Like [`DiskUsage::recommended_capacity`], with room for all backups that the retention keeps of a `database`.
    pub(crate) fn capacity_for_retention(&self, spec: &Spec, database: ByteSize) -> ByteSize {
        let recommended = self.recommended_capacity(spec);
        if self.backups.is_none() || !spec.backup.enabled {
            return recommended;
        }
        let jobs = database
            .times(spec.backup.kept_count())
            .plus(working_space(&spec.backup, database));
        recommended.max(jobs.plus(ByteSize::from_bytes(self.server_need(spec, database))))
    }

    /// The number of backups that stay once the database has reached its quota. 0 if none can be replaced by a new one.
    pub(crate) fn backups_at_quota(&self, spec: &Spec) -> u64 {
        let taken = self.server_need(spec, spec.quota);
        let (rest, size) = (self.capacity().bytes().saturating_sub(taken), spec.quota.bytes());
        if rest / 2 < size {
            return 0;
        }
        (rest.saturating_sub(working_space(&spec.backup, spec.quota).bytes()) / size).max(1)
    }

    /// The size up to which a growing database gets backups, in steps of a hundredth of its quota.
    pub(crate) fn largest_backup(&self, spec: &Spec) -> ByteSize {
        let can_be_replaced = |size: &ByteSize| {
            let mut then = self.clone();
            then.database = self.database.and(Some(*size));
            then.log = self.log.map(|log| log.plus(*size).min(ByteSize::from_bytes(LOG_USUAL)));
            (then.backups, then.archive) = (Some(*size), None);
            let used = sum([then.database, then.log, then.backups]);
            then.file_system.available = ByteSize::from_bytes(self.capacity().bytes().saturating_sub(used));
            then.divide(spec).missing_to_run(size.bytes()) == 0
        };
        let sizes = (1..=100).map(|percent| ByteSize::from_bytes(spec.quota.bytes() / 100 * percent));
        sizes
            .take_while(can_be_replaced)
            .last()
            .unwrap_or(ByteSize::from_bytes(0))
    }

    /// The quota with its reserve, and the log. A member of a cluster also keeps its `database` while it receives a
    /// snapshot.
    fn server_need(&self, spec: &Spec, database: ByteSize) -> u64 {
        let mut data = spec.database_limit().max(database);
        if spec.cluster != Cluster::Single {
            data = data.plus(database);
        }
        let log = self.log.map_or(0, |log| log.bytes().max(LOG_MAX));
        self.database.map_or(0, |_| data.bytes()).saturating_add(log)
    }
}

impl Shares {
    pub(crate) fn server_growth(&self) -> ByteSize {
        ByteSize::from_bytes(self.server_growth)
    }

    /// The bytes that the jobs may store, if `reserved` bytes of their share stay free. A small disk reserves none.
    pub(crate) fn limit(&self, reserved: u64) -> u64 {
        self.rest.saturating_sub(reserved).max(self.floor)
    }

    /// The bytes that the jobs may store, if `free` bytes of the file system stay available. `None` if that many would not
    /// be available without any stored file.
    pub(crate) fn limit_leaving(&self, free: u64) -> Option<u64> {
        (self.available + self.stored).checked_sub(self.deficit + free)
    }

    /// The free bytes that the server needs for its next writes.
    pub(crate) fn headroom(&self) -> u64 {
        SERVER_HEADROOM.min(self.server_growth).max(DATABASE_STEP.bytes())
    }

    /// The free bytes that a job needs in order to write `bytes`. A job is short, so it may borrow from the server, which
    /// keeps a quarter of that sum.
    pub(crate) fn needed_to_run(&self, bytes: u64) -> u64 {
        bytes.saturating_add((bytes / 3).min(self.server_growth).max(self.headroom()))
    }

    /// The bytes that must be freed until `free` bytes are available.
    pub(crate) fn missing(&self, free: u64) -> u64 {
        free.saturating_add(self.deficit).saturating_sub(self.available)
    }

    pub(crate) fn missing_to_run(&self, bytes: u64) -> u64 {
        self.missing(self.needed_to_run(bytes))
    }
}

/// The room for a recovery of a `database` from a backup and the log archive: a working copy, and the result. Each may be an
/// eighth larger, because a replay delays its compactions.
pub(crate) fn recovery_space(database: ByteSize) -> ByteSize {
    let copy = database.bytes() + database.bytes() / 8;
    ByteSize::from_bytes(copy).plus(DATABASE_STEP).times(2)
}

/// The most that a drill or a recovery needs.
pub(crate) fn working_space(settings: &Backup, database: ByteSize) -> ByteSize {
    let for_drill = drill_space(settings, database);
    if settings.archive.enabled {
        for_drill.max(recovery_space(database))
    } else {
        for_drill
    }
}

/// The restored data of a drill, and a download before and after its decryption.
fn drill_space(settings: &Backup, backup: ByteSize) -> ByteSize {
    with_drill_log(backup.times(if settings.remote.is_some() { 3 } else { 1 }))
}

pub(crate) fn with_drill_log(size: ByteSize) -> ByteSize {
    size.plus(DRILL_LOG)
}

fn sum<const N: usize>(parts: [Option<ByteSize>; N]) -> u64 {
    parts.into_iter().flatten().map(ByteSize::bytes).sum()
}
