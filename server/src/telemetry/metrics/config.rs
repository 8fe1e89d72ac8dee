//! `holdfast_config_*`, named after the metrics that Prometheus has for its own configuration.

use std::time::Duration;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::catalog::{Labels, RegistryExt};
use crate::config::ReloadableSettings;

#[derive(Debug)]
pub(crate) struct ConfigMetrics {
    pub last_reload_successful: Gauge,
    last_reload_success: Gauge,
    info: Family<Labels, Gauge>,
}

impl ConfigMetrics {
    pub(super) fn new(r: &mut Registry) -> ConfigMetrics {
        ConfigMetrics {
            last_reload_successful: r.gauge(
                "holdfast_config_last_reload_successful",
                "0 if the last reload of the settings was refused, otherwise 1",
            ),
            last_reload_success: r.gauge(
                "holdfast_config_last_reload_success_timestamp_seconds",
                "When the settings were last loaded, by the start or by a reload",
            ),
            info: r.family(
                "holdfast_config_info",
                "Always 1; the labels are reloadable settings in force",
            ),
        }
    }

    /// Records that `settings` came into force at the Unix time `now`.
    pub(crate) fn record_reload(&self, settings: &ReloadableSettings, now: Duration) {
        self.info.clear();
        self.info.get_or_create(&settings.labels()).set(1);
        self.last_reload_success.set(now.as_secs().cast_signed());
        self.last_reload_successful.set(1);
    }
}
