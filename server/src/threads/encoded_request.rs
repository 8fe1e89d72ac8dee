//! Encodes requests as log entries.

use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, message};
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{
    AlarmRequest, DeleteRangeRequest, InternalRaftRequest, PutRequest, RequestHeader, TxnRequest,
};

/// The field number of the header in `InternalRaftRequest`.
const HEADER_FIELD: u32 = 100;
/// Spare capacity for a typical header, so that appending it does not reallocate.
const HEADER_BYTES: usize = 48;

/// An encoded `InternalRaftRequest` that still lacks its header. Requests are passed around encoded, because the
/// decoded struct takes 2 kB regardless of its content, and would be copied on every move.
///
/// An entry is always encoded from the validated request, never copied from the client's bytes. Protobuf decoders
/// disagree about non-canonical encodings, and a committed entry would stop every member whose decoder rejects it.
#[derive(Clone)]
pub(crate) struct EncodedRequest {
    data: Vec<u8>,
    /// See [`member::Proposal::is_repeatable`].
    pub(crate) is_repeatable: bool,
}

/// A client request that is stored unchanged in a field of `InternalRaftRequest`.
pub(crate) trait RaftRequestField: Message {
    /// The number of the field that holds this request type in `InternalRaftRequest`.
    const FIELD: u32;
}

impl RaftRequestField for PutRequest {
    const FIELD: u32 = 4;
}

impl RaftRequestField for DeleteRangeRequest {
    const FIELD: u32 = 5;
}

impl RaftRequestField for TxnRequest {
    const FIELD: u32 = 6;
}

impl EncodedRequest {
    /// The data of a log entry that changes nothing in any version of etcd. The entry is a request to list the alarms.
    pub(crate) fn no_op() -> Vec<u8> {
        let request = InternalRaftRequest {
            alarm: Some(AlarmRequest::default()),
            ..Default::default()
        };
        EncodedRequest::from(request).with_header(&RequestHeader::default())
    }

    /// Appends the header, and returns the data of the log entry.
    pub(crate) fn with_header(self, header: &RequestHeader) -> Vec<u8> {
        let mut data = self.data;
        message::encode(HEADER_FIELD, header, &mut data);
        data
    }
}

impl<R: RaftRequestField> From<&R> for EncodedRequest {
    fn from(request: &R) -> EncodedRequest {
        let length = request.encoded_len();
        let prefix = 1 + encoded_len_varint(length as u64);
        let mut data = Vec::with_capacity(prefix + length + HEADER_BYTES);
        encode_key(R::FIELD, WireType::LengthDelimited, &mut data);
        encode_varint(length as u64, &mut data);
        request.encode_raw(&mut data);
        EncodedRequest {
            data,
            is_repeatable: true,
        }
    }
}

impl From<InternalRaftRequest> for EncodedRequest {
    fn from(request: InternalRaftRequest) -> EncodedRequest {
        debug_assert!(request.header.is_none(), "`with_header` adds the header");

        // These requests follow from the sizes, hashes or versions of the members, which applying them does not check.
        let changes_alarm = request
            .alarm
            .as_ref()
            .is_some_and(|alarm| alarm.action() != AlarmAction::Get);
        let changes_version = request.cluster_version_set.is_some() || request.downgrade_info_set.is_some();
        EncodedRequest {
            data: request.encode_to_vec(),
            is_repeatable: !changes_alarm && !changes_version,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_of_alarms_and_versions_are_not_repeatable() {
        let is_repeatable = |fill: &dyn Fn(&mut InternalRaftRequest)| {
            let mut request = InternalRaftRequest::default();
            fill(&mut request);
            EncodedRequest::from(request).is_repeatable
        };
        for action in [AlarmAction::Get, AlarmAction::Activate, AlarmAction::Deactivate] {
            let found = is_repeatable(&|request| request.alarm.get_or_insert_default().set_action(action));
            assert_eq!(found, action == AlarmAction::Get);
        }
        assert!(!is_repeatable(
            &|request| request.cluster_version_set = Some(Default::default())
        ));
        assert!(!is_repeatable(
            &|request| request.downgrade_info_set = Some(Default::default())
        ));
        assert!(is_repeatable(&|request| request.lease_grant = Some(Default::default())));
    }

    #[test]
    fn direct_encoding_matches_internal_raft_request() {
        let put = PutRequest {
            key: "k".into(),
            value: "v".into(),
            ..Default::default()
        };
        let (delete_range, txn) = (DeleteRangeRequest::default(), TxnRequest::default());
        let header = RequestHeader {
            id: 7,
            username: "u".to_owned(),
            auth_revision: 3,
        };
        let entries = [EncodedRequest::from(&put), (&delete_range).into(), (&txn).into()];
        let whole = InternalRaftRequest {
            header: Some(header.clone()),
            ..Default::default()
        };
        let messages = [
            InternalRaftRequest {
                put: Some(put),
                ..whole.clone()
            },
            InternalRaftRequest {
                delete_range: Some(delete_range),
                ..whole.clone()
            },
            InternalRaftRequest {
                txn: Some(txn),
                ..whole
            },
        ];
        for (entry, message) in entries.into_iter().zip(messages) {
            assert_eq!(entry.with_header(&header), message.encode_to_vec());
            let without = InternalRaftRequest {
                header: None,
                ..message.clone()
            };
            assert_eq!(
                EncodedRequest::from(without).with_header(&header),
                message.encode_to_vec()
            );
        }
    }
}
