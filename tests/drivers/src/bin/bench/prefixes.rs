//! Watches of prefixes, while several callers put keys under them.

use std::sync::Barrier;
use std::time::{Duration, Instant};

use prost::Message;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, WatchResponse};

use crate::calls::PUT;
use crate::connection::{self, Caller, ServerAddress};

const WATCHES: usize = 200;

pub(crate) const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// How the watches are spread, and the size of the values that they receive.
#[derive(Clone, Copy)]
pub(crate) struct WatchLayout {
    /// The watches are divided evenly among this many prefixes.
    pub(crate) prefixes: usize,
    /// Streams on each connection.
    pub(crate) streams: usize,
    pub(crate) value_bytes: usize,
}

impl WatchLayout {
    pub(crate) const ONE_PREFIX_EACH: WatchLayout = WatchLayout {
        prefixes: WATCHES,
        streams: 1,
        value_bytes: 256,
    };
}

/// Puts with `in_flight` callers until `end`, while the watches are spread over one connection per address. Returns the
/// latency from the start of each put to each of its events.
///
/// # Panics
/// If a watch misses an event.
#[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
pub(crate) fn run(addresses: &[ServerAddress], in_flight: usize, layout: WatchLayout, end: Instant) -> Vec<Duration> {
    let epoch = Instant::now();
    let created = Barrier::new(addresses.len() + 1);
    let writers = |count, epoch| -> Vec<Writer> { (0..count).map(|next| Writer { layout, next, epoch }).collect() };
    std::thread::scope(|scope| {
        let listeners: Vec<_> = addresses
            .iter()
            .enumerate()
            .map(|(number, address)| {
                let watches = (number..WATCHES)
                    .step_by(addresses.len())
                    .map(move |watch| watch % layout.prefixes);
                let created = &created;
                scope.spawn(move || listen(address, layout.streams, watches, epoch, created))
            })
            .collect();
        created.wait();
        let puts = connection::run_all(addresses, &mut writers(in_flight, Some(epoch)), end).len();
        connection::run(&addresses[0], &mut writers(layout.prefixes, None), epoch);
        let latencies = listeners.into_iter().map(|listener| listener.join());
        let latencies: Vec<_> = latencies
            .flat_map(|latencies| latencies.expect("no watch fails"))
            .collect();
        let events = puts * WATCHES / layout.prefixes;
        assert_eq!(latencies.len(), events, "each put reaches its watches");
        latencies
    })
}

/// Creates the watches and receives events until each has seen its end marker. Returns the event latencies.
fn listen(
    address: &ServerAddress,
    streams: usize,
    watches: impl ExactSizeIterator<Item = usize>,
    epoch: Instant,
    created: &Barrier,
) -> Vec<Duration> {
    let (mut uncreated, mut open) = (watches.len(), watches.len());
    let mut latencies = Vec::new();
    connection::listen(address, WATCH, streams, watches.map(create), |response| {
        let response = WatchResponse::decode(response).expect("an answer");
        if response.created {
            uncreated -= 1;
            if uncreated == 0 {
                created.wait();
            }
        }
        let now = epoch.elapsed();
        for event in response.events {
            let value = event.kv.expect("a pair").value;
            let sent_at = u64::from_be_bytes(*value.first_chunk().expect("a time"));
            match sent_at {
                0 => open -= 1,
                sent_at => latencies.push(now - Duration::from_nanos(sent_at)),
            }
        }
        open > 0
    });
    latencies
}

fn create(prefix: usize) -> Vec<u8> {
    let create = WatchCreateRequest {
        key: format!("prefix/{prefix:03}/").into(),
        range_end: format!("prefix/{prefix:03}0").into(),
        ..Default::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    request.encode_to_vec()
}

/// Puts under one prefix after the other.
struct Writer {
    layout: WatchLayout,
    next: usize,
    /// Each value starts with the time elapsed since this instant. With `None` the time is 0, the end marker for the
    /// watches.
    epoch: Option<Instant>,
}

impl Caller for Writer {
    fn next(&mut self) -> (&'static str, Vec<u8>) {
        let now = self.epoch.map_or(0, |epoch| epoch.elapsed().as_nanos().max(1));
        let now = u64::try_from(now).expect("not centuries");
        let mut value = now.to_be_bytes().to_vec();
        value.resize(self.layout.value_bytes, b'v');
        let prefix = self.next % self.layout.prefixes;
        let request = PutRequest {
            key: format!("prefix/{prefix:03}/{:05}", self.next % 10_000).into(),
            value: value.into(),
            ..Default::default()
        };
        // The step is a prime number, so that each writer reaches all prefixes.
        self.next += 7_919;
        (PUT, request.encode_to_vec())
    }

    fn on_response(&mut self, _response: &[u8]) -> bool {
        true
    }
}
