//! The validated configuration: [`Config`] and the types of its fields.

use std::net::IpAddr;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use super::address::{ClientUrl, MetricsUrl, PeerUrl};
use super::discovery::Discovery;
use super::initial_cluster::{DiscoverySrv, InitialMember};
use super::listen_tls::ListenTls;
use super::notice::Notice;
use super::values::{DefragPace, MetricsDetail};
use crate::auth::TokenSetting;

/// The action that the command line requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Invocation {
    /// Print the help, which ends with this description of the flags.
    Help(String),
    /// Print this text to standard output and exit successfully.
    Print(String),
    /// Run a server.
    Serve(Box<Config>),
}

/// The validated settings of a server, as of its start. `LocalMember::settings` has the reloadable values in force.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The member's name, not empty.
    pub name: String,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The directory of the write-ahead log, if it is not in `data_dir`.
    pub wal_dir: Option<PathBuf>,
    /// Whether `provision` manages `data_dir`. No flag sets this; `main` finds it out from the host.
    pub is_managed: bool,
    /// Addresses that accept client connections, never empty.
    pub listen_client_urls: Vec<ClientUrl>,
    /// URLs advertised to clients, never empty.
    pub advertise_client_urls: Vec<ClientUrl>,
    /// The host name in those URLs that stands for the host's current address; may be empty.
    pub advertise_address_for: String,
    /// Addresses that accept connections from other members, never empty.
    pub listen_peer_urls: Vec<PeerUrl>,
    /// Whether TCP listeners have the option `SO_REUSEPORT`.
    pub socket_reuse_port: bool,
    /// URLs advertised to other members, never empty.
    pub initial_advertise_peer_urls: Vec<PeerUrl>,
    /// Whether the operator has set `initial_advertise_peer_urls` explicitly.
    pub peer_urls_are_set: bool,
    /// All members of the cluster; only used while the member has no data. Empty if the setting is invalid; see
    /// [`Config::bootstrap_error`].
    pub initial_cluster: Vec<InitialMember>,
    /// DNS records that list the members, instead of `initial_cluster`.
    pub discovery_srv: Option<DiscoverySrv>,
    /// Discovery service that lists the members, instead of `initial_cluster`.
    pub discovery: Option<Discovery>,
    /// Whether to create or join the cluster; only used while the member has no data.
    pub initial_cluster_state: InitialClusterState,
    /// Part of the hash from which the ids of the cluster and its members are derived.
    pub initial_cluster_token: String,
    /// Whether to reject membership changes that would lose the quorum.
    pub strict_reconfig_check: bool,
    /// Maximum number of learners in the cluster.
    pub max_learners: usize,
    /// Whether to remove all other members from this member's data.
    pub force_new_cluster: bool,
    /// Whether the operator consents to the loss of the keys of etcd's v2 API.
    pub drops_v2_data: bool,
    /// When the members compare their data.
    pub corruption_checks: CorruptionChecks,
    /// The database size at which writes are rejected.
    pub quota: Quota,
    /// Maximum size of a request in bytes.
    pub max_request_bytes: u64,
    /// Maximum number of operations in one transaction.
    pub max_txn_ops: u64,
    /// Maximum memory for responses in flight to clients. If `None`, the limit is a quarter of the machine's or
    /// cgroup's memory.
    pub response_memory_bytes: Option<u64>,
    /// Which old revisions are compacted automatically.
    pub auto_compaction: AutoCompaction,
    /// TLS settings for clients; `None` without TLS.
    pub tls: Option<ListenTls>,
    /// TLS settings between members; `None` without TLS.
    pub peer_tls: Option<ListenTls>,
    /// Whether to accept a connecting member whose certificate does not contain its address.
    pub peer_skip_client_san_verification: bool,
    /// Local address for connections to other members. If `None`, any local address may be used.
    pub peer_local_address: Option<IpAddr>,
    /// Origins allowed to send cross-origin requests from a browser; `*` is any.
    pub cors: Vec<String>,
    /// Host names that http listeners accept in requests; `*` is any.
    pub host_whitelist: Vec<String>,
    /// Addresses that serve only HTTP; if there are any, the client URLs serve only gRPC.
    pub listen_client_http_urls: Vec<ClientUrl>,
    /// Whether to serve the JSON gateway.
    pub enable_grpc_gateway: bool,
    /// Whether to serve the status page.
    pub status_page: bool,
    /// Maximum number of concurrent calls on one connection.
    pub max_concurrent_streams: u32,
    /// Idle time before a keepalive ping to a client; zero disables pings.
    pub grpc_keepalive_interval: Duration,
    /// Timeout for the response to a ping.
    pub grpc_keepalive_timeout: Duration,
    /// Requests that take longer than this to apply are logged.
    pub warning_apply_duration: Duration,
    /// Unary requests that take longer than this are logged.
    pub warning_unary_request_duration: Duration,
    /// Whether to checkpoint the remaining time of leases.
    pub lease_checkpoint: bool,
    /// Whether lease checkpoints persist across restarts even if the cluster version is below 3.6.
    pub lease_checkpoint_persist: bool,
    /// The kind of authentication tokens.
    pub auth_token: TokenSetting,
    /// The bcrypt cost of password hashes.
    pub bcrypt_cost: u32,
    /// Interval of progress notifications to idle watchers.
    pub watch_progress_notify_interval: Duration,
    /// The time between the leader's heartbeats.
    pub heartbeat_interval: Duration,
    /// How long a follower waits for the leader before it starts an election.
    pub election_timeout: Duration,
    /// Applied entries between two raft snapshots.
    pub snapshot_count: NonZeroU64,
    /// Entries kept in memory after a raft snapshot, for slow followers.
    pub snapshot_catchup_entries: u64,
    /// How many snapshot files to keep.
    pub max_snapshots: KeepFiles,
    /// How many write-ahead log files to keep.
    pub max_wals: KeepFiles,
    /// Maximum time between commits to the database file; `None` leaves it to the size of the changes.
    pub backend_batch_interval: Option<Duration>,
    /// Maximum number of changes per commit to the database file.
    pub backend_batch_limit: NonZeroU64,
    /// Keys or records scanned in one batch of a compaction.
    pub compaction_batch_limit: NonZeroU64,
    /// Pause between two batches of a compaction.
    pub compaction_sleep_interval: Duration,
    /// How free space of the database file is returned to the file system.
    pub defrag_pace: DefragPace,
    /// The database is defragmented at startup if it has at least this many free bytes. 0 disables defragmentation at
    /// startup.
    pub defrag_threshold_bytes: u64,
    /// Whether to disarm the NOSPACE alarm once the database is below its limit again.
    pub nospace_auto_disarm: bool,
    /// Whether the member compacts early, and has a reserve above the quota.
    pub quota_guard: bool,
    /// The history that an early compaction keeps.
    pub quota_min_history: Duration,
    /// Size limits for prefixes.
    pub prefix_budgets: Vec<PrefixBudget>,
    /// The minimum severity of log lines.
    pub log_level: LogLevel,
    /// The format of log lines.
    pub log_format: LogFormat,
    /// The destinations of the log, never empty.
    pub log_outputs: Vec<LogOutput>,
    /// How detailed the metrics are.
    pub metrics: MetricsDetail,
    /// Whether the metrics include key prefixes even if clients must authenticate.
    pub metrics_key_prefixes: bool,
    /// Additional addresses for metrics and health checks.
    pub listen_metrics_urls: Vec<MetricsUrl>,
    /// Notices to log as soon as logging is initialized.
    pub notes: Vec<Notice>,
}

