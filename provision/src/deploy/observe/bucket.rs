//! Finds out whether the bucket has backups of the cluster, before any host is changed.

use crate::backup::reading::ca;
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
    /// The incarnation whose backups can give that CA to a host.
    pub(crate) store_with_ca: Option<StoragePrefix>,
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
    let mut of_store = ca::of_store(&backups, origin);
    let with_ca = ca::with_present_ca(&of_store)
        .pop()
        .filter(|_| bucket.identity.is_some());
    let store_with_ca = with_ca.map(|backup| backup.storage_prefix());
    Ok(of_store.pop().or(backups.last()).map_or(Backups::None, |backup| {
        Backups::Newest(NewestBackup {
            time: backup.unix_seconds(),
            ca_fingerprint: backup.ca_fingerprint.clone(),
            store_with_ca,
            is_encrypted: backup.stored.as_ref().is_some_and(|stored| stored.encrypted),
        })
    }))
}
