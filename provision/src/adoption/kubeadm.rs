//! kubeadm's `ClusterConfiguration`. After an adoption etcd is no longer a static pod; `kubeadm upgrade` and `kubeadm
//! join --control-plane` fail until the configuration reflects that.

use std::time::Duration;

use provision_base::subprocess::{Subprocess, SubprocessError};
use serde_json::{Value, json};

use crate::clock;
use crate::command::CommandError;

const ADMIN_KUBECONFIG: &str = "/etc/kubernetes/admin.conf";
const KUBECTL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for the API server, which needs some seconds to reconnect after its etcd member has restarted.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The `ConfigMap` with the `ClusterConfiguration`.
const CONFIG_MAP: &str = "kubeadm-config";
/// The `ConfigMap` with the configuration from before the adoption. It is stored in the cluster, because any host may
/// be the last to return to etcd.
pub(crate) const SAVED_CONFIG_MAP: &str = "kubeadm-config-before-holdfast";

/// The outcome of updating kubeadm's configuration.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ConfigUpdate {
    Changed,
    /// The configuration already had the requested kind of etcd, local or external.
    Unchanged,
    /// The update failed for this reason.
    Failed(String),
}

/// Whether kubeadm has made this host a node of a control plane.
pub(crate) fn has_control_plane() -> bool {
    [ADMIN_KUBECONFIG, "/etc/kubernetes/manifests/kube-apiserver.yaml"]
        .iter()
        .any(|path| std::path::Path::new(path).exists())
}

/// Records the members with these client URLs as an external etcd, and saves the old configuration.
pub(crate) fn set_external_etcd(endpoints: &[String]) -> ConfigUpdate {
    let change = || {
        let current = get(CONFIG_MAP)?;
        let Some(changed) = with_external(&current, endpoints) else {
            return Ok(ConfigUpdate::Unchanged);
        };
        delete(SAVED_CONFIG_MAP)?;
        let content = format!("--from-literal=ClusterConfiguration={current}");
        kubectl(&["create", "configmap", SAVED_CONFIG_MAP, &content])?;
        patch(&changed)?;
        Ok(ConfigUpdate::Changed)
    };
    change().unwrap_or_else(|error: CommandError| ConfigUpdate::Failed(error.to_string()))
}

/// Restores the saved `etcd` section. The rest of the configuration stays, as upgrades may have changed it.
pub(crate) fn restore() -> ConfigUpdate {
    let change = || {
        let current = get(CONFIG_MAP)?;
        let (rest, section) = split(&current);
        if !is_external(&section) {
            return Ok(ConfigUpdate::Unchanged);
        }
        let saved = get(SAVED_CONFIG_MAP)?;
        if saved.is_empty() {
            return Err(CommandError::failed(
                "it has an external etcd, and no earlier section was saved",
            ));
        }
        patch(&(rest + &saved_section(&saved, &current)?))?;
        // A failure to delete the saved `ConfigMap` is ignored, because the next adoption replaces it.
        let _ = delete(SAVED_CONFIG_MAP);
        Ok(ConfigUpdate::Changed)
    };
    change().unwrap_or_else(|error: CommandError| ConfigUpdate::Failed(error.to_string()))
}

fn run(arguments: &[&str]) -> Result<String, SubprocessError> {
    let child = Subprocess::new("kubectl").timeout(KUBECTL_TIMEOUT).args([
        "--kubeconfig",
        ADMIN_KUBECONFIG,
        "--namespace=kube-system",
    ]);
    Ok(child.args(arguments).run()?.stdout_text())
}

fn kubectl(arguments: &[&str]) -> Result<String, CommandError> {
    run(arguments).map_err(CommandError::from)
}

/// The `ClusterConfiguration` in a `ConfigMap`, or an empty string if the `ConfigMap` does not exist.
fn get(name: &str) -> Result<String, CommandError> {
    let path = "jsonpath={.data.ClusterConfiguration}";
    let arguments = ["get", "configmap", name, "--ignore-not-found", "-o", path];
    let found = clock::wait_for(RECONNECT_TIMEOUT, || match run(&arguments) {
        Err(SubprocessError::Failed { .. }) if std::path::Path::new(ADMIN_KUBECONFIG).exists() => None,
        result => Some(result.map_err(CommandError::from)),
    })
    .unwrap_or_else(|| kubectl(&arguments))?;
    if found.is_empty() && name == CONFIG_MAP {
        return Err(CommandError::failed(format!(
            "the ConfigMap {CONFIG_MAP} has no ClusterConfiguration"
        )));
    }
    Ok(found)
}

fn delete(name: &str) -> Result<(), CommandError> {
    kubectl(&["delete", "configmap", name, "--ignore-not-found"]).map(drop)
}

fn patch(configuration: &str) -> Result<(), CommandError> {
    let patch = json!({ "data": { "ClusterConfiguration": configuration } }).to_string();
    kubectl(&["patch", "configmap", CONFIG_MAP, "--type=merge", "--patch", &patch]).map(drop)
}

