//! What a member does before it serves: open or create its data directory, and find its cluster.

pub(crate) mod bootstrap;
pub(crate) mod data_dir;
mod discovery_client;
pub(crate) mod ext4_fast_commit;
mod managed_host;
pub(crate) mod peer_query;
pub(crate) mod root_password;
pub(crate) mod settings_log;
pub(crate) mod start_error;
pub(crate) mod v2_keys;
