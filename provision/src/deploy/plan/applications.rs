//! Plans the users, roles and renewals with which a running cluster matches `[[clients]]`.

use super::{invariants, select};
use crate::applications::files::add_revocations;
use crate::applications::{WantedClients, compare_access};
use crate::client::access::AccessState;
use crate::cluster_file::ClusterFile;
use crate::cluster_file::history::History;
use crate::command::CommandError;
use crate::command::guard::{Consent, Loss};
use crate::config::ClientEntry;
use crate::deploy::observe::Host;
use crate::deploy::secrets::SecretsDir;
use crate::exit_code::Exit;
use crate::pki::application_of;

pub(crate) const PHASE: &str = "clients";

pub(crate) struct AccessPlan<'a> {
    /// The host that makes the changes.
    pub(crate) host: &'a Host,
    /// In words. The host determines them again.
    pub(crate) changes: Vec<String>,
    pub(crate) wanted: WantedClients,
    /// The further hosts that need the list of applications.
    pub(crate) outdated_signers: Vec<&'a Host>,
    pub(crate) losses: Vec<Loss>,
    /// Why the present users are unknown, if they are.
    pub(crate) listing_error: Option<String>,
}

pub(crate) fn plan<'a>(
    file: &ClusterFile,
    hosts: &'a [Host],
    signer: Option<&'a Host>,
) -> Result<AccessPlan<'a>, CommandError> {
    plan_for(&file.clients, file, hosts, signer)
}

fn plan_for<'a>(
    clients: &[ClientEntry],
    file: &ClusterFile,
    hosts: &'a [Host],
    signer: Option<&'a Host>,
) -> Result<AccessPlan<'a>, CommandError> {
    let (state, listing_error) = present_access(hosts);
    let history = History::newest(hosts.iter().map(|host| &host.history), file);
    let wanted = wanted_clients(clients, file, hosts, signer);
    let connecting: Vec<String> = hosts.iter().flat_map(|host| host.state.connecting.clone()).collect();
    let (user_changes, mut losses) =
        compare_access(&state, &wanted.access, &connecting).map_err(CommandError::with_progress_note)?;

    let mut changes: Vec<String> = user_changes.iter().map(ToString::to_string).collect();
    let host = signer.unwrap_or(&hosts[0]);
    let is_outdated = |host: &Host| signer.is_some() && host.state.pki.applications != wanted.applications;
    let outdated_signers = select(hosts, |other| {
        other != host && other.state.pki.authority.is_some() && is_outdated(other)
    });
    if is_outdated(host) || !outdated_signers.is_empty() {
        changes.push("update the list of clients that may renew".to_owned());
    }

    // Without the present users, the losses of a change are unknown.
    if let Some(why) = &listing_error
        && !changes.is_empty()
    {
        let text = format!("cannot list the users, so none is changed: {why}");
        return Err(CommandError::of_hosts(Exit::Failed, text));
    }

    for loss in returns(clients, &history, &state) {
        if losses.iter().all(|listed| listed.consent != loss.consent) {
            losses.push(loss);
        }
    }
    let plan = AccessPlan {
        host,
        changes,
        wanted,
        outdated_signers,
        losses,
        listing_error,
    };
    invariants::assert_access(&plan, &user_changes);
    Ok(plan)
}

/// A recovery gives older data the applications of the last deployment, whose revocations have had their consent. If
/// all hosts were lost, only the file knows them. A recovery does not fail for its users.
pub(crate) fn plan_for_recovery<'a>(file: &ClusterFile, hosts: &'a [Host], signer: Option<&'a Host>) -> AccessPlan<'a> {
    let history = History::newest(hosts.iter().map(|host| &host.history), file);
    let clients = match history.last_finished() {
        Some(deployment) => deployment.clients(),
        None => Some(file.clients.clone()),
    };

    let clients = clients.ok_or_else(|| CommandError::failed("the record of the last deployment is damaged"));
    match clients.and_then(|clients| plan_for(&clients, file, hosts, signer)) {
        Ok(plan) => AccessPlan {
            losses: Vec::new(),
            ..plan
        },
        Err(error) => AccessPlan {
            host: &hosts[0],
            changes: Vec::new(),
            wanted: wanted_clients(&file.clients, file, hosts, signer),
            outdated_signers: Vec::new(),
            losses: Vec::new(),
            listing_error: Some(error.cause().to_string()),
        },
    }
}

/// The users, or why they are unknown. All members have the same, so any host that could list them will do.
pub(crate) fn present_access(hosts: &[Host]) -> (AccessState, Option<String>) {
    let reports = hosts.iter().filter_map(|host| host.state.access.clone());
    match reports.reduce(Result::or).transpose() {
        Ok(state) => (state.unwrap_or_default(), None),
        Err(error) => (AccessState::default(), Some(error)),
    }
}

/// Takes the revocations from the store, the signers, the history and this machine's files, because each may be lost.
pub(crate) fn wanted_clients(
    clients: &[ClientEntry],
    file: &ClusterFile,
    hosts: &[Host],
    signer: Option<&Host>,
) -> WantedClients {
    let (state, _) = present_access(hosts);
    let mut recorded = signer
        .map(|host| host.state.pki.applications.clone())
        .unwrap_or_default();
    let of_signers = hosts.iter().flat_map(|host| &host.state.pki.applications.revoked.0);
    recorded.revoked.0.extend(of_signers.cloned());
    let files = SecretsDir::beside(&file.path).applications_path();
    add_revocations(&files, &mut recorded.revoked);

    // Releases up to 0.5.0 recorded a removal only in the history.
    let history = History::newest(hosts.iter().map(|host| &host.history), file);
    let has_no_user = |name: &&str| !state.users.contains_key(*name);
    let removed = history.removed_applications().into_iter().filter(has_no_user);
    recorded.revoked.0.extend(removed.map(str::to_owned));

    WantedClients::new(clients, &file.hosts[0].spec, file.endpoints(), &state, &recorded)
}

/// An application that returns may be a sign of an outdated file.
fn returns(clients: &[ClientEntry], history: &History, state: &AccessState) -> Vec<Loss> {
    let has_user = |client: &&ClientEntry| state.users.keys().any(|user| application_of(user) == client.name);
    let loss = |ClientEntry { name, .. }: &ClientEntry| {
        Some(Loss {
            text: format!(
                "the application {name} was deleted {}, and would get access again. Check that the file is up to date",
                history.deletion_of(name)?
            ),
            consent: Consent::Readmit(name.clone()),
        })
    };
    clients
        .iter()
        .filter(|client| !has_user(client))
        .filter_map(loss)
        .collect()
}
