//! Records on every host when a deployment begins, and when it has finished.

use nix::unistd::{Uid, User};

use crate::client::parallel_map;
use crate::cluster_file::checkout;
use crate::cluster_file::history::{self, History};
use crate::command::CommandError;
use crate::deploy::context::Context;
use crate::deploy::observe::Host;
use crate::{clock, pki};

/// Records the file as unfinished, and then runs `changes`. After an interruption, the hosts may have either file.
pub(crate) fn recorded(
    context: &Context<'_>,
    hosts: &[Host],
    changes: impl FnOnce() -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    let before = newest(context, hosts);
    let begun = before.clone().begin(&context.file, &operator(), clock::unix_seconds());
    write(hosts, &begun.at_commit(checkout::commit_of(&context.file)))?;

    // A run whose first step was refused has deployed nothing. If the record stays all the same, it only costs a consent.
    let result = changes();
    if result.is_err() && context.changes() == 0 {
        let _ = write(hosts, &before);
    }
    result
}

/// Records that the hosts match the file. A recovery that has not deployed it only passes the history to new hosts.
pub(crate) fn record_deployment(context: &Context<'_>, hosts: &[Host]) -> Result<(), CommandError> {
    let mut history = newest(context, hosts);
    if !context.keeps_settings() || history.last().is_none() {
        let finished = history.with(&context.file, &operator(), clock::unix_seconds());
        history = finished.at_commit(checkout::commit_of(&context.file));
    }
    write(
        hosts
            .iter()
            .filter(|host| host.history != history || context.changes() > 0),
        &history,
    )
}

fn newest(context: &Context<'_>, hosts: &[Host]) -> History {
    History::newest(hosts.iter().map(|host| &host.history), &context.file)
}

fn write<'a>(hosts: impl IntoIterator<Item = &'a Host>, history: &History) -> Result<(), CommandError> {
    CommandError::collect(parallel_map(hosts, |host| {
        host.remote.write_record(history::PATH, history)
    }))
    .map(drop)
}

/// `USER@MACHINE`
fn operator() -> String {
    let account = || Some(User::from_uid(Uid::current()).ok()??.name);
    let user = std::env::var("USER")
        .ok()
        .or_else(account)
        .unwrap_or_else(|| Uid::current().to_string());
    format!("{user}@{}", pki::host_name())
}
