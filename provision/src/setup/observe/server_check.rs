//! Has the server validate the settings that a configuration would give it.

use std::path::Path;

use provision_base::subprocess::Subprocess;

use crate::command::CommandError;
use crate::config::Spec;
use crate::paths;

/// Why the binary `server` would not start with the settings of `spec`.
pub(crate) fn rejection(spec: &Spec, server: &Path) -> Result<Option<String>, CommandError> {
    // The quoting of these files is also that of the shell.
    const CHECK: &str = r#"set -a; eval "$(cat)"; exec "$0" settings --check"#;
    const INVALID_SETTINGS: i32 = 2;
    let mut files = crate::desired::desired(spec, "")?.files;
    files.retain(|file| [paths::CLUSTER_FILE, paths::ENVIRONMENT_FILE].contains(&file.path.as_str()));
    let variables: String = files.into_iter().map(|file| file.content).collect();
    let checked = Subprocess::new("sh")
        .args(["-c", CHECK])
        .arg(server)
        .without_variables("ETCD_")
        .input(variables)
        .run_unchecked();
    // A server that cannot run at all fails later, when it is started.
    Ok(checked
        .ok()
        .filter(|it| it.status.code() == Some(INVALID_SETTINGS))
        .map(|it| it.message().replacen("holdfast settings: ", "", 1)))
}
