//! The findings about the space on the server's disks.

use nix::errno::Errno;

use super::server::has_failed_with;
use crate::desired::space::{DATABASE_STEP, LOG_SEGMENT};
use crate::diagnosis::observation::Disk;
use crate::diagnosis::{Condition, Finding, Look, Member, Observation, Remedy, Situation, State, Step};

/// How many users of the space a finding names.
const PARTS_MAX: usize = 3;

impl Situation {
    pub(super) fn disk_space(&self, member: &Member, observation: &Observation) -> Option<Finding> {
        let findings = observation
            .disks
            .iter()
            .filter_map(|disk| self.space_on(disk, member, observation));
        findings.min_by_key(|finding| finding.state)
    }

    fn space_on(&self, disk: &Disk, member: &Member, observation: &Observation) -> Option<Finding> {
        let has_run_out = has_failed_with(observation, &[Errno::ENOSPC, Errno::EDQUOT]);
        let needed = if has_run_out {
            LOG_SEGMENT.times(2)
        } else {
            DATABASE_STEP
        };
        let is_full = disk.available < needed || !disk.has_free_inodes;
        let has_stopped = is_full && member.condition == Condition::Stopped;

        let (state, cause, effect) = if has_stopped {
            (State::DiskFull, "the disk is full", self.effect_of_absence())
        } else if is_full {
            (
                State::DiskFull,
                "the disk is full",
                "the server stops as soon as its files grow".to_owned(),
            )
        } else if disk.is_filling() {
            (
                State::DiskFilling,
                "the disk is nearly full",
                "the server may stop before it reaches its quota".to_owned(),
            )
        } else {
            return None;
        };

        // Deleting backups is the last resort, since something else may have taken their space.
        let action = format!("free space on the disk of {}", disk.dir);
        let mut remedy = if has_stopped {
            Remedy::new(self.start_server()).on(&[member]).after(action)
        } else {
            self.check_again_after(action)
        };
        let large_files = Look::LargeFiles {
            mount_point: disk.mount_point.clone(),
            mebibytes_min: (disk.size.bytes() / 20).div_ceil(1 << 20),
        };
        remedy = remedy.or("to find the large files on that host", Step::Look(large_files));
        if !is_full {
            remedy = remedy.hint("if the store will stay small, lower storage.quota");
        }
        if disk.prunable > 0 {
            remedy = remedy.or("to give up the oldest backups there", Step::PruneBackups);
        }
        Some(Finding::on(&member.name, state, cause, &effect, remedy).detail(disk.describe()))
    }
}

impl Disk {
    /// Whether other files have taken the server's share. A disk that could hardly hold that share counts only in its last
    /// tenth, so that a small store on a small disk is no finding.
    fn is_filling(&self) -> bool {
        let (size, available) = (self.size.bytes(), self.available.bytes());
        let is_large = size / 2 >= self.server_growth;
        let is_in_last_tenth = available < (size / 10).max(LOG_SEGMENT.bytes());
        // Backups may use all the rest, and the share grows a little between two of them.
        available < self.server_growth / 10 * 9 && (is_large || is_in_last_tenth)
    }

    fn describe(&self) -> String {
        if !self.has_free_inodes {
            return format!("{} has no inode free", self.dir);
        }
        let largest = self.parts.iter().take(PARTS_MAX);
        let parts: String = largest
            .map(|(name, size)| format!("; {name}: {}", size.rounded()))
            .collect();
        format!("{} has {} free{parts}", self.dir, self.available.rounded())
    }
}
