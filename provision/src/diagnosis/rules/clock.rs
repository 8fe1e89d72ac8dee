//! A clock that is so wrong that certificates are rejected. A renewal would not help, so this finding replaces theirs.

use crate::config::TimeSpan;
use crate::diagnosis::observation::Validity;
use crate::diagnosis::{Finding, Member, Observation, Situation, State, Step};

/// The hosts report within minutes of each other.
const REPORT_SPREAD_MAX: u64 = 3600;

impl Situation {
    pub(super) fn wrong_clock(&self, member: &Member, observation: &Observation) -> Option<Finding> {
        let (jump, reference) = match self.offset_from_majority(observation) {
            Some(offset) if offset.unsigned_abs() > REPORT_SPREAD_MAX => (offset, "the other hosts"),
            _ => (observation.clock_jump?, "what its last renewal suggests"),
        };

        // A host that was off for a long time has jumped too, so there must be harm.
        let now = observation.unix_seconds.cast_signed();
        let is_rejected = |validity: &Validity| {
            let period = validity.not_before..=validity.not_after;
            period.contains(&(now - jump)) && !period.contains(&now)
        };
        let of_hosts = self.observations().flat_map(|other| &other.certificates);
        let essential = of_hosts
            .filter(|file| file.is_essential)
            .flat_map(|file| &file.validity);
        if !essential.chain(&observation.application_certificates).any(is_rejected) {
            return None;
        }

        let direction = if jump > 0 { "ahead of" } else { "behind" };
        let amount = TimeSpan::from_secs(jump.unsigned_abs() / 3600 * 3600);
        let confirm = Step::RenewCertificates { all: true };
        let remedy = self
            .check_again_after("set the clock, and check the time service")
            .or(format!("if the clock of {} is right, run there", member.name), confirm);
        let finding = Finding::on(
            &member.name,
            State::ClockWrong,
            "the clock seems wrong",
            "certificates are rejected",
            remedy,
        );
        Some(finding.detail(format!(
            "it says {}, {amount} {direction} {reference}",
            timespec::format_utc(observation.unix_seconds)
        )))
    }

    /// `None` unless three hosts have reported their time.
    fn offset_from_majority(&self, observation: &Observation) -> Option<i64> {
        let mut times = Vec::from_iter(
            self.observations()
                .map(|other| other.unix_seconds)
                .filter(|time| *time > 0),
        );
        times.sort_unstable();
        let has_majority = times.len() >= 3 && observation.unix_seconds > 0;
        has_majority.then(|| observation.unix_seconds.cast_signed() - times[times.len() / 2].cast_signed())
    }
}
