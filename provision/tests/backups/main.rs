//! Backups, restore drills and restores, with the real `provision`, real members and real object stores.

mod archive;
mod changed_values;
mod clones;
mod clouds;
mod cluster_status;
mod disaster;
mod file_systems;
mod formats;
mod full_store;
mod host;
mod lineage_model;
mod local;
mod member;
mod newest;
mod recovery_model;
mod remote;
mod rollback;
mod s3_server;
mod shared_dir;
mod tool_calls;
#[path = "../transcript/mod.rs"]
mod transcript;
mod transcripts;
