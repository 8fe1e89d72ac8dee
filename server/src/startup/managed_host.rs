//! On a host that `provision` manages, the server creates a store only on request. Otherwise a host that has lost its data
//! would serve an empty store under its old IDs, which clients cannot tell from a deletion of all keys.

use std::path::Path;

use storage::StorageError;
use storage::disk::Disk;

use super::start_error::StartError;
use crate::config::{Config, InitialClusterState};

/// The file with which `provision bootstrap` asks for a store. It lies in the data directory, so it holds for no other
/// disk.
const REQUEST_FILE: &str = "create-store";
/// An image has this file until `provision` replaces the baked settings with those of the host.
const BAKED_MARKER: &str = "/var/lib/provision/baked";

/// Fails on a host whose first boot has not configured it. The baked settings could serve the data of an attached disk
/// without TLS.
pub(super) fn require_own_settings(config: &Config, disk: &dyn Disk) -> Result<(), StartError> {
    if config.is_managed && disk.exists(Path::new(BAKED_MARKER)).unwrap_or(false) {
        let reason = "the first boot of this host has not finished; see: journalctl -u provision-first-boot";
        return Err(StartError::Setting(reason.to_owned()));
    }
    Ok(())
}

/// Fails if the server may not create a store in its empty data directory.
pub(super) fn require_request(config: &Config, disk: &dyn Disk) -> Result<(), StartError> {
    if !config.is_managed || is_joining(config) || has_request(config, disk)? {
        return Ok(());
    }
    let reason = format!(
        "there is no data, and provision has not asked for a new store. {}",
        advice(config)
    );
    Err(StartError::refused(&config.data_dir, reason))
}

/// Removes the request once there is a store, and before that store accepts a write.
pub(super) fn consume_request(config: &Config, disk: &dyn Disk) -> Result<(), StorageError> {
    if config.is_managed && has_request(config, disk)? {
        let path = config.data_dir.join(REQUEST_FILE);
        let removed = disk.remove(&path).and_then(|()| disk.sync_dir(&config.data_dir));
        removed.map_err(StorageError::io("remove", &path))?;
    }
    Ok(())
}

fn has_request(config: &Config, disk: &dyn Disk) -> Result<bool, StorageError> {
    let path = config.data_dir.join(REQUEST_FILE);
    disk.exists(&path).map_err(StorageError::io("look for", &path))
}

/// Only during a join does `provision` list this member beside the others of an existing cluster. The store then gets its
/// content from them.
fn is_joining(config: &Config) -> bool {
    let is_listed = config.initial_cluster.iter().any(|member| member.name == config.name);
    config.initial_cluster_state == InitialClusterState::Existing && is_listed && has_other_members(config)
}

fn has_other_members(config: &Config) -> bool {
    config.initial_cluster.iter().any(|member| member.name != config.name)
}

fn advice(config: &Config) -> String {
    format!(
        "If the data still exists, mount its disk or put it back. If it is lost: provision recover. To start empty on \
         purpose: provision bootstrap --recreate={}. On a new host: provision bootstrap",
        config.initial_cluster_token
    )
}