/// A limit for the current keys and values under a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrefixBudget {
    /// The prefix; never empty.
    pub prefix: String,
    /// The limit.
    pub bytes: u64,
}

/// When the members compare their data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CorruptionChecks {
    /// Whether to compare at startup, before this member serves requests.
    pub at_start: bool,
    /// Interval at which the leader compares the members' data.
    pub interval: Option<Duration>,
    /// Interval at which the leader compares the hashes that members stored at compactions.
    pub compactions: Option<Duration>,
    /// Interval in which this member scrubs its data.
    pub scrub: Option<Duration>,
}

/// Whether the cluster already exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InitialClusterState {
    /// The cluster does not exist yet; its initial members create it when they start.
    New,
    /// This member joins a running cluster.
    Existing,
}

/// The database size at which writes are rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Quota {
    /// This number of bytes.
    Bytes(u64),
    /// No limit but the disk.
    Unlimited,
}

/// Which old revisions are compacted automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutoCompaction {
    /// No revisions are compacted automatically.
    Off,
    /// Compacts the revisions that were superseded longer ago than this duration.
    Periodic(Duration),
    /// Keeps this number of the newest revisions, and compacts all older revisions.
    Revisions(NonZeroU64),
}

impl AutoCompaction {
    /// The values of `--auto-compaction-mode` and `--auto-compaction-retention`.
    pub(crate) fn flag_values(self) -> (&'static str, String) {
        match self {
            AutoCompaction::Off => ("periodic", "0s".to_owned()),
            AutoCompaction::Periodic(retention) => ("periodic", format!("{retention:?}")),
            AutoCompaction::Revisions(count) => ("revision", count.to_string()),
        }
    }
}

/// How many files of a kind to keep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeepFiles {
    /// Keep all files.
    All,
    /// Keep this many of the newest files.
    Newest(NonZeroU64),
}

/// The minimum severity of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    /// For developers.
    Debug,
    /// Normal events.
    Info,
    /// Conditions that need the operator's attention.
    Warn,
    /// Failures. etcd's dpanic, panic and fatal map to this level, since Holdfast does not log at those levels.
    Error,
}

/// A destination of log lines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogOutput {
    /// Standard error, which under systemd is the journal.
    Stderr,
    /// Standard output.
    Stdout,
    /// Appends to this file, which is created if it is missing.
    File(PathBuf),
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// One JSON object per line, with etcd's keys.
    Json,
    /// Human-readable text.
    Text,
}
