//! Starting a new cluster: waits for the other initial members, never creates a second cluster,
//! and records that this host is a member.

mod create;
mod ready;

use std::time::{Duration, Instant};

use serde_json::json;

pub(crate) use self::create::{BootstrapDecision, BootstrapRefusal, BootstrapSpec, decide_bootstrap, unknown_members};
use self::ready::ReadyListener;
use crate::client::{
    BootstrapReady, MemberClient, MemberError, MemberStatus, ProbeResult, listed_by_dns, parallel_map, peer_address,
    probe_peer,
};
use crate::clock;
use crate::command::{CommandError, ErrorKind, Hint, shell_command};
use crate::config::{
    Cluster, ClusterRecord, ListedMember, RecordedMember, Spec, Stage, TlsMode, initial_cluster_id, quorum,
};
use crate::host::facts::recorded_state;
use crate::invocation::prepare::PreparedTarget;
use crate::output::{Output, StepLine, StepStatus};
use crate::pki::commands::token;
use crate::pki::{self, CertDir};
use crate::setup::execute::record_cluster;
use crate::setup::observe::store;
use crate::setup::plan::Goal;
use crate::setup::{self, Request};

/// Timeout for probing a member. It is short, because another host either responds at once or is down.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Pause between two rounds of queries: short at first, longer after a minute, as the others may start much later.
const ROUND_PAUSE_MIN: Duration = Duration::from_millis(300);
const ROUND_PAUSE_MAX: Duration = Duration::from_secs(3);

/// Whether the host has to take part in creating the cluster before its server may start.
///
/// # Errors
/// When the host is configured to become a member in another way.
pub(crate) fn must_bootstrap(prepared: &PreparedTarget) -> Result<bool, CommandError> {
    let spec = &prepared.configuration.spec;
    if spec.cluster == Cluster::Unset {
        return Err(
            CommandError::new(ErrorKind::BadConfiguration, "cluster.mode is \"unset\"").hint(Hint::run(
                "set it in the configuration; see",
                shell_command!["provision", "explain", "cluster.mode"],
            )),
        );
    }
    if spec.cluster == Cluster::Single || store::exists(prepared) {
        return Ok(false);
    }
    match &prepared.facts.state.cluster {
        Some(record) if record.stage == Stage::Joining => Err(CommandError::new(
            ErrorKind::BadConfiguration,
            "this host has started to join a running cluster",
        )
        .hint(Hint::run("to resume", shell_command!["provision", "join"]))),
        _ if matches!(spec.cluster, Cluster::Join { .. }) => Err(CommandError::new(
            ErrorKind::BadConfiguration,
            "cluster.mode is \"join\": this host joins a running cluster",
        )
        .hint(Hint::run(
            "with the peer URL of one of its members, run",
            shell_command!["provision", "join", "--peer", "http://HOST:2380"],
        ))),
        _ => Ok(matches!(spec.cluster, Cluster::Static { .. } | Cluster::Srv { .. })),
    }
}

/// Ends when this host's member may start with an empty store.
pub(super) fn begin(prepared: &mut PreparedTarget, request: &Request, output: &Output) -> Result<(), CommandError> {
    if prepared.configuration.spec.cluster == Cluster::Single {
        // The host may have been a member of another cluster.
        record_cluster(&mut prepared.host, None)?;
        return prepared.refresh();
    }

    resolve_srv_members(prepared)?;
    if request.recreate.is_some() {
        expect_all_members(&mut prepared.configuration.spec);
    }
    ensure_certificates(prepared, request.overwrite_drift, output)?;
    wait_for_others(prepared, request.wait, output)
}

/// Ensures that this host has its certificates, because hosts authenticate each other by certificate when they report
/// that they are ready. The other hosts may get their certificates from this host, so everything except the server is
/// installed before this host waits for them.
fn ensure_certificates(
    prepared: &mut PreparedTarget,
    overwrite_drift: bool,
    output: &Output,
) -> Result<(), CommandError> {
    let spec = &prepared.configuration.spec;
    if spec.tls.mode != TlsMode::ClusterCa {
        return Ok(());
    }
    let dir = CertDir::for_host(&spec.tls);
    if !dir.has_authority() {
        let (host, now) = (pki::host_name(), clock::unix_seconds());
        if pki::missing_certificates(spec, &dir, &host, now).is_some() {
            pki::issue_missing(&dir, spec, &host, now)?;
        }
        return Ok(());
    }
    refuse_existing_cluster(spec)?;
    let plan = setup::plan_files(prepared, Goal::Configured, overwrite_drift);
    setup::execute::files(prepared, &plan, output)?;
    token::start_signing(&prepared.configuration.spec, output);
    prepared.refresh()
}

