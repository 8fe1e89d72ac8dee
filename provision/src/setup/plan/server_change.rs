//! Decides how a running server gets its new settings.

use super::compare::{FileState, compare};
use crate::config::{flag_of_variable, setting_of_flag};
use crate::desired::{DesiredFile, DesiredState, FileRole};
use crate::host::facts::Facts;
use crate::host::records::state::Sha256Hex;

const SERVER_UNIT_ROLE: FileRole = FileRole::Unit { server: true };

/// What a running server needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ServerChange {
    Nothing,
    Reload,
    Restart(RestartCause),
}

/// Why a reload is not enough.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RestartCause {
    /// These keys of the configuration set flags that the server reads only at its start.
    Settings(Vec<&'static str>),
    Unit,
    /// The server has not reported its settings. It is still starting, or its release cannot reload.
    UnknownSettings,
}

/// The hashes of the files from which the server gets its settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServerInputs {
    pub(crate) all: Sha256Hex,
    pub(crate) unit: Sha256Hex,
}

impl ServerInputs {
    pub(super) fn of(desired: &DesiredState) -> ServerInputs {
        let is_input = |file: &&DesiredFile| [FileRole::ServerInput, SERVER_UNIT_ROLE].contains(&file.role);
        let inputs = desired.files.iter().filter(is_input);
        let all: String = inputs
            .map(|file| format!("{}\0{}\0", file.path, file.content))
            .collect();
        ServerInputs {
            all: Sha256Hex::of(all.as_bytes()),
            unit: Sha256Hex::of(file_with(desired, SERVER_UNIT_ROLE).content.as_bytes()),
        }
    }
}

fn file_with(desired: &DesiredState, role: FileRole) -> &DesiredFile {
    let found = desired.files.iter().find(|file| file.role == role);
    found.expect("every host has the server's unit and its environment file")
}

/// An interrupted run may have written the files already, so this also compares with what the process has.
pub(super) fn server_change(desired: &DesiredState, facts: &Facts, overwrite_drift: bool) -> ServerChange {
    let wanted = ServerInputs::of(desired);
    let is_written = |role| match compare(file_with(desired, role), facts) {
        FileState::InSync | FileState::WrongAccess => false,
        FileState::Missing | FileState::Pending => true,
        FileState::Conflict(_) => overwrite_drift,
    };

    let (Some(running), Some(running_unit)) = (&facts.running_settings, &facts.state.server_unit) else {
        let is_stale = facts
            .state
            .server_started_with
            .as_ref()
            .is_some_and(|all| *all != wanted.all);
        return if is_stale || is_written(FileRole::ServerInput) || is_written(SERVER_UNIT_ROLE) {
            ServerChange::Restart(RestartCause::UnknownSettings)
        } else {
            ServerChange::Nothing
        };
    };

    let changed = running.changed_variables(&file_with(desired, FileRole::ServerInput).content);
    let setting = |variable: &String| {
        flag_of_variable(variable)
            .and_then(|flag| setting_of_flag(&flag))
            .unwrap_or("server.flags")
    };
    let mut fixed: Vec<&str> = changed.difference(&running.reloadable).map(setting).collect();
    fixed.sort_unstable();
    fixed.dedup();

    if !fixed.is_empty() {
        ServerChange::Restart(RestartCause::Settings(fixed))
    } else if is_written(SERVER_UNIT_ROLE) || *running_unit != wanted.unit {
        ServerChange::Restart(RestartCause::Unit)
    } else if changed.is_empty() {
        ServerChange::Nothing
    } else {
        ServerChange::Reload
    }
}
