//! Whether the data of a new cluster fits the disks and the quotas. Only [`Fit::show`] does I/O.
//!
//! | what is too small | during an outage | while a cluster serves |
//! |---|---|---|
//! | the disk of the first member | refusal, before any member stops | the same |
//! | the disk of a member that joins | warning | the same |
//! | a quota | warning: a store that serves only reads is better than none | refusal, if writes would stop |

use provision_base::text::list_words;
use serde_json::json;

use super::decision::{Decision, Way};
use super::request::Goal;
use crate::command::{CommandError, Hint};
use crate::config::ByteSize;
use crate::desired::sizing::{is_quota_too_low, sufficient_quota};
use crate::diagnosis::Situation;
use crate::host::records::deployed;
use crate::output::{Output, StepStatus};
use crate::recovery::data::space_to_restore;

pub(super) struct Fit {
    size: Option<ByteSize>,
    first: Disk,
    joining: Vec<Disk>,
    quotas: Vec<(String, ByteSize)>,
    /// The cluster's file, which has the settings of all hosts.
    file: Option<String>,
    is_serving: bool,
}

struct Disk {
    host: String,
    dir: String,
    available: Option<u64>,
}

impl Fit {
    /// `None` unless the decision makes a new cluster.
    pub(super) fn of(situation: &Situation, decision: &Decision, quotas: Vec<(String, ByteSize)>) -> Option<Fit> {
        if decision.way != Way::Rebuild {
            return None;
        }

        let (host, source) = (&decision.newest.host, &decision.newest.source);
        let disks = situation.observed().map(|(member, observation)| {
            let disk = observation.disks.first();
            Disk {
                host: member.name.clone(),
                dir: disk.map_or("the data directory".to_owned(), |disk| disk.dir.clone()),
                available: disk.map(|disk| disk.available.bytes()),
            }
        });
        let (mut first, joining): (Vec<Disk>, Vec<Disk>) = disks.partition(|disk| disk.host == *host);
        Some(Fit {
            size: source.size.map(ByteSize::from_bytes),
            first: Disk {
                available: source.available,
                ..first.pop()?
            },
            joining,
            quotas,
            file: situation.file.clone(),
            is_serving: !situation.is_outage(),
        })
    }

    pub(super) fn show(&self, goal: Goal, output: &Output) {
        let Some(size) = self.size else {
            let host = &self.first.host;
            let text =
                format!("it is unknown whether the data fits the disk and the quota, because {host} reports no size");
            return output.log(StepStatus::Warning, goal.phase(), &text, json!({}));
        };

        let disks = || std::iter::once(&self.first).chain(&self.joining);
        let mut warnings: Vec<String> = disks().filter_map(|disk| disk.shortage(size)).collect();
        warnings.extend(self.low_quota().map(|text| format!("{text}. {}", self.remedy(size))));
        let facts = json!({ "size": size.bytes(), "sufficient_quota": sufficient_quota(size).bytes() });
        for text in &warnings {
            output.log(StepStatus::Warning, goal.phase(), text, facts.clone());
        }
        if !warnings.is_empty() {
            return;
        }

        let unmeasured: Vec<&str> = disks()
            .filter(|disk| disk.available.is_none())
            .map(|disk| disk.host.as_str())
            .collect();
        let limits = if unmeasured.is_empty() {
            "the disk and the quota".to_owned()
        } else {
            format!("the quota; the free space on {} is unknown", list_words(&unmeasured))
        };
        let text = format!("the data of {} fits {limits}", size.rounded());
        output.log(StepStatus::Ok, goal.phase(), &text, facts);
    }

    /// Refuses what would fail halfway, or would take the writes from a cluster that serves them.
    pub(super) fn require(&self, goal: Goal) -> Result<(), CommandError> {
        let Some(size) = self.size else {
            return Ok(());
        };
        if let Some(shortage) = self.first.shortage(size) {
            return Err(CommandError::refused(shortage).hint(Hint::text(
                "free that space, for example that of data that was set aside, or enlarge the disk, and run this again",
            )));
        }

        // A recovery beside serving members ends a split, which is more urgent.
        match self.low_quota() {
            Some(text) if self.is_serving && goal.is_restore() && self.is_above_quota() => {
                let first = format!("first set storage.quota = \"{}\"", sufficient_quota(size));
                Err(CommandError::refused(text).hint(Hint::text(first)))
            }
            _ => Ok(()),
        }
    }