/// The section for an external etcd, with the certificates that kubeadm made for the API server.
pub(crate) fn section(endpoints: &[String]) -> String {
    let endpoints = endpoints.iter().map(|url| format!("    - {url}\n"));
    format!(
        "etcd:\n  external:\n    caFile: /etc/kubernetes/pki/etcd/ca.crt\n    certFile: /etc/kubernetes/pki/apiserver-etcd-client.crt\n    keyFile: /etc/kubernetes/pki/apiserver-etcd-client.key\n    endpoints:\n{}",
        endpoints.collect::<String>()
    )
}

/// Replaces the `etcd` section; `None` if it already describes an external etcd.
fn with_external(configuration: &str, endpoints: &[String]) -> Option<String> {
    let (rest, old) = split(configuration);
    (!is_external(&old)).then(|| rest + &section(endpoints))
}

/// Splits a configuration into two parts: everything except the `etcd` section, and the `etcd` section.
fn split(configuration: &str) -> (String, String) {
    let (mut rest, mut section) = (String::new(), String::new());
    let mut is_in_section = false;
    for line in configuration.lines() {
        if !line.starts_with([' ', '-', '#']) && !line.trim().is_empty() {
            is_in_section = line.trim_end() == "etcd:" || line.starts_with("etcd: ");
        }
        let part = if is_in_section { &mut section } else { &mut rest };
        part.push_str(line);
        part.push('\n');
    }
    (rest, section)
}

fn is_external(section: &str) -> bool {
    parse(section).is_ok_and(|parsed| parsed["etcd"]["external"].is_object())
}

fn parse(yaml: &str) -> Result<Value, CommandError> {
    serde_saphyr::from_str(yaml).map_err(|error| CommandError::failed(format!("it is not valid YAML: {error}")))
}

/// The `etcd` section of the `saved` configuration, in the API version of the `current` one.
fn saved_section(saved: &str, current: &str) -> Result<String, CommandError> {
    let version = |record: &Value| record["apiVersion"].as_str().unwrap_or_default().to_owned();
    let mut old = parse(saved)?;
    let (from, to) = (version(&old), version(&parse(current)?));
    if from == to {
        return Ok(split(saved).1);
    }
    if (from.as_str(), to.as_str()) != ("kubeadm.k8s.io/v1beta3", "kubeadm.k8s.io/v1beta4") {
        return Err(CommandError::failed(format!(
            "it has API version {to}, but the saved section has {from}"
        )));
    }
    // The API versions differ in only one way in this section: the map of arguments became a list.
    if let Some(arguments) = old.pointer_mut("/etcd/local/extraArgs") {
        let list = arguments
            .as_object()
            .into_iter()
            .flatten()
            .map(|(name, value)| json!({ "name": name, "value": value }));
        *arguments = list.collect();
    }
    // JSON is valid YAML, so the section can be written as JSON.
    Ok(format!("etcd: {}\n", old["etcd"]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_etcd_section_is_replaced() {
        let before = "apiVersion: kubeadm.k8s.io/v1beta4\ndns: {}\netcd:\n  local:\n    dataDir: /var/lib/etcd\n    extraArgs:\n    - name: quota-backend-bytes\n      value: \"8589934592\"\nkind: ClusterConfiguration\nkubernetesVersion: v1.37.3\n";
        let endpoints = ["https://10.0.0.1:2379".to_owned()];
        let after = with_external(before, &endpoints).expect("it was local");
        assert!(after.starts_with("apiVersion: kubeadm.k8s.io/v1beta4\ndns: {}\nkind: ClusterConfiguration\nkubernetesVersion: v1.37.3\netcd:\n  external:\n"), "{after}");
        assert!(after.ends_with("    endpoints:\n    - https://10.0.0.1:2379\n"));
        assert_eq!(with_external(&after, &endpoints), None);
    }

    #[test]
    fn saved_section_is_restored_in_the_current_api_version() {
        let section = "etcd:\n  local:\n    dataDir: /srv/etcd\n    extraArgs:\n      snapshot-count: \"5\"\n    serverCertSANs:\n    - db.example\n";
        let record = |version: &str, section: &str| {
            format!("apiVersion: kubeadm.k8s.io/{version}\n{section}kind: ClusterConfiguration\n")
        };
        let saved = record("v1beta3", section);
        let restored = |version: &str| saved_section(&saved, &record(version, "etcd:\n  external: {}\n"));
        assert_eq!(restored("v1beta3").expect("the same version"), section);
        let converted = parse(&restored("v1beta4").expect("converted")).expect("YAML");
        let expected = json!({
            "dataDir": "/srv/etcd",
            "extraArgs": [{ "name": "snapshot-count", "value": "5" }],
            "serverCertSANs": ["db.example"],
        });
        assert_eq!(converted, json!({ "etcd": { "local": expected } }));
        restored("v2").expect_err("an unknown version");
    }
}
