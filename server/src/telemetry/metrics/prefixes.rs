//! `holdfast_prefix_*`: space usage by key prefix. etcd has no such metrics.
//!
//! They are the only metrics that expose keys, so they are not in the registry that every scrape gets.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::catalog::RegistryExt;
use super::exposition;
use crate::telemetry::usage::KeyUsage;

/// The sizes of prefixes in Prometheus' text format.
pub(crate) fn prefix_metrics(sizes: &[(Vec<u8>, KeyUsage)]) -> String {
    let mut registry = Registry::default();
    let mut gauges = |name: &str, help: &str, value: fn(&KeyUsage) -> u64| {
        let family = registry.family::<Gauge<u64, AtomicU64>>(name, help);
        for (prefix, sum) in sizes {
            let labels = vec![("prefix", label(prefix))];
            family.get_or_create(&labels).set(value(sum));
        }
    };
    gauges("holdfast_prefix_keys", "Keys with this prefix", |sum| sum.keys);
    gauges(
        "holdfast_prefix_bytes",
        "Size of the keys with this prefix and their current values",
        |sum| sum.bytes,
    );
    gauges(
        "holdfast_prefix_past_bytes",
        "Size of past versions with this prefix, which compactions remove",
        |sum| sum.past_bytes,
    );
    gauges(
        "holdfast_prefix_writes_last_minute",
        "Writes with this prefix in the minute before the last scan",
        |sum| sum.writes_last_minute,
    );
    exposition::text(&registry).expect("writing to a String succeeds")
}

/// Escapes control characters and invalid UTF-8 as `\xNN`. Backslashes are escaped too, so that no two prefixes share a
/// label.
pub(super) fn label(prefix: &[u8]) -> String {
    let escape = |label: &mut String, bytes: &[u8]| {
        label.extend(bytes.iter().map(|byte| format!("\\x{byte:02x}")));
    };
    let mut label = String::new();
    for chunk in prefix.utf8_chunks() {
        for character in chunk.valid().chars() {
            if character.is_control() || character == '\\' {
                escape(&mut label, character.encode_utf8(&mut [0; 4]).as_bytes());
            } else {
                label.push(character);
            }
        }
        escape(&mut label, chunk.invalid());
    }
    label
}
