//! Reads the status of a host up to release 0.3.0, which has most of what it knows only in the printed rows.

use provision_base::image_release::ImageRelease;
use serde_json::Value;

use crate::command::CommandError;
use crate::deploy::observe::inspect;
use crate::diagnosis::{Member, Observation};
use crate::exit_code::Exit;
use crate::remote::{Remote, Reply};

/// The status of release 0.2.0 has no `observation`, nor has that of a host without a configuration.
pub(in crate::deploy) fn member(
    host: &Remote,
    reply: &Reply,
    observation: Option<Observation>,
) -> Result<Member, CommandError> {
    let observation = match observation {
        Some(observation) => observation,
        None => inspect(host, &|_| {})?.observation(),
    };
    let events: Vec<Value> = reply.stdout.lines().flat_map(str::parse).collect();
    Ok(complete_from_rows(
        host.name(),
        observation,
        &events,
        Exit::from_code(reply.code),
    ))
}

fn complete_from_rows(name: &str, mut observation: Observation, events: &[Value], exit: Exit) -> Member {
    let fact = |key: &str| events.iter().find_map(|event| Some(event[key].as_str()?.to_owned()));
    observation.extended.server_version = fact("server_version");
    observation.image = fact("image_id")
        .zip(fact("image_version"))
        .map(|(id, version)| ImageRelease { id, version });

    let warnings = events.iter().filter(|event| event["status"] == "warn");
    let mut problems: Vec<String> = warnings
        .filter_map(|event| Some(event["detail"].as_str()?.to_owned()))
        .collect();
    problems.extend(fact("error"));
    Member {
        host_error: (exit != Exit::Done || !problems.is_empty()).then(|| (exit, problems.join("; "))),
        ..Member::observed(name, observation)
    }
}
