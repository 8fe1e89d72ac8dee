//! Restored data has the users of its time, whose access the operator may have ended since.

use super::single_host::PHASE;
use super::{WantedAccess, WantedClients, authentication, recorded_on_host, set_access};
use crate::client::MemberClient;
use crate::client::access::{AccessChange, AccessState};
use crate::command::CommandError;
use crate::config::{ClientEntry, Spec, TlsMode};
use crate::progress::ProgressLine;

/// The access of `clients`, with the revocations that this host knows.
pub(crate) fn access_of(clients: &[ClientEntry], spec: &Spec) -> Result<WantedAccess, CommandError> {
    let recorded = recorded_on_host(spec)?;
    Ok(WantedClients::new(clients, spec, Vec::new(), &AccessState::default(), &recorded).access)
}

/// Gives the data of `member` the users that are in force, and returns the changes. `wanted` is `None` if this host does
/// not know its applications.
pub(crate) fn update_access(
    member: &MemberClient,
    spec: &Spec,
    wanted: Option<&WantedAccess>,
) -> Result<Vec<AccessChange>, CommandError> {
    match wanted {
        Some(wanted) => {
            let issues_certificates = spec.tls.mode == TlsMode::ClusterCa;
            let wanted = wanted.for_store(&member.access_names()?, issues_certificates);
            set_access(member, &wanted, &ProgressLine::new(PHASE, false))
        }
        None if spec.requires_users() => Ok(authentication::enable(member)?),
        None => Ok(Vec::new()),
    }
}
