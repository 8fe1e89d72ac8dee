//! Plans the users, roles and renewals with which a running cluster matches `[[clients]]`.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::invariants;
use crate::client::access::{AccessChange, AccessState};
use crate::command::guard::{Consent, Loss};
use crate::command::{Hint, shell_command};
use crate::config::LeafRole;
use crate::deploy::file::clients::{ClientEntry, ManagedUser, access_changes, lost_access};
use crate::deploy::history::History;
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
    pub(crate) losses: Vec<Loss>,
    /// Why the present users are unknown, if they are.
    pub(crate) listing_error: Option<String>,
}

pub(crate) fn plan<'a>(
    file: &ClusterFile,
    hosts: &'a [Host],
    signer: Option<&'a Host>,
) -> Result<AccessPlan<'a>, DeployError> {
    // All members have the same users, so any host that could list them will do.
    let reports = hosts.iter().filter_map(|host| host.state.access.clone());
    let (state, listing_error) = match reports.reduce(Result::or).transpose() {
        Ok(state) => (state.unwrap_or_default(), None),
        Err(error) => (AccessState::default(), Some(error.message)),
    };

    let wanted = wanted_clients(file);
    let user_changes = access_changes(&state, &wanted.users).map_err(|error| DeployError::of(&error))?;
    if user_changes.contains(&AccessChange::Enable) {
        refuse_lockout(file, hosts, &state)?;
    }

    let mut changes: Vec<String> = user_changes.iter().map(ToString::to_string).collect();
    if signer.is_some_and(|host| host.state.pki.applications != wanted.applications) {
        changes.push("update the list of clients that may renew".to_owned());
    }

    // Without the present users, the losses of a change are unknown.
    if let Some(why) = &listing_error
        && !changes.is_empty()
    {
        let text = format!("cannot list the users, so none is changed: {why}");
        return Err(DeployError::new(Exit::Failed, text));
    }

    let mut losses = revocations(hosts, &state, &wanted.users);
    losses.extend(readmissions(file, hosts, &state));
    let plan = AccessPlan {
        host: signer.unwrap_or(&hosts[0]),
        changes,
        wanted,
        losses,
        listing_error,
    };
    invariants::assert_access(&plan, &user_changes);
    Ok(plan)
}

/// A recovery changes nobody's access. It only adds what the deployed clients lack in older data, or on a new signing host.
pub(crate) fn plan_for_recovery<'a>(file: &ClusterFile, hosts: &'a [Host], signer: Option<&'a Host>) -> AccessPlan<'a> {
    let history = History::newest(hosts.iter().map(|host| &host.history), file);
    let is_client = |(key, _): &(&String, &String)| key.starts_with("clients.");
    let is_deployed = history.last_finished().is_none_or(|last| {
        last.entries
            .iter()
            .filter(is_client)
            .eq(file.entries.iter().filter(is_client))
    });

    match plan(file, hosts, signer) {
        Ok(plan) if is_deployed && plan.losses.is_empty() => plan,
        _ => AccessPlan {
            host: &hosts[0],
            changes: Vec::new(),
            wanted: wanted_clients(file),
            losses: Vec::new(),
            listing_error: None,
        },
    }
}

/// A member forgets its clients at a restart, so a client that none has seen may still be in use, and counts too.
fn revocations(hosts: &[Host], state: &AccessState, wanted: &[ManagedUser]) -> Vec<Loss> {
    let loss = |(name, what): (&str, String)| {
        let is_seen = hosts
            .iter()
            .flat_map(|host| &host.state.connecting)
            .any(|client| client == name);
        let seen = if is_seen {
            ", which has connected within the last day,"
        } else {
            ""
        };
        Loss {
            consent: Consent::Revoke(name.to_owned()),
            text: format!("the application {name}{seen} would lose {what}. Check that the file is up to date"),
        }
    };
    lost_access(state, wanted).into_iter().map(loss).collect()
}

/// A certificate outlives its user, so adding a deleted application again makes its old keys work.
fn readmissions(file: &ClusterFile, hosts: &[Host], state: &AccessState) -> Vec<Loss> {
    let history = History::newest(hosts.iter().map(|host| &host.history), file);
    let added = file
        .clients
        .iter()
        .filter(|client| !state.users.contains_key(&client.name));

    let readmission = |ClientEntry { name, .. }: &ClientEntry| {
        Some(Loss {
            text: format!(
                "the application {name} was deleted {}, and its old certificates would work again. Check that the file \
                 is up to date",
                history.deletion_of(name)?
            ),
            consent: Consent::Readmit(name.clone()),
        })
    };
    added.filter_map(readmission).collect()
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
        "[[clients]] enables authentication, which would lock out {}, who connected within the last day",
        Vec::from_iter(unknown).join(", ")
    );
    Err(DeployError::new(Exit::RefusedForSafety, text).hint(Hint::run(
        "add each to the file, or accept it with",
        shell_command!["holdfast", "user", "add", "NAME", "--no-password"],
    )))
}
