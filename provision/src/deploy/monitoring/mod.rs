//! The directory beside the cluster's file with the files for Prometheus and Grafana.
//!
//! ```text
//! cluster.monitoring/
//!     members.yml, hosts.yml   the targets, which Prometheus reads again without a reload
//!     scrape.yml               their jobs, for `scrape_config_files`
//!     prometheus.yml           a complete configuration with the same jobs, and the rules
//!     alerts.yml, dashboard.json
//!     .checksums               of the files as they were written, to recognise the operator's edits
//!     tls/                     the operator's certificate for Prometheus, if a target needs one
//! ```

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::Path;

use askama::Template;
use serde_json::json;

use super::context::Context;
use super::generated::{Files, Update};
use crate::cluster_file::HostEntry;
use crate::command::{CommandError, shell_command};
use crate::config::TlsMode;
use crate::desired::RenderError;
use crate::desired::render::{self, render_template};
use crate::host::HostError;
use crate::output::StepStatus;

const PHASE: &str = "monitoring";
const HEADER: &str =
    "# Written by provision deploy from the cluster's file. Once you edit it, it is no longer updated.";
const NODE_EXPORTER_PORT: u16 = 9100;

#[derive(Template)]
#[template(path = "monitoring/scrape.yml", escape = "alerts", syntax = "prometheus")]
struct ScrapeConfig<'a> {
    members_job: &'a str,
    hosts_job: &'a str,
    needs_tls: bool,
}

/// An endpoint that Prometheus scrapes.
struct Target {
    scheme: &'static str,
    authority: String,
}

/// Brings the directory up to date. A failure is only a warning, because the cluster does not depend on these files.
pub(super) fn update(context: &Context<'_>) {
    if let Err(error) = try_update(context) {
        context.warn(PHASE, &format!("the files for Prometheus are not up to date: {error}"));
    }
}

fn try_update(context: &Context<'_>) -> Result<(), CommandError> {
    let dir = context.file.path.with_extension("monitoring");
    let saved = save(&dir, &render_files(&context.file.path, &context.file.hosts)?)?;
    for name in &saved.outdated {
        let path = dir.join(name);
        let text = format!(
            "kept your version of {}; for the current one, move it away and deploy again",
            path.display()
        );
        context.warn(PHASE, &text);
    }
    if saved.to_write.is_empty() {
        return Ok(());
    }
    let text = format!("wrote the files for Prometheus and Grafana into {}", dir.display());
    context
        .output
        .log(StepStatus::Ok, PHASE, &text, json!({ "files": saved.to_write }));

    let lacking = context.file.hosts.iter().filter(|host| host_target(host).is_none());
    let lacking = Vec::from_iter(lacking.map(|host| host.name.as_str()));
    if !lacking.is_empty() {
        let text = format!(
            "the alerts about backups and certificates have no data from {}. Install prometheus-node-exporter there, or \
             set alerts.textfile_dir for another node exporter, and deploy again",
            lacking.join(", ")
        );
        context.warn(PHASE, &text);
    }

    let tls_dir = dir.join("tls");
    if needs_tls(&context.file.hosts) && !tls_dir.exists() {
        let (file, out) = (context.file_argument(), tls_dir.display());
        let advice = if context.file.tls.mode == TlsMode::ClusterCa {
            shell_command![
                "provision",
                "pki",
                "issue",
                "--cluster",
                file,
                "--role",
                "metrics",
                "--out",
                out
            ]
            .to_string()
        } else {
            format!("put ca.crt, metrics.crt and metrics.key into {out}")
        };
        context.warn(PHASE, &format!("Prometheus needs a certificate: {advice}"));
    }
    Ok(())
}

