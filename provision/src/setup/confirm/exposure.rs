//! Refuses settings that would leave this host's store open, or lock its clients out, unless the operator has chosen that.

use crate::applications::authentication;
use crate::command::CommandError;
use crate::config::exposure::{self, ExistingStore, Wanted};
use crate::invocation::arguments::{ConfigVersion, GlobalArguments};
use crate::invocation::prepare::{PreparedTarget, presumed_configuration};
use crate::setup::observe::store;

/// `deploy` asks the same for all hosts, before it changes one. Applied settings are in force already.
pub(crate) fn refuse_unchosen(global: &GlobalArguments, prepared: &PreparedTarget) -> Result<(), CommandError> {
    let configuration = &prepared.configuration;
    if configuration.is_from_deploy || configuration.version == ConfigVersion::Applied {
        return Ok(());
    }
    let wanted = Wanted {
        spec: &configuration.spec,
        clients: &configuration.spec.clients,
        sets_tls_mode: configuration.origins.contains_key("tls.mode"),
    };
    if !store::has_existed(prepared) {
        return exposure::check(&wanted, None);
    }

    let applied = match &prepared.applied {
        Some(applied) => Some(applied.spec.clone()),
        None => presumed_configuration(global)?.map(|presumed| presumed.spec),
    };
    let existing = applied.as_ref().map(|applied| {
        // Only then does it matter, and the question costs an entry in the log.
        let may_gain_users = prepared.facts.is_live() && applied.tls.is_on() && !applied.requires_users();
        ExistingStore {
            applied,
            has_users: may_gain_users && wanted.spec.requires_users() && authentication::is_enabled(applied),
        }
    });
    exposure::check(&wanted, existing.as_ref())
}
