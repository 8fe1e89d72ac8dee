//! What `provision deploy` prints before and after its steps.

use std::collections::BTreeSet;
use std::time::Duration;

use provision_base::text::{align_columns, pluralize};
use serde_json::json;

use super::access;
use super::credentials::{Credentials, Issued};
use super::steps::Executor;
use crate::client::parallel_map;
use crate::command::CommandError;
use crate::config::{ByteSize, TlsMode, shared_ca_note, size_warning};
use crate::deploy::fleet::{Remote, show};
use crate::deploy::{DeployError, DeployPlan, Observed, SettingChange};
use crate::exit_code::Exit;
use crate::output::{Output, StepStatus};

pub(super) fn show_settings(hosts: &[Observed<'_>], output: &Output) {
    for host in hosts {
        for SettingChange { key, old, new, .. } in &host.changes {
            let text = format!("{key}: {old} -> {new}");
            show(output, StepStatus::Pending, host.name(), "setting", &text, None);
        }
    }
}

fn show_notes(executor: &Executor<'_>, plan: &DeployPlan) {
    let size = size_warning(executor.fleet.file.hosts.len());
    let of_hosts = executor.hosts.iter().flat_map(|host| {
        let rotation = host.state.pki.rotation_warning();
        rotation
            .into_iter()
            .chain(shared_ca_note(&host.entry.spec.tls, &host.entry.spec.flags))
    });
    for note in plan.notes.iter().chain(&size).chain(&BTreeSet::from_iter(of_hosts)) {
        executor.output.log(StepStatus::Warning, "cluster", note, json!({}));
    }
}

pub(super) fn show_plan(executor: &Executor<'_>, plan: &DeployPlan, access_changes: &[String]) -> Exit {
    let output = executor.output;
    show_settings(executor.hosts, output);
    let mut count = 0;
    for step in &plan.steps {
        for &host in &step.hosts {
            let (phase, text) = executor.describe(&step.action, host);
            executor.show(StepStatus::Pending, host, phase, &text);
            count += 1;
        }
    }
    let credentials = Credentials::new(executor, plan.signer);
    let renewals = credentials
        .iter()
        .flat_map(Credentials::due)
        .map(|name| format!("issue a new certificate for {name}"));
    for text in access_changes.iter().cloned().chain(renewals) {
        executor.show(StepStatus::Pending, plan.signer.unwrap_or(0), access::PHASE, &text);
        count += 1;
    }
    show_notes(executor, plan);
    output.result(json!({ "in_sync": count == 0, "steps": count, "partial": plan.is_partial }));
    if count == 0 {
        output.line("In sync: nothing to do.");
        return Exit::Done;
    }
    if plan.is_partial {
        output.line("Further steps are determined once these members run.");
    }
    let steps = pluralize(count, "step");
    output.line(&format!("{steps} pending. Next: the same command without --plan"));
    Exit::ChangesPending
}

/// Stores the client's configuration, and prints the members of a cluster that matches its file.
pub(super) fn finish(
    executor: &Executor<'_>,
    plan: &DeployPlan,
    changes: usize,
    elapsed: Duration,
) -> Result<Exit, CommandError> {
    let Executor {
        hosts, secrets, output, ..
    } = *executor;
    let cluster_id = hosts[0]
        .state
        .member
        .as_ref()
        .map(|it| &*it.cluster_id)
        .unwrap_or_default();
    if let Some(old) = secrets.cluster_id()?.filter(|old| old != cluster_id) {
        let text = format!("the cluster's id was {old} and is {cluster_id} now: it was restored or created again");
        output.log(StepStatus::Warning, "cluster", &text, json!({}));
    }
    secrets.save_cluster_id(cluster_id)?;
    let tls = &hosts[0].entry.spec.tls;
    let issued = Credentials::new(executor, plan.signer).map_or(Ok(Issued::default()), |it| it.update())?;
    secrets.save_client_env(&executor.endpoints(), tls.mode == TlsMode::ClusterCa)?;
    show_notes(executor, plan);

    let bucket = DeployError::collect(parallel_map(&executor.fleet.hosts, Remote::test_bucket));
    if let Err(error) = &bucket {
        output.error(&error.to_string());
    }
    let members = show_members(hosts, output);
    let is_full = hosts[0].state.members.iter().any(|it| it.is_out_of_space);
    let client_env = secrets.client_env_path();
    output.result(json!({
        "changed": changes,
        "cluster_id": cluster_id,
        "members": members,
        "out_of_space": is_full,
        "client_env": client_env,
        "elapsed_ms": u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX),
    }));
    if is_full {
        output.line("The cluster is out of space (NOSPACE) and rejects writes. Raise storage.quota, or on the leader's host run: provision defrag --recover-space");
        return Ok(Exit::Unhealthy);
    }
    if bucket.is_err() {
        output.line(&format!(
            "Cluster {cluster_id} serves clients, but its backups stay on the hosts."
        ));
        return Ok(Exit::Unhealthy);
    }
    output.line(&match changes {
        _ if !executor.arguments.skip.is_empty() => format!(
            "Cluster {cluster_id} serves clients. Skipped: {}.",
            executor.arguments.skip.join(", ")
        ),
        0 if issued.for_operator || issued.for_applications > 0 => {
            format!("Issued new client certificates. Cluster {cluster_id} matches the file and is healthy.")
        }
        0 => format!("Nothing changed: cluster {cluster_id} matches the file and is healthy."),
        _ => format!("Cluster {cluster_id} is healthy after {} s.", elapsed.as_secs()),
    });
    output.line(&format!(
        "Clients: . {}; holdfast put hello world",
        client_env.display()
    ));
    if issued.for_applications > 0 {
        output.line("For a new application, one without a timer, or after a new CA: copy each directory to its host, and run there: provision pki renew-client DIR --install");
    }
    if tls.mode == TlsMode::Files {
        output.line("Also set ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY to files from your CA.");
    }
    Ok(Exit::Done)
}

/// Prints the table of members, and returns it as JSON.
fn show_members(hosts: &[Observed<'_>], output: &Output) -> Vec<serde_json::Value> {
    let mut rows = vec![["NAME", "ID", "ENDPOINT", "ROLE", "VERSION", "DATABASE"].map(str::to_owned)];
    let mut members = Vec::new();
    for host in hosts {
        let member = host.state.member.clone().unwrap_or_default();
        let (url, version) = (host.client_url().to_string(), &host.state.running_version);
        members.push(json!({
            "name": host.name(),
            "id": member.id,
            "endpoint": url,
            "leader": member.is_leader,
            "version": version,
            "database_bytes": member.database_bytes,
        }));
        rows.push([
            host.name().to_owned(),
            member.id,
            url,
            if member.is_leader { "leader" } else { "follower" }.to_owned(),
            version.clone().unwrap_or_default(),
            ByteSize::from_bytes(member.database_bytes).rounded().to_string(),
        ]);
    }
    output.line("");
    output.line(&align_columns(&rows));
    output.line("");
    members
}
