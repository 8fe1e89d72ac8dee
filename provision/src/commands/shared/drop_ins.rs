//! Reports variables in systemd drop-ins that have no effect, because `EnvironmentFile=` overrides `Environment=`.

use serde_json::json;

use crate::commands::shared::prepare::PreparedTarget;
use crate::facts::variable;
use crate::host::{DropInSetting, server_drop_ins};
use crate::output::{Output, StepStatus};
use crate::paths::{CLUSTER_FILE, CONFIG_FILE, ENVIRONMENT_FILE};

/// The key of `provision.toml` for each part of a variable's name. The first match counts.
const KEYS: [(&str, &str); 21] = [
    ("ETCD_NAME", "node.name"),
    ("ETCD_DATA_DIR", "node.data_dir"),
    ("ETCD_WAL_DIR", "node.wal_dir"),
    ("ETCD_LISTEN_CLIENT_URLS", "listen.client"),
    ("ETCD_LISTEN_PEER_URLS", "listen.peer"),
    ("ETCD_LISTEN_METRICS_URLS", "listen.metrics"),
    ("ADVERTISE_CLIENT", "listen.advertise_client"),
    ("ADVERTISE_PEER", "listen.advertise_peer"),
    ("ETCD_INITIAL_CLUSTER", "[cluster]"),
    ("ETCD_QUOTA", "storage.quota"),
    ("ETCD_AUTO_COMPACTION", "storage.compaction"),
    ("ETCD_SNAPSHOT_COUNT", "storage.snapshot_count"),
    ("ETCD_HEARTBEAT", "timing.heartbeat"),
    ("ETCD_ELECTION", "timing.election"),
    ("ETCD_MAX_REQUEST", "limits.request"),
    ("ETCD_MAX_TXN", "limits.operations_per_txn"),
    ("ETCD_LOG_LEVEL", "log.level"),
    ("ETCD_LOG_FORMAT", "log.format"),
    ("_CERT_", "[tls]"),
    ("_KEY_FILE", "[tls]"),
    ("_CA_FILE", "[tls]"),
];

/// Prints a warning for each such variable, without its value, which may be a secret.
pub(crate) fn show_ineffective(prepared: &PreparedTarget, output: &Output) {
    let settings = server_drop_ins(&prepared.facts.target);
    let files = prepared.desired.files.iter();
    let files = files.filter(|file| [CLUSTER_FILE, ENVIRONMENT_FILE].contains(&file.path.as_str()));
    let environment: String = files.map(|file| file.content.as_str()).collect();
    for DropInSetting { file, key, value } in &settings {
        let Some((name, value)) = value.split_once('=').filter(|_| key == "Environment") else {
            continue;
        };
        if variable(&environment, name).is_none_or(|ours| ours == value) {
            continue;
        }
        let flag = name.trim_start_matches("ETCD_").replace('_', "-");
        let setting = if prepared
            .configuration
            .spec
            .flags
            .contains_key(&flag.to_lowercase())
        {
            Some("server.flags")
        } else {
            let known = KEYS.iter().find(|(part, _)| name.contains(part));
            known.map(|(_, setting)| *setting)
        };
        let advice = setting.map_or_else(
            || "remove it there".to_owned(),
            |setting| format!("remove it there, and set {setting} in {CONFIG_FILE}"),
        );
        output.log(
            StepStatus::Warning,
            "drop-in",
            &format!("{name} in {file} has no effect, because provision sets it too; {advice}"),
            json!({ "path": file, "variable": name, "setting": setting }),
        );
    }
}
