//! `--cluster FILE`: runs a command that only reads on all hosts of a cluster's file.
//!
//! These commands are needed most when a host is down, so an unreachable host is reported and the others still run.

use std::path::Path;

use serde_json::{Value, json};

use crate::client::parallel_map;
use crate::command::CommandError;
use crate::deploy::fleet::{Fleet, read_file};
use crate::deploy::outcome::exit_for;
use crate::deploy::{DeployError, Reply};
use crate::exit_code::Exit;
use crate::host::arguments::{ClusterCall, GlobalArguments};
use crate::output::Output;

/// The name of a host, and the result of the command there.
pub(crate) type HostReply = (String, Result<Reply, DeployError>);

/// Runs `provision` with `arguments` on all hosts in parallel.
pub(crate) fn collect(
    global: &GlobalArguments,
    path: &Path,
    arguments: &[&str],
) -> Result<Vec<HostReply>, CommandError> {
    let file = read_file(global, path)?;
    let mut fleet = Fleet::new(&file, None)?;
    Ok(parallel_map(&mut fleet.hosts, |host| {
        let reply = host.probe(&[]).and_then(|()| host.provision_text(arguments));
        (host.entry.name.to_string(), reply)
    }))
}

/// Prints the output of each host under its name. With `--json`, each event gets the key `host`.
pub(crate) fn run(global: &GlobalArguments, call: &ClusterCall<'_>, output: &Output) -> Result<Exit, CommandError> {
    let mut arguments: Vec<&str> = call.arguments.iter().map(String::as_str).collect();
    arguments.extend(output.is_json().then_some("--json"));
    let mut results = serde_json::Map::new();
    let mut exits = Vec::new();
    for (name, reply) in collect(global, call.file, &arguments)? {
        output.line(&output.paint("1", &format!("=== {name}")));
        let mut result = Value::Null;
        let exit = match reply {
            Ok(reply) => {
                output.line(&format!("{}{}", reply.stdout, reply.stderr));
                let events = reply.stdout.lines().map(serde_json::from_str::<Value>);
                for mut event in events.flatten().filter(Value::is_object) {
                    if let Some(own) = event.get_mut("result") {
                        result = own.take();
                    } else {
                        event["host"] = json!(name);
                        output.event(event);
                    }
                }
                exit_for(reply.code)
            }
            Err(error) => {
                output.error(&error.to_string());
                Exit::Unhealthy
            }
        };
        results.insert(name, json!({ "exit": exit.code(), "result": result }));
        exits.push(exit);
    }
    output.result(json!({ "hosts": results }));
    // Any failure outweighs pending changes.
    let rank = |exit: &Exit| (*exit != Exit::Done, *exit != Exit::ChangesPending, exit.code());
    Ok(exits.into_iter().max_by_key(rank).unwrap_or(Exit::Done))
}
