//! Finds out whether the bucket has backups of the cluster, before any host is changed.

use std::collections::BTreeSet;

use crate::backup::BackupMeta;
use crate::clock;
use crate::command::CommandError;
use crate::config::{KeySource, StoragePrefix};
use crate::deploy::requests::ListBucket;
use crate::remote::request::Settings;
use crate::remote::{Remote, Script};

/// What the bucket knows about a cluster.
#[derive(Clone, Debug, Default)]
pub(crate) enum Backups {
    /// The file names no bucket, or it has no backup with the cluster's name.
    #[default]
    None,
    /// Why the bucket cannot be listed, or why a backup that may be the only one of the cluster cannot be read.
    Unknown(String),
    Newest(NewestBackup),
}

#[derive(Clone, Debug)]
pub(crate) struct NewestBackup {
    /// In Unix seconds.
    pub(crate) time: u64,
    pub(crate) ca_fingerprint: Option<String>,
    pub(crate) is_encrypted: bool,
}

/// Lists the bucket from `host`. With `origin`, only that incarnation and its successors count, if they have backups.
pub(crate) fn find_backups(host: &Remote, origin: Option<StoragePrefix>) -> Result<Backups, CommandError> {
    let Some(bucket) = &host.entry.spec.backup.remote else {
        return Ok(Backups::None);
    };
    if host.is_read_only() {
        return Ok(Backups::Unknown("a read-only login cannot list it".to_owned()));
    }

    // The host may have neither its configuration nor its credentials yet.
    let keys = format!("/run/provision/deploy-bucket-{}.keys", clock::unix_time().as_nanos());
    let mut settings = host.entry.settings.clone();
    let mut secrets = host.entry.secret_files.iter();
    if let Some(file) = secrets.find(|it| KeySource::Secret(it.to.clone()) == bucket.credentials && it.from.exists()) {
        host.upload(&file.from, &keys)?;
        settings.set("backup.remote.credentials", keys.as_str());
    }
    let outcome = host.send_with_settings(&ListBucket, Settings::Sent(settings.to_config()), &|_| {});
    host.run(&Script::Remove(&[keys]))?;
    let listing = match outcome.result {
        Ok(listing) => listing,
        Err(error) => return Ok(Backups::Unknown(error.to_string())),
    };

    let mut backups = listing.verified;
    backups.retain(|backup| backup.cluster_name.as_deref() == Some(host.entry.spec.token.as_str()));
    // The name of a backup's cluster is in the file that cannot be read.
    if backups.is_empty()
        && let Some(error) = listing.read_error
    {
        return Ok(Backups::Unknown(error));
    }
    let newest = newest(&backups, origin).or(backups.last());
    Ok(newest.map_or(Backups::None, |backup| {
        Backups::Newest(NewestBackup {
            time: backup.unix_seconds(),
            ca_fingerprint: backup.ca_fingerprint.clone(),
            is_encrypted: backup.stored.as_ref().is_some_and(|stored| stored.encrypted),
        })
    }))
}

/// `backups` has the newest last.
fn newest(backups: &[BackupMeta], origin: Option<StoragePrefix>) -> Option<&BackupMeta> {
    let mut lineage = BTreeSet::from_iter(origin);
    let mut newest = None;
    for backup in backups {
        let mut own = backup.predecessors.iter().copied().chain([backup.storage_prefix()]);
        if origin.is_none() || own.any(|id| lineage.contains(&id)) {
            lineage.insert(backup.storage_prefix());
            newest = Some(backup);
        }
    }
    newest
}
