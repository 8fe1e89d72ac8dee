/// The version of this program, printed by `--version` and in logs.
pub const HOLDFAST_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The release of etcd that this program is compatible with and reports to clients and peers.
pub const ETCD_VERSION: &str = "3.7.4";

/// The etcd version (major, minor) that introduced the current log entry format. Older versions of etcd exit when they
/// meet a log entry that they do not know.
pub const CURRENT_ENTRY_FORMAT_SINCE: (u64, u64) = (3, 5);
