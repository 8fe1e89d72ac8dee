//! Plans the users, roles and renewals with which a running cluster matches `[[clients]]`.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::client::access::{AccessChange, AccessState};
use crate::config::LeafRole;
use crate::deploy::file::clients::{ClientEntry, ManagedUser, access_changes};
use crate::deploy::observe::Host;
use crate::deploy::{ClusterFile, DeployError};
use crate::exit_code::Exit;
use crate::pki::{Applications, common_name};

pub(crate) const PHASE: &str = "clients";

/// The standard input of `provision set-clients`, as JSON.
#[derive(Serialize, Deserialize)]
pub(crate) struct WantedClients {
    pub(crate) users: Vec<ManagedUser>,
    pub(crate) applications: Applications,
}

pub(crate) struct AccessPlan<'a> {
    /// The host that makes the changes.
    pub(crate) host: &'a Host,
    /// In words. The host determines them again.
    pub(crate) changes: Vec<String>,
    pub(crate) wanted: WantedClients,
    /// Why the present users are unknown, if they are.
    pub(crate) listing_error: Option<String>,
}

pub(crate) fn plan<'a>(
    file: &ClusterFile,
    hosts: &'a [Host],
    signer: Option<&'a Host>,
) -> Result<AccessPlan<'a>, DeployError> {
    let wanted = wanted_clients(file);
    let reports = hosts.iter().filter_map(|host| host.state.access.clone());
    let (state, listing_error) = match reports.reduce(Result::or).transpose() {
        Ok(state) => (state.unwrap_or_default(), None),
        Err(why) => (AccessState::default(), Some(why)),
    };
    let changes = access_changes(&state, &wanted.users).map_err(|why| DeployError::new(Exit::RefusedForSafety, why))?;
    if changes.contains(&AccessChange::Enable) {
        refuse_lockout(file, hosts, &state)?;
    }
    let mut changes: Vec<String> = changes.iter().map(ToString::to_string).collect();
    if signer.is_some_and(|host| host.state.pki.applications != wanted.applications) {
        changes.push("update the list of clients that may renew".to_owned());
    }
    Ok(AccessPlan {
        host: signer.unwrap_or(&hosts[0]),
        changes,
        wanted,
        listing_error,
    })
}

fn wanted_clients(file: &ClusterFile) -> WantedClients {
    let validity = |client: &ClientEntry| (client.name.clone(), client.validity(&file.tls).as_duration().as_secs());
    WantedClients {
        users: file.clients.iter().map(ClientEntry::user).collect(),
        applications: Applications {
            validities: file.clients.iter().map(validity).collect(),
            endpoints: if file.clients.is_empty() {
                Vec::new()
            } else {
                file.endpoints()
            },
        },
    }
}

/// Refuses to enable authentication while a client connects that would have no user.
fn refuse_lockout(file: &ClusterFile, hosts: &[Host], state: &AccessState) -> Result<(), DeployError> {
    let of_hosts = [LeafRole::Client, LeafRole::Metrics].map(|role| common_name(role, &[]));
    let declared = file.clients.iter().map(|client| &client.name);
    let known: BTreeSet<&String> = declared.chain(state.users.keys()).chain(&of_hosts).collect();
    let unknown: BTreeSet<&str> = hosts
        .iter()
        .flat_map(|host| &host.state.connecting)
        .filter(|name| !known.contains(name))
        .map(String::as_str)
        .collect();
    if unknown.is_empty() {
        return Ok(());
    }
    let text = format!(
        "[[clients]] enables authentication, which would lock out {}, who connected within the last day. \
         Add each to the file, or accept it with: holdfast user add NAME --no-password",
        Vec::from_iter(unknown).join(", ")
    );
    Err(DeployError::new(Exit::RefusedForSafety, text))
}
