//! The last backup of a cluster, which has every acknowledged write.
//!
//! The stopped members start once more, *fenced*: they listen for clients only on a port that they do not advertise.
//! They elect a leader, so Raft gives the backup all committed entries, however the members have stopped. This also
//! works for a single member, and after an interrupted run.

use std::collections::BTreeSet;

use super::PHASE;
use crate::client::parallel_map;
use crate::command::CommandError;
use crate::config::{KeySource, SecretSource, quorum};
use crate::deploy::context::Context;
use crate::deploy::observe::{ClusterMember, Host};
use crate::deploy::requests::CreateBackup;
use crate::exit_code::Exit;
use crate::output::StepStatus;
use crate::remote::{Input, Readers, Script};

/// The client port of a fenced member. It is below the ephemeral ports and the node ports of Kubernetes.
const FENCED_PORT: u16 = 23791;

/// The hosts whose members take part in the backup; none if the cluster has no data.
///
/// # Errors
/// If their backup could lack acknowledged writes.
pub(super) fn participants<'a>(context: &Context<'_>, hosts: &'a [Host]) -> Result<Vec<&'a Host>, CommandError> {
    let refuse = |why: &str| {
        let text = format!("a last backup could lack acknowledged writes, because {why}");
        Err(CommandError::of_hosts(Exit::RefusedForSafety, text))
    };
    if context.absent.is_empty() && hosts.iter().all(|host| !host.state.has_data) {
        return Ok(Vec::new());
    }

    let usable: Vec<&Host> = hosts.iter().filter(|host| host.has_usable_data()).collect();
    let clusters: BTreeSet<_> = usable.iter().filter_map(|host| host.state.cluster_id()).collect();
    if clusters.len() > 1 {
        return refuse("the hosts have the data of different clusters");
    }

    if let Some(member) = other_members(hosts).find(|member| member.is_serving) {
        return refuse(&format!(
            "the member {} serves clients, and its host is unreachable or not in the file",
            member.label()
        ));
    }

    // Only a cluster with a quorum lists its members. For a stopped one, the file has to tell their number.
    let has_quorum = hosts.iter().any(|host| !host.state.members.is_empty());
    let size = context.file.hosts.len();
    if !has_quorum && usable.len() < quorum(size) {
        return refuse(&format!("only {} of {size} hosts have usable data", usable.len()));
    }
    Ok(usable)
}

/// The members that run on none of `hosts`.
pub(super) fn other_members(hosts: &[Host]) -> impl Iterator<Item = &ClusterMember> {
    let lists = hosts.iter().map(|host| &host.state.members);
    let members = lists.max_by_key(|members| members.len()).into_iter().flatten();
    members.filter(|member| hosts.iter().all(|host| host.state.member_id() != Some(member.id)))
}

/// Makes the backup. The members must be stopped, and are stopped again afterwards.
pub(super) fn make(context: &Context<'_>, hosts: &[&Host]) -> Result<(), CommandError> {
    let bar = context.output.bar(PHASE);
    bar.message("starting the members without clients");
    let seconds = context.options.wait.as_duration().as_secs();
    let starts = parallel_map(hosts.iter().copied(), |host| {
        let spec = host.present.as_ref().unwrap_or(host.spec());
        let url = &spec.listen.client[0].with_port(FENCED_PORT).to_string();
        host.remote
            .run(&Script::StartFencedMember { url, seconds })
            .map(|_| host)
    });

    // A member is ready only with a quorum, so the others need not have started. The former leader is no learner.
    let saved = match starts.iter().flatten().min_by_key(|host| !host.state.is_leader()) {
        Some(host) => {
            bar.message(&format!("making a last backup on {}", host.name()));
            let saved = save(host);
            bar.clear();
            saved.inspect(|()| context.show(StepStatus::Changed, host.name(), PHASE, "made a last backup"))
        }
        None => CommandError::collect(starts).map(drop),
    };

    let stops = parallel_map(hosts, |host| host.remote.run(&Script::StopFencedMember).map(drop));
    CommandError::collect([saved].into_iter().chain(stops)).map(drop)
}

fn save(host: &Host) -> Result<(), CommandError> {
    provide_credentials(host)?;
    let spec = host.present.as_ref().unwrap_or(host.spec());
    let request = CreateBackup {
        endpoint: Some(spec.local_client().with_port(FENCED_PORT)),
        is_local: false,
    };
    if host.remote.send(&request)?.backup.lacks_quorum() {
        let text = "its member has lost the quorum, so its backup may lack acknowledged writes";
        return Err(host.remote.error(Exit::Failed, text));
    }
    Ok(())
}

/// An earlier teardown may have deleted the credentials of the bucket.
fn provide_credentials(host: &Host) -> Result<(), CommandError> {
    let Some(bucket) = &host.spec().backup.remote else {
        return Ok(());
    };
    let mut files = host.entry().secret_files.iter();
    if let Some(file) = files.find(|file| bucket.credentials == KeySource::Secret(file.to.clone()))
        && host.remote.run(&Script::HashFile(&file.destination()))?.is_empty()
    {
        host.remote.run(&Script::WriteFile {
            path: &file.destination(),
            content: Input::File(&file.from),
            hash: &file.hash()?,
            readers: match file.to {
                SecretSource::Credential(_) => Readers::None,
                SecretSource::File(_) => Readers::Service,
            },
        })?;
    }
    Ok(())
}
