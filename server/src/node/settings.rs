//! Derives the settings of a member's parts from its configuration.

use std::sync::Arc;
use std::time::Duration;

use member::{Origin, RetentionOptions};
use storage::disk::Disk;

use crate::config::identity::NodeIdentity;
use crate::config::{Config, KeepFiles};
use crate::handle::local_member::MemberLimits;
use crate::peer;
use crate::startup::data_dir::data_paths;
use crate::telemetry::metrics::Metrics;

/// Timeout for sending a snapshot. It is long because the receiver responds only after it has written the whole
/// database to disk.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) fn transport_settings(
    config: &Config,
    identity: NodeIdentity,
    origin: &Origin,
    disk: &Arc<dyn Disk>,
    metrics: &Arc<Metrics>,
) -> peer::TransportSettings {
    let advertised = config.initial_advertise_peer_urls.iter();
    peer::TransportSettings {
        id: identity.node(),
        cluster: identity.cluster.0,
        origin: origin.id().map(str::to_owned),
        peer_urls: advertised.map(ToString::to_string).collect(),
        tls: config.peer_tls.clone(),
        local_address: config.peer_local_address,
        dial_timeout: dial_timeout(config),
        snapshot_timeout: SNAPSHOT_TIMEOUT,
        verifies_checksums: config.corruption_checks.scrub.is_some(),
        snapshot_dir: data_paths(config).snap,
        disk: disk.clone(),
        metrics: metrics.clone(),
    }
}

/// The timeout for connecting to a peer, computed as in etcd.
fn dial_timeout(config: &Config) -> Duration {
    Duration::from_secs(1) + config.election_timeout
}

pub(super) fn limits(config: &Config) -> MemberLimits {
    MemberLimits {
        request_bytes: usize::try_from(config.max_request_bytes).unwrap_or(usize::MAX),
        txn_operations: usize::try_from(config.max_txn_ops).unwrap_or(usize::MAX),
        bcrypt_cost: config.bcrypt_cost,
        strict_reconfiguration: config.strict_reconfig_check,
        election_timeout: config.election_timeout,
        slow_request: config.warning_unary_request_duration,
        slow_apply: config.warning_apply_duration,
    }
}

pub(super) fn kept_files(config: &Config, disk: &Arc<dyn Disk>) -> RetentionOptions {
    let count = |keep: KeepFiles| match keep {
        KeepFiles::All => 0,
        KeepFiles::Newest(count) => usize::try_from(count.get()).unwrap_or(usize::MAX),
    };
    RetentionOptions {
        disk: disk.clone(),
        snapshot_dir: data_paths(config).snap,
        segments_max: count(config.max_wals),
        entries_kept: config.snapshot_catchup_entries,
        snapshots_max: count(config.max_snapshots),
    }
}
