//! Gives the applications in `[[clients]]` their users, their files and the right to renew. A single host and `deploy`
//! both use it.

pub(crate) mod authentication;
pub(crate) mod files;
pub(crate) mod restored;
pub(crate) mod single_host;
mod users;

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

pub(crate) use self::users::{AccessRules, ManagedUser, WantedAccess, implied_users};
use self::users::{Schedule, access_changes, lost_access};
use crate::client::access::{AccessChange, AccessState};
use crate::client::{MemberAddress, MemberClient, MemberError, for_each_concurrently};
use crate::command::guard::{Consent, Loss};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{ClientEntry, LeafRole, Spec, TlsMode};
use crate::output::Output;
use crate::paths::CLIENTS_DIR;
use crate::pki::commands::common::start_backup;
use crate::pki::commands::token::start_signing;
use crate::pki::{Applications, CaCopy, CertDir, application_of, common_name};
use crate::progress::ProgressLine;

pub(crate) const LOCKOUT: &str =
    "the file turns off client certificates, without which no user could log in, not even root";

/// The users and the renewals that a host should have. `provision deploy` sends this as a request.
#[derive(Serialize, Deserialize)]
pub(crate) struct WantedClients {
    #[serde(flatten)]
    pub(crate) access: WantedAccess,
    pub(crate) applications: Applications,
}

impl WantedClients {
    /// `recorded` is the signer's list, with any other revocations that are known outside the store.
    pub(crate) fn new(
        clients: &[ClientEntry],
        spec: &Spec,
        endpoints: Vec<String>,
        state: &AccessState,
        recorded: &Applications,
    ) -> WantedClients {
        // The store may be older than an application, and so not show that it is being removed.
        let is_removed = |name: &&String| clients.iter().all(|client| client.name != **name);
        let removed = recorded.validities.keys().filter(is_removed);
        let mut revoked = recorded.revoked.clone();
        revoked.0.extend(removed.map(|name| recorded.revoked.user_of(name)));

        let rules = AccessRules {
            requires_users: spec.requires_users_with(clients),
            issues_certificates: spec.tls.mode == TlsMode::ClusterCa,
            revoked,
        };
        let access = WantedAccess::new(&Vec::from_iter(clients.iter().map(ClientEntry::user)), state, rules);
        let validity = |client: &ClientEntry| (client.name.clone(), client.validity(&spec.tls).as_duration().as_secs());
        WantedClients {
            applications: Applications {
                validities: clients.iter().map(validity).collect(),
                endpoints: if clients.is_empty() { Vec::new() } else { endpoints },
                revoked: access.revoked.clone(),
            },
            access,
        }
    }

    /// Makes the changes through this host's member.
    pub(crate) fn execute(&self, spec: &Spec, output: &Output) -> Result<(), CommandError> {
        let client = MemberClient::connect(&MemberAddress::local(spec))?;
        let changes = set_access(&client, &self.access, &output.bar(single_host::PHASE))?;

        let dir = CertDir::for_host(&spec.tls);
        if !dir.has_authority() {
            return Ok(());
        }
        let before = Applications::read(&dir)?;
        if before == self.applications {
            return Ok(());
        }
        self.applications.write(&dir)?;
        CaCopy::update_or_warn(spec, output);
        start_signing(spec, output);

        // A new host only learns of earlier revocations, and a further signer finds the users changed.
        let has_revoked =
            !before.validities.is_empty() && !changes.is_empty() && before.revoked != self.applications.revoked;
        if has_revoked {
            start_backup(spec, "the revocation", output);
        }
        Ok(())
    }
}

/// Returns the changes that it has made.
fn set_access(
    client: &MemberClient,
    wanted: &WantedAccess,
    bar: &ProgressLine,
) -> Result<Vec<AccessChange>, CommandError> {
    let changes = access_changes(&client.access()?, wanted)?;
    let Schedule { applications, last } = Schedule::of(&changes);
    let execute = |sequence: &Vec<&AccessChange>| {
        sequence
            .iter()
            .try_for_each(|&change| client.change_access(change.clone()))
    };

    let mut done = 0;
    for_each_concurrently(&applications, execute, |()| {
        done += 1;
        bar.count("updating the users", done, applications.len() as u64);
    })?;
    execute(&last)?;
    Ok(changes)
}

/// The revocations that this host knows: those of its signer, and those that its applications' files imply.
pub(crate) fn recorded_on_host(spec: &Spec) -> Result<Applications, CommandError> {
    let dir = CertDir::for_host(&spec.tls);
    let mut recorded = if dir.has_authority() {
        Applications::read(&dir)?
    } else {
        Applications::default()
    };
    files::add_revocations(Path::new(CLIENTS_DIR), &mut recorded.revoked);
    Ok(recorded)
}

/// The changes of users, and the access that they take away or give back. `connecting` has the names that the members
/// have seen.
pub(crate) fn compare_access(
    state: &AccessState,
    wanted: &WantedAccess,
    connecting: &[String],
) -> Result<(Vec<AccessChange>, Vec<Loss>), CommandError> {
    let changes = access_changes(state, wanted)?;
    if changes.contains(&AccessChange::Enable) {
        refuse_lockout(connecting, state, &wanted.users)?;
    }

    let readmission = |name: &String| Loss {
        consent: Consent::Readmit(name.clone()),
        text: format!(
            "the application {name} was removed, and its old certificates would work again. After a leak, give it \
             another name"
        ),
    };
    let returning = wanted.users.iter().map(|user| &user.name);
    let mut losses = revocations(connecting, state, &wanted.users);
    losses.extend(returning.filter(|name| state.revoked.contains(*name)).map(readmission));
    Ok((changes, losses))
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
            consent: Consent::Revoke(application_of(name).to_owned()),
            text: format!("the application {name}{seen} would lose {what}. Check that the file is up to date"),
        }
    };
    lost_access(state, wanted).into_iter().map(loss).collect()
}

/// Refuses to enable authentication while a client connects that would have no user.
fn refuse_lockout(connecting: &[String], state: &AccessState, wanted: &[ManagedUser]) -> Result<(), CommandError> {
    let of_hosts = [LeafRole::Client, LeafRole::Metrics].map(|role| common_name(role, &[]));
    let declared = wanted.iter().map(|user| &user.name);
    let known: BTreeSet<&String> = declared
        .chain(state.users.keys())
        .chain(&state.revoked)
        .chain(&of_hosts)
        .collect();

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
