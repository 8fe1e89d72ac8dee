//! Gives the hosts access to the bucket of their backups, and tests it.

use super::cluster_file::SecretFile;
use super::fleet::{Progress, Remote};
use super::{DeployError, Input};
use crate::config::SecretSource;
use crate::exit_code::Exit;
use crate::host::state::Sha256Hex;
use crate::paths;

const HASH: &str = r#"if [ -f "$1" ]; then sha256sum <"$1" | cut -c -64; fi"#;
/// systemd passes a credential to the archiver only when it starts.
const INSTALL: &str = r#"
    mkdir -p "$(dirname "$1")"; umask 077; cat >"$1.part";
    echo "$2  $1.part" | sha256sum --check --quiet >&2;
    chgrp "$3" "$1.part"; chmod "$4" "$1.part"; sync "$1.part"; mv "$1.part" "$1";
    if systemctl --quiet is-active holdfast-archive.service; then systemctl restart holdfast-archive.service; fi"#;

impl SecretFile {
    fn destination(&self) -> String {
        match &self.to {
            SecretSource::Credential(name) => format!("/etc/credstore/{name}"),
            SecretSource::File(path) => path.to_string(),
        }
    }

    fn hash(&self) -> Result<Sha256Hex, DeployError> {
        let content = std::fs::read(&self.from).map_err(|error| {
            DeployError::new(
                Exit::BadConfiguration,
                format!("cannot read {}: {error}", self.from.display()),
            )
        })?;
        Ok(Sha256Hex::of(&content))
    }
}

impl Remote<'_> {
    /// Whether a file with credentials or with a key is missing on the host, or differs.
    pub(crate) fn needs_secrets(&self, progress: Progress<'_>) -> Result<bool, DeployError> {
        let mut differs = false;
        for file in &self.entry.secret_files {
            differs |=
                self.script(HASH, &[&file.destination()], Input::None, progress)?.trim() != file.hash()?.as_str();
        }
        Ok(differs)
    }

    /// The content goes through standard input, so that no process list shows it.
    pub(crate) fn install_secrets(&self, progress: Progress<'_>) -> Result<(), DeployError> {
        for file in &self.entry.secret_files {
            let (group, mode) = match file.to {
                SecretSource::Credential(_) => ("root", "0600"),
                SecretSource::File(_) => (paths::SERVICE_ACCOUNT, "0640"),
            };
            self.script(
                INSTALL,
                &[&file.destination(), file.hash()?.as_str(), group, mode],
                Input::File(&file.from),
                progress,
            )?;
        }
        Ok(())
    }

    /// Lists the bucket from this host, if it has one.
    pub(crate) fn test_bucket(&self) -> Result<(), DeployError> {
        if self.entry.spec.backup.remote.is_none() {
            return Ok(());
        }
        let outcome = self.provision_as_configured(&["backup", "list", "--remote"], Input::None, &|_| {})?;
        if outcome.exit == Exit::Done {
            return Ok(());
        }
        let text = format!(
            "its backups cannot reach the bucket: {}. deploy.backup_credentials copies the credentials to the hosts",
            outcome.error
        );
        Err(self.error(Exit::Unhealthy, &text))
    }
}
