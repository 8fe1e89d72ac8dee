//! Enables authentication on a host that manages no applications. Root then logs in with the host's own certificate,
//! and all other certificates need a user.

use super::users::enabling;
use super::{read_access, refuse_lockout};
use crate::client::access::AccessChange;
use crate::client::{MemberClient, MemberError};
use crate::command::CommandError;
use crate::config::Spec;

/// The first members of a cluster all make these changes at once. Each failure means that another member has made one
/// of the three.
const ATTEMPTS: usize = 4;

/// Whether authentication is known to be enabled. `running` has the settings with which the member runs now.
pub(crate) fn is_enabled(running: &Spec) -> bool {
    read_access(running).is_ok_and(|(state, _)| state.is_enabled)
}

/// Like [`is_enabled`], for a command that would enable it.
///
/// # Errors
/// While a client connects that would have no user.
pub(crate) fn check(running: &Spec) -> Result<bool, CommandError> {
    let Ok((state, connecting)) = read_access(running) else {
        return Ok(false);
    };
    if !state.is_enabled {
        refuse_lockout(&connecting, &state, &[])?;
    }
    Ok(state.is_enabled)
}

/// Returns the changes that it has made.
pub(crate) fn enable(member: &MemberClient) -> Result<Vec<AccessChange>, MemberError> {
    let attempt = || {
        let changes = enabling(&member.access()?);
        for change in &changes {
            member.change_access(change.clone())?;
        }
        Ok(changes)
    };
    (1..ATTEMPTS).fold(attempt(), |result, _| result.or_else(|_: MemberError| attempt()))
}
