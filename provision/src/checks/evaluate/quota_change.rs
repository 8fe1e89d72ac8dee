//! The verdicts on a quota, by what a deployment does to it.

use serde::{Deserialize, Serialize};

use super::evaluate_check;
use crate::checks::finding::{Finding, Verdict};
use crate::checks::measure::Measurements;
use crate::config::{CheckId, Profile, Spec};
use crate::desired::sizing::reported_memory_min;

/// The checks that compare the quota with the machine.
pub(crate) const QUOTA_CHECKS: [CheckId; 3] = [CheckId::Quota, CheckId::DiskFree, CheckId::MemoryTotal];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum QuotaChange {
    /// The host is new, and has the usual verdicts.
    #[default]
    Initial,
    /// The cluster already runs with this quota or a larger one. A refusal would not make the host any larger.
    Kept,
    /// The host must hold a full database, whatever its profile.
    Raised,
}

impl QuotaChange {
    /// Revises a finding of [`super::evaluate`]. `preflight.require` and `preflight.skip` keep their effect.
    pub(in crate::checks) fn revise(self, finding: &mut Finding, spec: &Spec, measured: &Measurements) {
        if !QUOTA_CHECKS.contains(&finding.id) || finding.is_required {
            return;
        }

        match self {
            QuotaChange::Kept if finding.verdict == Verdict::Fail => finding.verdict = Verdict::Warn,
            QuotaChange::Initial | QuotaChange::Kept => {}
            QuotaChange::Raised => {
                let strict = Spec {
                    profile: Profile::Prod,
                    ..spec.clone()
                };
                *finding = evaluate_check(finding.id, &strict, measured);

                let is_about_memory = finding.id == CheckId::MemoryTotal && finding.verdict != Verdict::Skip;
                let is_too_small = |memory| memory < reported_memory_min(spec.quota);
                if is_about_memory && measured.machine.memory.is_some_and(is_too_small) {
                    finding.verdict = Verdict::Fail;
                    finding.threshold = format!("at least the new quota of {}", spec.quota);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::evaluate;
    use super::super::tests::healthy_host;
    use super::QuotaChange::{Initial, Kept, Raised};
    use super::*;
    use crate::config::ByteSize;
    use crate::desired::space::DiskUsage;

    /// `sizes` are the memory and the disk in MiB.
    #[track_caller]
    fn check(change: QuotaChange, sizes: [u64; 2], settings: &str, expected: &[&str]) {
        let [memory, disk] = sizes.map(ByteSize::from_mib);
        let mut measured = healthy_host();
        measured.machine.memory = Some(memory);
        measured.space = Ok(DiskUsage::example(disk, ByteSize::from_bytes(0)));
        let spec = crate::config::parse(&format!("storage.quota = '8GiB'\n{settings}"), None).expect("valid");

        let mut findings = evaluate(&spec, &measured);
        for finding in &mut findings {
            change.revise(finding, &spec, &measured);
        }
        findings.retain(|finding| finding.verdict == Verdict::Fail);
        assert_eq!(
            Vec::from_iter(findings.iter().map(|finding| finding.id.name())),
            expected
        );
    }

    #[test]
    fn raised_quota_must_fit_the_memory_and_the_disk_in_every_profile() {
        for profile in ["", "profile = 'dev'"] {
            check(Raised, [7_800, 20_000], profile, &[]);
            check(Raised, [6_000, 20_000], profile, &["mem.total"]);
            check(Raised, [16_000, 10_000], profile, &["disk.free"]);
        }
        let skip = "preflight.skip = [{ name = 'mem.total', reason = 'rarely read' }]";
        check(Raised, [6_000, 20_000], skip, &[]);
    }

    #[test]
    fn kept_quota_fails_only_a_required_check() {
        check(Initial, [2_000, 10_000], "", &["disk.free", "mem.total"]);
        check(Kept, [2_000, 10_000], "", &[]);
        check(
            Kept,
            [2_000, 10_000],
            "preflight.require = ['disk.free']",
            &["disk.free"],
        );
    }
}
