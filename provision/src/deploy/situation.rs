//! The input of the diagnosis for all hosts of a cluster's file.

use super::context::Context;
use super::observe::Host;
use crate::cluster_file::checkout;
use crate::cluster_file::history::{History, Undone};
use crate::config::ClientEntry;
use crate::diagnosis::{Deployed, Member, Situation};

pub(crate) fn of_hosts(context: &Context<'_>, hosts: &[Host]) -> Situation {
    let observed = hosts
        .iter()
        .map(|host| Member::observed(host.name(), host.state.observation.clone()));
    let history = History::newest(hosts.iter().map(|host| &host.history), &context.file);
    of_members(
        context,
        observed.chain(context.absent_members.clone()).collect(),
        &history,
    )
}

pub(crate) fn of_members(context: &Context<'_>, members: Vec<Member>, history: &History) -> Situation {
    let (file, last) = (&context.file, history.last());
    let is_new = |name: &String| last.is_some_and(|last| !last.entries.contains_key(&format!("hosts.{name}.address")));
    let is_deployed = history.unfinished().is_none() && last.is_some_and(|last| last.entries == file.entries);
    let deployed = Deployed {
        users: is_deployed.then(|| file.clients.iter().map(ClientEntry::user).collect()),
        addresses: file
            .hosts
            .iter()
            .map(|host| (host.name.to_string(), host.address.clone()))
            .collect(),
        // After a total loss, only this machine remembers.
        has_existed: history.last_finished().is_some() || context.secrets.cluster_id().is_ok_and(|id| id.is_some()),
        unfinished: history.unfinished(),
        undone: checkout::undone(history, file)
            .pop()
            .filter(Undone::is_outdated)
            .map(|undone| undone.deployment.to_string()),
        has_changes: last.is_some_and(|last| last.entries != file.entries),
        new_hosts: file
            .hosts
            .iter()
            .map(|host| host.name.to_string())
            .filter(is_new)
            .collect(),
    };
    Situation {
        deployed,
        ..Situation::new(Some(context.file_argument()), members)
    }
}