    /// What the operator must do after the run. A diagnosis may show this only after the first refused write.
    pub(super) fn refused_writes(&self) -> Option<String> {
        let size = self.size?;
        self.is_above_quota().then(|| {
            format!(
                "The data of {} is above the quota, so the cluster serves reads, but refuses writes now or soon. {}",
                size.rounded(),
                self.remedy(size)
            )
        })
    }

    /// The first member to reach its quota stops the writes of all.
    fn is_above_quota(&self) -> bool {
        self.quotas.iter().any(|(_, quota)| Some(*quota) <= self.size)
    }

    fn low_quota(&self) -> Option<String> {
        let size = self.size?;
        let lowest = self.quotas.iter().map(|(_, quota)| *quota).min()?;
        let hosts: Vec<&str> = self
            .quotas
            .iter()
            .filter(|(_, quota)| *quota == lowest)
            .map(|(host, _)| host.as_str())
            .collect();
        is_quota_too_low(lowest, size).then(|| {
            format!(
                "storage.quota = \"{lowest}\" on {} is too low for the data of {}, so the cluster would refuse writes",
                list_words(&hosts),
                size.rounded()
            )
        })
    }

    fn remedy(&self, size: ByteSize) -> String {
        let setting = format!("storage.quota = \"{}\"", sufficient_quota(size));
        match self.file.clone().or_else(deployed::cluster_file) {
            Some(file) => format!("Set {setting} in {file}, and deploy it"),
            None => format!("Set {setting}, and run: provision apply"),
        }
    }
}

impl Disk {
    /// The old data stays, so all of the new data needs free space.
    fn shortage(&self, size: ByteSize) -> Option<String> {
        let needed = space_to_restore(size);
        let missing = needed.bytes().saturating_sub(self.available?);
        (missing > 0).then(|| {
            format!(
                "the data of {} does not fit the disk of {}: it needs {} in {}, and about {} are missing",
                size.rounded(),
                self.host,
                needed.rounded(),
                self.dir,
                ByteSize::from_bytes(missing).rounded()
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sizes are in MiB.
    fn fit(size: u64, available: [u64; 2], quotas: [u64; 2], is_serving: bool) -> Fit {
        let disk = |index: usize| Disk {
            host: format!("db-{index}"),
            dir: "/data".to_owned(),
            available: Some(available[index] << 20),
        };
        Fit {
            size: Some(ByteSize::from_mib(size)),
            first: disk(0),
            joining: vec![disk(1)],
            quotas: Vec::from([0, 1].map(|index| (format!("db-{index}"), ByteSize::from_mib(quotas[index])))),
            file: None,
            is_serving,
        }
    }

    #[test]
    fn only_the_disk_of_the_first_member_prolongs_an_outage() {
        let passes = |available, quotas| fit(40, available, quotas, false).require(Goal::RestoreNamed).is_ok();
        assert!(passes([900, 900], [16, 16]) && passes([900, 10], [64, 64]));
        assert!(!passes([100, 900], [64, 64]));
    }

    #[test]
    fn restore_takes_no_writes_from_a_serving_cluster() {
        let passes = |quotas| fit(40, [900, 900], quotas, true).require(Goal::RestoreNamed).is_ok();
        assert!(passes([64, 64]) && passes([64, 41]));
        assert!(!passes([64, 40]));
    }

    #[test]
    fn named_quota_is_enough() {
        for size in [1, 15, 16, 40, 1023, 1024, 9000] {
            let quota = sufficient_quota(ByteSize::from_mib(size)).bytes() >> 20;
            let raised = fit(size, [0, 0], [quota, quota], false);
            assert_eq!((raised.low_quota(), raised.refused_writes()), (None, None));
            assert!(fit(size, [0, 0], [quota, size], false).refused_writes().is_some());
        }
    }
}
