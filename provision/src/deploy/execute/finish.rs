//! What a deployment does once all members run as the file describes them.

use provision_base::text::align_columns;
use serde_json::json;

use super::credentials::{Credentials, Issued};
use crate::client::parallel_map;
use crate::clock;
use crate::command::CommandError;
use crate::config::{ByteSize, ClusterId, TlsMode};
use crate::deploy::DeployError;
use crate::deploy::context::Context;
use crate::deploy::observe::Host;
use crate::deploy::plan::applications::{AccessPlan, PHASE as CLIENTS};
use crate::deploy::remote::{Request, Script};
use crate::exit_code::Exit;
use crate::output::{Output, StepStatus};

/// The key with which the cluster is tested.
const TEST_KEY: &str = "/provision/deploy/test";

pub(crate) fn set_clients(context: &Context<'_>, plan: &AccessPlan<'_>) -> Result<(), DeployError> {
    if plan.changes.is_empty() {
        return Ok(());
    }
    context.count_change();
    let wanted = serde_json::to_string(&plan.wanted).expect("it can be serialized");
    plan.host.remote.send(Request::SetClients(&wanted))?.success()?;
    for change in &plan.changes {
        context.show(StepStatus::Changed, plan.host.name(), CLIENTS, change);
    }
    Ok(())
}

/// Writes a key through the first member, reads it through all, and deletes it.
pub(crate) fn write_and_read_key(context: &Context<'_>, hosts: &[Host]) -> Result<(), DeployError> {
    // The value is in the key, so that concurrent runs do not disturb each other.
    let value = clock::unix_time().as_nanos().to_string();
    let key = format!("{TEST_KEY}/{value}");
    let first = &hosts[0];
    first.remote.run(&Script::Client(&["put", &key, &value]))?;
    let read = parallel_map(hosts, |host| {
        if host.remote.run(&Script::Client(&["get", &key]))?.contains(&value) {
            return Ok(());
        }
        let text = format!("its member lacks the key {key}, which was just written");
        Err(host.remote.error(Exit::VerificationFailed, &text))
    });
    first.remote.run(&Script::Client(&["del", &key]))?;
    DeployError::collect(read)?;
    let text = "wrote a key, and read it through every member";
    context.show(StepStatus::Ok, first.name(), "test", text);
    Ok(())
}

/// Runs the backup unit of a new cluster once, so that a wrong directory or bucket shows now and not at night.
pub(crate) fn make_first_backup(context: &Context<'_>, host: &Host) {
    if !host.spec().backup.enabled {
        return;
    }
    let (status, text) = match host.remote.run(&Script::RunBackupUnit) {
        Ok(_) => (StepStatus::Changed, "made the first backup"),
        Err(_) => (
            StepStatus::Warning,
            "the first backup failed; see on that host: journalctl -u holdfast-backup",
        ),
    };
    context.show(status, host.name(), "backup", text);
}

/// Brings the directory of the operator's secrets up to date.
pub(crate) fn save_secrets(
    context: &Context<'_>,
    hosts: &[Host],
    signer: Option<&Host>,
) -> Result<Issued, CommandError> {
    let Context { secrets, file, .. } = context;
    let id = cluster_id(hosts);
    if let Some(old) = secrets.cluster_id()?.filter(|old| *old != id) {
        let text = format!("the cluster's id was {old} and is {id} now: it was restored or created again");
        context.warn("cluster", &text);
    }
    secrets.save_cluster_id(id)?;
    let issued = Credentials::new(context, hosts, signer).map_or(Ok(Issued::default()), |it| it.update())?;
    secrets.save_client_env(&file.endpoints(), file.tls.mode == TlsMode::ClusterCa)?;
    Ok(issued)
}

fn cluster_id(hosts: &[Host]) -> ClusterId {
    hosts
        .iter()
        .find_map(|host| host.state.cluster_id())
        .unwrap_or_default()
}

/// Lists the bucket from this host, if it has one.
fn test_bucket(host: &Host) -> Result<(), DeployError> {
    if host.spec().backup.remote.is_none() {
        return Ok(());
    }
    let outcome = host.remote.send(Request::ListBucket)?;
    if outcome.exit == Exit::Done {
        return Ok(());
    }
    let text = format!(
        "its backups cannot reach the bucket: {}. deploy.backup_credentials copies the credentials to the hosts",
        outcome.error
    );
    Err(host.remote.error(Exit::Unhealthy, &text))
}

/// Prints the members of a cluster that matches its file, and whether it works.
pub(crate) fn show_result(context: &Context<'_>, hosts: &[Host], issued: Issued) -> Exit {
    let Context { secrets, output, .. } = context;
    let (cluster_id, changes, elapsed) = (cluster_id(hosts), context.changes(), context.start_time.elapsed());
    let bucket = DeployError::collect(parallel_map(hosts, test_bucket));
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
        return Exit::Unhealthy;
    }
    if bucket.is_err() {
        output.line(&format!(
            "Cluster {cluster_id} serves clients, but its backups stay on the hosts."
        ));
        return Exit::Unhealthy;
    }
    output.line(&match changes {
        _ if !context.options.skip.is_empty() => format!(
            "Cluster {cluster_id} serves clients. Skipped: {}.",
            context.options.skip.join(", ")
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
    if context.file.tls.mode == TlsMode::Files {
        output.line("Also set ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY to files from your CA.");
    }
    Exit::Done
}

/// Prints the table of members, and returns it as JSON.
fn show_members(hosts: &[Host], output: &Output) -> Vec<serde_json::Value> {
    let mut rows = vec![["NAME", "ID", "ENDPOINT", "ROLE", "VERSION", "DATABASE"].map(str::to_owned)];
    let mut members = Vec::new();
    for host in hosts {
        let member = host.state.member.clone().unwrap_or_default();
        let (url, version) = (host.entry().client_url().to_string(), &host.state.running_version);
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
            member.id.to_string(),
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
