//! What a cluster's file gives its hosts, as far as that is known without them.
//!
//! ```text
//! DIR/
//!     HOST/etc/..., HOST/usr/...   the files of each host
//!     monitoring/                  the files that `deploy` writes for Prometheus and Grafana
//!     cluster.txt                  the merged keys, among them the applications, which no host has in a file
//! ```
//!
//! The files depend only on the merged keys, and not on the values that are secret.

pub(super) mod review;

use super::generated::Files;
use super::monitoring;
use crate::cluster_file::ClusterFile;
use crate::command::CommandError;
use crate::config::{Layer, flatten_layers};
use crate::desired::desired;

const KEYS_FILE: &str = "cluster.txt";
const KEYS_HEADER: &str = "# The keys of the cluster's file and its parents. Written by provision render.";

pub(super) fn files(file: &ClusterFile) -> Result<Files, CommandError> {
    let mut files = Files::new();
    for host in &file.hosts {
        // No template and no checksum gets a secret.
        let host = host.with_settings(host.settings.clone().without_secrets())?;
        let layer = Layer {
            name: String::new(),
            text: host.config_text(),
        };
        let state = desired(&host.spec, &layer.text)?.with_applied_config(&flatten_layers(&[layer]));
        let own = state.files.into_iter();
        files.extend(own.map(|file| (format!("{}{}", host.name, file.path), file.content)));
    }

    let for_prometheus = monitoring::render_files(&file.path, &file.hosts)?.into_iter();
    files.extend(for_prometheus.map(|(name, text)| (format!("monitoring/{name}"), text)));

    let lines = file.entries.iter().map(|(key, value)| format!("{key} = {value}\n"));
    files.insert(
        KEYS_FILE.to_owned(),
        format!("{KEYS_HEADER}\n{}", String::from_iter(lines)),
    );
    Ok(files)
}
