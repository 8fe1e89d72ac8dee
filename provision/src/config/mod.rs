//! The declarative configuration: parsing, and validation into a [`Spec`].

mod alerts;
mod archive;
mod calendar;
mod check_id;
mod cluster;
pub(crate) mod cluster_id;
mod cluster_record;
mod day;
mod drill;
mod error_messages;
mod ids;
mod layers;
pub(crate) mod load;
mod names;
pub(crate) mod nearest;
mod os_updates;
mod path;
mod raw;
mod remote;
mod secret;
mod server;
mod server_flags;
mod space;
mod time_span;
mod tls;
mod url;
mod validated;

pub(crate) use archive::Archive;
pub(crate) use calendar::Calendar;
pub(crate) use check_id::{CheckId, Checks};
pub(crate) use cluster::{Cluster, ListedMember, MEMBERS_MAX, StartMode, quorum, size_warning};
pub(crate) use cluster_id::{cluster_id_from_flags, initial_cluster_id, member_id};
pub(crate) use cluster_record::{ClusterRecord, RecordedMember, Stage};
pub(crate) use day::Day;
pub(crate) use ids::{ClusterId, IncarnationId, MemberId, StoragePrefix};
pub(crate) use layers::{Layer, Origin, parse_layers};
pub(crate) use load::{
    ConfigError, ConfigIssue, ConfigSource, line_of, load, parse, syntax_issue, syntax_issue_with_keys, text,
};
pub(crate) use names::{ClusterToken, DiskLabel, MemberName};
pub(crate) use nearest::nearest;
pub(crate) use os_updates::{OsUpdates, RebootPolicy};
pub(crate) use path::AbsolutePath;
pub(crate) use provision_base::size::ByteSize;
pub(crate) use raw::{LoadClass, Profile, RawSpec};
pub(crate) use remote::{KeySource, Remote, RemoteKind};
pub(crate) use secret::SecretSource;
pub(crate) use server::shared_ca_note;
pub(crate) use server::{CLIENT_HTTP_URLS, LOG_OUTPUTS, log_files};
pub(crate) use server_flags::{FlagUnit, SERVER_FLAGS, flag_of_variable, is_unreserved_flag, setting_of_flag};
pub(crate) use time_span::TimeSpan;
pub(crate) use tls::{API_SERVER_CLIENT, LeafRole, Tls, TlsMode, VALIDITY_MAX, VALIDITY_MIN, is_certificate_name};
pub(crate) use url::{Host, HttpUrl};
pub(crate) use validated::{
    AdvertisedUrl, Backup, Compaction, DataDisk, Defrag, NodeName, QUOTA_MIN, REQUEST_MAX, Retention, SkippedCheck,
    Spec,
};
