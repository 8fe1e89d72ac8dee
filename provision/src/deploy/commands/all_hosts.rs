//! `--cluster FILE`: runs a command of a host on the hosts of a cluster's file.
//!
//! Commands that only read are needed most when a host is down, so an unreachable host is reported and the others still
//! run.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use crate::client::parallel_map;
use crate::cluster_file::ClusterFile;
use crate::command::CommandError;
use crate::deploy::context::{Context, LOCK_TIMEOUT, Options};
use crate::deploy::observe::inspect;
use crate::deploy::results::{ForwardedResults, HostResult};
use crate::exit_code::Exit;
use crate::invocation::arguments::ClusterCall;
use crate::output::Output;
use crate::remote::public::{HostReply, PHASE, WAITING_FOR_ALL, collect};
use crate::remote::{Reply, SHORT_LIMIT};

/// On which hosts a command runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// On the first whose member runs, because the command covers the whole cluster. It has this time limit.
    Any(Duration),
    /// Like `Any`, but on the leader's host if there is a leader.
    Leader(Duration),
    /// On one after the other, whatever their results.
    Each,
    /// Under the lock of the run: on one after the other, the leader last, up to the first failure. The last host gets
    /// the flag `--last`.
    Rolling,
}

/// The state of a host's member, from the least to the most able to run a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Unreachable,
    Stopped,
    Follower,
    Leader,
}

impl Scope {
    /// Keeps the hosts on which the command runs, in its order.
    fn select<H>(self, hosts: &mut Vec<H>, role: impl Fn(&H) -> Role) {
        match self {
            Scope::Any(_) => hosts.sort_by_key(|host| Reverse(role(host).min(Role::Follower))),
            Scope::Leader(_) => hosts.sort_by_key(|host| Reverse(role(host))),
            Scope::Rolling => hosts.sort_by_key(|host| role(host) == Role::Leader),
            Scope::Each => {}
        }
        if matches!(self, Scope::Any(_) | Scope::Leader(_)) {
            hosts.truncate(1);
        }
    }
}

/// Runs the command on all hosts in parallel, and prints the output of each under its name.
pub(crate) fn run(call: &ClusterCall<'_>, limit: Duration, output: &Output) -> Result<Exit, CommandError> {
    let mut results = Results::default();
    for (name, reply) in collect(call.file, &command_line(call, output), limit, output)? {
        show_heading(&name, output);
        if let Ok(reply) = &reply {
            output.line(&format!("{}{}", reply.stdout, reply.stderr));
        }
        results.add(name, reply, output);
    }
    Ok(results.finish(output))
}

/// Prints the JSON events of the hosts, and returns their results by name.
pub(super) fn relay_events(replies: Vec<HostReply>, output: &Output) -> BTreeMap<String, HostResult> {
    let mut results = Results::default();
    for (name, reply) in replies {
        results.add(name, reply, output);
    }
    results.by_host
}

/// Runs the command on one host at a time, and prints its output as it arrives.
pub(crate) fn run_in_turn(
    call: &ClusterCall<'_>,
    scope: Scope,
    is_change: bool,
    output: &Output,
) -> Result<Exit, CommandError> {
    let file = ClusterFile::read(call.file)?;
    let context = match scope {
        Scope::Rolling if is_change => Context::open(
            file,
            Options {
                wait: LOCK_TIMEOUT,
                ..Options::changing()
            },
            output,
        )
        .map_err(CommandError::before_any_change)?,
        Scope::Any(limit) | Scope::Leader(limit) => Context::new(file, reading_within(limit), output)?,
        Scope::Each | Scope::Rolling => Context::new(file, reading_within(SHORT_LIMIT), output)?,
    };
    let bar = output.bar(PHASE);
    bar.message(WAITING_FOR_ALL);
    let states = parallel_map(&context.remotes, |host| {
        host.probe(&[])?;
        // Without an answer, only the order of the hosts suffers.
        let state = (scope != Scope::Each).then(|| inspect(host, &|_| {}).ok());
        Ok::<_, CommandError>(state.flatten().unwrap_or_default())
    });
    bar.clear();
    if is_change {
        context.require_own_release().map_err(CommandError::before_any_change)?;
    }

    let mut hosts: Vec<_> = context.remotes.iter().zip(states).collect();
    scope.select(&mut hosts, |(_, state)| match state {
        Err(_) => Role::Unreachable,
        Ok(state) if state.is_leader() => Role::Leader,
        Ok(state) if state.member.is_some() => Role::Follower,
        Ok(_) => Role::Stopped,
    });
    let mut results = Results::default();
    let count = hosts.len();
    for (number, (host, state)) in (1..).zip(hosts) {
        let name = host.entry.name.to_string();
        show_heading(&name, output);
        let waiting = format!("waiting for {name}");
        let show_line = |line: &str| {
            bar.clear();
            output.line(line);
            bar.message(&waiting);
        };
        bar.message(&waiting);
        let mut words = command_line(call, output);
        if scope == Scope::Rolling && is_change && number == count {
            words.push("--last");
        }
        let reply = state.and_then(|_| host.run_public(&words, &show_line));
        bar.clear();
        let exit = results.add(name, reply, output);
        if scope == Scope::Rolling && !matches!(exit, Exit::Done | Exit::ChangesPending) {
            output.line("The remaining hosts were left alone.");
            break;
        }
    }
    if matches!(scope, Scope::Each | Scope::Rolling) {
        output.line(&summary(&results.exits));
    }
    Ok(results.finish(output))
}

