//! `provision adopt`: replaces an etcd on this host with holdfast, on the same data.
//!
//! In a cluster, the members are replaced one at a time, and each host waits for its turn. If holdfast does not become
//! healthy, etcd gets its data back. With `--back`, the operator can also return the data to etcd later.

mod back;
mod common;
mod discovery;
mod kubeadm;
mod rollback;
mod takeover;

pub(crate) use common::AdoptArguments;

use crate::commands::CommandError;
use crate::commands::shared::arguments::GlobalArguments;
use crate::commands::shared::confirm::reject_root_flag;
use crate::exit_code::Exit;
use crate::output::Output;

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &AdoptArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    reject_root_flag(global, "adopt")?;
    if arguments.back {
        back::run(global, arguments, output)
    } else {
        takeover::run(global, arguments, output)
    }
}
