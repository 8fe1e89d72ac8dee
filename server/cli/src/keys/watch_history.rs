//! Reads the history of keys through a watch, for servers without Holdfast's `PastService`: etcd, and etcd's gRPC
//! proxy.

use std::time::Duration;

use holdfast_server::for_tools::clock;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest};
use proto::holdfastpb::PastChange;
use proto::mvccpb::Event;
use proto::mvccpb::event::EventType;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::changes::HistoryBounds;
use super::{KeySelector, pages};
use crate::CommandError;
use crate::client::Connection;

/// Interval between progress requests. The request must be repeated, because a watcher reports its progress only once
/// it is synced.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// After this time without a response, the server is assumed not to report progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest time to wait for any response from the server.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// How a watch ended.
enum WatchOutcome {
    Complete(Vec<Event>),
    /// The start revision was compacted; holds the oldest revision that can be read.
    Compacted(i64),
    /// The server canceled the watch; holds its reason.
    Canceled(String),
    TimedOut,
}

/// Fetches the changes since the last compaction, and the versions that were current at that compaction. The oldest
/// comes first.
pub(super) async fn find(
    connection: &Connection,
    keys: &KeySelector,
) -> Result<(Vec<PastChange>, HistoryBounds), CommandError> {
    let refused = |status| connection.call_error("read the key", &status);
    let (_, newest) = pages::get(connection, &keys.key, 0).await.map_err(refused)?;
    let endpoint = &connection.endpoint;
    let mut compacted = 0;
    let events = loop {
        match events(connection, keys, compacted.max(1), newest).await? {
            WatchOutcome::Complete(events) => break events,
            WatchOutcome::Compacted(oldest) => compacted = oldest,
            WatchOutcome::Canceled(reason) => {
                let text = format!("{endpoint} did not return the changes: {reason}");
                return Err(CommandError::environment(text));
            }
            WatchOutcome::TimedOut => {
                return Err(CommandError::environment(format!(
                    "{endpoint} does not report the progress of a watch; if it is a proxy, set --endpoints to a member"
                )));
            }
        }
    };
    let mut kept = Vec::new();
    if compacted > 0 {
        let read = pages::for_each(connection, keys, compacted, |pair| kept.push(pair));
        read.await.map_err(refused)?;
        kept.retain(|pair| pair.mod_revision < compacted);
        kept.sort_by_key(|pair| pair.mod_revision);
    }
    let changes = kept
        .into_iter()
        .map(|pair| Event {
            r#type: EventType::Put.into(),
            kv: Some(pair),
            prev_kv: None,
        })
        .chain(events)
        .map(|event| PastChange {
            event: Some(event),
            ..PastChange::default()
        });
    Ok((changes.collect(), HistoryBounds { compacted, newest }))
}

/// The events of `keys` from one revision to another.
async fn events(connection: &Connection, keys: &KeySelector, from: i64, to: i64) -> Result<WatchOutcome, CommandError> {
    // Revision 1 is the empty store, so there are no events up to that revision.
    if to <= 1 {
        return Ok(WatchOutcome::Complete(Vec::new()));
    }
    let watch = async |watched, timeout| watch(connection, watched, keys, from, to, timeout).await;
    match watch(keys, PROGRESS_TIMEOUT).await? {
        WatchOutcome::TimedOut => {}
        watched => return Ok(watched),
    }
    // etcd's gRPC proxy ignores progress requests, so fall back to watching all keys. Such a watch needs no progress
    // reports, because it has an event in every revision.
    let all = KeySelector::new("".as_ref(), true);
    match watch(&all, RESPONSE_TIMEOUT).await {
        // The user may lack permission to read all keys. Retry the original watch, in case the server was only slow.
        Ok(WatchOutcome::Canceled(_)) | Err(_) => watch(keys, RESPONSE_TIMEOUT).await,
        watched => watched,
    }
}

/// Watches the keys `watched`, and keeps the events of `wanted`.
async fn watch(
    connection: &Connection,
    watched: &KeySelector,
    wanted: &KeySelector,
    from: i64,
    to: i64,
    timeout: Duration,
) -> Result<WatchOutcome, CommandError> {
    let (requests, receiver) = mpsc::unbounded_channel();
    let send = |request| {
        let request_union = Some(request);
        // Sending only fails if the server has ended the stream with an error. That error is read below.
        let _ = requests.send(WatchRequest { request_union });
    };
    send(RequestUnion::CreateRequest(WatchCreateRequest {
        key: watched.key.clone().into(),
        range_end: watched.end.clone().into(),
        start_revision: from,
        ..Default::default()
    }));
    let stream = UnboundedReceiverStream::new(receiver);
    let mut client = WatchClient::new(connection.channel.clone()).max_decoding_message_size(usize::MAX);
    let responses = client.watch(connection.request(stream)).await;
    let refused = |status| connection.call_error("return the changes", &status);
    let mut responses = responses.map_err(refused)?.into_inner();
    let wanted = wanted.range();
    let mut events = Vec::new();
    let mut last_response = clock::monotonic();
    while last_response.elapsed() < timeout {
        send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        let Ok(response) = tokio::time::timeout(PROGRESS_INTERVAL, responses.message()).await else {
            continue;
        };
        let Some(response) = response.map_err(refused)? else {
            return Ok(WatchOutcome::Canceled("the stream has ended".to_owned()));
        };
        last_response = clock::monotonic();
        if response.compact_revision > 0 {
            return Ok(WatchOutcome::Compacted(response.compact_revision));
        }
        if response.canceled {
            return Ok(WatchOutcome::Canceled(response.cancel_reason));
        }
        let reached = match response.events.last() {
            Some(event) => event.kv.as_ref().map_or(0, |pair| pair.mod_revision),
            None if response.created => 0,
            None => response.header.map_or(0, |header| header.revision),
        };
        events.extend(response.events.into_iter().filter(|event| {
            let pair = event.kv.as_ref();
            pair.is_some_and(|pair| pair.mod_revision <= to && wanted.contains(&pair.key))
        }));
        if reached >= to {
            return Ok(WatchOutcome::Complete(events));
        }
    }
    Ok(WatchOutcome::TimedOut)
}
