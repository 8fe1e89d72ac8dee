//! The server on this host: its binaries, its tools, its directories and the settings that it runs with.

pub(super) mod binaries;
pub(crate) mod etcd_drop_in;
pub(super) mod member_dirs;
pub(crate) mod running_settings;
pub(crate) mod server_tool;
