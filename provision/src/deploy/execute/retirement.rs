//! Stops the units of a host whose member was removed, and deletes its keys and its secrets for the bucket. Its data
//! and backups stay.

use crate::cluster_file::HostEntry;
use crate::cluster_file::history::History;
use crate::command::{CommandError, shell_command};
use crate::config::{MemberName, Spec};
use crate::deploy::applied_settings::StoredSettings;
use crate::deploy::context::Context;
use crate::deploy::observe::{Host, PresentConfig, inspect};
use crate::deploy::requests::Change;
use crate::exit_code::Exit;
use crate::output::StepStatus;
use crate::remote::{Remote, Script};

/// A host that cannot be reached only causes a warning, because it is often gone. `has_ca` says whether a remaining
/// host has the cluster's own CA.
pub(crate) fn retire(context: &Context<'_>, hosts: &[Host], name: &str, has_ca: bool) {
    let (status, text) = match try_retire(context, hosts, name, has_ca) {
        Ok(()) if has_ca => (
            StepStatus::Changed,
            "disabled its units and deleted its keys; its data stays".to_owned(),
        ),
        Ok(()) => (
            StepStatus::Changed,
            "disabled its units; its data and keys stay".to_owned(),
        ),
        Err(error) => (
            StepStatus::Warning,
            format!(
                "its host still has its keys, the CA's key and any credentials of the bucket. Repeat --remove when the \
                 host is reachable. If its disk may be in other hands, replace those credentials, and run {}. The \
                 cause: {error}",
                shell_command!["provision", "pki", "rotate-ca", "--cluster", context.file_argument()]
            ),
        ),
    };
    context.show(status, name, "members", &text);
}

fn try_retire(context: &Context<'_>, hosts: &[Host], name: &str, has_ca: bool) -> Result<(), CommandError> {
    let failed = |why: String| CommandError::of_hosts(Exit::Failed, why);
    let name = MemberName::try_from(name.to_owned()).map_err(failed)?;
    let recorded = History::newest(hosts.iter().map(|host| &host.history), &context.file).destination(&name);
    let saved = context
        .secrets
        .destination(&name)
        .map_err(|error| failed(error.to_string()))?;
    let ssh = recorded
        .or(saved)
        .ok_or_else(|| failed("no deployed file names its ssh destination".to_owned()))?;
    let remaining = &hosts[0];
    let remote = context.remote_for(HostEntry {
        name,
        ssh,
        ..remaining.entry().clone()
    });
    remote.probe(&[])?;
    if remote.machine().other_release().is_some() {
        remote.probe(remaining.remote.machine().package.as_slice())?;
        remote.stage_package(&|_| {})?;
    }
    let retired = retire_host(context, hosts, &remote, has_ca);
    remote.remove_staged_files();
    retired
}

fn retire_host(context: &Context<'_>, hosts: &[Host], remote: &Remote, has_ca: bool) -> Result<(), CommandError> {
    let (remaining, state) = (&hosts[0], inspect(remote, &|_| {})?);
    let is_former_member = state.cluster_id() == remaining.state.cluster_id()
        && state
            .member_id()
            .is_some_and(|id| remaining.state.members.iter().all(|member| member.id != id))
        && hosts
            .iter()
            .all(|host| host.remote.machine().boot != remote.machine().boot);
    let spec = PresentConfig::of(&state, &StoredSettings::read(remote)?)
        .ok()
        .and_then(|present| present.spec());
    let Some(spec) = spec.filter(|_| is_former_member) else {
        return Err(CommandError::of_hosts(
            Exit::Failed,
            format!("{} is no longer that host", remote.entry.ssh),
        ));
    };
    remote.run(&Script::DisableUnits)?;
    if has_ca {
        remote.send(&Change::DeleteKeys)?;
    }

    // The store can issue new credentials, but nothing replaces the last copy of a decryption key.
    let may_delete = |secret: &BucketSecret| {
        !secret.is_identity || secret.has_local_copy || hosts.iter().any(|host| has_identity(host, &secret.hash))
    };
    for path in delete_bucket_secrets(context, remote, &spec, "members", may_delete)? {
        let text =
            format!("{path} stays, because it may be the last copy of a secret of the bucket. Save it, then delete it");
        context.show(StepStatus::Warning, remote.name(), "members", &text);
    }
    Ok(())
}

/// A file on a host with the credentials of the bucket, or with the key that decrypts its backups.
pub(crate) struct BucketSecret {
    /// The output of [`Script::HashFile`].
    hash: String,
    is_identity: bool,
    /// Whether this machine has the same file, so that `deploy` can copy it again.
    pub(crate) has_local_copy: bool,
}

/// Deletes the secrets of `spec` that `may_delete` accepts, and returns the paths of those that stay.
pub(crate) fn delete_bucket_secrets(
    context: &Context<'_>,
    remote: &Remote,
    spec: &Spec,
    phase: &str,
    may_delete: impl Fn(&BucketSecret) -> bool,
) -> Result<Vec<String>, CommandError> {
    let Some(bucket) = &spec.backup.remote else {
        return Ok(Vec::new());
    };
    let local_files = &remote.entry.secret_files;
    let mut kept = Vec::new();
    for source in bucket.secrets() {
        let path = source.stored_path();
        let hash = remote.run(&Script::HashFile(&path))?;
        if hash.is_empty() {
            continue;
        }

        // If the operator works on this host, the copy and its original can be one file.
        let is_original = std::fs::canonicalize(&path).is_ok_and(|path| {
            local_files
                .iter()
                .any(|file| file.from.canonicalize().is_ok_and(|from| from == path))
        });
        let secret = BucketSecret {
            is_identity: bucket.identity.as_ref() == Some(source),
            has_local_copy: local_files
                .iter()
                .any(|file| file.hash().is_ok_and(|own| hash.starts_with(own.as_str()))),
            hash,
        };
        if is_original || !may_delete(&secret) {
            kept.push(path);
            continue;
        }

        remote.run(&Script::Remove(std::slice::from_ref(&path)))?;
        remote.run(&Script::SyncFileSystem(path.trim_end_matches(|c| c != '/')))?;
        context.show(StepStatus::Changed, remote.name(), phase, &format!("deleted {path}"));
    }
    Ok(kept)
}

fn has_identity(host: &Host, hash: &str) -> bool {
    let bucket = host.spec().backup.remote.as_ref();
    bucket
        .and_then(|bucket| bucket.identity.as_ref())
        .is_some_and(|identity| {
            let found = host.remote.run(&Script::HashFile(&identity.stored_path()));
            found.is_ok_and(|found| found == hash)
        })
}
