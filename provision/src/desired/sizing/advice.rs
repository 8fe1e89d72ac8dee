//! Chooses the settings for a load. The advice keeps the present history if it can, and raises the quota instead.

use std::time::Duration;

use sizing::{Forecast, HistoryPolicy, LoadRecord, Projection, Series, WEEK, YEAR, forecast, project};

use super::machine::{MachineClass, MemoryBasis, MemoryNeed};
use super::quota::{QUOTA_ADVISED_MAX, is_quota_too_low, sufficient_quota};
use crate::config::{ByteSize, LoadClass, QUOTA_DEFAULT, RETENTION_DEFAULT, Spec, TimeSpan};
use crate::desired::space::DiskUsage;

/// The retentions that are advised, longest first. A member that restarts waits a whole retention before it compacts, so a
/// longer one would be a risk.
pub(crate) const RETENTIONS: [TimeSpan; 8] = [
    TimeSpan::from_hours(24),
    TimeSpan::from_hours(12),
    TimeSpan::from_hours(6),
    TimeSpan::from_hours(3),
    RETENTION_DEFAULT,
    TimeSpan::from_secs(30 * 60),
    TimeSpan::from_secs(15 * 60),
    TimeSpan::from_secs(5 * 60),
];

/// The load of a store.
#[derive(Clone, Debug)]
pub(crate) struct Workload {
    /// It has at least one sample.
    pub(crate) record: LoadRecord,
    /// Those of all members in their busiest hour, because one member may have to serve them all.
    pub(crate) requests_per_second: f64,
    pub(crate) clients: usize,
    /// The class for which the hosts are configured. The advice does not lower it, because it may plan for growth.
    pub(crate) planned_class: Option<LoadClass>,
    /// False for etcd, which does not report its automatic compaction.
    pub(crate) is_compaction_known: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CompactionChange {
    Keep,
    /// To a periodic compaction with this retention.
    To(TimeSpan),
}

#[derive(Clone, Debug)]
pub(crate) struct Advice {
    pub(crate) projection: Projection,
    pub(crate) change: CompactionChange,
    /// What compacts the store once the advice is in force.
    pub(crate) history: HistoryPolicy,
    /// The largest size of the database file.
    pub(crate) database: ByteSize,
    /// The smallest quota that is advisable for that size.
    pub(crate) least_quota: ByteSize,
    pub(crate) quota: ByteSize,
    /// False if the database outgrows even the largest supported quota.
    pub(crate) fits: bool,
    pub(crate) requests_per_second: f64,
    pub(crate) clients: usize,
    pub(crate) class: &'static MachineClass,
}

impl Workload {
    pub(crate) fn series(&self) -> Series<'_> {
        Series::new(&self.record.samples).expect("a workload has a sample")
    }

    pub(crate) fn history(&self) -> HistoryPolicy {
        self.record.history.unwrap_or_default()
    }

    pub(crate) fn quota(&self) -> Option<ByteSize> {
        (self.record.quota > 0).then_some(ByteSize::from_bytes(self.record.quota))
    }

    pub(crate) fn is_compacted_by_kubernetes(&self) -> bool {
        self.history().kubernetes_millis > 0
    }

    /// The advice for this load times `growth`.
    pub(crate) fn advise(&self, growth: f64) -> Advice {
        let kept = self.advise_with(growth, CompactionChange::Keep);
        if self.is_compacted_by_kubernetes() {
            return kept;
        }

        // A store that nothing compacts gets as much history as its quota has room for.
        let history = self.history();
        let periodic = RETENTIONS.map(|retention| self.advise_with(growth, CompactionChange::To(retention)));
        let (longer, shorter) = periodic.split_at(RETENTIONS.partition_point(|other| *other > RETENTION_DEFAULT));
        let preferred = if history.periodic_millis > 0 || history.revisions > 0 {
            &kept
        } else if !self.is_compaction_known {
            &shorter[0]
        } else if self.can_keep_all_history(&kept) {
            &kept
        } else {
            let without_history = sufficient_quota(ByteSize::from_bytes(kept.projection.live as u64));
            let has_room = |advice: &&Advice| advice.least_quota <= self.quota_for(without_history);
            longer.iter().find(has_room).unwrap_or(&shorter[0])
        };

        // History is given up only where that makes the store fit.
        let smaller = periodic.iter().filter(|advice| advice.database < preferred.database);
        let candidates = || [preferred].into_iter().chain(smaller.clone());
        let with_headroom = candidates().find(|advice| advice.least_quota <= QUOTA_ADVISED_MAX);
        let fitting = || candidates().find(|advice| advice.fits);
        with_headroom.or_else(fitting).unwrap_or(preferred).clone()
    }

