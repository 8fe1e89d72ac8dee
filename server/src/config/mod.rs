//! The server's configuration: flags, `ETCD_*` variables or one file become a [`Config`].
//!
//! `raw` collects the settings as strings; `validate` checks and interprets them. Neither reads the process's state:
//! arguments and environment are passed in as data, so that every rule can be tested.

mod address;
mod adjust;
mod discovery;
mod effective;
pub mod environment_file;
mod error;
mod file;
mod flag;
mod flags;
mod help;
pub mod identity;
mod initial_cluster;
mod listen_tls;
mod notice;
mod own_host;
mod raw;
mod reload;
mod stray_characters;
mod tls;
mod unsupported;
mod validate;
mod validated;
mod values;
mod version;

pub use address::{Address, AddressError, BindAddress, ClientUrl, MetricsUrl, PeerUrl, UrlTarget};
pub use discovery::{Discovery, DiscoveryTls, DiscoveryUser};
pub use effective::EffectiveSettings;
pub use error::{ConfigError, Source};
pub use initial_cluster::{DiscoverySrv, InitialMember, check_own_member, own_index};
pub use listen_tls::ListenTls;
pub use notice::Notice;
pub use reload::ConfigSource;
pub(crate) use reload::ReloadableSettings;
pub use tls::TlsSettings;
pub(crate) use tls::cipher_suite;
pub use validated::{
    AutoCompaction, Config, CorruptionChecks, InitialClusterState, Invocation, KeepFiles, LogFormat, LogLevel,
    LogOutput, PrefixBudget, Quota,
};
pub use values::{DefragPace, MetricsDetail};
pub use version::{CURRENT_ENTRY_FORMAT_SINCE, ETCD_VERSION, holdfast_version, set_holdfast_version};

#[cfg(test)]
mod tests;