pub(super) fn reading_within(time_limit: Duration) -> Options {
    Options {
        time_limit,
        ..Options::reading()
    }
}

fn command_line<'a>(call: &'a ClusterCall<'_>, output: &Output) -> Vec<&'a str> {
    let mut words = Vec::from_iter(call.arguments.iter().map(String::as_str));
    if output.is_json() {
        let end_of_flags = words.iter().position(|word| *word == "--");
        words.insert(end_of_flags.unwrap_or(words.len()), "--json");
    }
    words
}

pub(super) fn show_heading(name: &str, output: &Output) {
    output.line(&output.paint("1", &format!("=== {name}")));
}

#[derive(Default)]
struct Results {
    by_host: BTreeMap<String, HostResult>,
    exits: Vec<(String, Exit)>,
}

impl Results {
    /// With `--json`, prints the host's events with the key `host`.
    fn add(&mut self, name: String, reply: Result<Reply, CommandError>, output: &Output) -> Exit {
        let mut result = Value::Null;
        let exit = exit_of(&reply);
        match reply {
            Ok(reply) => {
                let events = reply.stdout.lines().map(serde_json::from_str::<Value>);
                for mut event in events.flatten().filter(Value::is_object) {
                    if let Some(own) = event.get_mut("result") {
                        result = own.take();
                    } else {
                        event["host"] = json!(name);
                        output.event(event);
                    }
                }
            }
            Err(error) => output.error(&error.to_string()),
        }
        self.by_host.insert(
            name.clone(),
            HostResult {
                exit: exit.code(),
                result,
            },
        );
        self.exits.push((name, exit));
        exit
    }

    fn finish(self, output: &Output) -> Exit {
        output.result(ForwardedResults { hosts: self.by_host });
        worst(self.exits.into_iter().map(|(_, exit)| exit))
    }
}

/// The last line of the output, because the report of a failed host may have scrolled out of view.
fn summary(exits: &[(String, Exit)]) -> String {
    let describe = |exit: Exit| {
        let hosts = exits.iter().filter(|(_, its)| *its == exit);
        let names = Vec::from_iter(hosts.map(|(name, _)| name.as_str())).join(", ");
        match exit {
            _ if names.is_empty() => None,
            Exit::Done => Some(format!("succeeded on {names}")),
            _ => Some(format!("exit code {} on {names}", exit.code())),
        }
    };
    let parts: Vec<String> = Exit::ALL.into_iter().filter_map(describe).collect();
    format!("Summary: {}.", parts.join("; "))
}

pub(crate) fn exit_of(reply: &Result<Reply, CommandError>) -> Exit {
    reply
        .as_ref()
        .map_or(Exit::Unhealthy, |reply| Exit::from_code(reply.code))
}

/// Any failure outweighs pending changes.
pub(crate) fn worst(exits: impl IntoIterator<Item = Exit>) -> Exit {
    let rank = |exit: &Exit| (*exit != Exit::Done, *exit != Exit::ChangesPending, exit.code());
    exits.into_iter().max_by_key(rank).unwrap_or(Exit::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scope_selects_hosts_by_role() {
        use Role::{Follower, Leader, Stopped, Unreachable};
        let check = |scope: Scope, roles: &[Role], expected: &[Role]| {
            let mut hosts = roles.to_vec();
            scope.select(&mut hosts, |role| *role);
            assert_eq!(hosts, expected);
        };
        check(Scope::Any(SHORT_LIMIT), &[Stopped, Follower, Leader], &[Follower]);
        check(Scope::Leader(SHORT_LIMIT), &[Stopped, Follower, Leader], &[Leader]);
        check(Scope::Leader(SHORT_LIMIT), &[Unreachable, Stopped], &[Stopped]);
        check(
            Scope::Rolling,
            &[Leader, Stopped, Follower],
            &[Stopped, Follower, Leader],
        );
    }

    #[test]
    fn summary_groups_hosts_by_exit_code() {
        let check = |exits: [Exit; 3], expected: &str| {
            let names = ["a", "b", "c"].map(str::to_owned);
            assert_eq!(summary(&Vec::from_iter(names.into_iter().zip(exits))), expected);
        };
        check([Exit::Done; 3], "Summary: succeeded on a, b, c.");
        check(
            [Exit::Unhealthy, Exit::Done, Exit::CheckFailed],
            "Summary: succeeded on b; exit code 2 on c; exit code 6 on a.",
        );
    }
}
