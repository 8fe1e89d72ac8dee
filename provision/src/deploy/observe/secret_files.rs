//! Compares this machine's credentials and key for the bucket with those of a host.

use std::sync::Arc;

use super::{Backups, Host, find_backups};
use crate::cluster_file::{HostEntry, SecretFile};
use crate::command::CommandError;
use crate::command::guard::{Consent, Loss};
use crate::config::{KeySource, SecretSource};
use crate::pki::encryption;
use crate::remote::{Remote, Script};

#[derive(Clone, Debug, Default)]
pub(crate) struct SecretFiles {
    /// Whether this machine has a file that the host lacks, or has with another content.
    pub(crate) are_outdated: bool,
    /// What copying the files would take from the host.
    pub(crate) losses: Vec<Loss>,
    /// The files that the host lacks, and this machine too.
    pub(crate) unavailable: Vec<CommandError>,
    /// The files that it gets from another host instead.
    pub(crate) borrowed: Vec<(SecretSource, Arc<Remote>)>,
}

/// Finds a host for each file of the bucket that another host lacks, and this machine too.
pub(super) fn find_on_other_hosts(hosts: &mut [Host]) -> Result<(), CommandError> {
    let members = hosts.iter().filter(|host| host.present.is_some());
    let members: Vec<Arc<Remote>> = members.map(|host| host.remote.clone()).collect();

    for host in hosts
        .iter_mut()
        .filter(|host| !host.remote.is_read_only())
        .filter(|host| !host.state.has_data || !host.secrets.unavailable.is_empty())
    {
        let entry = &host.remote.entry;
        for source in entry.spec.backup.remote.iter().flat_map(|bucket| bucket.secrets()) {
            let path = source.stored_path();
            let own = entry.secret_files.iter().find(|file| file.to == *source);
            if own.is_some_and(|file| file.from.exists()) || !host.remote.run(&Script::HashFile(&path))?.is_empty() {
                continue;
            }

            let has_it = |other: &&Arc<Remote>| {
                other.entry.spec.backup.remote == entry.spec.backup.remote
                    && other.run(&Script::HashFile(&path)).is_ok_and(|hash| !hash.is_empty())
            };
            if let Some(other) = members.iter().find(has_it) {
                let solved = own
                    .and_then(|file| file.hash().err())
                    .map(|error| unavailable(&host.remote, &error));
                let solved = solved.as_ref().map(CommandError::to_string);
                host.secrets
                    .unavailable
                    .retain(|error| Some(error.to_string()) != solved);
                host.secrets.borrowed.push((source.clone(), other.clone()));
                host.secrets.are_outdated = true;
            }
        }
    }
    Ok(())
}

fn unavailable(remote: &Remote, error: &CommandError) -> CommandError {
    remote.error(
        error.exit(),
        &format!("it needs a file of this machine for the bucket: {error}"),
    )
}

pub(super) fn compare(remote: &Remote) -> Result<SecretFiles, CommandError> {
    let mut files = SecretFiles::default();
    if remote.is_read_only() {
        return Ok(files);
    }

    for file in &remote.entry.secret_files {
        let present = remote.run(&Script::HashFile(&file.destination()))?;
        if remote.entry.keeps_settings && !present.is_empty() {
            continue;
        }

        files.losses.extend(loss_by_wrong_identity(&remote.entry, file));
        match file.hash() {
            Ok(hash) if present.starts_with(hash.as_str()) => {}
            Ok(_) if present.is_empty() => files.are_outdated = true,
            Ok(_) => {
                files.are_outdated = true;
                files.losses.extend(loss_by_replacing(remote, file)?);
            }
            Err(_) if !present.is_empty() && !file.from.exists() => {}
            Err(error) => files.unavailable.push(unavailable(remote, &error)),
        }
    }
    Ok(files)
}

/// With an identity of another key pair, every backup would succeed, and none could be restored.
pub(crate) fn loss_by_wrong_identity(host: &HostEntry, file: &SecretFile) -> Option<Loss> {
    let bucket = host.spec.backup.remote.as_ref()?;
    if bucket.encrypt_to.is_empty() || bucket.identity.as_ref() != Some(&file.to) {
        return None;
    }
    let identity = std::fs::read_to_string(&file.from).ok()?;
    (!encryption::can_decrypt(&bucket.encrypt_to, &identity)).then(|| Loss {
        consent: Consent::Disable("backup.remote.identity".to_owned()),
        text: format!(
            "{} has no key for backup.remote.encrypt_to, so it could not decrypt new backups. Add the matching private \
             key to it, or correct encrypt_to",
            file.from.display()
        ),
    })
}

/// The file on this machine may be an earlier one than the host's.
fn loss_by_replacing(remote: &Remote, file: &SecretFile) -> Result<Option<Loss>, CommandError> {
    let bucket = remote.entry.spec.backup.remote.as_ref();
    let (key, problem) = if bucket.is_some_and(|it| it.credentials == KeySource::Secret(file.to.clone())) {
        let Backups::Unknown(why) = find_backups(remote, None)? else {
            return Ok(None);
        };
        ("credentials", format!("it cannot list the bucket ({why})"))
    } else {
        let own = std::fs::read_to_string(&file.from).unwrap_or_default();
        if has_all_keys(&own, &remote.run(&Script::ReadFile(&file.destination()))?) {
            return Ok(None);
        }
        let problem = "it lacks a key of theirs, so the backups for that key could no longer be decrypted";
        ("identity", problem.to_owned())
    };
    Ok(Some(Loss {
        consent: Consent::Disable(format!("backup.remote.{key}")),
        text: format!(
            "{} would replace the hosts' {key}, but {problem}. Get the current file, or delete this copy",
            file.from.display()
        ),
    }))
}

/// Compares two identity files of age, which have a key on each line.
fn has_all_keys(new: &str, old: &str) -> bool {
    let mut keys = old
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    keys.all(|key| new.lines().any(|line| line.trim() == key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_may_gain_keys_but_not_lose_one() {
        let old = "# public key: age1a\nAGE-SECRET-KEY-A\n\n";
        assert!(has_all_keys("AGE-SECRET-KEY-B\r\nAGE-SECRET-KEY-A\r\n", old));
        for new in ["", "AGE-SECRET-KEY-B\n", "# AGE-SECRET-KEY-A\n"] {
            assert!(!has_all_keys(new, old), "{new}");
        }
    }
}
