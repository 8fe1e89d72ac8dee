//! Gives the applications in `[[clients]]` their users, their files and the right to renew. A single host and `deploy`
//! both use it.

pub(crate) mod authentication;
pub(crate) mod files;
pub(crate) mod single_host;
mod users;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

pub(crate) use self::users::{ManagedUser, implied_users};
use self::users::{access_changes, lost_access};
use crate::client::access::{AccessChange, AccessState};
use crate::client::{MemberAddress, MemberClient, MemberError};
use crate::command::guard::{Consent, Loss};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{ClientEntry, LeafRole, Spec};
use crate::output::Output;
use crate::pki::commands::token::start_signing;
use crate::pki::{Applications, CertDir, common_name};

pub(crate) const LOCKOUT: &str =
    "the file turns off client certificates, without which no user could log in, not even root";

/// The standard input of `provision set-clients`, as JSON.
#[derive(Serialize, Deserialize)]
pub(crate) struct WantedClients {
    pub(crate) users: Vec<ManagedUser>,
    pub(crate) applications: Applications,
    pub(crate) requires_users: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Revocations {
    Execute,
    /// A recovery only adds what older data lacks.
    Skip,
}

impl WantedClients {
    pub(crate) fn new(clients: &[ClientEntry], spec: &Spec, endpoints: Vec<String>) -> WantedClients {
        let tls = &spec.tls;
        let validity = |client: &ClientEntry| (client.name.clone(), client.validity(tls).as_duration().as_secs());
        WantedClients {
            users: clients.iter().map(ClientEntry::user).collect(),
            applications: Applications {
                validities: clients.iter().map(validity).collect(),
                endpoints: if clients.is_empty() { Vec::new() } else { endpoints },
            },
            requires_users: spec.requires_users_with(clients),
        }
    }

    /// Makes the changes through this host's member.
    pub(crate) fn execute(&self, spec: &Spec, revocations: Revocations, output: &Output) -> Result<(), CommandError> {
        let client = MemberClient::connect(&MemberAddress::local(spec))?;
        for change in access_changes(&client.access()?, &self.users, self.requires_users)? {
            let revokes = matches!(
                change,
                AccessChange::DeleteUser(_)
                    | AccessChange::DeleteRole(_)
                    | AccessChange::Forbid { .. }
                    | AccessChange::RevokeRole { .. }
            );
            if !revokes || revocations == Revocations::Execute {
                client.change_access(change)?;
            }
        }

        let dir = CertDir::for_host(&spec.tls);
        if dir.has_authority() && Applications::read(&dir)? != self.applications {
            self.applications.write(&dir)?;
            start_signing(spec, output);
        }
        Ok(())
    }
}

/// The changes of users, and the access that they take away. `connecting` has the names that the members have seen.
pub(crate) fn compare_access(
    state: &AccessState,
    wanted: &[ManagedUser],
    requires_users: bool,
    connecting: &[String],
) -> Result<(Vec<AccessChange>, Vec<Loss>), CommandError> {
    let changes = access_changes(state, wanted, requires_users)?;
    if changes.contains(&AccessChange::Enable) {
        refuse_lockout(connecting, state, wanted)?;
    }
    Ok((changes, revocations(connecting, state, wanted)))
}

/// The users, and the names of the certificates that have connected.
fn read_access(spec: &Spec) -> Result<(AccessState, Vec<String>), MemberError> {
    let mut client = MemberClient::connect(&MemberAddress::local(spec))?;
    let seen = client.conditions()?.certificates;
    Ok((
        client.access()?,
        seen.into_iter().map(|certificate| certificate.name).collect(),
    ))
}

/// A member forgets its clients at a restart, so a client that none has seen may still be in use, and counts too.
fn revocations(connecting: &[String], state: &AccessState, wanted: &[ManagedUser]) -> Vec<Loss> {
    let loss = |(name, what): (&str, String)| {
        let is_seen = connecting.iter().any(|client| client == name);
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

/// Refuses to enable authentication while a client connects that would have no user.
fn refuse_lockout(connecting: &[String], state: &AccessState, wanted: &[ManagedUser]) -> Result<(), CommandError> {
    let of_hosts = [LeafRole::Client, LeafRole::Metrics].map(|role| common_name(role, &[]));
    let declared = wanted.iter().map(|user| &user.name);
    let known: BTreeSet<&String> = declared.chain(state.users.keys()).chain(&of_hosts).collect();

    let unknown: BTreeSet<&str> = connecting
        .iter()
        .filter(|name| !known.contains(name))
        .map(String::as_str)
        .collect();
    if unknown.is_empty() {
        return Ok(());
    }

    let text = format!(
        "enabling authentication would lock out {}, who connected within the last day",
        Vec::from_iter(unknown).join(", ")
    );
    Err(CommandError::refused(text).hint(Hint::run(
        "add each to [[clients]], or accept it with",
        shell_command!["holdfast", "user", "add", "NAME", "--no-password"],
    )))
}
