//! Gets the samples of a member's load. Holdfast has a record of them; etcd is observed through a watch.

use std::time::Duration;

use futures_util::StreamExt as _;
use prost::Message as _;
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{AuthenticateRequest, WatchCreateRequest, WatchRequest};
use proto::holdfastpb::SpaceLoadRequest;
use proto::holdfastpb::space_client::SpaceClient;
use proto::mvccpb::event::EventType;
use proto::mvccpb::{Event, KeyValue};
use sizing::{HistoryPolicy, KUBERNETES_INTERVAL, LoadRecord, LoadSample, RECORD_OVERHEAD, RecordTotal};
use tonic::{Code, Response, Status};

use super::usage::{BATCH_BYTES_MAX, SCAN_TIMEOUT, share_of_pages};
use super::{Alarm, MemberClient, MemberError, READ_TIMEOUT};
use crate::clock;

/// The number of samples in an observation.
const SAMPLES: u32 = 32;
/// kube-apiserver writes this key with each compaction.
const KUBERNETES_COMPACTION_KEY: &[u8] = b"compact_rev_key";

/// A user and a password.
#[derive(Clone)]
pub(super) struct Login(String, String);

impl std::fmt::Debug for Login {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl MemberClient {
    /// Gets a token for the status and the measurements, instead of a certificate's user.
    pub(crate) fn log_in(&mut self, name: &str, password: &str) -> Result<(), MemberError> {
        let mut auth = AuthClient::new(self.channel.clone());
        let request = AuthenticateRequest {
            name: name.into(),
            password: password.into(),
        };
        let response = self.call("Auth.Authenticate", READ_TIMEOUT, auth.authenticate(request))?;
        let token = response
            .token
            .parse()
            .map_err(|_| self.implausible("a token that is not ASCII"))?;
        self.token = Some(token);
        self.login = Some(Login(name.to_owned(), password.to_owned()));
        Ok(())
    }

    /// Replaces the token, if there is one. It may have expired during an observation.
    pub(crate) fn log_in_again(&mut self) -> Result<(), MemberError> {
        self.token = None;
        self.login
            .take()
            .map_or(Ok(()), |Login(name, password)| self.log_in(&name, &password))
    }

    /// The member's own record, which ends with a new sample. `None` if it runs etcd or an earlier release.
    pub(crate) fn load_record(&mut self) -> Result<Option<LoadRecord>, MemberError> {
        let mut space = SpaceClient::new(self.channel.clone());
        match self.call(
            "Space.Load",
            SCAN_TIMEOUT,
            space.load(self.request(SpaceLoadRequest {})),
        ) {
            Err(MemberError::Refused {
                code: Code::Unimplemented,
                ..
            }) => Ok(None),
            response => match response?.load {
                Some(record) if !record.samples.is_empty() => Ok(Some(record)),
                _ => Err(self.implausible("a load without samples")),
            },
        }
    }

    /// Reads all keys once, and then follows their changes for `duration`. The samples count no requests.
    pub(crate) fn observe_load(&mut self, duration: Duration) -> Result<LoadRecord, MemberError> {
        let mut store = WatchedStore::default();
        self.read_all_pairs(|pair| store.add_current(pair))?;

        let mut watch = WatchClient::new(self.channel.clone()).max_decoding_message_size(BATCH_BYTES_MAX);
        let all_keys = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
                key: vec![0].into(),
                range_end: vec![0].into(),
                prev_kv: true,
                ..WatchCreateRequest::default()
            })),
        };
        let requests = self.request(futures_util::stream::iter([all_keys]).chain(futures_util::stream::pending()));
        let mut samples = vec![store.sample];
        let following = async {
            let mut responses = watch.watch(requests).await?.into_inner();
            let started = clock::now();
            for number in 1..=SAMPLES {
                let due = started + duration * number / SAMPLES;
                while clock::now() < due
                    && let Ok(response) = tokio::time::timeout_at(due.into(), responses.message()).await
                {
                    let response = response?.ok_or_else(|| Status::unavailable("the watch has ended"))?;
                    if response.canceled {
                        return Err(Status::aborted(format!(
                            "the watch was cancelled: {}",
                            response.cancel_reason
                        )));
                    }
                    response.events.iter().for_each(|event| store.apply(event));
                }
                store.sample.millis = started.elapsed().as_millis() as u64;
                samples.push(store.sample);
            }
            Ok(Response::new(()))
        };
        self.call("Watch.Watch", duration + READ_TIMEOUT, following)?;
        self.log_in_again()?;

        // A member without a leader sends no events, and must not pass for an idle one.
        self.check_linearizable_read()?;
        let status = self.status()?;
        let kubernetes = if store.is_compacted_by_kubernetes {
            KUBERNETES_INTERVAL
        } else {
            Duration::ZERO
        };
        Ok(LoadRecord {
            samples,
            quota: status.quota.map_or(0, |quota| quota.bytes()),
            file_bytes: status.size.bytes(),
            used_bytes: status.in_use.bytes(),
            has_space_alarm: status.alarms().contains(&Alarm::NoSpace),
            history: Some(HistoryPolicy {
                kubernetes_millis: kubernetes.as_secs() * 1000,
                ..HistoryPolicy::default()
            }),
        })
    }

    fn implausible(&self, what: &str) -> MemberError {
        MemberError::Implausible {
            url: self.url.clone(),
            what: what.to_owned(),
        }
    }
}

/// A store that has only its current keys when the observation begins, and that nothing compacts.
#[derive(Default)]
struct WatchedStore {
    sample: LoadSample,
    last_revision: i64,
    is_compacted_by_kubernetes: bool,
}

impl WatchedStore {
    fn add_current(&mut self, pair: &KeyValue) {
        add(&mut self.sample.live, pair);
        self.add_pages(pair);
    }

    fn apply(&mut self, event: &Event) {
        let Some(pair) = &event.kv else { return };
        let is_deletion = event.r#type() == EventType::Delete;
        self.add_pages(pair);

        let sample = &mut self.sample;
        add(&mut sample.written, pair);
        add(
            if is_deletion {
                &mut sample.past
            } else {
                &mut sample.live
            },
            pair,
        );
        sample.revisions += u64::from(pair.mod_revision != self.last_revision);
        self.last_revision = pair.mod_revision;

        // A compaction may have removed the previous value. It was probably like the new one.
        if is_deletion || pair.version > 1 {
            let previous = event.prev_kv.as_ref().unwrap_or(pair);
            add(&mut sample.past, previous);
            let live = sample.live.get_or_insert_default();
            live.records = live.records.saturating_sub(1);
            live.bytes = live.bytes.saturating_sub(previous.encoded_len() as u64);
        }
    }

    fn add_pages(&mut self, pair: &KeyValue) {
        self.sample.used_bytes += share_of_pages(pair.encoded_len() as u64 + RECORD_OVERHEAD);
        self.is_compacted_by_kubernetes |= pair.key == KUBERNETES_COMPACTION_KEY;
    }
}

fn add(total: &mut Option<RecordTotal>, pair: &KeyValue) {
    let total = total.get_or_insert_default();
    total.records += 1;
    total.bytes += pair.encoded_len() as u64;
}
