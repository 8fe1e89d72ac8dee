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

use toml::Value;
use url::Url;

use super::generated::Files;
use super::monitoring;
use crate::cluster_file::settings::Key;
use crate::cluster_file::{ClusterFile, HostEntry};
use crate::command::CommandError;
use crate::config::{Layer, flatten_layers};
use crate::desired::desired;
use crate::setup::plan::shown_value;

const KEYS_FILE: &str = "cluster.txt";
const KEYS_HEADER: &str = "# The keys of the cluster's file and its parents. Written by provision render.";

pub(super) fn files(file: &ClusterFile) -> Result<Files, CommandError> {
    let mut files = Files::new();
    for host in &file.hosts {
        let host = without_secrets(host)?;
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

/// Replaces the secrets before anything is rendered, so that no template and no checksum gets them.
fn without_secrets(host: &HostEntry) -> Result<HostEntry, CommandError> {
    let mut settings = host.settings.clone();
    for (key, value) in &mut settings.0 {
        if let Value::String(text) = value {
            *text = public_text(key, text);
        }
    }
    Ok(host.with_settings(settings)?)
}

fn public_text(key: &Key, text: &str) -> String {
    if key[0] == "server" {
        return shown_value(&key.join("."), text);
    }

    // Such a value must remain a URL.
    let has_login = |url: &Url| !url.username().is_empty() || url.password().is_some();
    match Url::parse(text).ok().filter(has_login) {
        Some(url) => format!("{}://not-shown@{}", url.scheme(), &url[url::Position::BeforeHost..]),
        None => text.to_owned(),
    }
}
