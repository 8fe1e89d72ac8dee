//! `holdfast_client_certificate_*`.

use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

use super::prefixes::label;
use crate::sys::clock;
use crate::telemetry::client_certificates::{ClientCertificates, Validity};

#[derive(Debug)]
pub(super) struct CertificateCollector(pub(super) Arc<ClientCertificates>);

impl Collector for CertificateCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let earliest = self.0.earliest(clock::monotonic());
        if earliest.is_empty() {
            return Ok(());
        }
        let mut gauges = |metric: &str, help: &str, value: fn(&Validity) -> i64| {
            let mut family = encoder.encode_descriptor(metric, help, None, MetricType::Gauge)?;
            for (name, (validity, _)) in &earliest {
                let labels = [("name", label(name.as_bytes()))];
                ConstGauge::new(value(validity)).encode(family.encode_family(&labels)?)?;
            }
            Ok(())
        };
        gauges(
            "holdfast_client_certificate_not_after_seconds",
            "The earliest expiry among the certificates with which clients of this common name connect",
            |it| it.not_after,
        )?;
        gauges(
            "holdfast_client_certificate_not_before_seconds",
            "When that certificate became valid",
            |it| it.not_before,
        )
    }
}
