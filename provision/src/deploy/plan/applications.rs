//! Plans the users, roles and renewals with which a running cluster matches `[[clients]]`.

use super::invariants;
use crate::applications::{WantedClients, compare_access};
use crate::client::access::AccessState;
use crate::command::CommandError;
use crate::command::guard::{Consent, Loss};
use crate::config::ClientEntry;
use crate::deploy::ClusterFile;
use crate::deploy::history::History;
use crate::deploy::observe::Host;
use crate::exit_code::Exit;

pub(crate) const PHASE: &str = "clients";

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
) -> Result<AccessPlan<'a>, CommandError> {
    // All members have the same users, so any host that could list them will do.
    let reports = hosts.iter().filter_map(|host| host.state.access.clone());
    let (state, listing_error) = match reports.reduce(Result::or).transpose() {
        Ok(state) => (state.unwrap_or_default(), None),
        Err(error) => (AccessState::default(), Some(error.message)),
    };

    let wanted = wanted_clients(file);
    let connecting: Vec<String> = hosts.iter().flat_map(|host| host.state.connecting.clone()).collect();
    let (user_changes, mut losses) = compare_access(&state, &wanted.users, wanted.requires_users, &connecting)
        .map_err(CommandError::with_progress_note)?;

    let mut changes: Vec<String> = user_changes.iter().map(ToString::to_string).collect();
    if signer.is_some_and(|host| host.state.pki.applications != wanted.applications) {
        changes.push("update the list of clients that may renew".to_owned());
    }

    // Without the present users, the losses of a change are unknown.
    if let Some(why) = &listing_error
        && !changes.is_empty()
    {
        let text = format!("cannot list the users, so none is changed: {why}");
        return Err(CommandError::of_hosts(Exit::Failed, text));
    }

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
    WantedClients::new(&file.clients, &file.hosts[0].spec, file.endpoints())
}
