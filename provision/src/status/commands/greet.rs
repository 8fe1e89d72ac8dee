//! `provision greet`: prints the member's state and the commands that help in that state. Images run it at login.

use std::convert::identity;
use std::io::ErrorKind;
use std::path::Path;

use clap::Args;

use crate::command::CommandError;
use crate::config::{ByteSize, Cluster};
use crate::diagnosis::{Advice, Finding, Observation, Observer, Scope};
use crate::exit_code::Exit;
use crate::host::unit_state;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{ConfigUnreadable, WhenMissing, configuration, is_absent};
use crate::output::{Output, sanitize};
use crate::paths::{self, SERVER_UNIT};
use crate::setup::first_boot_state;
use crate::status::render::HostStatus;
use crate::status::results::GreetingResult;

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
pub(in crate::status) struct Greeting {
    pub(in crate::status) state: String,
    /// The revision and the size of a healthy member's database.
    usage: Option<String>,
    pub(in crate::status) hints: Vec<(String, String)>,
    /// The causes of the further findings.
    warnings: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct GreetArguments {
    /// Keep the text above the login prompt current; used by a unit of the image
    #[arg(long, hide = true)]
    pub(crate) console: bool,
}

/// Succeeds in every state of the member; `provision status` has exit codes for scripts.
pub(crate) fn run(global: &GlobalArguments, output: &Output) -> Result<Exit, CommandError> {
    let Greeting {
        state, usage, hints, ..
    } = find(global, identity);
    let state = match usage {
        Some(usage) => format!("{state}, {usage}."),
        None => state,
    };
    let commands: Vec<String> = hints.iter().map(|(command, _)| command.clone()).collect();
    output.result(GreetingResult {
        state: state.clone(),
        commands: commands.clone(),
    });
    output.line(&format!("Holdfast: {}", sanitize(&state)));
    let width = commands.iter().map(String::len).max().unwrap_or_default();
    for (command, purpose) in &hints {
        output.line(&format!("  {command:<width$}  # {purpose}"));
    }
    Ok(Exit::Done)
}

/// The member's state for the screen, and the first command to run unless the member is healthy.
pub(super) fn summary(global: &GlobalArguments) -> Vec<String> {
    let Greeting {
        state,
        usage,
        hints,
        warnings,
    } = find(global, Observation::without_prefixes);
    let next = hints.first().filter(|_| usage.is_none());
    let next = next.map(|(command, purpose)| format!("Log in with SSH, and run: {command}  # {purpose}"));
    let warnings = warnings.iter().map(|warning| format!("{:<10} {warning}", "Warning"));
    [format!("{:<10} {state}", "State")]
        .into_iter()
        .chain(warnings)
        .chain(next)
        .collect()
}

/// `redact` removes what the reader may not see.
fn find(global: &GlobalArguments, redact: fn(Observation) -> Observation) -> Greeting {
    let is_first_boot = first_boot_state::is_pending();
    match configuration(global, WhenMissing::Refuse) {
        Ok(configuration) if configuration.spec.cluster == Cluster::Unset => unconfigured(is_first_boot),
        Ok(_) if !is_first_boot && !Path::new(paths::UNIT_DIR).join(SERVER_UNIT).exists() => {
            greeting("this host is not a member yet.", &[BOOTSTRAP])
        }
        Ok(configuration) => {
            let spec = &configuration.spec;
            let observation = redact(Observer::new(spec).observe(Scope::Basic));
            if is_first_boot && observation.member.is_none() {
                return greeting("this host is not a member yet.", &[FIRST_BOOT_LOG, STATUS, FIRST_BOOT]);
            }
            diagnosed(&HostStatus::new(spec, observation))
        }
        Err(error) => without_configuration(&error, is_first_boot),
    }
}

fn greeting(state: impl Into<String>, hints: &'static [Hint]) -> Greeting {
    Greeting {
        state: state.into(),
        usage: None,
        warnings: Vec::new(),
        hints: hints
            .iter()
            .map(|&(command, purpose)| (command.to_owned(), purpose.to_owned()))
            .collect(),
    }
}

/// It names only the causes: a screen has little space, and anybody may look at it.
pub(in crate::status) fn diagnosed(status: &HostStatus) -> Greeting {
    if let Some(failure) = status.diagnosis.failure() {
        let mut greeting = greeting(format!("{}.", failure.short_cause()), &[STATUS, LOG]);
        let (command, purpose) = next_step(&failure.remedy, "the next step".to_owned());
        greeting.hints.retain(|(other, _)| *other != command);
        greeting.hints.insert(0, (command, purpose));
        return greeting;
    }

    let observation = status.observation();
    let member = observation.member.clone().unwrap_or_default();
    let role = if member.is_leader { "leader" } else { "follower" };
    let [size, quota] =
        [member.database_bytes, observation.settings.quota_bytes].map(|bytes| ByteSize::from_bytes(bytes).rounded());
    let mut greeting = greeting(format!("the member is running ({role})"), &[STATUS, KEYS, LOG]);
    greeting.usage = Some(format!(
        "revision {}, {size} of {quota} used",
        member.revision.unwrap_or(0)
    ));

    let warnings = &status.diagnosis.findings;
    greeting.warnings = warnings.iter().map(Finding::short_cause).collect();
    greeting.hints.extend(
        warnings
            .iter()
            .map(|warning| (next_step(&warning.remedy, String::new()).0, warning.short_cause())),
    );
    greeting
}

/// A command and its purpose. One with a loss is left to `status`, which has the space to name that.
fn next_step(advice: &Advice, purpose: String) -> (String, String) {
    if advice.losses.is_empty() {
        (advice.command().to_string(), advice.when().unwrap_or(purpose))
    } else {
        ("provision status".to_owned(), purpose)
    }
}

fn without_configuration(error: &CommandError, is_first_boot: bool) -> Greeting {
    match error.downcast_ref::<ConfigUnreadable>() {
        Some(unreadable) if is_absent(&unreadable.path, &unreadable.source) => unconfigured(is_first_boot),
        Some(unreadable) if unreadable.source.kind() == ErrorKind::PermissionDenied => {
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
