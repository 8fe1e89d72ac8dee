//! Disarms the alarm NOSPACE automatically, if configured, once compaction and reclaimed space have brought the
//! database below its quota again.

use std::sync::Arc;
use std::time::Duration;

use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{AlarmRequest, InternalRaftRequest};
use state_machine::{Alarm, AlarmKind};

use crate::handle::caller::Caller;
use crate::handle::local_member::LocalMember;

const INTERVAL: Duration = Duration::from_secs(1);
/// The alarm is disarmed only if the database is smaller than this percentage of its quota, so that the alarm does not
/// flap.
const QUOTA_PERCENT: u64 = 90;

/// Disarms NOSPACE alarms when the database is small enough, if `enabled` is set. Runs until the future is dropped.
pub(crate) async fn run(enabled: bool, member: Arc<LocalMember>) {
    let Some(quota) = member.limits().quota.filter(|_| enabled) else {
        return std::future::pending().await;
    };
    let alarm = Alarm {
        member: member.identity().member,
        kind: AlarmKind::NoSpace,
    };
    loop {
        tokio::time::sleep(INTERVAL).await;
        let state = member.state();
        let raised = state.alarms.iter().any(|active| active == alarm);
        if !raised || state.size >= quota / 100 * QUOTA_PERCENT {
            continue;
        }
        let request = InternalRaftRequest {
            alarm: Some(AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: alarm.member.0,
                alarm: alarm.kind.to_wire(),
            }),
            ..Default::default()
        };
        match member.submit(&Caller::member(), request).await {
            Ok(_) => {
                member.metrics().space.alarms_cleared.inc();
                tracing::warn!(
                    size = state.size,
                    quota,
                    "the database is below its quota again: the alarm NOSPACE was cleared"
                );
            }
            Err(status) => {
                tracing::warn!(error = status.message(), "cannot clear the alarm NOSPACE");
            }
        }
    }
}
