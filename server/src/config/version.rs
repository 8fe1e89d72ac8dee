/// The version of this program, printed by `--version` and in logs.
pub const HOLDFAST_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The release of etcd that this program is compatible with and reports to clients and peers.
pub const ETCD_VERSION: &str = "3.7.4";

/// Versions of etcd before this one (major, minor) exit on log entries that they do not know.
pub const CURRENT_ENTRY_FORMAT_SINCE: (u64, u64) = (3, 5);
