//! The validated configuration: every value is present, and values do not contradict each other.

use super::alerts::{Alerts, check_alerts};
use super::backup::{Backup, check_backup};
use super::clients::{ClientEntry, check_clients};
use super::cluster::{Cluster, StartMode, check_cluster};
use super::defrag::{Defrag, check_defrag};
use super::drill::{Drill, check_drill};
use super::limits::check_limits;
use super::listen::{AdvertisedUrl, Listen, check_listen};
use super::load::Validator;
use super::node::{DataDisk, NodeName, check_data_disk, check_dirs};
use super::os_updates::{OsUpdates, check_os_updates};
use super::preflight::{SkippedCheck, check_fsync, check_requirements, check_skips};
use super::raw::{LoadClass, LogFormat, LogLevel, Profile, RawSpec};
use super::resources::{Resources, check_resources};
use super::server::{CLIENT_HTTP_URLS, Flags, check_server};
use super::space::{SpaceLimits, check_space};
use super::storage::{Compaction, check_storage};
use super::time_span::Latency;
use super::timing::check_timing;
use super::tls::{Tls, TlsMode, check_schemes, check_tls};
use super::{AbsolutePath, ByteSize, Calendar, CheckId, Checks, ClusterToken, HttpUrl, SshPublicKey, TimeSpan};

/// The supported version of the configuration's format.
const SCHEMA: u64 = 1;

/// A validated configuration.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Spec {
    pub(crate) profile: Profile,
    pub(crate) name: NodeName,
    pub(crate) data_dir: AbsolutePath,
    /// The WAL directory; if absent, the WAL is in the data directory.
    pub(crate) wal_dir: Option<AbsolutePath>,
    /// The dedicated disk for the data, if there is one.
    pub(crate) data_disk: Option<DataDisk>,
    /// Whether the first boot makes a local disk of the cloud instance the data disk.
    pub(crate) uses_local_disk: bool,
    pub(crate) accepts_network_storage: bool,
    pub(crate) token: ClusterToken,
    pub(crate) cluster: Cluster,
    /// The keys of the login that can only plan and ask for the status.
    pub(crate) read_only_keys: Vec<SshPublicKey>,
    /// How the server starts if it has no data yet. This value does not come from the configuration file.
    pub(crate) start: StartMode,
    pub(crate) listen: Listen,
    pub(crate) quota: ByteSize,
    pub(crate) compaction: Compaction,
    pub(crate) space: SpaceLimits,
    pub(crate) auto_repair: bool,
    pub(crate) snapshot_count: u64,
    pub(crate) heartbeat: TimeSpan,
    pub(crate) election: TimeSpan,
    pub(crate) request_max: ByteSize,
    pub(crate) operations_per_txn_max: u64,
    pub(crate) log_level: LogLevel,
    pub(crate) log_format: LogFormat,
    /// The pause between two members in a rolling operation.
    pub(crate) rolling_pause: TimeSpan,
    pub(crate) defrag: Defrag,
    pub(crate) backup: Backup,
    pub(crate) drill: Drill,
    pub(crate) os_updates: OsUpdates,
    pub(crate) resources: Resources,
    pub(crate) fsync_p99_warn: Latency,
    pub(crate) fsync_p99_fail: Latency,
    /// The load that the host is intended for. If `None`, the measured load is used.
    pub(crate) load: Option<LoadClass>,
    pub(crate) checks: Checks,
    pub(crate) skipped_checks: Vec<SkippedCheck>,
    /// The checks that fail with any result but ok.
    pub(crate) required_checks: Vec<CheckId>,
    pub(crate) alerts: Alerts,
    pub(crate) tls: Tls,
    pub(crate) clients: Vec<ClientEntry>,
    /// Server flags that have no dedicated configuration key.
    pub(crate) flags: Flags,
    /// Warnings about valid but questionable settings.
    pub(crate) notes: Vec<String>,
}

impl Spec {
    /// Whether the server advertises the host's current address to clients, in place of a name that they may be unable to
    /// resolve. The operator's own certificate may be valid only for the name.
    pub(crate) fn advertises_address(&self) -> bool {
        let is_replaced = |url: &AdvertisedUrl| match url {
            AdvertisedUrl::HostName { secure, .. } => !secure || self.tls.mode == TlsMode::ClusterCa,
            AdvertisedUrl::Fixed(_) => false,
        };
        self.listen.advertise_client.iter().any(is_replaced)
    }

    /// The defaults of a profile.
    pub(crate) fn defaults(profile: Profile) -> Spec {
        super::parse("", Some(profile)).expect("the defaults are valid")
    }

    /// The directory of the write-ahead log.
    pub(crate) fn wal_path(&self) -> &AbsolutePath {
        self.wal_dir.as_ref().unwrap_or(&self.data_dir)
    }

    /// The member's name, if it is configured.
    pub(crate) fn fixed_name(&self) -> Option<&str> {
        match &self.name {
            NodeName::Fixed(name) => Some(name.as_str()),
            NodeName::HostName => None,
        }
    }

    pub(crate) fn has_default_token(&self) -> bool {
        self.token == default_token()
    }

