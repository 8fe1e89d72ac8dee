//! Which setting sets which flag of the server.
//!
//! The table decides what `[server]` must not contain, where `provision adopt` puts a flag of etcd, and which setting
//! the warning about a drop-in names. A test compares it with the rendered environment files.

/// A flag that provision sets.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServerFlag {
    /// `SECTION.KEY`, or `[SECTION]` if several keys determine the flag.
    pub(crate) setting: &'static str,
    pub(crate) name: &'static str,
    /// Present if the flag is the value of the setting as a number, with no other rule.
    pub(crate) unit: Option<FlagUnit>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum FlagUnit {
    Count,
    Bytes,
    Milliseconds,
}

/// In the order of the sections of the configuration.
pub(crate) const SERVER_FLAGS: &[ServerFlag] = &[
    derived("node.name", "name"),
    derived("node.data_dir", "data-dir"),
    derived("node.wal_dir", "wal-dir"),
    derived("[cluster]", "initial-cluster"),
    derived("[cluster]", "initial-cluster-state"),
    derived("[cluster]", "initial-cluster-token"),
    derived("listen.client", "listen-client-urls"),
    derived("listen.peer", "listen-peer-urls"),
    derived("listen.metrics", "listen-metrics-urls"),
    derived("listen.advertise_client", "advertise-client-urls"),
    derived("listen.advertise_peer", "initial-advertise-peer-urls"),
    derived("[tls]", "cert-file"),
    derived("[tls]", "key-file"),
    derived("[tls]", "trusted-ca-file"),
    derived("[tls]", "client-cert-auth"),
    derived("[tls]", "peer-cert-file"),
    derived("[tls]", "peer-key-file"),
    derived("[tls]", "peer-trusted-ca-file"),
    derived("[tls]", "peer-client-cert-auth"),
    derived("[tls]", PEER_ALLOWED_CN),
    derived("storage.quota", "quota-backend-bytes"),
    derived("storage.compaction", "auto-compaction-mode"),
    derived("storage.compaction", "auto-compaction-retention"),
    derived("storage.quota_guard", "quota-guard"),
    derived("storage.min_history", "quota-min-history"),
    derived("storage.budgets", "prefix-budgets"),
    number("storage.snapshot_count", "snapshot-count", FlagUnit::Count),
    number("timing.heartbeat", "heartbeat-interval", FlagUnit::Milliseconds),
    number("timing.election", "election-timeout", FlagUnit::Milliseconds),
    number("limits.request", "max-request-bytes", FlagUnit::Bytes),
    number("limits.operations_per_txn", "max-txn-ops", FlagUnit::Count),
    derived("log.level", "log-level"),
    derived("log.format", "log-format"),
];

/// provision sets this flag only if it issues the certificates. Otherwise `[server]` may.
pub(super) const PEER_ALLOWED_CN: &str = "peer-cert-allowed-cn";
/// Flags that no setting can change: provision always sets the last, and the others must not apply to every start.
const FIXED_FLAGS: [&str; 3] = ["config-file", "force-new-cluster", "nospace-auto-disarm"];

const fn derived(setting: &'static str, name: &'static str) -> ServerFlag {
    ServerFlag {
        setting,
        name,
        unit: None,
    }
}

const fn number(setting: &'static str, name: &'static str, unit: FlagUnit) -> ServerFlag {
    ServerFlag {
        setting,
        name,
        unit: Some(unit),
    }
}

/// The setting from which provision derives the flag `name`.
pub(crate) fn setting_of_flag(name: &str) -> Option<&'static str> {
    SERVER_FLAGS
        .iter()
        .find(|flag| flag.name == name)
        .map(|flag| flag.setting)
}

/// The flag that an environment variable stands for: `ETCD_DATA_DIR` is `data-dir`.
pub(crate) fn flag_of_variable(variable: &str) -> Option<String> {
    Some(variable.strip_prefix("ETCD_")?.to_lowercase().replace('_', "-"))
}

/// Whether `[server]` may have the flag `name`.
pub(crate) fn is_unreserved_flag(name: &str) -> bool {
    name == PEER_ALLOWED_CN || setting_of_flag(name).is_none() && !FIXED_FLAGS.contains(&name)
}
