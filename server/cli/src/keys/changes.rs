//! Fetches the changes of keys with their times and authors, which only Holdfast records.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use proto::holdfastpb::past_client::PastClient;
use proto::holdfastpb::{PastChange, PastChangesRequest, PastPlace};
use proto::mvccpb::KeyValue;
use serde_json::Value;
use tonic::Code;

use super::{KeySelector, display};
use crate::client::Connection;
use crate::{CommandError, ToolExit, time_format};

/// [`visit_newest_first`] holds at most this much, unless a single revision is larger.
const WINDOW_BYTES_MAX: usize = 16 << 20;

/// The revisions that a member's history covers.
#[derive(Clone, Copy, Default)]
pub(super) struct HistoryBounds {
    /// The compaction revision: versions replaced before it are gone. 0 if there was no compaction.
    pub(super) compacted: i64,
    pub(super) newest: i64,
}

/// Reads the changes within some revisions, oldest first.
struct ChangePages<'a> {
    connection: &'a Connection,
    keys: &'a KeySelector,
    next: Option<PastPlace>,
    last_revision: i64,
    /// `None` until the first response, which a server without this API, such as etcd, does not give.
    bounds: Option<HistoryBounds>,
}

impl<'a> ChangePages<'a> {
    fn new(connection: &'a Connection, keys: &'a KeySelector, revisions: RangeInclusive<i64>) -> ChangePages<'a> {
        let (revision, last_revision) = revisions.into_inner();
        ChangePages {
            connection,
            keys,
            next: Some(PastPlace { revision, sub: 0 }),
            last_revision,
            bounds: None,
        }
    }

    async fn next(&mut self) -> Result<Option<Vec<PastChange>>, CommandError> {
        if self.next.is_none() {
            return Ok(None);
        }
        let connection = self.connection;
        let request = PastChangesRequest {
            key: self.keys.key.clone().into(),
            range_end: self.keys.end.clone().into(),
            from: self.next.take(),
            newest: 0,
        };
        let mut client = PastClient::new(connection.channel.clone()).max_decoding_message_size(usize::MAX);
        let mut response = match client.changes(connection.request(request)).await {
            Ok(response) => response.into_inner(),
            Err(status) if status.code() == Code::Unimplemented && self.bounds.is_none() => return Ok(None),
            Err(status) => return Err(connection.call_error("return the changes", &status)),
        };
        self.bounds = Some(HistoryBounds {
            compacted: response.compact_revision,
            newest: response.header.map_or(0, |header| header.revision),
        });
        self.next = response.next.filter(|next| next.revision <= self.last_revision);
        let is_selected = |pair: &KeyValue| pair.mod_revision <= self.last_revision && self.keys.selects(&pair.key);
        response.changes.retain(|change| pair(change).is_some_and(is_selected));
        Ok(Some(response.changes))
    }
}

/// Visits the changes from revision `from` on that have not been compacted. Returns `None` if the server lacks this API.
///
/// A member returns changes oldest first, so a long history is read in windows of revisions, from its end backwards.
pub(super) async fn visit_newest_first(
    connection: &Connection,
    keys: &KeySelector,
    from: i64,
    mut visit: impl FnMut(&PastChange) -> Result<(), ToolExit>,
) -> Result<Option<HistoryBounds>, ToolExit> {
    let (mut last, mut span) = (i64::MAX, i64::MAX);
    let mut newest = None;
    loop {
        let first = last.saturating_sub(span - 1).max(from);
        let mut pages = ChangePages::new(connection, keys, first..=last);
        let (mut window, mut bytes) = (Vec::new(), 0);
        while (bytes <= WINDOW_BYTES_MAX || first == last)
            && let Some(page) = pages.next().await?
        {
            bytes += page.iter().map(held_bytes).sum::<usize>();
            window.extend(page);
        }
        let Some(bounds) = pages.bounds else {
            return Ok(None);
        };

        if let Some(reached) = pages.next {
            // The window is too large. Its beginning shows how many revisions fit.
            let oldest = window.first().and_then(pair).map_or(first, |pair| pair.mod_revision);
            (last, span) = (last.min(bounds.newest), ((reached.revision - oldest) / 2).max(1));
            continue;
        }
        let newest = *newest.get_or_insert(last.min(bounds.newest));
        window.iter().rev().try_for_each(&mut visit)?;
        if first == from {
            return Ok(Some(HistoryBounds { newest, ..bounds }));
        }
        last = first - 1;
        if bytes < WINDOW_BYTES_MAX / 4 {
            span = span.saturating_mul(2);
        }
    }
}

fn held_bytes(change: &PastChange) -> usize {
    size_of::<PastChange>() + pair(change).map_or(0, |pair| pair.key.len() + pair.value.len())
}

/// When and by whom a change was made, as far as the member knows.
#[derive(Default)]
pub(crate) struct ChangeOrigin {
    /// A Unix time, or 0.
    second: i64,
    is_upper_bound: bool,
    user: String,
}

impl ChangeOrigin {
    pub(crate) fn of(change: &PastChange) -> ChangeOrigin {
        ChangeOrigin {
            second: change.second,
            is_upper_bound: change.is_upper_bound,
            user: change.user.clone(),
        }
    }

    /// The time and the author, where known, each preceded by `separator`.
    pub(crate) fn format(&self, separator: &str) -> String {
        let mut text = String::new();
        if self.second != 0 {
            text += &format!("{separator}{}", time_format::format_utc(self.second));
            if self.is_upper_bound {
                text += " or earlier";
            }
        }
        if !self.user.is_empty() {
            text += &format!("{separator}by {}", display::key(self.user.as_bytes()));
        }
        text
    }

    pub(super) fn json_time(&self) -> Value {
        (self.second > 0).then(|| time_format::format_utc(self.second)).into()
    }

    pub(super) fn json_user(&self) -> Value {
        (!self.user.is_empty()).then_some(self.user.as_str()).into()
    }
}

/// The last change of each key within these revisions. Empty if the server is etcd.
pub(crate) async fn last_changes_in(
    connection: &Connection,
    keys: &KeySelector,
    revisions: RangeInclusive<i64>,
) -> Result<HashMap<Bytes, ChangeOrigin>, CommandError> {
    let mut last = HashMap::new();
    if revisions.is_empty() {
        return Ok(last);
    }
    let mut pages = ChangePages::new(connection, keys, revisions);
    while let Some(page) = pages.next().await? {
        // The key is copied, because it shares its memory with the whole page.
        let with_key = |change| Some((Bytes::copy_from_slice(&pair(change)?.key), ChangeOrigin::of(change)));
        last.extend(page.iter().filter_map(with_key));
    }
    Ok(last)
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

pub(crate) fn pair(change: &PastChange) -> Option<&KeyValue> {
    change.event.as_ref()?.kv.as_ref()
}
