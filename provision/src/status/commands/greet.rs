//! `provision greet`: prints the member's state and the commands that help in that state. Images run it at login.

use std::io::ErrorKind;
use std::path::Path;

use clap::Args;
use serde_json::json;

use crate::command::CommandError;
use crate::config::{ByteSize, Cluster, Spec};
use crate::diagnosis::{self, Observation, Situation};
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::host::prepare::{ConfigUnreadable, WhenMissing, configuration};
use crate::host::unit_state;
use crate::output::{Output, sanitize};
use crate::paths::{self, SERVER_UNIT};
use crate::setup::first_boot_state;

/// A command and its purpose.
type Hint = (&'static str, &'static str);

const STATUS: Hint = ("provision status", "health, configuration and backups");
const KEYS: Hint = (
    "holdfast get --prefix \"\"",
    "all keys; to write one: holdfast put KEY VALUE",
);
const LOG: Hint = ("journalctl -u holdfast", "the server's log");
const SETTINGS: Hint = (
    "provision init-config",
    "all settings, for /etc/holdfast/provision.d/50-site.toml",
);
const FIRST_BOOT_LOG: Hint = (
    "journalctl -u provision-first-boot",
    "what the first boot is waiting for",
);
const FIRST_BOOT: Hint = ("systemctl restart provision-first-boot", "try again");
const BOOTSTRAP: Hint = ("provision bootstrap", "make this host a member");
const PLAN: Hint = ("provision plan", "check the configuration after you have corrected it");
const BECOME_ROOT: Hint = ("sudo -i", "log in as root");

#[derive(Debug, PartialEq)]
struct Greeting {
    state: String,
    /// The revision and the size of a healthy member's database.
    usage: Option<String>,
    hints: Vec<(String, String)>,
}

#[derive(Debug, Args)]
pub(crate) struct GreetArguments {
    /// Keep the text above the login prompt current; used by a unit of the image
    #[arg(long, hide = true)]
    pub(crate) console: bool,
}

/// Succeeds in every state of the member; `provision status` has exit codes for scripts.
pub(crate) fn run(global: &GlobalArguments, output: &Output) -> Result<Exit, CommandError> {
    let Greeting { state, usage, hints } = find(global);
    let state = match usage {
        Some(usage) => format!("{state}, {usage}."),
        None => state,
    };
    let commands: Vec<&str> = hints.iter().map(|(command, _)| command.as_str()).collect();
    output.result(json!({ "state": state, "commands": commands }));
    output.line(&format!("Holdfast: {}", sanitize(&state)));
    let width = commands.iter().map(|it| it.len()).max().unwrap_or_default();
    for (command, purpose) in &hints {
        output.line(&format!("  {command:<width$}  # {purpose}"));
    }
    Ok(Exit::Done)
}

/// The member's state for the screen, and the first command to run unless the member is healthy.
pub(super) fn summary(global: &GlobalArguments) -> Vec<String> {
    let Greeting { state, usage, hints } = find(global);
    let next = hints.first().filter(|_| usage.is_none());
    let next = next.map(|(command, _)| format!("Log in with SSH, and run: {command}"));
    [format!("{:<10} {state}", "State")].into_iter().chain(next).collect()
}

fn find(global: &GlobalArguments) -> Greeting {
    let is_first_boot = first_boot_state::is_pending();
    match configuration(global, WhenMissing::Refuse) {
        Ok(configuration) if configuration.spec.cluster == Cluster::Unset => unconfigured(is_first_boot),
        Ok(_) if !is_first_boot && !Path::new(paths::UNIT_DIR).join(SERVER_UNIT).exists() => {
            greeting("this host is not a member yet.", &[BOOTSTRAP])
        }
        Ok(configuration) => {
            let spec = &configuration.spec;
            let observation = diagnosis::observe(spec);
            if is_first_boot && observation.member.is_none() {
                return greeting("this host is not a member yet.", &[FIRST_BOOT_LOG, STATUS, FIRST_BOOT]);
            }
            diagnosed(spec, observation)
        }
        Err(error) => without_configuration(&error, is_first_boot),
    }
}