    /// The client URL for connections from the same host.
    pub(crate) fn local_client(&self) -> HttpUrl {
        let first = &self.listen.client[0];
        // A certificate provided by the operator contains the advertised name but rarely the loopback address, so the
        // advertised URL is preferred.
        if self.tls.mode == TlsMode::Files
            && first.is_wildcard()
            && let Some(AdvertisedUrl::Fixed(advertised)) = self.listen.advertise_client.first()
        {
            // The first may be that of a balancer.
            let peers = || self.listen.advertise_peer.iter().filter_map(AdvertisedUrl::fixed);
            let is_own = |url: &&HttpUrl| {
                url.is_https() == advertised.is_https() && peers().any(|peer| peer.host() == url.host())
            };
            let mut urls = self.listen.advertise_client.iter().filter_map(AdvertisedUrl::fixed);
            return urls.find(is_own).unwrap_or(advertised).clone();
        }
        first.for_local_connect()
    }

    /// The TCP listeners that serve HTTP in place of the client URLs.
    pub(crate) fn client_http_listeners(&self) -> Vec<HttpUrl> {
        let urls = self.flags.get(CLIENT_HTTP_URLS).map_or("", String::as_str);
        urls.split(',').filter_map(|url| url.trim().parse().ok()).collect()
    }

    /// Where the member with the URL `client` serves HTTP, if not at that URL. Members do not advertise these
    /// listeners, so other members are assumed to use the same port as this one.
    pub(crate) fn client_http_url(&self, client: &HttpUrl) -> Option<HttpUrl> {
        let listeners = self.client_http_listeners();
        let on_same_host = listeners
            .iter()
            .find(|url| url.is_wildcard() || url.host() == client.host());
        let listener = on_same_host.or(listeners.first())?;
        let advertised = AdvertisedUrl::Fixed(client.clone());
        let is_own =
            *client == self.listen.client[0].for_local_connect() || self.listen.advertise_client.contains(&advertised);
        Some(if is_own && !listener.is_wildcard() {
            listener.clone()
        } else {
            client.with_port(listener.port()).with_tls(listener.is_https())
        })
    }

    pub(super) fn check(raw: &RawSpec, profile: Option<Profile>, validator: &mut Validator<'_>) -> Spec {
        check_schema(raw, validator);
        let profile = profile.or(raw.profile).unwrap_or(Profile::Prod);
        let (data_dir, wal_dir) = check_dirs(&raw.node, validator);
        let tls = check_tls(&raw.tls, validator);
        let mut listen = check_listen(&raw.listen, tls.is_on(), validator);
        check_schemes(&raw.listen, &tls, validator);
        let (cluster, notes) = check_cluster(raw, &tls, &mut listen, validator);
        let (quota, compaction, snapshot_count) = check_storage(&raw.storage, validator);
        let (heartbeat, election) = check_timing(&raw.timing, validator);
        let (request_max, operations_per_txn_max) = check_limits(&raw.limits, validator);
        // The new name wins, because files from earlier releases spell out the default under the former one.
        let rolling_pause = raw.rolling.pause.or(raw.defrag.settle);
        let rolling_pause = rolling_pause.unwrap_or(TimeSpan::from_secs(36));
        let defrag = check_defrag(&raw.defrag, rolling_pause, validator);
        let backup = check_backup(&raw.backup, &data_dir, validator);
        let drill = check_drill(&raw.drill, backup.enabled, validator);
        let resources = check_resources(&raw.resources, validator);
        let (fsync_p99_warn, fsync_p99_fail) = check_fsync(&raw.preflight, validator);
        let alerts = check_alerts(&raw.alerts, &backup, &drill, &defrag, validator);
        let mut spec = Spec {
            profile,
            name: raw.node.name.clone().map_or(NodeName::HostName, NodeName::Fixed),
            data_dir,
            wal_dir,
            data_disk: check_data_disk(&raw.node, validator),
            uses_local_disk: raw.node.use_local_disk.unwrap_or(false),
            accepts_network_storage: raw.preflight.accept_network_storage.unwrap_or(false),
            token: raw.cluster.token.clone().unwrap_or_else(default_token),
            cluster,
            read_only_keys: raw.cluster.read_only_keys.clone().unwrap_or_default(),
            start: StartMode::New,
            listen,
            quota,
            compaction,
            space: check_space(&raw.storage, validator),
            auto_repair: raw.storage.auto_repair.unwrap_or(true),
            snapshot_count,
            heartbeat,
            election,
            request_max,
            operations_per_txn_max,
            log_level: raw.log.level.unwrap_or(LogLevel::Info),
            log_format: raw.log.format.unwrap_or(LogFormat::Text),
            rolling_pause,
            defrag,
            backup,
            drill,
            os_updates: check_os_updates(&raw.os_updates, validator),
            resources,
            fsync_p99_warn,
            fsync_p99_fail,
            load: raw.preflight.load,
            checks: Checks {
                enabled: raw.preflight.enabled.unwrap_or(true),
                on_calendar: Calendar::or_default(raw.preflight.on_calendar.as_ref(), "Sun 05:00 UTC"),
            },
            skipped_checks: check_skips(&raw.preflight, validator),
            required_checks: check_requirements(&raw.preflight, validator),
            flags: check_server(&raw.server, &tls, validator),
            alerts: tls.add_monitored_certificates(alerts),
            tls,
            clients: Vec::new(),
            notes,
        };
        check_clients(raw, &mut spec, validator);
        spec.start = StartMode::from_record(None, &spec);
        spec
    }
}

fn default_token() -> ClusterToken {
    ClusterToken::try_from("holdfast-cluster".to_owned()).expect("a constant name is valid")
}

fn check_schema(raw: &RawSpec, validator: &mut Validator<'_>) {
    if let Some(schema) = &raw.schema
        && *schema.get_ref() != SCHEMA
    {
        let message = format!(
            "schema = {} is not supported; this version of provision supports schema = {SCHEMA}",
            schema.get_ref()
        );
        validator.reject(Some(schema.span()), message);
    }
}
