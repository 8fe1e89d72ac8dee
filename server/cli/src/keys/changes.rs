//! Fetches the changes of keys with their times and authors, which only Holdfast records.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use proto::holdfastpb::past_client::PastClient;
use proto::holdfastpb::{PastChange, PastChangesRequest, PastPlace};
use proto::mvccpb::KeyValue;
use tonic::Code;

use super::{KeySelector, display};
use crate::client::Connection;
use crate::{CommandError, time_format};

/// The history of some keys, as returned by a member.
#[derive(Default)]
pub(super) struct KeyHistory {
    /// The changes, oldest first.
    pub(super) changes: Vec<PastChange>,
    /// The compaction revision: versions replaced before it are gone. 0 if there was no compaction.
    pub(super) compacted: i64,
    pub(super) newest: i64,
    /// The number of older changes that a limit has left out.
    pub(super) left_out: usize,
}

impl KeyHistory {
    pub(super) fn keep_newest(&mut self, limit: usize) {
        let surplus = self.changes.len().saturating_sub(limit);
        self.changes.drain(..surplus);
        self.left_out += surplus;
    }
}

/// Fetches the newest `limit` changes since a revision that have not been compacted. Returns `None` if the server lacks
/// this API, as etcd does.
pub(super) async fn find(
    connection: &Connection,
    keys: &KeySelector,
    from: i64,
    limit: usize,
) -> Result<Option<KeyHistory>, CommandError> {
    let mut client = PastClient::new(connection.channel.clone()).max_decoding_message_size(usize::MAX);
    let mut found = KeyHistory::default();
    let mut next = Some(PastPlace { revision: from, sub: 0 });
    while next.is_some() {
        let request = PastChangesRequest {
            key: keys.key.clone().into(),
            range_end: keys.end.clone().into(),
            from: next,
            newest: 0,
        };
        let response = match client.changes(connection.request(request)).await {
            Ok(response) => response.into_inner(),
            Err(status) if status.code() == Code::Unimplemented => return Ok(None),
            Err(status) => return Err(connection.call_error("return the changes", &status)),
        };
        found.changes.extend(response.changes);
        found.compacted = response.compact_revision;
        found.newest = response.header.map_or(0, |header| header.revision);
        next = response.next;

        // Dropping changes moves the others, so it waits until that is worthwhile.
        if found.changes.len() / 2 >= limit || next.is_none() {
            found.keep_newest(limit);
        }
    }
    Ok(Some(found))
}

/// The last change of each key within these revisions, without its event. Empty if the server is etcd.
pub(crate) async fn last_changes_in(
    connection: &Connection,
    keys: &KeySelector,
    revisions: RangeInclusive<i64>,
) -> Result<HashMap<Bytes, PastChange>, CommandError> {
    if revisions.is_empty() {
        return Ok(HashMap::new());
    }
    let found = find(connection, keys, *revisions.start(), usize::MAX).await?;
    let changes = found.map_or_else(Vec::new, |found| found.changes);
    let last = changes.into_iter().filter_map(|mut change| {
        let pair = change.event.take()?.kv?;
        let is_within = revisions.contains(&pair.mod_revision);
        is_within.then_some((pair.key, change))
    });
    Ok(last.collect())
}

/// Whether the history contains any of `keys`. Returns false if the request fails.
pub(super) async fn any_exist(connection: &Connection, keys: &KeySelector) -> bool {
    let request = PastChangesRequest {
        key: keys.key.clone().into(),
        range_end: keys.end.clone().into(),
        ..Default::default()
    };
    let mut client = PastClient::new(connection.channel.clone()).max_decoding_message_size(usize::MAX);
    let response = client.changes(connection.request(request)).await;
    response.is_ok_and(|response| !response.get_ref().changes.is_empty())
}

pub(super) fn pair(change: &PastChange) -> Option<&KeyValue> {
    change.event.as_ref()?.kv.as_ref()
}

/// The time and author of a change, where known, each preceded by `separator`.
pub(crate) fn format_time_and_author(change: &PastChange, separator: &str) -> String {
    let mut text = String::new();
    if change.second != 0 {
        text += &format!("{separator}{}", time_format::format_utc(change.second));
        if change.is_upper_bound {
            text += " or earlier";
        }
    }
    if !change.user.is_empty() {
        text += &format!("{separator}by {}", display::key(change.user.as_bytes()));
    }
    text
}