fn greeting(state: impl Into<String>, hints: &'static [Hint]) -> Greeting {
    Greeting {
        state: state.into(),
        usage: None,
        hints: hints
            .iter()
            .map(|&(command, purpose)| (command.to_owned(), purpose.to_owned()))
            .collect(),
    }
}

fn diagnosed(spec: &Spec, observation: Observation) -> Greeting {
    let member = observation.member.clone().unwrap_or_default();
    let diagnosis = Situation::of_host(spec, observation).diagnose();
    if let Some(failure) = diagnosis.failure() {
        let mut greeting = greeting(format!("{}.", failure.summary), &[STATUS, LOG]);
        let command = failure.command.to_string();
        greeting.hints.retain(|(other, _)| *other != command);
        greeting.hints.insert(
            0,
            (
                command,
                failure.when.clone().unwrap_or_else(|| "the next step".to_owned()),
            ),
        );
        return greeting;
    }

    let role = if member.is_leader { "leader" } else { "follower" };
    let mut greeting = greeting(format!("the member is running ({role})"), &[STATUS, KEYS, LOG]);
    let size = ByteSize::from_bytes(member.database_bytes).rounded();
    greeting.usage = Some(format!(
        "revision {}, {size} of {} used",
        member.revision.unwrap_or(0),
        spec.quota.rounded()
    ));
    let warnings = diagnosis.findings.into_iter();
    greeting
        .hints
        .extend(warnings.map(|warning| (warning.command.to_string(), warning.summary)));
    greeting
}

fn without_configuration(error: &CommandError, is_first_boot: bool) -> Greeting {
    let cause = error
        .downcast_ref::<ConfigUnreadable>()
        .map(|unreadable| unreadable.source.kind());
    match cause {
        Some(ErrorKind::NotFound) => unconfigured(is_first_boot),
        Some(ErrorKind::PermissionDenied) => {
            let unit = unit_state(SERVER_UNIT).unwrap_or_else(|| "unknown".to_owned());
            greeting(
                format!("the server's unit is {unit}; only root can see more."),
                &[BECOME_ROOT],
            )
        }
        _ if is_first_boot => greeting(format!("the configuration is invalid: {error}"), &[PLAN, FIRST_BOOT]),
        _ => greeting(format!("the configuration is invalid: {error}"), &[PLAN, LOG]),
    }
}

fn unconfigured(is_first_boot: bool) -> Greeting {
    let state = "this host has no configuration yet.";
    if is_first_boot {
        greeting(state, &[SETTINGS, FIRST_BOOT, FIRST_BOOT_LOG])
    } else {
        greeting(state, &[SETTINGS, BOOTSTRAP])
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use holdfast_tests::fixture::{PRODUCTION, block_on};
    use holdfast_tests::member::Product;

    use super::*;
    use crate::client::WriteRefusal;
    use crate::client::test_server::spec_of;
    use crate::clock;
    use crate::diagnosis::Condition;

    #[test]
    fn greeting_follows_the_state_of_the_member() {
        let fixture = PRODUCTION.single_member("the expected greeting is that of a leader");
        let server = block_on(fixture.start(Product::Holdfast));
        let spec = spec_of(&server);
        let healthy = clock::wait_for(Duration::from_secs(60), || {
            Some(diagnosis::observe(&spec)).filter(|seen| seen.member.is_some())
        })
        .expect("a leader");
        let running = diagnosed(&spec, healthy.clone());
        assert_eq!(running.state, "the member is running (leader)");
        assert!(
            running.usage.as_deref().unwrap_or_default().starts_with("revision 1, "),
            "{running:?}"
        );

        let first_command = |observation| diagnosed(&spec, observation).hints.remove(0).0;
        let full = Observation {
            refusals: vec![WriteRefusal::NoSpace],
            ..healthy.clone()
        };
        assert_eq!(first_command(full), "provision defrag --recover-space");
        let stopped = Observation {
            condition: Condition::Stopped,
            member: None,
            ..healthy
        };
        assert_eq!(first_command(stopped), "provision recover");
    }
}
