//! The cluster part of `provision bootstrap`: waits for the other initial members, never creates a second cluster,
//! and records that this host is a member.

use std::time::{Duration, Instant};

use serde_json::json;

use super::CommandError;
use super::local_member::OwnUrls;
use super::prepare::Prepared;
use crate::carry_out::remember_cluster;
use crate::check::{DataState, data_state};
use crate::clock;
use crate::cluster::{
    ClusterError, Founding, ReadyListener, Refusal, Verdict, founded_cluster, judge, listed_by_dns,
    strangers,
};
use crate::facts::{Facts, recorded_state};
use crate::member::{
    Address, Client, Heard, MemberError, MemberStatus, Membership, Ready, hear, peer_address,
};
use crate::output::{Output, StepLine, StepStatus};
use crate::plan::Goal;
use crate::spec::{Cluster, ListedMember, Spec, Start, quorum};
use crate::state::{ClusterRecord, RecordedMember, Stage};

/// Short, because another host either responds at once or is down.
const HEAR_LIMIT: Duration = Duration::from_millis(1500);
/// Pause between two rounds of queries: short at first, longer after a minute, as the others may start much later.
const ROUND_PAUSE_MIN: Duration = Duration::from_millis(300);
const ROUND_PAUSE_MAX: Duration = Duration::from_secs(3);

/// Whether the host has to take part in creating the cluster before its server may start.
///
/// # Errors
/// When its data is lost, or it is configured to join in another way.
pub(super) fn must_found(prepared: &Prepared) -> Result<bool, ClusterError> {
    let spec = &prepared.configuration.spec;
    if spec.cluster == Cluster::Unset {
        return Err(ClusterError::Usage(
            "cluster.mode is \"unset\": set it in the configuration. See: provision explain cluster.mode".to_owned(),
        ));
    }
    if spec.cluster == Cluster::Single || has_data(spec) {
        return Ok(false);
    }
    let name = spec.fixed_name().unwrap_or_default();
    let known = |id: &Option<String>| id.clone().unwrap_or_else(|| "of unknown id".to_owned());
    match &prepared.facts.state.cluster {
        Some(record) if record.stage == Stage::Member => Err(Refusal::LostOwnData {
            name: name.to_owned(),
            member: known(&record.member_id),
            cluster: known(&record.cluster_id),
            data_dir: spec.data_dir.to_string(),
        }
        .into()),
        Some(record) if record.stage == Stage::Joining => Err(ClusterError::Usage(
            "this host has started to join a running cluster. To resume: provision join".to_owned(),
        )),
        _ if matches!(spec.cluster, Cluster::Join { .. }) => Err(ClusterError::Usage(
            "cluster.mode is \"join\": this host joins a running cluster. Next: provision join --peer URL, with the peer URL of one of its members".to_owned(),
        )),
        _ => Ok(matches!(
            spec.cluster,
            Cluster::Static { .. } | Cluster::Srv { .. }
        )),
    }
}

