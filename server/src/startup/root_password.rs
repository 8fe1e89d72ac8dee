//! Bitnami's image enables authentication if a root password is in its environment. Holdfast does not, so a container
//! that replaces that image would serve anybody.

use state_machine::Auth;

use super::start_error::StartError;

const PASSWORD_VARIABLES: [&str; 2] = ["ETCD_ROOT_PASSWORD", "ETCD_ROOT_PASSWORD_FILE"];
/// Set in Bitnami's own image, whose script starts the server first, and enables authentication afterwards.
const BITNAMI_VARIABLE: &str = "BITNAMI_APP_NAME";

/// Fails if the environment has a root password, but authentication is off. `auth` must be up to date with the cluster,
/// because a member that joins has no users at first.
pub(crate) fn require_auth(auth: &Auth) -> Result<(), StartError> {
    let is_set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    if auth.is_enabled() || is_set(BITNAMI_VARIABLE) {
        return Ok(());
    }
    match PASSWORD_VARIABLES.into_iter().find(|name| is_set(name)) {
        None => Ok(()),
        Some(name) => Err(StartError::Setting(format!(
            "{name} is set, but authentication is off, and Holdfast does not enable it from this variable. Start \
             without the variable where only you can reach the member, and run `holdfast user add root`, `holdfast \
             user grant-role root root` and `holdfast auth enable`. To serve anybody, remove the variable"
        ))),
    }
}
