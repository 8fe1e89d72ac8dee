//! What a deployment does once all members run as the file describes them.

use provision_base::text::align_columns;

use super::credentials::{Credentials, Issued};
use crate::applications::files::copy_advice;
use crate::client::parallel_map;
use crate::clock;
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{ByteSize, ClusterId, TlsMode};
use crate::deploy::context::Context;
use crate::deploy::observe::{Host, RecoveryRecord};
use crate::deploy::plan::applications::{AccessPlan, PHASE as CLIENTS};
use crate::deploy::requests::ListBucket;
use crate::deploy::results::{DeployedCluster, DeployedMember};
use crate::deploy::situation;
use crate::diagnosis::{BackupAge, State};
use crate::exit_code::Exit;
use crate::output::{Output, StepStatus};
use crate::remote::Script;

/// The key with which the cluster is tested.
const TEST_KEY: &str = "/provision/deploy/test";

/// The reports of the hosts are from before the last steps of a run, so these findings may be outdated.
const SETTLED_STATES: [State; 5] = [
    State::MemberUnusable,
    State::MemberDown,
    State::HostUnobserved,
    State::Network,
    State::NoRecentBackup,
];

/// Likewise, if the run has deployed the file.
const FILE_STATES: [State; 3] = [State::FileOutdated, State::FileChanged, State::DeploymentUnfinished];

pub(crate) fn set_clients(context: &Context<'_>, hosts: &[Host], plan: &AccessPlan<'_>) -> Result<(), CommandError> {
    if plan.changes.is_empty() {
        return Ok(());
    }
    context.count_change();
    super::recorded(context, hosts, || {
        // The later hosts find the users in place, and only store the list.
        let mut hosts = [&plan.host].into_iter().chain(&plan.outdated_signers);
        hosts.try_for_each(|host| host.remote.send(&plan.wanted))
    })?;
    for change in &plan.changes {
        context.show(StepStatus::Changed, plan.host.name(), CLIENTS, change);
    }
    Ok(())
}

/// Writes a key through the first member, reads it through all, and deletes it.
pub(crate) fn write_and_read_key(context: &Context<'_>, hosts: &[Host]) -> Result<(), CommandError> {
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
    CommandError::collect(read)?;
    let text = "wrote a key, and read it through every member";
    context.show(StepStatus::Ok, first.name(), "test", text);
    Ok(())
}

/// Runs the backup unit of a new cluster once, so that a wrong directory or bucket shows now and not at night. After a
/// recovery it runs on the host that has recovered the cluster, because only that host knows which one it replaces.
pub(crate) fn make_first_backup(context: &Context<'_>, hosts: &[Host], is_first: bool) -> Result<(), CommandError> {
    let recovery = RecoveryRecord::find(hosts).filter(|(_, record)| !record.has_backup);
    let has_none = hosts
        .iter()
        .all(|host| host.state.observation.backup == Some(BackupAge::Missing));
    let first = if is_first || has_none { hosts.first() } else { None };
    match recovery.map(|(host, _)| host).or(first) {
        Some(host) => back_up(context, host, "the first backup"),
        None => Ok(()),
    }
}

/// The cluster serves without it, so a failure is only a warning.
pub(crate) fn back_up(context: &Context<'_>, host: &Host, description: &str) -> Result<(), CommandError> {
    if !host.spec().backup.enabled {
        return Ok(());
    }
    if host.remote.run(&Script::RunBackupUnit).is_err() {
        let is_retried = host.remote.run(&Script::RetryBackupUnit).is_ok();
        let when = if is_retried { "in a minute" } else { "on its schedule" };
        let text =
            &format!("{description} failed; see on that host: journalctl -u holdfast-backup. It is tried again {when}");
        context.show(StepStatus::Warning, host.name(), "backup", text);
        return Ok(());
    }
    context.count_change();
    context.show(
        StepStatus::Changed,
        host.name(),
        "backup",
        &format!("made {description}"),
    );
    if let Some(mut record) = host.recovery.clone() {
        record.has_backup = true;
        host.remote.write_record(RecoveryRecord::PATH, &record)?;
    }
    Ok(())
}

/// Records that a plain `deploy` has finished the restore or recovery of another run.
pub(crate) fn finish_recovery_of_another_run(context: &Context<'_>, hosts: &[Host]) -> Result<(), CommandError> {
    for host in hosts {
        if let Some(mut record) = host.recovery.clone().filter(|record| !record.is_finished) {
            record.is_finished = true;
            host.remote.write_record(RecoveryRecord::PATH, &record)?;
            let text = format!("finished an earlier run: {}", record.request);
            context.show(StepStatus::Ok, host.name(), "recover", &text);
        }
    }
    Ok(())
}

pub(crate) fn end_recovery(hosts: &[Host]) -> Result<(), CommandError> {
    let mut with_record = hosts.iter().filter(|host| host.recovery.is_some());
    with_record.try_for_each(|host| {
        host.remote
            .run(&Script::Remove(&[RecoveryRecord::PATH.to_owned()]))
            .map(drop)
    })
}