/// Looks up the initial members in DNS if the configuration says so. From then on they count as if the configuration
/// listed them.
///
/// # Errors
/// When DNS does not list them, or this host is not among them.
pub(super) fn look_members_up(prepared: &mut Prepared) -> Result<(), ClusterError> {
    let spec = &mut prepared.configuration.spec;
    if let Cluster::Srv { domain, size } = &spec.cluster {
        let members = listed_by_dns(spec, domain.as_str())?;
        if let Some(size) = size.filter(|size| *size != members.len()) {
            return Err(ClusterError::NotThere(format!(
                "DNS lists {} members of {}, but cluster.size is {size}; no cluster was created. Correct the records, and run provision bootstrap again",
                members.len(),
                domain.as_str()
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

pub(super) fn has_data(spec: &Spec) -> bool {
    let wal = spec.wal_dir.as_ref().map(|dir| dir.as_path());
    data_state(spec.data_dir.as_path(), wal) != DataState::Empty
}

/// Waits until enough initial members are ready, then records that this one may start.
///
/// # Errors
/// When the cluster already exists, or not enough members are ready within `limit`.
pub(super) fn wait_for_others(
    prepared: &mut Prepared,
    limit: Duration,
    output: &Output,
) -> Result<(), ClusterError> {
    let began = clock::now();
    let spec = &prepared.configuration.spec;
    let Some(founding) = founding(spec) else {
        return Ok(());
    };
    let members = founding.members;
    let ready = Ready {
        name: founding.own.name.to_string(),
        founds: format!("{:x}", founding.cluster_id),
    };
    let cluster_id = founding.cluster_id;
    let own = peer_address(spec, founding.own.peer.clone());
    let tls = own.tls.map(|files| files.server_config()).transpose();
    let tls = tls.map_err(MemberError::from)?;
    let listener = ReadyListener::on(&spec.listen.peer, &ready, tls.as_ref())?;
    let ready = rounds(spec, &founding, began + limit, output)?;
    drop(listener);
    let record = ClusterRecord {
        stage: Stage::Founding,
        cluster_id: Some(format!("{:x}", founding.cluster_id)),
        member_id: None,
        members: members.iter().map(recorded).collect(),
    };
    remember_cluster(&mut prepared.host, Some(record))?;
    let of = members.len();
    prepared.look_again()?;
    output.step(&StepLine {
        status: StepStatus::Ok,
        phase: "cluster",
        detail: &format!("{ready} of {of} members are ready to create cluster {cluster_id:x}"),
        elapsed: Some(began.elapsed()),
        facts: json!({ "ready": ready, "members": of }),
    });
    Ok(())
}

fn founding(spec: &Spec) -> Option<Founding<'_>> {
    let Cluster::Static {
        members,
        names_known,
        expect,
    } = &spec.cluster
    else {
        return None;
    };
    let is_own = |member: &&ListedMember| Some(member.name.as_str()) == spec.fixed_name();
    Some(Founding {
        own: members
            .iter()
            .find(is_own)
            .expect("a checked list contains this member"),
        members,
        names_known: *names_known,
        expect: *expect,
        cluster_id: founded_cluster(members, &spec.token),
    })
}

fn others<'a>(founding: &Founding<'a>) -> Vec<&'a ListedMember> {
    let members = founding.members.iter();
    members
        .filter(|member| member.name != founding.own.name)
        .collect()
}

/// Queries the other members once, before anything is changed.
///
/// # Errors
/// When the cluster already exists, or the hosts are configured for different clusters.
pub(super) fn refuse_known(spec: &Spec) -> Result<(), ClusterError> {
    if let Some(founding) = founding(spec) {
        judge(&founding, &hear_all(spec, &others(&founding)))?;
    }
    Ok(())
}

fn rounds(
    spec: &Spec,
    founding: &Founding<'_>,
    deadline: Instant,
    output: &Output,
) -> Result<usize, ClusterError> {
    let others = others(founding);
    let began = clock::now();
    let mut told = String::new();
    loop {
        let heard = hear_all(spec, &others);
        let (ready, missing) = match judge(founding, &heard)? {
            Verdict::Found { ready } => return Ok(ready),
            Verdict::Wait { ready, missing } => (ready, missing),
        };
        let missing: Vec<String> = missing
            .iter()
            .map(|(name, why)| format!("{name} ({why})"))
            .collect();
        let text = format!(
            "{ready} of {} members are ready, {} are needed; no response from: {}",
            founding.members.len(),
            founding.expect,
            missing.join(", ")
        );
        if clock::now() >= deadline {
            return Err(ClusterError::NotThere(format!(
                "{text}. No server was started. Run provision bootstrap on the other hosts too, in any order; it waits for them (--wait)"
            )));
        }
        if text != told {
            output.progress(&text);
            told = text;
        }
        std::thread::sleep((began.elapsed() / 20).clamp(ROUND_PAUSE_MIN, ROUND_PAUSE_MAX));
    }
}

/// Queries all members in parallel, so that one that is down does not delay the others.
fn hear_all<'a>(spec: &Spec, members: &[&'a ListedMember]) -> Vec<(&'a ListedMember, Heard)> {
    std::thread::scope(|scope| {
        let asking: Vec<_> = members
            .iter()
            .map(|member| {
                (
                    *member,
                    scope.spawn(|| hear(&peer_address(spec, member.peer.clone()), HEAR_LIMIT)),
                )
            })
            .collect();
        asking
            .into_iter()
            .map(|(member, thread)| (member, thread.join().expect("queries do not panic")))
            .collect()
    })
}

fn recorded(member: &ListedMember) -> RecordedMember {
    RecordedMember {
        name: member.name.to_string(),
        peer: member.peer.to_string(),
    }
}

/// Existing data may belong to another cluster, for example from a time when this host was a single member.
///
/// # Errors
/// When the configuration lists members that are not in the cluster of this host's member.
pub(super) fn require_own_cluster(
    prepared: &Prepared,
    client: &mut Client,
    status: &MemberStatus,
) -> Result<(), ClusterError> {
    let cluster = format!("{:x}", status.cluster_id);
    let record = prepared.facts.state.cluster.as_ref();
    // It was the right cluster before; its members may change.
    if record.is_some_and(|record| record.cluster_id.as_ref() == Some(&cluster)) {
        return Ok(());
    }
    let spec = &prepared.configuration.spec;
    let strangers = strangers(spec.cluster.listed(), &client.members()?);
    if strangers.is_empty() {
        return Ok(());
    }
    Err(Refusal::AnotherCluster {
        cluster,
        strangers: strangers.join(", "),
        data_dir: spec.data_dir.to_string(),
    }
    .into())
}

/// Records that this host is a member: from now on its server does not start without its data.
///
/// # Errors
/// When the record or the server's file cannot be written.
pub(super) fn remember_member(
    prepared: &mut Prepared,
    status: &MemberStatus,
    output: &Output,
) -> Result<(), ClusterError> {
    let spec = &prepared.configuration.spec;
    if spec.cluster == Cluster::Single || status.is_learner {
        return Ok(());
    }
    let before = recorded_state(&prepared.host)?.cluster;
    let members = match &before {
        Some(record) => record.members.clone(),
        None => spec.cluster.listed().iter().map(recorded).collect(),
    };
    let record = ClusterRecord {
        stage: Stage::Member,
        cluster_id: Some(format!("{:x}", status.cluster_id)),
        member_id: Some(format!("{:x}", status.member_id)),
        members,
    };
    if before.as_ref() != Some(&record) {
        remember_cluster(&mut prepared.host, Some(record))?;
    }
    prepared.look_again()?;
    let plan = super::plan::make(prepared, Goal::InPlace, false);
    if !plan.conflicts.is_empty() {
        super::plan::show_conflicts(&plan, output);
        return Err(ClusterError::InTheWay);
    }
    super::apply::carry(prepared, &plan, output)?;
    Ok(())
}

/// Updates this member's peer URLs in the cluster if they differ from the configuration, since the other members
/// connect to them. A failure does not keep this member from serving.
pub(super) fn tell_addresses(spec: &Spec, status: &MemberStatus, output: &Output) {
    if let Err(error) = try_to_tell(spec, status, output) {
        output.progress(&format!(
            "The peer URLs of this member could not be updated in the cluster: {error}"
        ));
    }
}

fn try_to_tell(spec: &Spec, status: &MemberStatus, output: &Output) -> Result<(), CommandError> {
    let wanted: Vec<String> = OwnUrls::of(spec)?
        .advertised
        .split(',')
        .map(str::to_owned)
        .collect();
    let mut membership = Membership::connect(&Address::local(spec))?;
    let members = membership.list()?.members;
    if spec.cluster == Cluster::Single && members.len() > 1 {
        output.progress(&format!(
            "cluster.mode is \"single\", but the cluster has {} members: set it to \"join\", so that this host does not create a cluster of its own if its data is lost",
            members.len()
        ));
    }
    let own = members.iter().find(|member| member.id == status.member_id);
    let Some(own) = own.filter(|own| !wanted.iter().all(|url| own.peer_urls.contains(url))) else {
        return Ok(());
    };
    let text = format!(
        "this member's peer URLs in the cluster are now {} instead of {}",
        wanted.join(", "),
        own.peer_urls.join(", ")
    );
    membership.update(own.id, wanted)?;
    output.log(StepStatus::Changed, "members", &text, json!({}));
    Ok(())
}

impl Prepared {
    /// Renders the files and gathers the facts again, after the recorded cluster has changed.
    pub(super) fn look_again(&mut self) -> Result<(), ClusterError> {
        let state = recorded_state(&self.host)?;
        let configuration = &mut self.configuration;
        configuration.spec.start = Start::after(state.cluster.as_ref(), &configuration.spec);
        self.desired = configuration.desired()?;
        self.facts = Facts::gather(&self.host, &self.desired)?;
        Ok(())
    }
}
