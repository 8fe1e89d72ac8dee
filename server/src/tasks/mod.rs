//! Background tasks of a running member.

pub(crate) mod alarm_disarm;
pub(crate) mod auto_compaction;
pub(crate) mod change_times;
pub(crate) mod cluster_version;
pub(crate) mod corruption;
pub(crate) mod known_clients;
pub(crate) mod last_reclaim;
pub(crate) mod lease_expiry;
pub(crate) mod load_samples;
pub(crate) mod member_attributes;
pub(crate) mod prefix_metrics;
pub(crate) mod publish;
pub(crate) mod quota_guard;
pub(crate) mod scrub;
pub(crate) mod traffic_samples;
