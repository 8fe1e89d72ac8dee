//! A plan with the read-only login, and what that plan cannot check.
//!
//! A host tries only some of the settings for this login ([`confine`]), and shows it no secret ([`publish`]).

pub(crate) mod confine;
pub(crate) mod publish;

use std::sync::Arc;

use super::confirm::PACKAGES;
use super::context::Context;
use super::observe::Host;
use crate::cluster_file::ClusterFile;
use crate::cluster_file::history::{self, History};
use crate::command::CommandError;
use crate::config::Spec;
use crate::desired::{DesiredFile, FileRole, desired};
use crate::output::StepStatus;
use crate::remote::Remote;

const PHASE: &str = "unchecked";

/// Gives the file the placeholders that the hosts show, so that a secret is no difference. Returns the keys of the secrets.
pub(super) fn hide_secrets(file: &mut ClusterFile) -> Vec<String> {
    let mut hidden = Vec::new();
    for host in &mut file.hosts {
        let settings = host.settings.clone().without_secrets();
        let secrets = host
            .settings
            .0
            .iter()
            .filter(|(key, value)| settings.0[*key] != **value);
        hidden.extend(secrets.map(|(key, _)| key.join(".")));
        host.spec = settings.spec().unwrap_or_else(|_| host.spec.clone());
        host.settings = settings;
    }
    hidden.sort_unstable();
    hidden.dedup();
    hidden
}

/// The hosts that have refused the login, and that the last deployment did not have. Only a deployment gives a host the login.
pub(super) fn new_hosts(
    probes: &[(Arc<Remote>, Result<(), CommandError>)],
    file: &ClusterFile,
) -> Result<Vec<String>, CommandError> {
    let (members, failed): (Vec<_>, Vec<_>) = probes.iter().partition(|(_, probe)| probe.is_ok());
    if failed.is_empty() {
        return Ok(Vec::new());
    }

    let copies = CommandError::collect(members.iter().map(|(member, _)| member.read_record(history::PATH)))?;
    let history = History::newest(copies.iter().flatten(), file);
    let is_new = |name: &String| {
        let key = format!("hosts.{name}.address");
        let deployed = history.last_finished();
        deployed.is_some_and(|deployed| deployed.entries.get(&key) != file.entries.get(&key))
    };
    let names = failed.iter().map(|(host, _)| host.name().to_owned());
    Ok(names.filter(is_new).collect())
}

/// Completes what the hosts have reported with the changes that they have not tried, and says what is not checked.
///
/// Returns the changes that the plan has no step for.
pub(super) fn complete(context: &Context<'_>, hosts: &mut [Host]) -> Vec<String> {
    if !context.options.is_read_only {
        return Vec::new();
    }

    let mut lines = Vec::new();
    for host in hosts.iter_mut() {
        let name = host.name().to_owned();
        let keys = assume_untried_changes(host);
        if !keys.is_empty() {
            let text = format!("whether it can take the new {}", keys.join(", "));
            lines.push((name.clone(), text));
        }
        if host.needs_install {
            let text =
                "whether the new package accepts the settings, and which files it changes. This login cannot run it";
            lines.push((name, text.to_owned()));
        }
    }
    let lines = lines.iter().map(|(name, text)| (name.as_str(), text.clone()));
    context.show_once(StepStatus::Warning, PHASE, lines);

    let mut secret_files = context.file.hosts.iter().flat_map(|host| &host.secret_files);
    if secret_files.any(|file| file.from.exists()) {
        context.warn(PHASE, "whether the hosts have this machine's files for the bucket");
    }
    for key in &context.hidden_keys {
        context.warn(PHASE, &format!("whether the hosts have this file's secret in {key}"));
    }

    let history = History::newest(hosts.iter().map(|host| &host.history), &context.file);
    let deployed = history.last_finished().and_then(|last| last.entries.get(PACKAGES));
    let has_unread_package = !hosts.iter().all(|host| host.has_package) && !context.file.packages.is_empty();
    let package = (has_unread_package && deployed != context.file.entries.get(PACKAGES)).then(|| {
        format!("install the new {PACKAGES}, of which nothing is checked: it is missing here, or of a later release")
    });
    let new_hosts = context.new_hosts.iter();
    let joins = new_hosts
        .map(|name| format!("{name}: add this host, of which nothing is checked: it has no read-only login yet"));

    let steps = Vec::from_iter(package.into_iter().chain(joins));
    for text in &steps {
        context
            .output
            .log(StepStatus::Pending, PHASE, text, serde_json::json!({}));
    }
    steps
}

/// Returns the keys of those changes.
fn assume_untried_changes(host: &mut Host) -> Vec<String> {
    let wanted = host.entry().settings.clone();
    let tried = confine::settings(&wanted, &host.state.config_files);
    if tried == wanted {
        return Vec::new();
    }

    host.needs_apply = true;
    host.needs_restart |= tried
        .spec()
        .map_or(true, |tried| server_files(&tried) != server_files(host.spec()));
    let keys = host.changes.iter().map(|change| change.key.clone());
    let untried = |name: &String| {
        let mut keys = wanted.0.keys().chain(tried.0.keys());
        keys.any(|key| key.join(".") == *name && wanted.0.get(key) != tried.0.get(key))
    };
    keys.filter(untried).collect()
}

fn server_files(spec: &Spec) -> Option<Vec<DesiredFile>> {
    let mut files = desired(spec, "").ok()?.files;
    files.retain(|file| matches!(file.role, FileRole::ServerInput | FileRole::Unit { server: true }));
    Some(files)
}