    /// The advice for this load times `growth`, with a given compaction.
    pub(crate) fn advise_with(&self, growth: f64, change: CompactionChange) -> Advice {
        let history = match change {
            CompactionChange::Keep => self.history(),
            CompactionChange::To(retention) => HistoryPolicy {
                periodic_millis: retention.as_millis(),
                revisions: 0,
                ..self.history()
            },
        };
        let mut projection = project(self.series(), history, growth);

        // The first periodic compaction comes only after one retention. Until then, the present history keeps growing.
        let wait = match change {
            CompactionChange::To(retention) if self.history().periodic_millis == 0 => retention.as_duration(),
            CompactionChange::To(_) | CompactionChange::Keep => Duration::ZERO,
        };
        let present = self.record.used_bytes as f64 - self.series().live_bytes(0.0) * projection.density;
        let added = projection.history_per_second * wait.as_secs_f64() * projection.density;
        projection.history = projection.history.max(present + added);
        let database = ByteSize::from_bytes(projection.file() as u64);
        let least_quota = sufficient_quota(database);
        let quota = self.quota_for(least_quota);

        let requests_per_second = (self.requests_per_second * growth).max(projection.busiest.revisions);
        let clients = (self.clients as f64 * growth).ceil() as usize;
        let class = MachineClass::for_load(clients, requests_per_second).load;
        Advice {
            projection,
            change,
            history,
            database,
            least_quota,
            quota,
            fits: !is_quota_too_low(quota, database),
            requests_per_second,
            clients,
            class: MachineClass::of(self.planned_class.map_or(class, |planned| planned.max(class))),
        }
    }

    /// The advised quota for a database that needs `least`.
    fn quota_for(&self, least: ByteSize) -> ByteSize {
        let needed = self.record.file_bytes.max(self.series().peak_bytes());
        let for_file = sufficient_quota(ByteSize::from_bytes(needed));
        let floor = match self.quota() {
            None => QUOTA_DEFAULT.max(for_file),
            // A quota is lowered only so far that the present file and the recent peak still have room.
            Some(present) if self.is_week_observed() => present.min(QUOTA_DEFAULT.max(for_file)),
            Some(present) if least <= present && !self.is_full() => present,
            Some(present) => present.max(QUOTA_DEFAULT),
        };
        least.max(floor).min(QUOTA_ADVISED_MAX)
    }

    /// A shorter time may have missed the busiest day. It is no reason for a lower quota, or for one below the default.
    fn is_week_observed(&self) -> bool {
        self.series().span() >= WEEK && !self.is_full()
    }

    /// Whether the store refuses writes, which then are missing from its load.
    pub(crate) fn is_full(&self) -> bool {
        forecast(&self.record) == Forecast::Reached
    }

    /// Whether a year of history at the observed rate needs no larger quota than the store has, or needs anyway.
    fn can_keep_all_history(&self, kept: &Advice) -> bool {
        let (projection, database) = (kept.projection, kept.database.bytes() as f64);
        let in_a_year = database + projection.history_per_second * (YEAR - projection.horizon);
        let least_for = |bytes: f64| sufficient_quota(ByteSize::from_bytes(bytes as u64));
        self.is_week_observed() && least_for(in_a_year) <= self.quota_for(least_for(database - projection.history))
    }
}

impl Advice {
    /// The lines of TOML that put the advice in force.
    pub(crate) fn settings(&self) -> Vec<String> {
        let compaction = match self.history {
            HistoryPolicy {
                kubernetes_millis: 1.., ..
            } => None,
            HistoryPolicy {
                periodic_millis: millis @ 1..,
                ..
            } => Some(format!(
                "mode = \"periodic\", retention = \"{}\"",
                TimeSpan::from_millis(millis)
            )),
            HistoryPolicy {
                revisions: count @ 1.., ..
            } => Some(format!("mode = \"revision\", revisions = {count}")),
            HistoryPolicy { .. } => Some("mode = \"off\"".to_owned()),
        };

        let mut lines = vec![format!("storage.quota = \"{}\"", self.quota)];
        lines.extend(compaction.map(|value| format!("storage.compaction = {{ {value} }}")));
        lines.push(format!("preflight.load = \"{}\"", self.class.load));
        lines
    }

    /// The memory of a host that has `spec`, apart from the advised settings.
    pub(crate) fn memory(&self, spec: &Spec) -> MemoryNeed {
        let Projection { keys, past_records, .. } = self.projection;
        MemoryNeed::of(&self.applied_to(spec))
            .max(MemoryNeed::of_records(self.database, keys, past_records))
            .max(MemoryNeed::new(self.class.memory, MemoryBasis::Class))
    }

    /// The space that such a host needs on the file system of `disk`. The older archive takes only what is left over.
    pub(crate) fn capacity(&self, disk: &DiskUsage, spec: &Spec) -> ByteSize {
        disk.capacity_for_retention(&self.applied_to(spec), self.database)
    }

    /// The size of the whole log archive, before its compression.
    pub(crate) fn archive(&self, spec: &Spec) -> ByteSize {
        let seconds = spec.backup.archive.keep.as_duration().as_secs_f64();
        ByteSize::from_bytes((self.projection.inflow_per_second * seconds) as u64)
    }

