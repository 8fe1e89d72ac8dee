//! `provision members`: lists the members of the cluster and their health.

use clap::Args;
use serde_json::json;

use crate::client::contact::contact_any;
use crate::client::{Alarm, MemberHealth, MemberView, PeerMember, no_space_advice};
use crate::command::CommandError;
use crate::config::{HttpUrl, quorum};
use crate::diagnosis::{self, Diagnosis, Situation, State};
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::host::prepare::spec_and_record;
use crate::output::{Output, StepLine, StepStatus};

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
    // With --peer, this host need not belong to the cluster.
    let diagnosis = arguments
        .peer
        .is_none()
        .then(|| Situation::of_host(&spec, diagnosis::observe(&spec)).diagnose());
    let failure = diagnosis.as_ref().and_then(Diagnosis::failure);
    if let Some(failure) = failure {
        output.line(&format!(
            "Needs attention: {}.\n{}\n",
            failure.summary,
            failure.next_line()
        ));
    }

    let view = contact_any(&spec, record.as_ref(), arguments.peer.as_ref())?.view;
    for member in &view.members {
        show(&member.listed, &member.health(), output);
    }
    let voters: Vec<MemberHealth> = view
        .members
        .iter()
        .filter(|member| !member.listed.is_learner)
        .map(MemberView::health)
        .collect();
    let healthy = voters.iter().filter(|it| **it == MemberHealth::Healthy).count();
    let serving = voters.iter().filter(|it| it.is_serving()).count();
    let needed = quorum(voters.len());
    let is_out_of_space = voters.contains(&MemberHealth::OutOfSpace);
    output.result(json!({
        "cluster_id": view.cluster_id.to_string(),
        "voters": voters.len(),
        "healthy_voters": healthy,
        "serving_voters": serving,
        "out_of_space": is_out_of_space,
        "quorum": needed,
    "diagnosis": diagnosis.as_ref().map(Diagnosis::json),
    }));
    let word = if is_out_of_space { "answer" } else { "are healthy" };
    output.line(&format!(
        "Cluster {}: {serving} of {} voting members {word}, {needed} are needed; {} more may fail.",
        view.cluster_id,
        voters.len(),
        serving.saturating_sub(needed)
    ));
    if is_out_of_space {
        output.line(&format!(
            "The NOSPACE alarm is raised for {}: the cluster rejects writes. To recover, {}",
            view.raised_for(Alarm::NoSpace).join(" and "),
            no_space_advice(&view)
        ));
    }

    // The exit code is about the voters, of which this host need not be one.
    let is_split = failure.is_some_and(|failure| failure.state == State::TwoClusters);
    Ok(if healthy == voters.len() && !is_split {
        Exit::Done
    } else {
        Exit::Unhealthy
    })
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
