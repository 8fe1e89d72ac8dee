//! `provision status --describe-unit`: appends pending changes to the description of the server's unit, which is the
//! first line of `systemctl status`. Unlike the server's own status text, this works with a stopped or an older server.

use std::time::Duration;

use provision_base::subprocess::Subprocess;

use crate::command::CommandError;
use crate::config::StartMode;
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::host::facts::recorded_state;
use crate::host::prepare::{WhenMissing, configuration};
use crate::host::render::{DesiredState, FileRole};
use crate::host::state::{Sha256Hex, State};
use crate::host::{HostError, RealHost, ServerBinary, read_only_usr};
use crate::paths::SERVER_UNIT;

/// Separates the unit's own description from the notices.
const SEPARATOR: &str = " - PENDING: ";
/// Editors and dpkg replace a file in several steps, and a path unit misses changes while its service runs.
const SETTLE_TIME: Duration = Duration::from_millis(200);

pub(super) fn run(global: &GlobalArguments) -> Result<Exit, CommandError> {
    let show = Subprocess::new("systemctl").args(["show", "--property=Description", "--value", SERVER_UNIT]);
    let mut shown = show.run().map_err(HostError::from)?.text();
    loop {
        std::thread::sleep(SETTLE_TIME);
        let wanted = describe(&shown, &notices(global));
        if wanted == shown {
            return Ok(Exit::Done);
        }
        Subprocess::new("systemctl")
            .args(["set-property", "--runtime", SERVER_UNIT])
            .arg(format!("Description={wanted}"))
            .run()
            .map_err(HostError::from)?;
        shown = wanted;
    }
}

fn describe(shown: &str, notices: &[String]) -> String {
    let (own, _) = shown.split_once(SEPARATOR).unwrap_or((shown, ""));
    if notices.is_empty() {
        own.to_owned()
    } else {
        format!("{own}{SEPARATOR}{}", notices.join("; "))
    }
}

fn notices(global: &GlobalArguments) -> Vec<String> {
    let mut notices = Vec::new();
    if let Some(installed) = ServerBinary::awaiting_upgrade().filter(|_| !ServerBinary::is_on_trial()) {
        notices.push(format!(
            "version {} is installed, but does not run yet (provision upgrade --rolling)",
            installed.version
        ));
    }
    match is_configuration_applied(global) {
        Ok(true) => {}
        Ok(false) => notices.push("provision.toml has changes that are not applied (provision apply)".to_owned()),
        Err(_) => notices.push("provision.toml cannot be applied (provision plan says why)".to_owned()),
    }
    notices
}

fn is_configuration_applied(global: &GlobalArguments) -> Result<bool, CommandError> {
    let mut configuration = configuration(global, WhenMissing::Refuse)?;
    let host = RealHost::open(None)?;
    let state = recorded_state(&host)?;
    configuration.spec.start = StartMode::from_record(state.cluster.as_ref(), &configuration.spec);
    let desired = read_only_usr::relocate(configuration.desired()?, &host)?;
    Ok(was_written(&desired, &state))
}

/// Whether the last run has written exactly the desired files. An edited comment of the configuration changes none.
fn was_written(desired: &DesiredState, state: &State) -> bool {
    let mut rendered = desired.files.iter().filter(|file| file.role != FileRole::Configuration);
    desired.files.len() == state.files.len()
        && rendered.all(|file| state.files.get(&file.path) == Some(&Sha256Hex::of(file.content.as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::render::desired_for;

    #[test]
    fn notices_replace_earlier_ones_and_keep_the_description() {
        let first = describe("Our store", &["a".to_owned(), "b".to_owned()]);
        assert_eq!(first, "Our store - PENDING: a; b");
        assert_eq!(describe(&first, &["b".to_owned()]), "Our store - PENDING: b");
        assert_eq!(describe(&first, &[]), "Our store");
    }

    #[test]
    fn changed_setting_is_pending_but_changed_comment_is_not() {
        let applied = desired_for("").files.into_iter();
        let state = State {
            files: applied
                .map(|file| (file.path, Sha256Hex::of(file.content.as_bytes())))
                .collect(),
            ..State::default()
        };
        assert!(was_written(&desired_for("# a comment"), &state));
        assert!(!was_written(&desired_for("storage.quota = \"3GiB\""), &state));
        assert!(!was_written(&desired_for("os_updates.enabled = true"), &state));
    }
}
