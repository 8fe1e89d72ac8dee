//! Runs a public command of `provision` on the hosts, as an operator would there, and shows its output as it is. That
//! works with a host of any release.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::read_only::Query;
use super::ssh::Call;
use super::{INSTALLED_PROVISION, LONG_LIMIT, Progress, Remote, Reply, Session};
use crate::client::parallel_map;
use crate::cluster_file::ClusterFile;
use crate::command::CommandError;
use crate::output::Output;

pub(crate) const PHASE: &str = "hosts";
/// A host that is switched off delays every command by the timeout of `ssh`.
pub(crate) const WAITING_FOR_ALL: &str = "waiting until every host has responded";

/// The name of a host, and the result of the command there.
pub(crate) type HostReply = (String, Result<Reply, CommandError>);

impl Remote {
    /// Runs the installed `provision`. `on_line` gets each line of its output as it arrives.
    pub(crate) fn run_public(&self, arguments: &[&str], on_line: Progress<'_>) -> Result<Reply, CommandError> {
        let call = Call::program([INSTALLED_PROVISION]).with_arguments(arguments);
        self.call(call, LONG_LIMIT, &mut |line, _| on_line(line))
    }

    /// Runs `provision status`.
    pub(crate) fn status(&self, is_json: bool) -> Result<Reply, CommandError> {
        if self.is_read_only() {
            return self.ask(&Query::Status { is_json });
        }
        self.run_public(if is_json { &["status", "--json"] } else { &["status"] }, &|_| {})
    }
}

/// Runs a command that changes nothing on all hosts of a file, in parallel. A host that needs longer than `limit` has failed.
pub(crate) fn collect(
    path: &Path,
    arguments: &[&str],
    limit: Duration,
    output: &Output,
) -> Result<Vec<HostReply>, CommandError> {
    let file = ClusterFile::read(path)?;
    let session = Arc::new(Session::new(file.ssh_config, None, limit)?);
    let bar = output.bar(PHASE);
    bar.message(WAITING_FOR_ALL);
    Ok(parallel_map(file.hosts, |entry| {
        let host = Remote::new(entry, &session);
        let reply = host.probe(&[]).and_then(|()| host.run_public(arguments, &|_| {}));
        (host.name().to_owned(), reply)
    }))
}
