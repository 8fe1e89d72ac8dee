//! Fills a store with gigabytes, by single puts, as a client would.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use holdfast_tests::member::Member;
use holdfast_tests::requests;
use prost::Message;

use crate::calls::PUT;
use crate::connection::{self, Caller};
use crate::connections;

const IN_FLIGHT: u64 = 256;
/// A prime above any number of keys, so that the keys are written in a scattered order.
const STRIDE: u64 = 4_000_000_007;

/// Makes `puts` puts, which cycle through `keys` keys.
pub(crate) async fn fill(member: &Member, puts: u64, keys: u64, value_bytes: usize) {
    let addresses = connections(member, IN_FLIGHT as usize);
    let filled = tokio::task::spawn_blocking(move || {
        let next = AtomicU64::new(0);
        let writer = |_| Writer {
            next: &next,
            puts,
            keys,
            value: vec![b'v'; value_bytes].into(),
        };
        let mut writers: Vec<_> = (0..IN_FLIGHT).map(writer).collect();
        connection::run_all(&addresses, &mut writers, far_future());
    });
    filled.await.expect("no put fails");
}

#[expect(clippy::disallowed_methods, reason = "the load ends by its count")]
fn far_future() -> Instant {
    Instant::now() + std::time::Duration::from_secs(86_400)
}

pub(crate) fn key(number: u64) -> String {
    format!("/registry/pods/namespace-{:03}/pod-{number:010}", number % 500)
}

struct Writer<'a> {
    next: &'a AtomicU64,
    puts: u64,
    keys: u64,
    value: bytes::Bytes,
}

impl Caller for Writer<'_> {
    fn next(&mut self) -> (&'static str, Vec<u8>) {
        let number = self.next.fetch_add(1, Ordering::Relaxed) % self.keys * STRIDE % self.keys;
        (PUT, requests::put(key(number), self.value.clone()).encode_to_vec())
    }

    fn on_response(&mut self, _response: &[u8]) -> bool {
        true
    }

    fn is_done(&self) -> bool {
        self.next.load(Ordering::Relaxed) >= self.puts
    }
}
