//! Health probes, which measure the round-trip time and the clock difference to another member.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use http::Request;
use http::header::HOST;
use http_body_util::{BodyExt, Limited};

use super::connect::authority;
use super::full_body;
use super::pipeline::POST_TIMEOUT;
use super::transport::{Peer, TransportState};
use crate::sys::clock;

/// Interval between probes; etcd's value.
const PROBE_INTERVAL: Duration = Duration::from_secs(4);
/// Clock differences above this are logged; etcd's value.
const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(1);
/// Minimum interval between warnings about a clock difference; etcd's value.
const CLOCK_WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum size of the response to a probe, which is a line of JSON.
const PROBE_BYTES_MAX: usize = 4 << 10;

/// Probes a member periodically to measure the round-trip time and the clock difference.
pub(super) async fn probe(shared: Arc<TransportState>, peer: Arc<Peer>) {
    let mut last_warning: Option<Instant> = None;
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let Some(url) = peer.url() else {
            continue;
        };
        let result = tokio::time::timeout(POST_TIMEOUT, probe_one(&shared, &url)).await;
        let Ok(Some(probe_result)) = result else {
            // The last offset stays. Otherwise a leader would return to a clock that it knows to be wrong.
            continue;
        };
        // The error of the measurement grows with the round-trip time, so the offset from a slow probe is not used.
        if probe_result.round_trip < CLOCK_DIFFERENCE_MAX {
            shared.set_clock_offset(&peer, probe_result.clock_offset());
        }
        let metrics = shared.metrics();
        metrics.record_round_trip(peer.id, probe_result.round_trip);
        let has_warned = last_warning.is_some_and(|at| clock::monotonic() - at < CLOCK_WARNING_INTERVAL);
        // The peer may have read its clock at any time within the round trip.
        let certain_difference = probe_result
            .clock_difference
            .saturating_sub(probe_result.round_trip / 2);
        if certain_difference > CLOCK_DIFFERENCE_MAX && !has_warned {
            last_warning = Some(clock::monotonic());
            tracing::warn!(
                peer = %peer.id,
                difference = ?probe_result.clock_difference,
                round_trip = ?probe_result.round_trip,
                "the clock of a peer differs from this member's; synchronize both, for example \
                 with NTP"
            );
        }
    }
}

/// The result of a probe.
pub(super) struct ProbeResult {
    pub(super) round_trip: Duration,
    /// The difference between the peer's clock and this member's.
    pub(super) clock_difference: Duration,
    /// Whether the peer's clock is ahead.
    is_ahead: bool,
}

impl ProbeResult {
    /// Milliseconds by which the peer's clock is ahead.
    fn clock_offset(&self) -> i64 {
        let offset = i64::try_from(self.clock_difference.as_millis()).unwrap_or(i64::MAX);
        if self.is_ahead { offset } else { -offset }
    }
}

pub(super) async fn probe_one(shared: &TransportState, url: &str) -> Option<ProbeResult> {
    let mut connection = shared.dialer.connect(url).await.ok()?;
    let request = Request::get("/raft/probing")
        .header(HOST, authority(url))
        .body(full_body(Bytes::new()));
    let (started, wall) = (clock::monotonic(), clock::wall());
    let response = connection.send_request(request.ok()?).await.ok()?;
    let round_trip = clock::monotonic() - started;
    if !response.status().is_success() {
        return None;
    }
    let body = Limited::new(response.into_body(), PROBE_BYTES_MAX);
    let peer_time = parse_probe_time(&body.collect().await.ok()?.to_bytes())?;
    // Assume that both directions take the same time.
    let own_time = wall + round_trip / 2;
    let ahead = peer_time.duration_since(own_time);
    Some(ProbeResult {
        round_trip,
        clock_difference: ahead.unwrap_or_else(|behind| behind.duration()),
        is_ahead: peer_time > own_time,
    })
}

/// The time in the response to a probe.
fn parse_probe_time(response: &[u8]) -> Option<SystemTime> {
    #[derive(serde::Deserialize)]
    struct ProbeResponse {
        #[serde(rename = "Now")]
        now: String,
    }
    let response: ProbeResponse = serde_json::from_slice(response).ok()?;
    let format = &time::format_description::well_known::Rfc3339;
    let now = time::OffsetDateTime::parse(&response.now, format).ok()?;
    Some(now.into())
}
