//! Commands that run on the operator's machine, and work on a cluster's file.

pub(crate) mod all_hosts;
pub(crate) mod create_backup;
pub(crate) mod deploy;
pub(crate) mod init_config;
pub(crate) mod issue;
pub(crate) mod pki_status;
pub(crate) mod render;
pub(crate) mod rotate_ca;
pub(crate) mod starter;
pub(crate) mod status;
pub(crate) mod teardown;
pub(crate) mod update_os;
