//! The settings of the running server, and the signal that makes it read its environment file again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use crate::clock;
use crate::host::records::state_file;
use crate::host::{Entry, Host, HostError, file_error, server_drop_ins, systemd, unreadable_drop_ins};
use crate::paths::{ENVIRONMENT_FILE, RUNNING_SETTINGS, SERVER_UNIT};

/// For a budget on a new prefix, the server first scans its store.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(120);

/// The content of [`RUNNING_SETTINGS`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RunningSettings {
    pub(crate) pid: u32,
    /// How often this process has handled SIGHUP, and why it refused the last one.
    pub(crate) attempts: u64,
    pub(crate) error: Option<String>,
    /// The variables that a reload can change.
    pub(crate) reloadable: BTreeSet<String>,
    /// The text of the environment file whose values are in force.
    pub(crate) environment: String,
}

impl RunningSettings {
    /// `None` if the server is stopped, or its unit is from before 0.3.0.
    pub(crate) fn read(host: &dyn Host) -> Option<RunningSettings> {
        let Entry::File { content, .. } = host.entry(RUNNING_SETTINGS).ok()? else {
            return None;
        };
        let mut settings: RunningSettings = serde_json::from_slice(&content).ok()?;

        // The environment file of a drop-in would undo the reload at the next start.
        for drop_in in server_drop_ins(host.target())
            .iter()
            .filter(|drop_in| drop_in.key == "EnvironmentFile")
        {
            match state_file::read_bytes(&host.target().path(drop_in.value.trim_start_matches('-'))) {
                Ok(content) => {
                    for name in assignments(&String::from_utf8_lossy(&content.unwrap_or_default())).keys() {
                        settings.reloadable.remove(name.trim());
                    }
                }
                Err(_) => settings.reloadable.clear(),
            }
        }
        if !unreadable_drop_ins(host.target(), crate::paths::SERVER_UNIT).is_empty() {
            settings.reloadable.clear();
        }
        Some(settings)
    }

    /// The variables that the environment file `wanted` adds, removes or changes.
    pub(crate) fn changed_variables(&self, wanted: &str) -> BTreeSet<String> {
        let (old, new) = (assignments(&self.environment), assignments(wanted));
        let names = old.keys().chain(new.keys());
        names
            .filter(|name| old.get(*name) != new.get(*name))
            .map(ToString::to_string)
            .collect()
    }
}

/// The values keep their quotes, because they are only compared.
fn assignments(text: &str) -> BTreeMap<&str, &str> {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let in_present_spelling = |assignment| match assignment {
        // Release 0.6.0 has written a name of this format that etcd does not know.
        (name @ "ETCD_LOG_FORMAT", "\"text\"") => (name, "\"console\""),
        other => other,
    };
    lines
        .filter_map(|line| line.split_once('='))
        .map(in_present_spelling)
        .collect()
}

/// Returns once the values of the environment file are in force.
pub(in crate::host) fn reload(host: &dyn Host) -> Result<(), HostError> {
    let wanted = std::fs::read_to_string(ENVIRONMENT_FILE).map_err(file_error("read", ENVIRONMENT_FILE))?;
    let before = RunningSettings::read(host).unwrap_or_default();

    // A server that has just stopped reads the file when it starts again.
    let Some(pid) = systemd::main_pid(SERVER_UNIT)? else {
        return Ok(());
    };
    let pid = Pid::from_raw(pid.cast_signed());
    kill(pid, Signal::SIGHUP).map_err(|error| file_error("signal", SERVER_UNIT)(error.into()))?;

    let outcome = clock::wait_for(RELOAD_TIMEOUT, || {
        // systemd starts no new server before this reload has ended.
        if kill(pid, None).is_err() {
            return Some(Err(HostError::ServerFailed(
                "the server has exited during the reload".to_owned(),
            )));
        }

        let now = RunningSettings::read(host)?;
        let is_response = (now.pid, now.attempts) != (before.pid, before.attempts);
        match &now.error {
            _ if now.changed_variables(&wanted).is_empty() => Some(Ok(())),
            Some(reason) if is_response => Some(Err(HostError::ReloadRefused(reason.clone()))),
            _ => None,
        }
    });
    outcome.unwrap_or_else(|| {
        let seconds = RELOAD_TIMEOUT.as_secs();
        Err(HostError::NotServing(format!(
            "the server has not confirmed its new settings within {seconds} s"
        )))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_format_of_release_0_6_0_is_no_change() {
        let running = RunningSettings {
            environment: "ETCD_LOG_FORMAT=\"text\"\n".to_owned(),
            ..RunningSettings::default()
        };
        assert!(running.changed_variables("ETCD_LOG_FORMAT=\"console\"\n").is_empty());
        assert_eq!(running.changed_variables("ETCD_LOG_FORMAT=\"json\"\n").len(), 1);
    }
}
