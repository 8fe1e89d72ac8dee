//! The first log lines of a server: its settings by flag name, as in etcd, and its memory limits.

use std::fmt::Display;
use std::time::Duration;

use serde_json::{Value, json};

use crate::config::{Config, ETCD_VERSION, InitialClusterState, KeepFiles, Quota, holdfast_version};
use crate::startup::data_dir::data_paths;
use crate::sys::memory;

/// Logs the settings and the memory limits.
pub(crate) fn log(config: &Config) {
    let settings = settings(config).to_string();
    tracing::info!(settings = settings.as_bytes(), "starting an etcd server");
    tracing::info!(
        "available-bytes" = memory::available_bytes(),
        "response-bytes" = config.response_memory_bytes.unwrap_or_else(memory::response_bytes),
        "unfinished-request-bytes" = memory::unfinished_request_bytes(),
        "handshake-bytes" = memory::handshake_bytes(),
        "watcher-bytes" = memory::watcher_bytes(),
        "snapshot-log-bytes" = memory::snapshot_log_bytes(),
        "memory limits"
    );
}

fn settings(config: &Config) -> Value {
    let paths = data_paths(config);
    let mut settings = json!({
        "etcd-version": ETCD_VERSION,
        "holdfast-version": holdfast_version(),
        "max-cpu-available": std::thread::available_parallelism().map_or(0, usize::from),
        "member-initialized": paths.wal.is_dir(),
        "name": config.name,
        "data-dir": config.data_dir,
        "wal-dir": config.wal_dir.as_deref().unwrap_or("".as_ref()),
        "force-new-cluster": config.force_new_cluster,
        "heartbeat-interval": format_duration(config.heartbeat_interval),
        "election-timeout": format_duration(config.election_timeout),
        "snapshot-count": config.snapshot_count,
        "max-wals": kept_file_count(config.max_wals),
        "max-snapshots": kept_file_count(config.max_snapshots),
        "snapshot-catchup-entries": config.snapshot_catchup_entries,
        "initial-cluster-state": match config.initial_cluster_state {
            InitialClusterState::New => "new",
            InitialClusterState::Existing => "existing",
        },
        "initial-cluster-token": config.initial_cluster_token,
        "quota-backend-bytes": match config.quota {
            Quota::Bytes(bytes) => json!(bytes),
            Quota::Unlimited => json!(-1),
        },
        "max-request-bytes": config.max_request_bytes,
        "max-concurrent-streams": config.max_concurrent_streams,
        "initial-corrupt-check": config.corruption_checks.at_start,
        "corrupt-check-time-interval": format_duration(config.corruption_checks.interval.unwrap_or_default()),
        "compact-check-time-interval": format_duration(config.corruption_checks.compactions.unwrap_or_default()),
        "max-learners": config.max_learners,
        "cors": config.cors,
        "host-whitelist": config.host_whitelist,
        "v2-deprecation": if config.drops_v2_data { "write-only-drop-data" } else { "write-only" },
    });
    settings["initial-advertise-peer-urls"] = string_array(&config.initial_advertise_peer_urls);
    settings["listen-peer-urls"] = string_array(&config.listen_peer_urls);
    settings["advertise-client-urls"] = string_array(&config.advertise_client_urls);
    settings["listen-client-urls"] = string_array(&config.listen_client_urls);
    settings["listen-metrics-urls"] = string_array(&config.listen_metrics_urls);
    settings["initial-cluster"] = initial_cluster(config).into();
    let (mode, retention) = config.auto_compaction.flag_values();
    settings["auto-compaction-mode"] = mode.into();
    settings["auto-compaction-retention"] = retention.into();
    settings
}

fn string_array(urls: &[impl Display]) -> Value {
    urls.iter().map(ToString::to_string).collect()
}

fn format_duration(duration: Duration) -> String {
    if duration.is_zero() {
        "0s".to_owned()
    } else {
        format!("{duration:?}")
    }
}

/// The number of files to keep; 0 means all, as on the command line.
fn kept_file_count(files: KeepFiles) -> u64 {
    match files {
        KeepFiles::All => 0,
        KeepFiles::Newest(count) => count.get(),
    }
}

fn initial_cluster(config: &Config) -> String {
    config
        .initial_cluster
        .iter()
        .flat_map(|member| member.peer_urls.iter().map(|url| format!("{}={url}", member.name)))
        .collect::<Vec<_>>()
        .join(",")
}
