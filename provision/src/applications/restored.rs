//! Restored data has the users of its time, whose access the operator may have ended since.

use super::{WantedClients, authentication, recorded_on_host, set_access};
use crate::client::MemberClient;
use crate::client::access::AccessChange;
use crate::command::CommandError;
use crate::config::{ClientEntry, Spec};

/// Gives the data of `member` the users that are in force, and returns the changes. `clients` is `None` if this host
/// does not know its applications.
pub(crate) fn update_access(
    member: &MemberClient,
    spec: &Spec,
    clients: Option<&[ClientEntry]>,
) -> Result<Vec<AccessChange>, CommandError> {
    match clients {
        Some(clients) => {
            let wanted = WantedClients::new(clients, spec, Vec::new(), &member.access()?, &recorded_on_host(spec)?);
            set_access(member, &wanted.access)
        }
        None if spec.requires_users() => Ok(authentication::enable(member)?),
        None => Ok(Vec::new()),
    }
}
