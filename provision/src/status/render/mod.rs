//! The forms of `provision status`. They only format reports and their diagnosis: no request, and no threshold.

pub(crate) mod cluster;
pub(super) mod rows;
#[cfg(test)]
mod tests;
pub(super) mod watch;

use crate::config::Spec;
use crate::diagnosis::observation::Probe;
use crate::diagnosis::{Diagnosis, Observation, Situation};

/// The report of this host, and its diagnosis.
pub(super) struct HostStatus {
    situation: Situation,
    pub(super) diagnosis: Diagnosis,
}

impl HostStatus {
    pub(super) fn new(spec: &Spec, observation: Observation) -> HostStatus {
        let has_evidence = observation.extended.evidence.is_some();
        let situation = Situation::of_host(spec, observation);
        let diagnosis = if has_evidence {
            situation.diagnose_with_claims()
        } else {
            situation.diagnose()
        };
        HostStatus { situation, diagnosis }
    }

    pub(super) fn observation(&self) -> &Observation {
        self.situation.observations().next().expect("this host is observed")
    }

    /// All members, ordered by name.
    pub(super) fn probes(&self) -> Vec<(&str, &Probe)> {
        self.observation().probes(&self.situation.members[0].name)
    }

    /// The member that reports itself as the leader.
    fn leader(&self) -> Option<&str> {
        let (leader, _) = self
            .situation
            .responses()
            .find(|(_, response)| response.status.is_leader())?;
        Some(&leader.name)
    }

    /// Such as "2 of 3 members".
    fn responding_count(&self) -> String {
        format!(
            "{} of {} members",
            self.situation.responses().count(),
            self.situation.members.len()
        )
    }
}
