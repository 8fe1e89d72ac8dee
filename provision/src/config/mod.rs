//! The declarative configuration: parsing, and validation into a [`Spec`].

mod alerts;
mod applied;
mod archive;
mod backup;
mod calendar;
mod check_id;
pub(crate) mod clients;
mod cluster;
pub(crate) mod cluster_id;
mod cluster_record;
mod day;
mod defrag;
mod drill;
mod error_messages;
pub(crate) mod exposure;
mod ids;
mod layers;
mod limits;
mod listen;
pub(crate) mod load;
mod names;
mod node;
mod os_updates;
mod path;
mod preflight;
pub(crate) mod protection;
mod raw;
mod remote;
mod resources;
mod secret;
mod server;
mod server_flags;
mod service_dir;
mod space;
pub(crate) mod spanned;
mod ssh_key;
mod storage;
mod time_span;
mod timing;
mod tls;
mod url;
mod validated;

pub(crate) use applied::{APPLIED_HEADER, applied_settings, defaults_up_to_0_5_0};
pub(crate) use backup::{Backup, Retention};
pub(crate) use calendar::{Calendar, SCHEDULED_LOCK_WAIT, UNIT_GRACE};
pub(crate) use check_id::{CheckId, Checks};
pub(crate) use clients::{ClientEntry, is_application_name};
pub(crate) use cluster::{Cluster, ListedMember, MEMBERS_MAX, StartMode, quorum, size_warning};
pub(crate) use cluster_id::{cluster_id_from_flags, initial_cluster_id};
pub(crate) use cluster_record::{ClusterRecord, RecordedMember, Stage};
pub(crate) use day::Day;
pub(crate) use defrag::Defrag;
pub(crate) use etcd_types::{ClusterId, MemberId};
pub(crate) use ids::{IncarnationId, StoragePrefix};
pub(crate) use layers::{BAKED_LAYER_HEADER, Layer, flatten_layers, is_baked_layer, parse_layers, values_of};
pub(crate) use limits::REQUEST_MAX;
pub(crate) use listen::AdvertisedUrl;
pub(crate) use load::{
    ConfigError, ConfigIssue, ConfigSource, load, parse, syntax_issue, syntax_issue_with_keys, text,
};
pub(crate) use names::{ClusterToken, DiskLabel, MemberName};
pub(crate) use node::{DataDisk, NodeName};
pub(crate) use os_updates::{OsUpdates, RebootPolicy};
pub(crate) use path::AbsolutePath;
pub(crate) use preflight::SkippedCheck;
pub(crate) use provision_base::config_layers::Origin;
pub(crate) use provision_base::nearest::nearest;
pub(crate) use provision_base::size::ByteSize;
pub(crate) use raw::{LoadClass, LogFormat, Profile, RawSpec};
pub(crate) use remote::{KeySource, Remote, RemoteKind, parse_recipient};
pub(crate) use secret::SecretSource;
pub(crate) use server::shared_ca_risk;
pub(crate) use server::{CLIENT_HTTP_URLS, LOG_OUTPUTS, log_files};
pub(crate) use server_flags::{FlagUnit, SERVER_FLAGS, flag_of_variable, is_unreserved_flag, setting_of_flag};
pub(crate) use service_dir::is_system_dir;
pub(crate) use ssh_key::SshPublicKey;
pub(crate) use storage::{Compaction, QUOTA_DEFAULT, QUOTA_MIN, RETENTION_DEFAULT};
pub(crate) use time_span::TimeSpan;
pub(crate) use timing::{FAST_ELECTION, FAST_HEARTBEAT};
pub(crate) use tls::{
    API_SERVER_CLIENT, CA_VALIDITY, LeafRole, OVERDUE_DIVISOR, RENEWAL_INTERVAL, SHORT_RENEWAL_INTERVAL,
    SHORT_VALIDITY, Tls, TlsMode, VALIDITY_MAX, VALIDITY_MIN, is_certificate_name, renewal_interval,
};
pub(crate) use url::{Host, HttpUrl};
pub(crate) use validated::Spec;