pub(super) fn render_files(path: &Path, hosts: &[HostEntry]) -> Result<Files, RenderError> {
    // A cluster has one set of rules, which must expect host metrics if any host exports them.
    let exporter = hosts.iter().find(|host| host_target(host).is_some());
    let mut spec = exporter.unwrap_or(&hosts[0]).spec.clone();

    // With jobs of its own, each cluster's directory can be loaded beside the others. etcd's rules and dashboards
    // look for "etcd" in the job.
    let environment = spec.alerts.environment.as_deref();
    let cluster = environment.map_or_else(|| spec.token.to_string(), |env| format!("{env}-{}", spec.token));
    let (members_job, hosts_job) = (format!("etcd-{cluster}"), format!("node-{cluster}"));
    let is_pattern = spec.alerts.job.contains(['(', '|', '*', '+', '?']);
    if is_pattern {
        spec.alerts.job.clone_from(&members_job);
    }

    let scrape = ScrapeConfig {
        members_job: &members_job,
        hosts_job: &hosts_job,
        needs_tls: needs_tls(hosts),
    };
    let scrape = render_template("scrape.yml", &scrape)?;
    let members = hosts.iter().map(|host| (host, member_target(host)));
    let exporters = hosts.iter().filter_map(|host| Some((host, host_target(host)?)));
    let rules = render::alert_rules(&spec, Some(path))?;
    let (_host_header, rules) = rules.split_once('\n').expect("the rules begin with a comment");

    let texts = [
        ("members.yml", target_file(members, &spec.alerts.job, environment)),
        ("hosts.yml", target_file(exporters, &hosts_job, environment)),
        ("prometheus.yml", format!("rule_files: [alerts.yml]\n{scrape}")),
        ("scrape.yml", scrape),
        ("alerts.yml", rules.to_owned()),
        (".gitignore", "/tls/\n".to_owned()),
    ];
    let mut files = Files::from(texts.map(|(name, text)| (name.to_owned(), format!("{HEADER}\n{text}"))));
    files.insert("dashboard.json".to_owned(), render::dashboard());
    Ok(files)
}

/// A listener for metrics that other hosts can reach, or else the listener for clients, which serves them too.
fn member_target(host: &HostEntry) -> Target {
    let listeners = host.spec.listen.metrics.iter();
    let reachable = listeners.filter(|url| !url.is_loopback() || *url.host() == host.address);
    let url = reachable.min_by_key(|url| url.is_https()).cloned().unwrap_or_else(|| {
        // The cluster's CA names the host's own address too, and what it advertises may be a balancer.
        let listener = host
            .spec
            .listen
            .client
            .iter()
            .find(|url| url.is_wildcard() && url.is_https());
        let own = listener.filter(|_| host.spec.tls.mode == TlsMode::ClusterCa);
        let client = own.cloned().unwrap_or_else(|| host.client_url());
        host.spec.client_http_url(&client).unwrap_or(client)
    });
    let address = if url.is_wildcard() || url.is_loopback() {
        &host.address
    } else {
        url.host()
    };
    Target {
        scheme: url.scheme(),
        authority: format!("{address}:{}", url.port()),
    }
}

fn host_target(host: &HostEntry) -> Option<Target> {
    host.spec.alerts.textfile_dir.is_some().then(|| Target {
        scheme: "http",
        authority: format!("{}:{NODE_EXPORTER_PORT}", host.address),
    })
}

fn needs_tls(hosts: &[HostEntry]) -> bool {
    hosts.iter().any(|host| member_target(host).scheme == "https")
}

/// A file for `file_sd_configs`. Its `instance` makes alerts name a host as `provision status` does.
fn target_file<'a>(
    targets: impl Iterator<Item = (&'a HostEntry, Target)>,
    job: &str,
    environment: Option<&str>,
) -> String {
    let lines = targets.map(|(host, target)| {
        let mut labels = BTreeMap::from([
            ("job", job),
            ("instance", host.name.as_str()),
            ("__scheme__", target.scheme),
        ]);
        labels.extend(environment.map(|name| ("env", name)));
        format!(
            "- targets: {}\n  labels: {}\n",
            json!([target.authority]),
            json!(labels)
        )
    });
    lines.collect()
}

fn save(dir: &Path, files: &Files) -> Result<Update, HostError> {
    let update = Update::new(dir, files)?;
    update.apply(dir, files)?;
    Ok(update)
}
