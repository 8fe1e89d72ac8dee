//! Finds the etcd that runs on this host, and derives a configuration from it.

use std::time::Duration;

use super::common::{server_tool, tool_message};
use crate::client::{MemberAddress, MemberClient};
use crate::command::CommandError;
use crate::config::{self, Spec};
use crate::setup::adopt::{FileToCopy, RunningEtcd, Settings};

/// Timeout for the server binary to evaluate etcd's settings. It only reads flags and a file, which takes almost no
/// time.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(30);

/// The etcd to take over, and the configuration derived from it.
pub(super) struct DiscoveredEtcd {
    pub(super) etcd: RunningEtcd,
    pub(super) version: String,
    pub(super) endpoint: MemberAddress,
    pub(super) text: String,
    pub(super) spec: Spec,
    pub(super) certificates: Vec<FileToCopy>,
    /// The etcd settings that are not carried over to the configuration.
    pub(super) ignored: Vec<String>,
    /// The files that etcd logs to.
    pub(super) log_files: Vec<String>,
}

pub(super) fn discover() -> Result<DiscoveredEtcd, CommandError> {
    let usage = CommandError::Usage;
    let refused = |why: String| usage(format!("this etcd cannot be taken over: {why}"));
    let mut all = RunningEtcd::all()?;
    let etcd =
        match (all.pop(), all.len()) {
            (Some(etcd), 0) => etcd,
            (None, _) => return Err(usage(
                "no etcd runs on this host; start it first, as its flags and members are read from the running process"
                    .to_owned(),
            )),
            (Some(_), more) => {
                return Err(usage(format!(
                    "{} etcd processes run on this host; stop all but the one to take over",
                    more + 1
                )));
            }
        };
    let effective = server_tool()
        .settings(&etcd.process, SETTINGS_TIMEOUT)
        .map_err(|error| refused(tool_message(error)))?;
    let ignored = effective.ignored.clone();
    let settings = Settings::new(effective, &etcd.process.folder);
    let endpoint = MemberAddress {
        url: settings.local_client_url().map_err(refused)?,
        tls: settings.tls().map_err(refused)?,
    };
    let mut client = MemberClient::connect(&endpoint)?;
    let status = client.status()?;
    let text = settings
        .configuration(status.member_id, &client.members()?)
        .map_err(refused)?;
    // The configuration text is generated, so the errors omit line numbers, which would mean nothing to the operator.
    let spec = config::parse(&text, None).map_err(|errors| {
        let errors = errors.into_iter().map(|error| format!("\n  {}", error.message));
        refused(format!(
            "holdfast rejects the configuration derived from its settings:{}",
            errors.collect::<String>()
        ))
    })?;
    Ok(DiscoveredEtcd {
        spec,
        ignored,
        log_files: settings.log_files(),
        certificates: settings.files_to_copy().map_err(refused)?,
        etcd,
        version: status.version,
        endpoint,
        text,
    })
}
