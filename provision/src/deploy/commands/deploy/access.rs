//! Makes the users, roles and renewals of a running cluster match `[[clients]]`.

use std::collections::BTreeSet;

use super::steps::Executor;
use crate::client::access::{AccessChange, AccessState};
use crate::config::LeafRole;
use crate::deploy::clients::{ClientEntry, access_changes};
use crate::deploy::commands::set_clients::WantedClients;
use crate::deploy::{DeployError, Input};
use crate::exit_code::Exit;
use crate::output::StepStatus;
use crate::pki::{Applications, common_name};

pub(super) const PHASE: &str = "clients";

pub(super) struct AccessPlan {
    /// The host that makes the changes.
    host: usize,
    /// In words. The host determines them again.
    pub(super) changes: Vec<String>,
    wanted: WantedClients,
}

impl AccessPlan {
    pub(super) fn new(executor: &Executor<'_>, signer: Option<usize>) -> Result<AccessPlan, DeployError> {
        let clients = &executor.fleet.file.clients;
        let spec = &executor.hosts[0].entry.spec;
        let wanted = WantedClients {
            users: clients.iter().map(ClientEntry::user).collect(),
            applications: Applications {
                validities: clients
                    .iter()
                    .map(|it| (it.name.clone(), it.validity(spec).as_duration().as_secs()))
                    .collect(),
                endpoints: if clients.is_empty() {
                    Vec::new()
                } else {
                    executor.endpoints()
                },
            },
        };
        let renewals_differ =
            signer.is_some_and(|host| executor.hosts[host].state.pki.applications != wanted.applications);
        let reports = executor.hosts.iter().filter_map(|host| host.state.access.clone());
        let state = match reports.reduce(Result::or) {
            Some(Err(why)) => {
                executor.show(StepStatus::Warning, 0, PHASE, &format!("cannot list the users: {why}"));
                None
            }
            report => report.and_then(Result::ok),
        }
        .unwrap_or_default();
        let changes =
            access_changes(&state, &wanted.users).map_err(|why| DeployError::new(Exit::RefusedForSafety, why))?;
        if changes.contains(&AccessChange::Enable) {
            refuse_lockout(executor, &state)?;
        }
        let mut changes: Vec<String> = changes.iter().map(ToString::to_string).collect();
        changes.extend(renewals_differ.then(|| "update the list of clients that may renew".to_owned()));
        Ok(AccessPlan {
            host: signer.unwrap_or(0),
            changes,
            wanted,
        })
    }

    pub(super) fn execute(&self, executor: &Executor<'_>, count: &mut usize) -> Result<(), DeployError> {
        if self.changes.is_empty() {
            return Ok(());
        }
        *count += 1;
        let input = serde_json::to_string(&self.wanted).expect("it can be serialized");
        executor.fleet.hosts[self.host]
            .provision(&["set-clients"], Input::Text(&input), &|_| {})?
            .require_command()?
            .success()?;
        for change in &self.changes {
            executor.show(StepStatus::Changed, self.host, PHASE, change);
        }
        Ok(())
    }
}

/// Refuses to enable authentication while a client connects that would have no user.
fn refuse_lockout(executor: &Executor<'_>, state: &AccessState) -> Result<(), DeployError> {
    let of_hosts = [LeafRole::Client, LeafRole::Metrics].map(|role| common_name(role, &[]));
    let declared = executor.fleet.file.clients.iter().map(|client| &client.name);
    let known: BTreeSet<&String> = declared.chain(state.users.keys()).chain(&of_hosts).collect();
    let unknown: BTreeSet<&str> = executor
        .hosts
        .iter()
        .flat_map(|host| &host.state.connecting)
        .filter(|name| !known.contains(name))
        .map(String::as_str)
        .collect();
    if unknown.is_empty() {
        return Ok(());
    }
    let text = format!(
        "[[clients]] enables authentication, which would lock out {}, who connected within the last day. Add each to the file, or accept it with: holdfast user add NAME --no-password",
        Vec::from_iter(unknown).join(", ")
    );
    Err(DeployError::new(Exit::RefusedForSafety, text))
}
