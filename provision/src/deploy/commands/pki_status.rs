//! `provision pki status --cluster`: the certificates of the applications, which are on the operator's machine, and then
//! those of each host.

use super::all_hosts::{self, Scope};
use crate::cluster_file::ClusterFile;
use crate::command::CommandError;
use crate::deploy::secrets::SecretsDir;
use crate::exit_code::Exit;
use crate::invocation::arguments::ClusterCall;
use crate::output::Output;
use crate::pki::commands::status::show_applications;

pub(crate) fn run(call: &ClusterCall<'_>, output: &Output) -> Result<Exit, CommandError> {
    let file = ClusterFile::read(call.file)?;
    let parent = SecretsDir::beside(&file.path).applications_path();
    show_applications(&parent, &file.clients, &file.tls, output);
    all_hosts::run_in_turn(call, Scope::Each, false, output)
}
