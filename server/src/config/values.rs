//! Types of individual settings.

/// The level of detail of the metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum MetricsDetail {
    /// Only metrics with negligible cost.
    #[default]
    Basic,
    /// The basic metrics, plus call durations by method.
    Extensive,
}

/// Rate limits of a defrag pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DefragPace {
    /// Whether defrag passes start automatically.
    pub enabled: bool,
    /// The approximate number of pages that one commit writes.
    pub pages: u64,
    /// The maximum percentage of time that a defrag pass spends in commits. Never 0.
    pub disk_percent: u32,
}
