//! Disarms the alarms whose cause is gone: those of members that were removed, and, if configured, this member's
//! NOSPACE once compaction and reclaimed space have brought its database below its limit again.

use std::sync::Arc;
use std::time::Duration;

use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{AlarmRequest, InternalRaftRequest};
use state_machine::{Alarm, AlarmKind};

use crate::handle::caller::Caller;
use crate::handle::local_member::LocalMember;

const INTERVAL: Duration = Duration::from_secs(1);
/// The alarm is disarmed only if the database is smaller than this percentage of its hard limit, so that the alarm does
/// not flap.
const LIMIT_PERCENT: u64 = 90;

/// Runs until the future is dropped. Every member does this, because the leader may run etcd.
pub(crate) async fn run(member: Arc<LocalMember>) {
    let own_nospace = Alarm {
        member: member.identity().member,
        kind: AlarmKind::NoSpace,
    };
    loop {
        tokio::time::sleep(INTERVAL).await;
        let (alarms, members, size) = {
            let state = member.state();
            (state.alarms.clone(), state.members.clone(), state.size)
        };
        let (quota, disarms_nospace) = (member.space.quota(), member.settings.borrow().nospace_auto_disarm);
        let has_space = member
            .space
            .hard_limit()
            .is_none_or(|limit| size < limit / 100 * LIMIT_PERCENT);
        for alarm in alarms.iter() {
            if members.is_removed(alarm.member) && disarm(&member, alarm).await {
                tracing::warn!(member = %alarm.member, alarm = alarm.kind.name(), "cleared the alarm of a removed member");
            } else if alarm == own_nospace && disarms_nospace && has_space && disarm(&member, alarm).await {
                member.metrics().space.alarms_cleared.inc();
                tracing::warn!(
                    size,
                    quota,
                    "the database has space again: the alarm NOSPACE was cleared"
                );
            }
        }
    }
}

async fn disarm(member: &LocalMember, alarm: Alarm) -> bool {
    let request = InternalRaftRequest {
        alarm: Some(AlarmRequest {
            action: AlarmAction::Deactivate.into(),
            member_id: alarm.member.0,
            alarm: alarm.kind.to_wire(),
        }),
        ..Default::default()
    };
    let result = member.submit(&Caller::member(), request).await;
    if let Err(status) = &result {
        tracing::warn!(error = status.message(), "cannot clear the alarm {}", alarm.kind.name());
    }
    result.is_ok()
}
