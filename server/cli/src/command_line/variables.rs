//! The `ETCDCTL_` variables. A flag that reads one declares it, and all others cause a warning.

use std::ffi::OsStr;

use clap::Arg;
use holdfast_server::console::print_error;

use crate::client::ClientArguments;

/// Treats an empty variable as unset, as etcd's tools do. Shell profiles and compose files often set variables to
/// empty values.
pub(super) fn without_empty_variable(flag: Arg) -> Arg {
    let value = flag.get_env().and_then(std::env::var_os);
    if value.is_some_and(|value| value.is_empty()) {
        flag.env(None)
    } else {
        flag
    }
}

/// Warns about each variable that a tool with these `flags` does not read. Values are left out: they may be secrets.
pub(super) fn warn_about_unused(flags: &[&Arg]) {
    // A tool that makes no connection cannot be expected to use the connection's variables.
    let connection = ClientArguments::flags();
    let known: Vec<&str> = connection
        .iter()
        .chain(flags.iter().copied())
        .filter_map(Arg::get_env)
        .filter_map(OsStr::to_str)
        .collect();
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if !name.starts_with("ETCDCTL_") || value.is_empty() || known.contains(&&*name) {
            continue;
        }
        let advice = match known.iter().find(|known| strsim::osa_distance(&name, known) == 1) {
            _ if name == "ETCDCTL_API" && value == "3" => continue,
            _ if name == "ETCDCTL_API" => "the tools always use version 3 of the API".to_owned(),
            Some(meant) => format!("did you mean {meant}?"),
            None => "--help lists its flags and variables".to_owned(),
        };
        print_error(&format!("warning: {name} has no effect on this command; {advice}"));
    }
}
