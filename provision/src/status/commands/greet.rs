//! `provision greet`: prints the member's state and the commands that help in that state. Images run it at login.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::status::role;
use crate::client::{Alarm, MemberAddress, MemberClient, MemberError, MemberStatus};
use crate::command::CommandError;
use crate::config::{Cluster, Spec};
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::host::prepare::{ConfigUnreadable, WhenMissing, configuration};
use crate::host::unit_state;
use crate::output::{Output, sanitize};
use crate::paths::{self, SERVER_UNIT};
use crate::setup::first_boot_state;

/// How long a hung member may delay a login, for the connection and again for the request.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// A command and its purpose.
type Hint = (&'static str, &'static str);

const STATUS: Hint = ("provision status", "health, configuration and backups");
const KEYS: Hint = (
    "holdfast get --prefix \"\"",
    "all keys; to write one: holdfast put KEY VALUE",
);
const LOG: Hint = ("journalctl -u holdfast", "the server's log");
const START: Hint = ("systemctl start holdfast", "start the server");
const RESTART: Hint = ("systemctl restart holdfast", "restart the server");
const MEMBERS: Hint = ("provision members", "which members respond");
const RECOVER_SPACE: Hint = ("provision defrag --recover-space", "discard the history to free space");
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
const PENDING: Hint = ("provision plan", "changes that have not been applied");
const BECOME_ROOT: Hint = ("sudo -i", "log in as root");

#[derive(Debug, PartialEq)]
struct Greeting {
    state: String,
    /// The revision and the size of a healthy member's database.
    usage: Option<String>,
    hints: &'static [Hint],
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
    let commands: Vec<&str> = hints.iter().map(|(command, _)| *command).collect();
    output.result(json!({ "state": state, "commands": commands }));
    output.line(&format!("Holdfast: {}", sanitize(&state)));
    let width = commands.iter().map(|it| it.len()).max().unwrap_or_default();
    for (command, purpose) in hints {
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
            query(spec, QUERY_TIMEOUT)
                .unwrap_or_else(|error| without_response(&error, unit_state(SERVER_UNIT).as_deref(), is_first_boot))
        }
        Err(error) => without_configuration(&error, is_first_boot),
    }
}

fn greeting(state: impl Into<String>, hints: &'static [Hint]) -> Greeting {
    Greeting {
        state: state.into(),
        usage: None,
        hints,
    }
}

fn query(spec: &Spec, timeout: Duration) -> Result<Greeting, MemberError> {
    let address = MemberAddress::local(spec);
    let status = MemberClient::connect_for_probe(&address, timeout)?.status()?;
    Ok(with_status(spec, &status))
}

fn with_status(spec: &Spec, status: &MemberStatus) -> Greeting {
    if status.alarms().contains(&Alarm::NoSpace) {
        let state = "the database has reached its quota, so writes are rejected.";
        return greeting(state, &[STATUS, RECOVER_SPACE, LOG]);
    }
    if status.leader_id.is_none() {
        let state = "the member has no leader, so writes are blocked.";
        return greeting(state, &[STATUS, MEMBERS, LOG]);
    }
    if !status.errors.is_empty() {
        let state = format!("the member reports: {}", status.errors.join("; "));
        return greeting(state, &[STATUS, MEMBERS, LOG]);
    }
    let usage = format!(
        "revision {}, {} of {} used",
        status.revision,
        status.size.rounded(),
        status.quota.unwrap_or(spec.quota).rounded()
    );
    Greeting {
        usage: Some(usage),
        ..greeting(
            format!("the member is running ({})", role(status)),
            &[STATUS, KEYS, LOG],
        )
    }
}

/// `unit` is the `ActiveState` of the server's unit.
fn without_response(error: &MemberError, unit: Option<&str>, is_first_boot: bool) -> Greeting {
    match (error, unit) {
        // With authentication, a member may refuse to report its status.
        (
            MemberError::Refused {
                code: tonic::Code::Unauthenticated | tonic::Code::PermissionDenied | tonic::Code::InvalidArgument,
                ..
            },
            _,
        ) => greeting(
            "the member is running, and requires authentication.",
            &[STATUS, KEYS, LOG],
        ),
        _ if is_first_boot => greeting("this host is not a member yet.", &[FIRST_BOOT_LOG, STATUS, FIRST_BOOT]),
        (_, Some("inactive")) => greeting("the server is stopped.", &[START, STATUS, LOG]),
        (_, Some("failed")) => greeting("the server has failed.", &[LOG, STATUS, START]),
        (_, Some("activating")) => greeting(
            "the server is starting, or waiting for other members.",
            &[LOG, STATUS, MEMBERS],
        ),
        // A restart would not help: the member may be fine, and the configuration not yet applied.
        (MemberError::Tls(_), _) => greeting(
            format!("the member cannot be queried: {error}"),
            &[PENDING, STATUS, LOG],
        ),
        _ => greeting(format!("the member does not respond: {error}"), &[STATUS, LOG, RESTART]),
    }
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
    use holdfast_tests::fixture::{PRODUCTION, block_on};
    use holdfast_tests::member::Product;
    use nix::sys::signal::Signal;

    use super::*;
    use crate::client::TlsError;
    use crate::client::test_server::spec_of;

    #[test]
    fn greeting_follows_the_state_of_the_member() {
        let fixture = PRODUCTION.single_member("the expected greeting is that of a leader");
        let server = block_on(fixture.start(Product::Holdfast));
        let spec = spec_of(&server);
        let running = query(&spec, Duration::from_secs(30)).expect("a response");
        assert_eq!(running.state, "the member is running (leader)");
        let usage = running.usage.as_deref().unwrap_or_default();
        assert!(usage.starts_with("revision 1, "), "{running:?}");
        assert_eq!(running.hints, [STATUS, KEYS, LOG]);

        let mut status = MemberClient::status_at(&MemberAddress::local(&spec)).expect("status");
        status.leader_id = None;
        assert!(with_status(&spec, &status).state.contains("no leader"));
        status.errors = vec!["memberID:1 alarm:NOSPACE ".to_owned()];
        assert!(with_status(&spec, &status).hints.contains(&RECOVER_SPACE));

        let timeout = Duration::from_millis(200);
        server.signal(Signal::SIGSTOP);
        let error = query(&spec, timeout).expect_err("frozen");
        assert!(without_response(&error, Some("active"), false).hints.contains(&RESTART));

        let error = MemberError::Tls(TlsError::Off("https://n1:2379".to_owned()));
        let hints = without_response(&error, Some("active"), false).hints;
        assert_eq!(hints, [PENDING, STATUS, LOG]);

        drop(server);
        let error = query(&spec, timeout).expect_err("stopped");
        let first_hint = |is_first_boot| without_response(&error, Some("inactive"), is_first_boot).hints[0];
        assert_eq!([first_hint(false), first_hint(true)], [START, FIRST_BOOT_LOG]);
    }
}
