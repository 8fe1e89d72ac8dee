use std::sync::OnceLock;

static HOLDFAST_VERSION: OnceLock<&str> = OnceLock::new();

/// Sets the version of this build. `main` passes it in, so that a new commit does not recompile the libraries.
pub fn set_holdfast_version(version: &'static str) {
    HOLDFAST_VERSION.get_or_init(|| version);
}

/// The version of this build with its commit, printed by `--version` and in logs; in unit tests, only the release.
#[must_use]
pub fn holdfast_version() -> &'static str {
    HOLDFAST_VERSION.get().unwrap_or(&env!("CARGO_PKG_VERSION"))
}

/// The release of etcd that this program is compatible with and reports to clients and peers.
pub const ETCD_VERSION: &str = "3.7.5";

/// The etcd version (major, minor) that introduced the current log entry format. Older versions of etcd exit when they
/// meet a log entry that they do not know.
pub const CURRENT_ENTRY_FORMAT_SINCE: (u64, u64) = (3, 5);
