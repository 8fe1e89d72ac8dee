//! `provision members`: lists the members of the cluster and their health.

use clap::Args;
use serde_json::json;

use crate::client::contact::contact_any;
use crate::client::{MemberHealth, OUT_OF_SPACE, PeerMember};
use crate::command::{CommandError, ErrorKind};
use crate::config::{ClusterId, HttpUrl, quorum};
use crate::diagnosis::{Diagnosis, Observer, Scope, State};
use crate::exit_code::Exit;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::spec_and_record;
use crate::output::{Output, StepLine, StepStatus};
use crate::status::render::HostStatus;
use crate::status::results::MemberCounts;

#[derive(Debug, Args)]
pub(crate) struct MembersArguments {
    /// Query the member at this peer URL instead of this host's own
    #[arg(long, value_name = "URL")]
    pub(crate) peer: Option<HttpUrl>,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &MembersArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let (spec, record) = spec_and_record(global)?;

    // With --peer, this host need not belong to the cluster, so it has no diagnosis.
    if let Some(peer) = &arguments.peer {
        let view = contact_any(&spec, record.as_ref(), Some(peer))?.view;
        let members: Vec<_> = view
            .members
            .iter()
            .map(|member| (&member.listed, member.health()))
            .collect();
        return Ok(show_all(view.cluster_id, &members, None, output));
    }

    let status = HostStatus::new(&spec, Observer::new(&spec).observe(Scope::Basic));
    let (probes, diagnosis) = (status.probes(), &status.diagnosis);
    let members: Vec<_> = probes
        .iter()
        .filter_map(|(_, probe)| Some((probe.listed.as_ref()?, probe.health())))
        .collect();
    if members.is_empty() {
        let unlisted = || {
            CommandError::new(
                ErrorKind::Unhealthy,
                "no member lists the cluster's members to this host",
            )
        };
        return Err(diagnosis
            .failure()
            .map_or_else(unlisted, |failure| failure.error(ErrorKind::Unhealthy)));
    }
    if diagnosis.failure().is_some() {
        output.line(&format!("{}\n", diagnosis.headline()));
    }

    let observation = status.observation();
    let own = observation.member.as_ref().map(|member| member.cluster_id);
    let cluster = own
        .or(observation.peers.iter().find_map(|peer| peer.cluster))
        .or(observation.cluster);
    Ok(show_all(cluster.unwrap_or_default(), &members, Some(diagnosis), output))
}

fn show_all(
    cluster: ClusterId,
    members: &[(&PeerMember, MemberHealth)],
    diagnosis: Option<&Diagnosis>,
    output: &Output,
) -> Exit {
    for (member, health) in members {
        show(member, health, output);
    }

    let voters: Vec<MemberHealth> = members
        .iter()
        .filter(|(member, _)| !member.is_learner)
        .map(|(_, health)| health.clone())
        .collect();
    let healthy = voters.iter().filter(|it| **it == MemberHealth::Healthy).count();
    let serving = voters.iter().filter(|it| it.is_serving()).count();
    let needed = quorum(voters.len());
    let is_out_of_space = voters.contains(&MemberHealth::OutOfSpace);
    output.result(MemberCounts {
        cluster_id: cluster,
        voters: voters.len(),
        healthy_voters: healthy,
        serving_voters: serving,
        out_of_space: is_out_of_space,
        quorum: needed,
        diagnosis: diagnosis.map(Diagnosis::json),
    });
    let word = if is_out_of_space { "answer" } else { "are healthy" };
    output.line(&format!(
        "Cluster {cluster}: {serving} of {} voting members {word}, {needed} are needed; {} more may fail.",
        voters.len(),
        serving.saturating_sub(needed)
    ));
    if is_out_of_space && diagnosis.is_none() {
        output.line(&format!("The NOSPACE alarm is raised: {OUT_OF_SPACE}"));
    }

    // The exit code is about the voters, of which this host need not be one.
    let is_split = diagnosis.is_some_and(|diagnosis| diagnosis.find(State::TwoClusters).is_some());
    if healthy == voters.len() && !is_split {
        Exit::Done
    } else {
        Exit::Unhealthy
    }
}

fn show(member: &PeerMember, health: &MemberHealth, output: &Output) {
    let is_healthy = *health == MemberHealth::Healthy;
    let role = match (member.is_learner, member.client_urls.is_empty()) {
        (_, true) => "never started",
        (true, false) => "learner",
        (false, false) => "voter",
    };
    let name = match member.name.as_str() {
        "" => "(no name yet)",
        name => name,
    };
    let (word, why) = match health {
        MemberHealth::Healthy => ("healthy", None),
        MemberHealth::OutOfSpace => ("NOSPACE", None),
        MemberHealth::Unhealthy(why) => ("not healthy", Some(why)),
        MemberHealth::Unreachable(why) => ("does not answer", Some(why)),
    };
    let reason = why.map(|why| format!("  ({why})")).unwrap_or_default();
    output.step(&StepLine {
        status: if is_healthy {
            StepStatus::Ok
        } else {
            StepStatus::Warning
        },
        phase: "member",
        detail: &format!(
            "{}  {name:<16}  {role:<13}  {word:<15}  {}  {}{reason}",
            member.id,
            member.peer_urls.join(","),
            member.client_urls.join(",")
        ),
        elapsed: None,
        facts: json!({
            "id": member.id.to_string(),
            "name": member.name,
            "learner": member.is_learner,
            "healthy": is_healthy,
            "answer": word,
            "why": why,
            "peer_urls": member.peer_urls,
            "client_urls": member.client_urls,
        }),
    });
}
