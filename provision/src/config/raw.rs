//! The configuration file as deserialized, before validation: every key is optional.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::alerts::RawAlerts;
use super::archive::RawArchive;
use super::cluster::RawCluster;
use super::day::Day;
use super::drill::RawDrill;
use super::os_updates::RawOsUpdates;
use super::remote::RawRemote;
use super::server::RawServer;
use super::spanned::Spanned;
use super::time_span::Latency;
use super::tls::RawTls;
use super::{AbsolutePath, ByteSize, Calendar, ClientEntry, DiskLabel, HttpUrl, MemberName, TimeSpan};

/// The kind of machine, which determines the default settings and how strict the checks are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize, clap::ValueEnum, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Profile {
    /// A test machine: checks only warn, they never fail.
    Dev,
    /// A production machine.
    Prod,
}

/// The load that a host is intended for, in the classes of etcd's hardware guide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LoadClass {
    Small,
    Medium,
    Large,
    Xlarge,
}

/// The server's log level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LogLevel {
    Debug,
    Info,
    Warn,
    Error,
}

/// The format of the server's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LogFormat {
    /// One JSON object per line.
    Json,
    /// Plain text for the journal.
    Text,
}

/// The mode of automatic compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum CompactionMode {
    Periodic,
    Revision,
    Off,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawSpec {
    pub(crate) schema: Option<Spanned<u64>>,
    pub(crate) profile: Option<Profile>,
    #[serde(default)]
    pub(crate) node: RawNode,
    #[serde(default)]
    pub(crate) cluster: RawCluster,
    #[serde(default)]
    pub(crate) listen: RawListen,
    #[serde(default)]
    pub(crate) storage: RawStorage,
    #[serde(default)]
    pub(crate) timing: RawTiming,
    #[serde(default)]
    pub(crate) limits: RawLimits,
    #[serde(default)]
    pub(crate) log: RawLog,
    #[serde(default)]
    pub(crate) rolling: RawRolling,
    #[serde(default)]
    pub(crate) defrag: RawDefrag,
    #[serde(default)]
    pub(crate) backup: RawBackup,
    #[serde(default)]
    pub(crate) drill: RawDrill,
    #[serde(default)]
    pub(crate) os_updates: RawOsUpdates,
    #[serde(default)]
    pub(crate) resources: RawResources,
    #[serde(default)]
    pub(crate) preflight: RawPreflight,
    #[serde(default)]
    pub(crate) alerts: RawAlerts,
    #[serde(default)]
    pub(crate) tls: RawTls,
    #[serde(default)]
    pub(crate) server: RawServer,
    pub(crate) clients: Option<Vec<Spanned<ClientEntry>>>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawNode {
    pub(crate) name: Option<MemberName>,
    pub(crate) data_dir: Option<Spanned<AbsolutePath>>,
    pub(crate) wal_dir: Option<Spanned<AbsolutePath>>,
    pub(crate) data_disk: Option<DiskLabel>,
    pub(crate) format_blank: Option<Spanned<AbsolutePath>>,
    pub(crate) use_local_disk: Option<bool>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawListen {
    pub(crate) client: Option<Spanned<Vec<HttpUrl>>>,
    pub(crate) peer: Option<Spanned<Vec<HttpUrl>>>,
    pub(crate) metrics: Option<Spanned<Vec<HttpUrl>>>,
    pub(crate) advertise_client: Option<Spanned<Vec<HttpUrl>>>,
    pub(crate) advertise_peer: Option<Spanned<Vec<HttpUrl>>>,
    pub(crate) accept_unauthenticated: Option<bool>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawStorage {
    pub(crate) quota: Option<Spanned<ByteSize>>,
    pub(crate) compaction: Option<Spanned<RawCompaction>>,
    pub(crate) quota_guard: Option<bool>,
    pub(crate) min_history: Option<Spanned<TimeSpan>>,
    pub(crate) budgets: Option<Spanned<BTreeMap<String, ByteSize>>>,
    pub(crate) auto_repair: Option<bool>,
    pub(crate) snapshot_count: Option<Spanned<u64>>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(
    deny_unknown_fields,
    expecting = "a table such as { mode = \"periodic\", retention = \"1h\" }"
)]
pub(crate) struct RawCompaction {
    pub(crate) mode: Option<CompactionMode>,
    /// With the mode periodic: how long history is kept.
    #[serde(default, deserialize_with = "compaction_retention")]
    pub(crate) retention: Option<TimeSpan>,
    /// With the mode revision: how many revisions are kept.
    pub(crate) revisions: Option<u64>,
}

/// etcd has one flag for a time and for a number of revisions.
fn compaction_retention<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<TimeSpan>, D::Error> {
    TimeSpan::deserialize(deserializer).map(Some).map_err(|error| {
        let hint = "for a number of revisions, write { mode = \"revision\", revisions = N }";
        serde::de::Error::custom(format!(
            "{}; {hint}",
            error.to_string().lines().next().unwrap_or_default()
        ))
    })
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawTiming {
    pub(crate) heartbeat: Option<Spanned<TimeSpan>>,
    pub(crate) election: Option<Spanned<TimeSpan>>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawLimits {
    pub(crate) request: Option<Spanned<ByteSize>>,
    pub(crate) operations_per_txn: Option<Spanned<u64>>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawLog {
    pub(crate) level: Option<LogLevel>,
    pub(crate) format: Option<LogFormat>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawRolling {
    pub(crate) pause: Option<TimeSpan>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawDefrag {
    pub(crate) enabled: Option<bool>,
    pub(crate) on_calendar: Option<Calendar>,
    pub(crate) jitter: Option<TimeSpan>,
    pub(crate) min_size: Option<ByteSize>,
    pub(crate) min_fragmentation: Option<Spanned<f64>>,
    pub(crate) min_free: Option<ByteSize>,
    pub(crate) min_interval: Option<TimeSpan>,
    pub(crate) max_pause: Option<TimeSpan>,
    /// The former name of `rolling.pause`.
    pub(crate) settle: Option<TimeSpan>,
    pub(crate) timeout: Option<Spanned<TimeSpan>>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawBackup {
    pub(crate) enabled: Option<bool>,
    pub(crate) on_calendar: Option<Calendar>,
    pub(crate) jitter: Option<TimeSpan>,
    pub(crate) dir: Option<Spanned<AbsolutePath>>,
    pub(crate) retention: Option<Spanned<RawRetention>>,
    pub(crate) remote: Option<Spanned<RawRemote>>,
    #[serde(default)]
    pub(crate) archive: RawArchive,
    pub(crate) timeout: Option<Spanned<TimeSpan>>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(
    deny_unknown_fields,
    expecting = "a table such as { hourly = 24, daily = 7, weekly = 4 }"
)]
pub(crate) struct RawRetention {
    /// The number of hours of which the newest backup is kept.
    pub(crate) hourly: Option<u32>,
    /// The number of days of which the newest backup is kept.
    pub(crate) daily: Option<u32>,
    /// The number of weeks of which the newest backup is kept.
    pub(crate) weekly: Option<u32>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawResources {
    pub(crate) nofile: Option<Spanned<u64>>,
    pub(crate) memory_low: Option<ByteSize>,
    pub(crate) oom_score_adjust: Option<Spanned<i64>>,
    pub(crate) nice: Option<Spanned<i64>>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawPreflight {
    pub(crate) fsync_p99_warn: Option<Spanned<Latency>>,
    pub(crate) fsync_p99_fail: Option<Spanned<Latency>>,
    pub(crate) load: Option<LoadClass>,
    pub(crate) accept_network_storage: Option<bool>,
    pub(crate) enabled: Option<bool>,
    pub(crate) on_calendar: Option<Calendar>,
    #[serde(default)]
    pub(crate) skip: Vec<RawSkip>,
    #[serde(default)]
    pub(crate) require: Vec<Spanned<String>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(
    deny_unknown_fields,
    expecting = "a table such as { name = \"disk.fsync_p99\", reason = \"...\" }"
)]
pub(crate) struct RawSkip {
    /// The name of the check.
    pub(crate) name: Spanned<String>,
    /// Why it is skipped.
    pub(crate) reason: Spanned<String>,
    /// The last day on which it is skipped, without quotation marks.
    pub(crate) until: Option<Day>,
}

/// The configured value, or `default`.
pub(super) fn spanned_or<T: Copy>(value: Option<&Spanned<T>>, default: T) -> T {
    value.map_or(default, |value| *value.get_ref())
}

/// The position of the configured value in the file.
pub(super) fn span_of<T>(value: Option<&Spanned<T>>) -> Option<Range<usize>> {
    value.map(Spanned::span)
}

impl fmt::Display for Profile {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Profile::Dev => "dev",
            Profile::Prod => "prod",
        })
    }
}

impl fmt::Display for LoadClass {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            LoadClass::Small => "small",
            LoadClass::Medium => "medium",
            LoadClass::Large => "large",
            LoadClass::Xlarge => "xlarge",
        })
    }
}

impl fmt::Display for LogLevel {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            LogLevel::Debug => "debug",
            LogLevel::Info => "info",
            LogLevel::Warn => "warn",
            LogLevel::Error => "error",
        })
    }
}

impl fmt::Display for LogFormat {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            LogFormat::Json => "json",
            LogFormat::Text => "text",
        })
    }
}