    pub(crate) fn applied_to(&self, spec: &Spec) -> Spec {
        Spec {
            quota: self.quota,
            ..spec.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use sizing::{DAY, LoadSample, RecordTotal};

    use super::*;

    const MIB: u64 = 1 << 20;
    const OFF: u64 = 0;
    const HOURLY: u64 = 3_600_000;

    /// A steady load on a store with a quota of `quota_mib`, which supersedes `rate` bytes a second.
    fn workload(live_mib: u64, rate: u64, periodic_millis: u64, quota_mib: u64, seconds: f64) -> Workload {
        let total = |bytes| Some(RecordTotal { records: 0, bytes });
        let sample = |second: u64| LoadSample {
            millis: second * 1000,
            live: total(live_mib * MIB),
            used_bytes: live_mib * MIB,
            written: total(rate * second),
            ..LoadSample::default()
        };
        let history = HistoryPolicy {
            periodic_millis,
            ..HistoryPolicy::default()
        };
        Workload {
            record: LoadRecord {
                samples: vec![sample(0), sample(seconds as u64)],
                quota: quota_mib * MIB,
                file_bytes: live_mib * MIB,
                used_bytes: live_mib * MIB,
                history: Some(history),
                has_space_alarm: false,
            },
            requests_per_second: 10.0,
            clients: 1,
            planned_class: None,
            is_compaction_known: true,
        }
    }

    /// `retention` is that of a changed compaction.
    #[track_caller]
    fn check(workload: &Workload, quota: &str, retention: Option<&str>) {
        let advice = workload.advise(1.0);
        let expected = retention.map(|text| CompactionChange::To(text.parse().expect("a time")));
        assert_eq!(advice.change, expected.unwrap_or(CompactionChange::Keep));
        assert_eq!((advice.quota.to_string().as_str(), advice.fits), (quota, true));
    }

    #[test]
    fn quota_is_raised_before_history_is_shortened() {
        check(&workload(100, 1_000, HOURLY, 2_048, DAY), "2GiB", None);
        check(&workload(100, 1_000_000, HOURLY, 2_048, DAY), "12GiB", None);
        check(&workload(100, 2_000_000, HOURLY, 2_048, DAY), "12GiB", Some("30m"));
    }

    #[test]
    fn history_is_not_shortened_in_vain() {
        let advice = workload(20_000, 1_000, HOURLY, 32_768, DAY).advise(1.0);
        assert_eq!((advice.change, advice.fits), (CompactionChange::Keep, false));
        assert_eq!(advice.quota, QUOTA_ADVISED_MAX);
    }

    #[test]
    fn quota_is_lowered_only_after_a_week_and_never_below_the_default() {
        check(&workload(100, 1_000, HOURLY, 8_192, DAY), "8GiB", None);
        check(&workload(100, 1_000, HOURLY, 8_192, WEEK), "2GiB", None);
        check(&workload(100, 1_000, HOURLY, 768, WEEK), "768MiB", None);

        let mut with_free_pages = workload(100, 1_000, HOURLY, 8_192, WEEK);
        with_free_pages.record.file_bytes = 3_000 * MIB;
        check(&with_free_pages, "5GiB", None);
    }

    #[test]
    fn small_quota_is_raised_to_the_default_unless_the_load_is_well_known() {
        check(&workload(100, 1_000, HOURLY, 128, 300.0), "2GiB", None);
        check(&workload(100, 1_000, HOURLY, 128, WEEK), "176MiB", None);

        let mut refusing = workload(10, 0, HOURLY, 128, WEEK);
        refusing.record.has_space_alarm = true;
        check(&refusing, "2GiB", None);
    }

    #[test]
    fn planned_class_is_not_lowered() {
        let mut workload = workload(100, 1_000, HOURLY, 2_048, WEEK);
        workload.planned_class = Some(LoadClass::Large);
        assert_eq!(workload.advise(1.0).class.load, LoadClass::Large);
        assert_eq!(workload.advise(1_001.0).class.load, LoadClass::Xlarge);
    }

    #[test]
    fn uncompacted_store_keeps_as_much_history_as_fits() {
        check(&workload(100, 10, OFF, 2_048, WEEK), "2GiB", None);
        check(&workload(3_000, 0, OFF, 4_096, WEEK), "5GiB", None);
        check(&workload(100, 0, OFF, 2_048, 300.0), "2GiB", Some("24h"));
        check(&workload(100, 1_000, OFF, 2_048, 300.0), "2GiB", Some("24h"));
        check(&workload(100, 50_000, OFF, 2_048, 300.0), "2GiB", Some("3h"));
        check(&workload(100, 500_000, OFF, 2_048, 300.0), "6GiB", Some("1h"));

        let mut etcd = workload(100, 10, OFF, 2_048, 300.0);
        etcd.is_compaction_known = false;
        check(&etcd, "2GiB", Some("1h"));
    }

    #[test]
    fn store_that_kubernetes_compacts_gets_no_compaction() {
        for (rate, periodic_millis) in [(1_000, OFF), (1_000, HOURLY), (100_000_000, OFF)] {
            let mut workload = workload(100, rate, periodic_millis, 2_048, DAY);
            workload.record.history.as_mut().expect("a policy").kubernetes_millis = 300_000;
            let settings = workload.advise(2.0).settings().join("\n");
            assert!(!settings.contains("compaction"), "{settings}");
        }
    }
}