/// Looks up the initial members in DNS if the configuration uses DNS discovery. From then on, these members are treated
/// as if the configuration listed them.
///
/// # Errors
/// When DNS lists no members, or does not list this host.
fn resolve_srv_members(prepared: &mut PreparedTarget) -> Result<(), CommandError> {
    let spec = &mut prepared.configuration.spec;
    if let Cluster::Srv { domain, size } = &spec.cluster {
        let members = listed_by_dns(spec, domain.as_str())?;
        if let Some(size) = size.filter(|size| *size != members.len()) {
            return Err(CommandError::new(
                ErrorKind::Unhealthy,
                format!(
                    "DNS lists {} members of {}, but cluster.size is {size}; no cluster was created",
                    members.len(),
                    domain.as_str()
                ),
            )
            .hint(Hint::run(
                "correct the records, and run again",
                shell_command!["provision", "bootstrap"],
            )));
        }
        spec.cluster = Cluster::Static {
            expect: quorum(members.len()),
            names_known: false,
            members,
        };
    }
    Ok(())
}

/// Makes the creation of the cluster wait for every member, and not only for a quorum. A cluster that is created again has
/// its old IDs, so it would accept an absent member that returns with its old data.
fn expect_all_members(spec: &mut Spec) {
    if let Cluster::Static { members, expect, .. } = &mut spec.cluster {
        *expect = members.len();
    }
}

/// Waits until enough initial members are ready, then records that this host's member may start.
///
/// # Errors
/// When the cluster already exists, or not enough members are ready within `limit`.
fn wait_for_others(prepared: &mut PreparedTarget, limit: Duration, output: &Output) -> Result<(), CommandError> {
    let start_time = clock::now();
    let spec = &prepared.configuration.spec;
    let Some(bootstrap) = bootstrap_spec(spec) else {
        return Ok(());
    };
    let members = bootstrap.members;
    let ready = BootstrapReady {
        name: bootstrap.own.name.to_string(),
        founds: bootstrap.cluster_id,
    };
    let cluster_id = bootstrap.cluster_id;
    let own = peer_address(spec, bootstrap.own.peer.clone());
    let tls = own
        .tls
        .map(|files| files.server_config())
        .transpose()
        .map_err(MemberError::from)?;
    let listener = ReadyListener::bind(&spec.listen.peer, &ready, tls.as_ref())?;
    let ready = poll_until_ready(spec, &bootstrap, start_time + limit, output)?;
    drop(listener);
    let record = ClusterRecord {
        stage: Stage::Founding,
        is_single: false,
        cluster_id: Some(bootstrap.cluster_id),
        member_id: None,
        members: members.iter().map(recorded).collect(),
    };
    record_cluster(&mut prepared.host, Some(record))?;
    let of = members.len();
    prepared.refresh()?;
    output.step(&StepLine {
        status: StepStatus::Ok,
        phase: "cluster",
        detail: &format!("{ready} of {of} members are ready to create cluster {cluster_id}"),
        elapsed: Some(start_time.elapsed()),
        facts: json!({ "ready": ready, "members": of }),
    });
    Ok(())
}

fn bootstrap_spec(spec: &Spec) -> Option<BootstrapSpec<'_>> {
    let Cluster::Static {
        members,
        names_known,
        expect,
    } = &spec.cluster
    else {
        return None;
    };
    let is_own = |member: &&ListedMember| Some(member.name.as_str()) == spec.fixed_name();
    Some(BootstrapSpec {
        own: members
            .iter()
            .find(is_own)
            .expect("a checked list contains this member"),
        members,
        names_known: *names_known,
        expect: *expect,
        cluster_id: initial_cluster_id(members, &spec.token),
    })
}

fn others<'a>(bootstrap: &BootstrapSpec<'a>) -> Vec<&'a ListedMember> {
    bootstrap
        .members
        .iter()
        .filter(|member| member.name != bootstrap.own.name)
        .collect()
}

/// Queries the other members once, before anything is changed, and refuses to continue if the cluster already exists.
///
/// # Errors
/// When the cluster already exists, or the hosts are configured for different clusters.
fn refuse_existing_cluster(spec: &Spec) -> Result<(), CommandError> {
    if let Some(bootstrap) = bootstrap_spec(spec) {
        decide_bootstrap(&bootstrap, &probe_all(spec, &others(&bootstrap)))?;
    }
    Ok(())
}

