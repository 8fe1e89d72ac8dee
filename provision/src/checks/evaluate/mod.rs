//! Turns measurements into verdicts. The functions are pure, so the tests cover every threshold.

mod certificates;
mod disk;
mod machine;
mod network;
mod quota_change;
mod sizing;
#[cfg(test)]
mod sizing_tests;
pub(crate) mod trend;
mod updates;

use std::time::Duration;

use super::finding::{Finding, NOT_DETERMINED, Verdict};
use super::measure::Measurements;
use crate::config::{CheckId, Day, Profile, Spec};
pub(in crate::checks) use disk::LOW_LATENCY_SCHEDULERS;
pub(in crate::checks) use machine::SLOW_GOVERNORS;
pub(crate) use quota_change::{QUOTA_CHECKS, QuotaChange};

/// The findings in the order of the report.
pub(crate) fn evaluate(spec: &Spec, measured: &Measurements) -> Vec<Finding> {
    CheckId::ALL
        .into_iter()
        .map(|id| evaluate_check(id, spec, measured))
        .collect()
}

fn evaluate_check(id: CheckId, spec: &Spec, measured: &Measurements) -> Finding {
    let mut finding = match id {
        CheckId::DiskDevice => disk::worst_storage(measured, |storage| disk::device(spec, &measured.machine, storage)),
        CheckId::DiskEphemeral => {
            disk::worst_storage(measured, |storage| disk::ephemeral(spec, &measured.machine, storage))
        }
        CheckId::DiskFilesystem => disk::filesystem(measured),
        CheckId::DiskFsyncP99 => disk::fsync_p99(spec, measured),
        CheckId::DiskFsyncIops => disk::fsync_iops(measured),
        CheckId::DiskCommitP99 => trend::commit_p99(measured),
        CheckId::DiskTrend => trend::trend(spec, measured),
        CheckId::DiskFree => disk::free(spec, measured),
        CheckId::DiskShared => disk::shared(measured),
        CheckId::DiskScheduler => disk::worst_storage(measured, disk::scheduler),
        CheckId::MemoryTotal => machine::memory(spec, measured),
        CheckId::MemorySwap => machine::swap(measured),
        CheckId::MemoryHugePages => machine::huge_pages(measured),
        CheckId::CpuCount => machine::cpus(measured),
        CheckId::CpuGovernor => machine::governor(measured),
        CheckId::LimitNofile => machine::nofile(spec, measured),
        CheckId::ClockSync => machine::clock(measured),
        CheckId::ClockOffset => network::clock_offset(measured),
        CheckId::NetPorts => machine::ports(measured),
        CheckId::NetFirewall => network::firewall(measured),
        CheckId::NetReach => network::reach(measured),
        CheckId::NetRoundTrip => network::round_trip(spec, measured),
        CheckId::NetLoss => network::loss(measured),
        CheckId::NetMtu => network::mtu(measured),
        CheckId::NameResolve => network::names(spec, measured),
        CheckId::NameSrv => network::srv(spec, measured),
        CheckId::NameSan => certificates::names(spec, measured),
        CheckId::TlsFiles => certificates::files(spec, measured),
        CheckId::TlsChain => certificates::chain(spec, measured),
        CheckId::TlsExpiry => certificates::expiry(spec, measured),
        CheckId::Quota => machine::quota(spec, measured),
        CheckId::DataState => machine::data(spec, measured),
        CheckId::SystemSystemd => machine::systemd(measured),
        CheckId::SystemVirtual => machine::virtualization(measured),
        CheckId::SystemUpdates => updates::pending(measured),
        CheckId::SystemReboot => updates::reboot(measured),
        CheckId::SystemSizing => sizing::sizing(spec, measured),
    };
    if spec.required_checks.contains(&id) {
        return apply_requirement(finding, measured);
    }
    apply_skip(&mut finding, spec, measured.unix_seconds);
    finding
}

/// A required check is ok or fails. Neither an override nor the profile changes that.
fn apply_requirement(mut finding: Finding, measured: &Measurements) -> Finding {
    let id = finding.id;
    let needs_mounted_disk = id.needs_disk_probes() || matches!(id, CheckId::DiskFree | CheckId::Quota);
    if needs_mounted_disk && measured.is_data_disk_pending {
        finding = unknown(id, &finding.threshold, "node.data_disk is not mounted yet")
            .advice("require this check once the data is on that disk");
    }

    finding.is_required = true;
    if finding.verdict != Verdict::Ok {
        let rule = "preflight.require accepts only ok, and no override";
        finding.advice = match finding.advice.as_str() {
            "" => rule.to_owned(),
            advice => format!("{rule}; {advice}"),
        };
        finding.verdict = Verdict::Fail;
    }
    finding
}

/// Replaces a bad verdict with `Skip` if the operator has overridden the check and the override has not expired.
fn apply_skip(finding: &mut Finding, spec: &Spec, now: u64) {
    let bad = matches!(finding.verdict, Verdict::Warn | Verdict::Fail | Verdict::Unknown);
    let mut skips = spec.skipped_checks.iter().filter(|skip| bad && skip.id == finding.id);
    let is_in_effect = |until: Option<&Day>| until.is_none_or(|until| !until.is_over(now));
    // The last entry wins: the command line overrides the configuration.
    let Some(skip) = skips.next_back() else {
        downgrade_in_dev(finding, spec);
        return;
    };
    if is_in_effect(skip.until.as_ref()) {
        finding.verdict = Verdict::Skip;
        let until = skip.until.as_ref();
        let until = until.map(|until| format!(", until {until}"));
        finding.advice = format!("skipped: {}{}", skip.reason, until.unwrap_or_default());
        return;
    }
    if let Some(until) = &skip.until {
        finding.advice = format!("{}; skipped until {until}: {}", finding.advice, skip.reason);
    }
    downgrade_in_dev(finding, spec);
}

fn downgrade_in_dev(finding: &mut Finding, spec: &Spec) {
    if spec.profile == Profile::Dev && finding.verdict == Verdict::Fail {
        finding.verdict = Verdict::Warn;
    }
}

fn unknown(id: CheckId, threshold: &str, why: impl std::fmt::Display) -> Finding {
    let value = format!("{NOT_DETERMINED}: {why}");
    Finding::new(id, Verdict::Unknown, value, threshold)
}

fn millis(duration: Duration) -> String {
    format!("{:.2} ms", duration.as_secs_f64() * 1000.0)
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
pub(in crate::checks) mod tests;
