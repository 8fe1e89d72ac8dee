//! Recognises the log entries that change nothing. `provision status` proposes such entries, and must not keep the
//! archiver of an idle cluster busy.

use prost::Message;
use proto::etcdserverpb::InternalRaftRequest;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::holdfastpb::PastEntry;

/// `raftpb.EntryNormal`.
const NORMAL: u32 = 0;

/// Whether the entry only reads the alarms, the users or the roles. Any unknown entry counts as a change.
pub(crate) fn is_read_only(entry: &PastEntry) -> bool {
    let (NORMAL, Ok(request)) = (entry.kind, InternalRaftRequest::decode(&entry.data[..])) else {
        return false;
    };

    // A record of the quota guard travels with a request for the alarms.
    let lists_alarms = request.alarm.is_some_and(|alarm| alarm.action() == AlarmAction::Get);
    (lists_alarms && request.quota_record.is_none())
        || request.auth_status.is_some()
        || request.auth_user_list.is_some()
        || request.auth_user_get.is_some()
        || request.auth_role_list.is_some()
        || request.auth_role_get.is_some()
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::{AlarmRequest, AuthUserListRequest, PutRequest};

    use super::*;

    #[test]
    fn only_reads_are_read_only() {
        let check = |change: &dyn Fn(&mut InternalRaftRequest)| {
            let mut request = InternalRaftRequest::default();
            change(&mut request);
            is_read_only(&PastEntry {
                data: request.encode_to_vec().into(),
                ..PastEntry::default()
            })
        };
        let alarm = |action: AlarmAction| AlarmRequest {
            action: action.into(),
            ..AlarmRequest::default()
        };
        assert!(check(&|request| request.alarm = Some(alarm(AlarmAction::Get))));
        assert!(check(&|request| request.auth_user_list = Some(AuthUserListRequest {})));
        assert!(!check(&|request| request.alarm = Some(alarm(AlarmAction::Activate))));
        assert!(!check(&|request| request.put = Some(PutRequest::default())));
        assert!(!check(&|_| {}));
    }
}