/// Whether a server responds at the peer URL of one of the first members.
pub(crate) fn is_any_running(spec: &Spec) -> bool {
    let members = match &spec.cluster {
        Cluster::Srv { domain, .. } => listed_by_dns(spec, domain.as_str()).unwrap_or_default(),
        cluster => cluster.listed().to_vec(),
    };
    let probes = probe_all(spec, &Vec::from_iter(&members));
    probes
        .iter()
        .any(|(_, probe)| matches!(probe, ProbeResult::Member { .. }))
}

fn poll_until_ready(
    spec: &Spec,
    bootstrap: &BootstrapSpec<'_>,
    deadline: Instant,
    output: &Output,
) -> Result<usize, CommandError> {
    let others = others(bootstrap);
    let start_time = clock::now();
    let mut last_reported = String::new();
    loop {
        let probes = probe_all(spec, &others);
        let (ready, missing) = match decide_bootstrap(bootstrap, &probes)? {
            BootstrapDecision::Create { ready } => return Ok(ready),
            BootstrapDecision::Wait { ready, missing } => (ready, missing),
        };
        let missing: Vec<String> = missing.iter().map(|(name, why)| format!("{name} ({why})")).collect();
        let text = format!(
            "{ready} of {} members are ready, {} are needed; no response from: {}",
            bootstrap.members.len(),
            bootstrap.expect,
            missing.join(", ")
        );
        if clock::now() >= deadline {
            return Err(
                CommandError::new(ErrorKind::Unhealthy, format!("{text}. No server was started")).hint(Hint::run(
                    "each host waits for the others (--wait), so run on all of them, in any order",
                    shell_command!["provision", "bootstrap"],
                )),
            );
        }
        if text != last_reported {
            output.progress(&text);
            last_reported = text;
        }
        std::thread::sleep((start_time.elapsed() / 20).clamp(ROUND_PAUSE_MIN, ROUND_PAUSE_MAX));
    }
}

fn probe_all<'a>(spec: &Spec, members: &[&'a ListedMember]) -> Vec<(&'a ListedMember, ProbeResult)> {
    parallel_map(members, |&member| {
        let address = peer_address(spec, member.peer.clone());
        (member, probe_peer(&address, PROBE_TIMEOUT))
    })
}

fn recorded(member: &ListedMember) -> RecordedMember {
    RecordedMember {
        name: member.name.to_string(),
        peer: member.peer.to_string(),
    }
}

/// Verifies that this host's member belongs to the configured cluster. Existing data may belong to another cluster, for
/// example from a time when this host was a single member.
///
/// # Errors
/// When the configuration lists members that are not in the cluster of this host's member.
pub(crate) fn require_own_cluster(
    prepared: &PreparedTarget,
    client: &mut MemberClient,
    status: &MemberStatus,
) -> Result<(), CommandError> {
    let cluster = status.cluster_id;
    let record = prepared.record();

    // When a single host grows, `deploy` has seen the other hosts, and adds their members afterwards.
    if record.is_none() && prepared.configuration.is_from_deploy && client.members()?.len() == 1 {
        return Ok(());
    }

    // An earlier run already verified this cluster. Its members may have changed since, so they are not compared again.
    if record.is_some_and(|record| record.cluster_id == Some(cluster)) {
        return Ok(());
    }
    let spec = &prepared.configuration.spec;
    let unknown = unknown_members(spec.cluster.listed(), &client.members()?);
    if unknown.is_empty() {
        return Ok(());
    }
    Err(BootstrapRefusal::AnotherCluster {
        cluster: cluster.to_string(),
        unknown_members: unknown.join(", "),
        data_dir: spec.data_dir.to_string(),
    }
    .into())
}

/// Records that this host is a member.
///
/// # Errors
/// When the record or the server's file cannot be written.
pub(crate) fn record_member(
    prepared: &mut PreparedTarget,
    status: &MemberStatus,
    output: &Output,
) -> Result<(), CommandError> {
    let spec = &prepared.configuration.spec;
    if status.is_learner {
        return Ok(());
    }
    let before = recorded_state(&prepared.host)?.cluster;
    let of_cluster = before.as_ref().filter(|record| !record.is_single);
    let members = match of_cluster {
        Some(record) => record.members.clone(),
        None => spec.cluster.listed().iter().map(recorded).collect(),
    };
    let record = ClusterRecord {
        stage: Stage::Member,
        is_single: spec.cluster == Cluster::Single && of_cluster.is_none(),
        cluster_id: Some(status.cluster_id),
        member_id: Some(status.member_id),
        members,
    };
    if before.as_ref() != Some(&record) {
        record_cluster(&mut prepared.host, Some(record))?;
    }
    prepared.refresh()?;
    setup::apply_files(prepared, Goal::Configured, output)
}
