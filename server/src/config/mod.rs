//! The server's configuration: flags, `ETCD_*` variables or one file become a [`Config`].
//!
//! `raw` collects the settings as text, `validate` checks and interprets them. Neither reads the process's state:
//! arguments and environment are passed in as data, so that every rule can be tested.

mod address;
mod checked;
mod discovery;
mod duration;
mod file;
mod flag;
mod flags;
mod foreign;
mod help;
mod initial_cluster;
mod listen_tls;
mod note;
mod own_host;
mod refusal;
mod tls;
mod told;
mod typed;
mod values;
mod version;

pub use address::{Address, AddressError, BindAddress, ClientUrl, MetricsUrl, PeerUrl, UrlTarget};
pub use checked::{
    AutoCompaction, Config, CorruptionChecks, InitialClusterState, Invocation, KeepFiles,
    LogFormat, LogLevel, LogOutput, Quota,
};
pub use discovery::{Discovery, DiscoveryTls, DiscoveryUser};
pub use initial_cluster::{DiscoverySrv, InitialMember, check_own_member, own_index};
pub use listen_tls::ListenTls;
pub use note::Notice;
pub use refusal::{ConfigError, Source};
pub use tls::TlsSettings;
pub(crate) use tls::cipher_suite;
pub use told::EffectiveSettings;
pub use values::{MetricsDetail, SpaceReturnPace};
pub use version::{CURRENT_ENTRY_FORMAT_SINCE, ETCD_VERSION, HOLDFAST_VERSION};

#[cfg(test)]
mod tests;