/// Brings the directory of the operator's secrets up to date.
pub(crate) fn save_secrets(
    context: &Context<'_>,
    hosts: &[Host],
    signer: Option<&Host>,
) -> Result<Issued, CommandError> {
    let Context { secrets, file, .. } = context;
    let id = cluster_id(hosts);
    if secrets.cluster_id()?.is_some_and(|old| old != id) && RecoveryRecord::find(hosts).is_none() {
        let text = format!(
            "{} was restored or created again since this machine last deployed it",
            file.name
        );
        context.warn("cluster", &text);
    }
    secrets.save_cluster_id(id)?;
    let mut issued = Credentials::new(context, hosts, signer).map_or(Ok(Issued::default()), |it| it.update())?;

    // This machine may lack the applications' earlier files, but the signer had their endpoints when it was observed.
    if let Some(given) = signer.map(|host| &host.state.pki.applications)
        && given.endpoints != file.endpoints()
    {
        let names = file.clients.iter().map(|client| client.name.clone());
        let is_outdated = |name: &String| given.validities.contains_key(name) || issued.outdated.contains(name);
        issued.outdated = names.filter(is_outdated).collect();
    }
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
fn test_bucket(host: &Host) -> Result<(), CommandError> {
    if host.spec().backup.remote.is_none() {
        return Ok(());
    }
    let hint = Hint::text("deploy.backup_credentials copies the credentials to the hosts");
    host.remote
        .send(&ListBucket)
        .map(drop)
        .map_err(|error| error.hint(hint))
}

/// Prints the members of a cluster that matches its file, and whether it works.
pub(crate) fn show_result(context: &Context<'_>, hosts: &[Host], issued: &Issued) -> Exit {
    let Context { secrets, output, .. } = context;
    let (cluster_id, changes, elapsed) = (cluster_id(hosts), context.changes(), context.start_time.elapsed());
    let name = &context.file.name;
    let bucket = CommandError::collect(parallel_map(hosts, test_bucket));
    if let Err(error) = &bucket {
        output.error(&error.to_string());
    }
    let members = show_members(hosts, output);
    if let Some(advice) = copy_advice(&issued.outdated, &secrets.applications_path()) {
        output.line(&advice);
    }

    // The run has just dealt with the members, the file and the first backup, and reports below what it has left out.
    let mut diagnosis = situation::of_hosts(context, hosts).diagnose();
    diagnosis
        .findings
        .retain(|finding| !SETTLED_STATES.contains(&finding.state));
    if !context.keeps_settings() {
        diagnosis
            .findings
            .retain(|finding| !FILE_STATES.contains(&finding.state));
    }
    let is_full = hosts[0].state.members.iter().any(|it| it.is_out_of_space);
    let client_env = secrets.client_env_path();
    output.result(DeployedCluster {
        changed: changes,
        cluster_id,
        members,
        out_of_space: is_full,
        findings: diagnosis.findings.clone(),
        client_env: client_env.clone(),
        elapsed_ms: u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX),
    });
    if diagnosis.findings.iter().any(|finding| finding.state.affects_service()) {
        output.line(&diagnosis.headline());
        return Exit::Unhealthy;
    }
    if bucket.is_err() {
        output.line(&format!(
            "Cluster {name} serves clients, but its backups stay on the hosts."
        ));
        return Exit::Unhealthy;
    }
    output.line(&match changes {
        _ if !context.options.skip.is_empty() => format!(
            "Cluster {name} serves clients. Skipped: {}.",
            context.options.skip.join(", ")
        ),
        _ if !context.absent.is_empty() || diagnosis.failure().is_some() => format!("Cluster {name} serves clients."),
        0 if context.keeps_settings() => format!("Nothing changed: cluster {name} is healthy."),
        0 if issued.for_operator || issued.for_applications > 0 => {
            format!("Issued new client certificates. Cluster {name} matches the file and is healthy.")
        }
        0 => format!("Nothing changed: cluster {name} matches the file and is healthy."),
        _ => format!("Cluster {name} is healthy after {} s.", elapsed.as_secs()),
    });
    for finding in &diagnosis.findings {
        output.line(&finding.as_further());
    }
    if !context.options.keeps_credentials && context.file.tls.mode == TlsMode::ClusterCa {
        output.line(&format!(
            "This machine got no keys. For the files of new clients, an operator runs: {}",
            shell_command!["provision", "deploy", context.file_argument()]
        ));
        return Exit::Done;
    }
    output.line(&format!(
        "Clients: {}; holdfast put hello world",
        shell_command![".", client_env.display()]
    ));
    if issued.for_applications > issued.outdated.len() {
        let dir = secrets.applications_path();
        output.line(&format!(
            "To connect an application, copy its directory in {} to its host.",
            dir.display()
        ));
    }
    if context.file.tls.mode == TlsMode::Files {
        output.line("Also set ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY to files from your CA.");
    }
    Exit::Done
}

/// Prints the table of members, and returns its rows.
fn show_members(hosts: &[Host], output: &Output) -> Vec<DeployedMember> {
    let mut rows = vec![["NAME", "ID", "ENDPOINT", "ROLE", "VERSION", "DATABASE"].map(str::to_owned)];
    let mut members = Vec::new();
    for host in hosts {
        let member = host.state.member.clone().unwrap_or_default();
        let (url, version) = (host.entry().client_url().to_string(), &host.state.running_version);
        members.push(DeployedMember {
            name: host.name().to_owned(),
            id: member.id,
            endpoint: url.clone(),
            leader: member.is_leader,
            version: version.clone(),
            database_bytes: member.database_bytes,
        });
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
