//! Samples the recent traffic and the served users.

use std::time::Duration;

use crate::handle::local_member::LocalMember;
use crate::sys::clock;
use crate::telemetry::recent_traffic::Sample;

const INTERVAL: Duration = Duration::from_secs(5);
/// The lateness of a timer with this period shows for how long the process has not run.
const TICK: Duration = Duration::from_millis(500);
/// A busy machine can delay a timer by this much without harm to the clients.
const LATENESS_MAX: Duration = Duration::from_millis(250);

pub(crate) fn current_sample(member: &LocalMember) -> Sample {
    let outcomes = &member.metrics.requests.outcomes;
    let peers = member.transport.peer_traffic();
    member.metrics.traffic.take(clock::monotonic(), outcomes, peers)
}

/// Runs until the future is dropped.
pub(crate) async fn run(member: &LocalMember) {
    loop {
        member.metrics.traffic.push(current_sample(member));
        member.metrics.served_users.sample(clock::monotonic());

        let next_sample = clock::monotonic() + INTERVAL;
        while clock::monotonic() < next_sample {
            let due = clock::monotonic() + TICK;
            tokio::time::sleep(TICK).await;
            let lateness = clock::monotonic().saturating_duration_since(due);
            if lateness > LATENESS_MAX {
                member.metrics.traffic.add_pause(lateness);
            }
        }
    }
}
