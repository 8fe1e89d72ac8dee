//! `[backup]`: when backups are made, where they are stored, and how long they are kept.

use super::archive::{Archive, check_archive};
use super::load::Validator;
use super::raw::RawBackup;
use super::remote::{Remote, check_remote};
use super::service_dir::check_service_dir;
use super::spanned::Spanned;
use super::time_span::at_least_a_second;
use super::{AbsolutePath, Calendar, TimeSpan};
use crate::paths;

/// Maximum number of backups in one retention class.
const RETENTION_MAX: u32 = 1000;
/// The default retention.
const RETENTION_DEFAULT: Retention = Retention {
    hourly: 24,
    daily: 7,
    weekly: 4,
};

/// Schedule, destination and retention of backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Backup {
    pub(crate) enabled: bool,
    pub(crate) on_calendar: Calendar,
    pub(crate) jitter: TimeSpan,
    pub(crate) dir: AbsolutePath,
    pub(crate) retention: Retention,
    /// The remote store for backups; if absent, backups stay on this host only.
    pub(crate) remote: Option<Remote>,
    pub(crate) archive: Archive,
    pub(crate) timeout: TimeSpan,
}

/// The number of hours, days and weeks that backups are kept for. The newest backup of each hour, day and week is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Retention {
    pub(crate) hourly: u32,
    pub(crate) daily: u32,
    pub(crate) weekly: u32,
}

impl Backup {
    /// Whether the log is archived in the backup directory. With a bucket, the archive is there.
    pub(crate) fn has_local_archive(&self) -> bool {
        self.archive.enabled && self.remote.is_none()
    }

    /// The number of backups that the retention keeps in the long run.
    pub(crate) fn kept_count(&self) -> u64 {
        const HOUR: u64 = 60;
        const DAY: u64 = 24 * HOUR;
        if !self.enabled {
            return 0;
        }

        // Only periods with a backup count. A class adds backups where it reaches further back than the shorter ones.
        let interval = self.on_calendar.shortest_interval_minutes().unwrap_or(DAY);
        let Retention { hourly, daily, weekly } = self.retention;
        let (mut count, mut reach) = (0, 0);
        for (periods, minutes) in [(hourly, HOUR), (daily, DAY), (weekly, 7 * DAY)] {
            let step = minutes.max(interval);
            let class_reach = u64::from(periods) * step;
            count += class_reach.saturating_sub(reach).div_ceil(step);
            reach = reach.max(class_reach);
        }
        count
    }
}

pub(super) fn check_backup(raw: &RawBackup, data_dir: &AbsolutePath, validator: &mut Validator<'_>) -> Backup {
    let dir = check_service_dir("backup.dir", raw.dir.as_ref(), validator)
        .unwrap_or_else(|| AbsolutePath::from_static(paths::BACKUP_DIR));
    if dir.is_within(data_dir.as_str()) || data_dir.is_within(dir.as_str()) {
        let message = format!("backup.dir {dir} and node.data_dir {data_dir} must not contain each other");
        validator.reject(raw.dir.as_ref().map(Spanned::span), message);
    }
    let retention = raw.retention.as_ref().map_or(RETENTION_DEFAULT, |given| Retention {
        hourly: given.get_ref().hourly.unwrap_or(0),
        daily: given.get_ref().daily.unwrap_or(0),
        weekly: given.get_ref().weekly.unwrap_or(0),
    });
    let classes = [retention.hourly, retention.daily, retention.weekly];
    if classes.iter().all(|kept| *kept == 0) || classes.iter().any(|kept| *kept > RETENTION_MAX) {
        let message = format!("backup.retention must keep at least one backup, and at most {RETENTION_MAX} per class");
        validator.reject(raw.retention.as_ref().map(Spanned::span), message);
    }
    let enabled = raw.enabled.unwrap_or(true);
    Backup {
        enabled,
        on_calendar: Calendar::or_default(raw.on_calendar.as_ref(), "*-*-* 02:00 UTC"),
        jitter: raw.jitter.unwrap_or(TimeSpan::from_secs(1800)),
        dir,
        retention,
        remote: raw.remote.as_ref().and_then(|remote| check_remote(remote, validator)),
        archive: check_archive(&raw.archive, enabled, validator),
        timeout: at_least_a_second("backup.timeout", raw.timeout.as_ref(), 3600, validator),
    }
}
