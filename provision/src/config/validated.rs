//! The validated configuration: every value is present, and values do not contradict each other.

use std::ops::Range;

use toml::Spanned;

use super::alerts::{Alerts, check_alerts};
use super::archive::{Archive, check_archive};
use super::cluster::{Cluster, StartMode, check_cluster};
use super::day::Day;
use super::drill::{Drill, check_drill};
use super::load::Validator;
use super::nearest::nearest;
use super::os_updates::{OsUpdates, check_os_updates};
use super::raw::{
    CompactionMode, LoadClass, LogFormat, LogLevel, Profile, RawBackup, RawCompaction, RawDefrag, RawLimits, RawListen,
    RawNode, RawPreflight, RawResources, RawSpec, RawStorage, RawTiming, spanned_or,
};
use super::remote::{Remote, check_remote};
use super::server::{CLIENT_HTTP_URLS, Flags, check_server, shared_ca_note};
use super::space::{SpaceLimits, check_space};
use super::tls::{Tls, TlsMode, check_schemes, check_tls};
use super::url::Host;
use super::{
    AbsolutePath, ByteSize, Calendar, CheckId, Checks, ClusterToken, DiskLabel, HttpUrl, MemberName, TimeSpan,
};
use crate::paths;

/// Directories that are shared by many programs.
const SHARED_DIRS: [&str; 9] = [
    "/var",
    "/var/lib",
    "/var/backups",
    "/var/log",
    "/srv",
    "/opt",
    "/mnt",
    "/media",
    "/usr",
];
/// The supported version of the configuration's format.
const SCHEMA: u64 = 1;
/// Smallest useful quota: the database file grows in steps of this size.
pub(crate) const QUOTA_MIN: ByteSize = ByteSize::from_mib(16);
/// The server rejects a longer election timeout.
const ELECTION_MAX: TimeSpan = TimeSpan::from_secs(50);
/// The server rejects an election timeout below this many heartbeats.
const HEARTBEATS_PER_ELECTION: u64 = 5;
/// Maximum number of URLs in a list. A longer list is assumed to be a mistake.
const URLS_MAX: usize = 16;
/// The server's upper bound for the request size limit, which follows from gRPC's 32-bit length.
pub(crate) const REQUEST_MAX: ByteSize = ByteSize::from_bytes(i32::MAX as u64 - (512 << 10));
/// Lower bound for the open file limit: enough for the server's own files and a few clients.
const NOFILE_MIN: u64 = 1024;
/// Largest plausible open file limit. The kernel also enforces its own limit, fs.nr_open.
const NOFILE_MAX: u64 = 1 << 30;
/// Maximum number of backups in one retention class.
const RETENTION_MAX: u32 = 1000;
/// The default retention.
const RETENTION_DEFAULT: Retention = Retention {
    hourly: 24,
    daily: 7,
    weekly: 4,
};
/// Directories that must not be configured, because the units' sandbox hides or replaces them, or because their
/// contents are lost at a reboot.
const FORBIDDEN_DIRS: [&str; 13] = [
    "/home", "/root", "/tmp", "/var/tmp", "/run", "/var/run", "/proc", "/sys", "/dev", "/boot", "/etc", "/usr", "/bin",
];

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
    pub(crate) fsync_p99_warn: TimeSpan,
    pub(crate) fsync_p99_fail: TimeSpan,
    /// The load that the host is intended for. If `None`, the measured load is used.
    pub(crate) load: Option<LoadClass>,
    pub(crate) checks: Checks,
    pub(crate) skipped_checks: Vec<SkippedCheck>,
    pub(crate) alerts: Alerts,
    pub(crate) tls: Tls,
    /// Server flags that have no dedicated configuration key.
    pub(crate) flags: Flags,
    /// Warnings about valid but questionable settings.
    pub(crate) notes: Vec<String>,
}

/// The disk that is mounted on the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DataDisk {
    pub(crate) label: DiskLabel,
    /// The device to format if it is blank and no disk has the label.
    pub(crate) format_blank: Option<AbsolutePath>,
}

/// The member's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NodeName {
    /// The member uses the name that the host has when the server starts, so that one image works for many hosts.
    HostName,
    /// The configured name.
    Fixed(MemberName),
}

/// The URLs that the server listens on, and those that it advertises.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Listen {
    /// The client listen URLs; at least one.
    pub(crate) client: Vec<HttpUrl>,
    /// The peer listen URLs; at least one.
    pub(crate) peer: Vec<HttpUrl>,
    /// Extra listeners for health and metrics.
    pub(crate) metrics: Vec<HttpUrl>,
    pub(crate) advertise_client: Vec<AdvertisedUrl>,
    pub(crate) advertise_peer: Vec<AdvertisedUrl>,
}

/// An advertised URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AdvertisedUrl {
    /// The URL consists of this port and the name that the host has when the server starts.
    HostName { port: u16, secure: bool },
    /// The configured URL.
    Fixed(HttpUrl),
}

/// Automatic compaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Compaction {
    Off,
    /// Removes history older than this.
    Periodic(TimeSpan),
    /// Keeps this many revisions.
    Revisions(u64),
}

/// Schedule and conditions of the defragmentation.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Defrag {
    pub(crate) enabled: bool,
    pub(crate) on_calendar: Calendar,
    pub(crate) jitter: TimeSpan,
    pub(crate) min_size: ByteSize,
    /// The fraction (0 to 1) of the database file that must be free space before a defragmentation runs.
    pub(crate) min_fragmentation: f64,
    pub(crate) min_free: ByteSize,
    pub(crate) min_interval: TimeSpan,
    /// The timer does not defragment if the server is expected to pause for longer than this.
    pub(crate) max_pause: TimeSpan,
    pub(crate) timeout: TimeSpan,
}

/// Schedule, destination and retention of backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Backup {
    pub(crate) enabled: bool,
    pub(crate) on_calendar: Calendar,
    pub(crate) jitter: TimeSpan,
    pub(crate) dir: AbsolutePath,
    pub(crate) retention: Retention,
    /// The remote store for backups; if absent, backups stay on this host only.
    pub(crate) remote: Option<Remote>,
    pub(crate) archive: Archive,
    pub(crate) timeout: TimeSpan,
}

/// The number of hours, days and weeks that backups are kept for. The newest backup of each hour, day and week is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Retention {
    pub(crate) hourly: u32,
    pub(crate) daily: u32,
    pub(crate) weekly: u32,
}

/// Resource limits and priorities of the server's unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Resources {
    pub(crate) nofile: u64,
    pub(crate) memory_low: Option<ByteSize>,
    pub(crate) oom_score_adjust: i64,
    pub(crate) nice: i64,
}

/// A check that the operator overrides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SkippedCheck {
    pub(crate) id: CheckId,
    pub(crate) reason: String,
    /// The last day on which the override applies. If `None`, the override never expires.
    pub(crate) until: Option<Day>,
}

impl SkippedCheck {
    /// Parses `NAME=REASON` from the command line.
    ///
    /// # Errors
    /// When the check is unknown, or the reason is missing.
    pub(crate) fn from_argument(text: &str) -> Result<SkippedCheck, String> {
        let (name, reason) = text.split_once('=').unwrap_or((text, ""));
        let id = CheckId::by_name(name).ok_or_else(|| format!("unknown check {name:?}; {}", hint_for_check(name)))?;
        if reason.trim().is_empty() {
            return Err(format!(
                "the reason is missing; write {name}=REASON, which the report shows"
            ));
        }
        Ok(SkippedCheck {
            id,
            reason: reason.trim().to_owned(),
            until: None,
        })
    }
}

fn hint_for_check(name: &str) -> String {
    let known = CheckId::ALL.map(CheckId::name);
    match nearest(name, known) {
        Some(word) => format!("did you mean {word:?}?"),
        None => format!("known: {}", known.join(", ")),
    }
}

impl Spec {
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

    /// The client URL for connections from the same host.
    pub(crate) fn local_client(&self) -> HttpUrl {
        let first = &self.listen.client[0];
        // A certificate provided by the operator contains the advertised name but rarely the loopback address, so the
        // advertised URL is preferred.
        if self.tls.mode == TlsMode::Files
            && first.is_wildcard()
            && let Some(AdvertisedUrl::Fixed(url)) = self.listen.advertise_client.first()
        {
            return url.clone();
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
        let is_own = *client == self.local_client() || self.listen.advertise_client.contains(&advertised);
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
        let defrag = check_defrag(&raw.defrag, validator);
        let backup = check_backup(&raw.backup, &data_dir, validator);
        let drill = check_drill(&raw.drill, backup.enabled, validator);
        let resources = check_resources(&raw.resources, validator);
        let (fsync_p99_warn, fsync_p99_fail) = check_fsync(&raw.preflight, validator);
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
            rolling_pause: rolling_pause.unwrap_or(TimeSpan::from_secs(36)),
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
                on_calendar: Calendar::or_default(raw.preflight.on_calendar.as_ref(), "Sun 05:00"),
            },
            skipped_checks: check_skips(&raw.preflight, validator),
            flags: check_server(&raw.server, &tls, validator),
            alerts: tls.add_monitored_certificates(check_alerts(&raw.alerts, validator)),
            tls,
            notes,
        };
        spec.notes.extend(shared_ca_note(&spec.tls, &spec.flags));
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

fn check_dirs(node: &RawNode, validator: &mut Validator<'_>) -> (AbsolutePath, Option<AbsolutePath>) {
    let data_dir = check_service_dir("node.data_dir", node.data_dir.as_ref(), validator)
        .unwrap_or_else(|| AbsolutePath::from_static(paths::DATA_DIR));
    let wal_dir = check_service_dir("node.wal_dir", node.wal_dir.as_ref(), validator);
    if let Some(wal) = &wal_dir
        && (wal.is_within(data_dir.as_str()) || data_dir.is_within(wal.as_str()))
    {
        let message = format!(
            "node.wal_dir {wal} and node.data_dir {data_dir} must not contain each other; omit wal_dir to keep the log in the data directory"
        );
        validator.reject(node.wal_dir.as_ref().map(Spanned::span), message);
    }
    (data_dir, wal_dir)
}

fn check_data_disk(node: &RawNode, validator: &mut Validator<'_>) -> Option<DataDisk> {
    if let Some(device) = &node.format_blank {
        let message = match (device.get_ref().is_within("/dev"), &node.data_disk) {
            (true, Some(_)) => None,
            (false, _) => Some("node.format_blank must be a device, such as \"/dev/disk/by-id/virtio-data\""),
            (true, None) => Some("node.format_blank needs node.data_disk, the label for the new file system"),
        };
        if let Some(message) = message {
            validator.reject(Some(device.span()), message.to_owned());
        }
    }
    Some(DataDisk {
        label: node.data_disk.clone()?,
        format_blank: node.format_blank.as_ref().map(|device| device.get_ref().clone()),
    })
}

pub(super) fn check_service_dir(
    key: &str,
    dir: Option<&Spanned<AbsolutePath>>,
    validator: &mut Validator<'_>,
) -> Option<AbsolutePath> {
    let dir = dir?;
    let path = dir.get_ref();
    if let Some(forbidden) = FORBIDDEN_DIRS.iter().find(|forbidden| path.is_within(forbidden)) {
        let message = format!(
            "{key} = \"{path}\" cannot be used: the service's sandbox hides or protects {forbidden}; use a directory below /var/lib, /srv or a mounted data disk"
        );
        validator.reject(Some(dir.span()), message);
    }
    if SHARED_DIRS.contains(&path.as_str()) {
        let message = format!(
            "{key} = \"{path}\" is shared with other programs, which would lose access to it; use a separate directory, such as \"{path}/holdfast\""
        );
        validator.reject(Some(dir.span()), message);
    }
    Some(path.clone())
}

fn check_listen(raw: &RawListen, secure: bool, validator: &mut Validator<'_>) -> Listen {
    let mut listen = |key, given: Option<&Spanned<Vec<HttpUrl>>>, port, secure| {
        let default = HttpUrl::on_loopback(port).with_tls(secure);
        listeners(key, given, &default, validator)
    };
    let client = listen("listen.client", raw.client.as_ref(), 2379, secure);
    let peer = listen("listen.peer", raw.peer.as_ref(), 2380, secure);
    let metrics = match &raw.metrics {
        Some(given) if given.get_ref().is_empty() => Vec::new(),
        given => listen("listen.metrics", given.as_ref(), 2381, false),
    };

    let mut seen: Vec<(&HttpUrl, &str)> = Vec::new();
    let lists = [
        (&client, "listen.client", &raw.client),
        (&peer, "listen.peer", &raw.peer),
        (&metrics, "listen.metrics", &raw.metrics),
    ];
    for (urls, key, given) in lists {
        for url in urls {
            if let Some((_, other)) = seen.iter().find(|(known, _)| ports_collide(known, url)) {
                let message = format!("{key} has {url}, but {other} already uses that port");
                validator.reject(given.as_ref().map(Spanned::span), message);
            }
            seen.push((url, key));
        }
    }
    let advertise_client = advertised_urls(
        "listen.advertise_client",
        raw.advertise_client.as_ref(),
        &client,
        validator,
    );
    let advertise_peer = advertised_urls("listen.advertise_peer", raw.advertise_peer.as_ref(), &peer, validator);
    Listen {
        client,
        peer,
        metrics,
        advertise_client,
        advertise_peer,
    }
}

fn ports_collide(left: &HttpUrl, right: &HttpUrl) -> bool {
    left.port() == right.port() && (left.host() == right.host() || left.is_wildcard() || right.is_wildcard())
}

fn check_url_count(key: &str, urls: &Spanned<Vec<HttpUrl>>, validator: &mut Validator<'_>) {
    if !(1..=URLS_MAX).contains(&urls.get_ref().len()) {
        let message = format!("{key} needs 1 to {URLS_MAX} URLs");
        validator.reject(Some(urls.span()), message);
    }
}

fn listeners(
    key: &str,
    given: Option<&Spanned<Vec<HttpUrl>>>,
    default: &HttpUrl,
    validator: &mut Validator<'_>,
) -> Vec<HttpUrl> {
    let Some(given) = given else {
        return vec![default.clone()];
    };
    let urls = given.get_ref();
    check_url_count(key, given, validator);
    for url in urls {
        if let Host::Name(name) = url.host()
            && name != "localhost"
        {
            let message = format!(
                "{key} has {url}: to listen, use an IP address of this host, 0.0.0.0 for all its addresses, or localhost"
            );
            validator.reject(Some(given.span()), message);
        }
    }
    if urls.is_empty() {
        // The error is already recorded. Return the default, because later code relies on at least one URL.
        return vec![default.clone()];
    }
    urls.clone()
}

fn advertised_urls(
    key: &str,
    given: Option<&Spanned<Vec<HttpUrl>>>,
    listeners: &[HttpUrl],
    validator: &mut Validator<'_>,
) -> Vec<AdvertisedUrl> {
    let Some(given) = given else {
        return listeners
            .iter()
            .map(|url| {
                if url.is_wildcard() {
                    AdvertisedUrl::HostName {
                        port: url.port(),
                        secure: url.is_https(),
                    }
                } else {
                    AdvertisedUrl::Fixed(url.clone())
                }
            })
            .collect();
    };
    let urls = given.get_ref();
    check_url_count(key, given, validator);
    if let Some(wildcard) = urls.iter().find(|url| url.is_wildcard()) {
        let message = format!(
            "{key} has {wildcard}, which other hosts cannot connect to; use an address of this host, or omit {key} to advertise the host name"
        );
        validator.reject(Some(given.span()), message);
    }
    urls.iter().cloned().map(AdvertisedUrl::Fixed).collect()
}

fn check_storage(raw: &RawStorage, validator: &mut Validator<'_>) -> (ByteSize, Compaction, u64) {
    let quota = spanned_or(raw.quota.as_ref(), ByteSize::from_gib(2));
    if quota < QUOTA_MIN {
        let message = format!("storage.quota = \"{quota}\" is too small; at least {QUOTA_MIN}");
        validator.reject(span_of(raw.quota.as_ref()), message);
    }
    let snapshot_count = spanned_or(raw.snapshot_count.as_ref(), 10_000);
    if snapshot_count == 0 {
        let message = "storage.snapshot_count must be at least 1".to_owned();
        validator.reject(span_of(raw.snapshot_count.as_ref()), message);
    }
    let compaction = check_compaction(raw.compaction.as_ref(), validator);
    (quota, compaction, snapshot_count)
}

fn check_compaction(raw: Option<&Spanned<RawCompaction>>, validator: &mut Validator<'_>) -> Compaction {
    let default = Compaction::Periodic(TimeSpan::from_hours(1));
    let Some(raw) = raw else { return default };
    let span = Some(raw.span());
    let raw = raw.get_ref();
    let mode = raw.mode.unwrap_or(CompactionMode::Periodic);
    let mut refuse = |message: &str| {
        validator.reject(span.clone(), format!("storage.compaction: {message}"));
        default.clone()
    };
    match (mode, raw.retention, raw.revisions) {
        (CompactionMode::Periodic, retention, None) => {
            let retention = retention.unwrap_or(TimeSpan::from_hours(1));
            if retention.as_millis() == 0 {
                return refuse("retention must not be zero; to keep all history write mode = \"off\"");
            }
            Compaction::Periodic(retention)
        }
        (CompactionMode::Revision, None, Some(revisions)) if revisions > 0 => Compaction::Revisions(revisions),
        (CompactionMode::Revision, _, _) => {
            refuse("mode = \"revision\" needs revisions = N, at least 1, and no retention")
        }
        (CompactionMode::Periodic, _, Some(_)) => {
            refuse("revisions needs mode = \"revision\"; mode = \"periodic\" uses retention")
        }
        (CompactionMode::Off, None, None) => Compaction::Off,
        (CompactionMode::Off, _, _) => refuse("mode = \"off\" allows neither retention nor revisions"),
    }
}

fn check_timing(raw: &RawTiming, validator: &mut Validator<'_>) -> (TimeSpan, TimeSpan) {
    let heartbeat = spanned_or(raw.heartbeat.as_ref(), TimeSpan::from_millis(100));
    let election = spanned_or(raw.election.as_ref(), TimeSpan::from_millis(1000));
    if heartbeat.as_millis() == 0 {
        let message = "timing.heartbeat must be at least 1ms".to_owned();
        validator.reject(span_of(raw.heartbeat.as_ref()), message);
    }
    if election.as_millis() < heartbeat.as_millis().saturating_mul(HEARTBEATS_PER_ELECTION) {
        let message = format!(
            "timing.election = \"{election}\" must be at least {HEARTBEATS_PER_ELECTION} times timing.heartbeat = \"{heartbeat}\""
        );
        let at = span_of(raw.election.as_ref()).or(span_of(raw.heartbeat.as_ref()));
        validator.reject(at, message);
    }
    if election > ELECTION_MAX {
        let message = format!("timing.election = \"{election}\" is too long; at most {ELECTION_MAX}");
        validator.reject(span_of(raw.election.as_ref()), message);
    }
    (heartbeat, election)
}

fn check_limits(raw: &RawLimits, validator: &mut Validator<'_>) -> (ByteSize, u64) {
    let request = spanned_or(raw.request.as_ref(), ByteSize::from_bytes(1_572_864));
    if request.bytes() == 0 || request > REQUEST_MAX {
        let message = format!("limits.request = \"{request}\" must be 1B to {REQUEST_MAX}");
        validator.reject(span_of(raw.request.as_ref()), message);
    }
    let operations = spanned_or(raw.operations_per_txn.as_ref(), 128);
    if operations == 0 {
        let message = "limits.operations_per_txn must be at least 1".to_owned();
        validator.reject(span_of(raw.operations_per_txn.as_ref()), message);
    }
    (request, operations)
}

fn check_defrag(raw: &RawDefrag, validator: &mut Validator<'_>) -> Defrag {
    let min_fragmentation = spanned_or(raw.min_fragmentation.as_ref(), 0.45);
    if !(0.0..=1.0).contains(&min_fragmentation) {
        let message = format!("defrag.min_fragmentation = {min_fragmentation} must be 0 to 1");
        validator.reject(span_of(raw.min_fragmentation.as_ref()), message);
    }
    Defrag {
        enabled: raw.enabled.unwrap_or(true),
        on_calendar: Calendar::or_default(raw.on_calendar.as_ref(), "Sun 03:00"),
        jitter: raw.jitter.unwrap_or(TimeSpan::from_hours(1)),
        min_size: raw.min_size.unwrap_or(ByteSize::from_mib(100)),
        min_fragmentation,
        min_free: raw.min_free.unwrap_or(ByteSize::from_mib(64)),
        min_interval: raw.min_interval.unwrap_or(TimeSpan::from_hours(6 * 24)),
        max_pause: raw.max_pause.unwrap_or(TimeSpan::from_secs(5)),
        timeout: at_least_a_second("defrag.timeout", raw.timeout.as_ref(), 600, validator),
    }
}

fn check_backup(raw: &RawBackup, data_dir: &AbsolutePath, validator: &mut Validator<'_>) -> Backup {
    let dir = check_service_dir("backup.dir", raw.dir.as_ref(), validator)
        .unwrap_or_else(|| AbsolutePath::from_static(paths::BACKUP_DIR));
    if dir.is_within(data_dir.as_str()) || data_dir.is_within(dir.as_str()) {
        let message = format!("backup.dir {dir} and node.data_dir {data_dir} must not contain each other");
        validator.reject(raw.dir.as_ref().map(Spanned::span), message);
    }
    let retention = raw.retention.as_ref().map_or(RETENTION_DEFAULT, |given| Retention {
        hourly: given.get_ref().hourly.unwrap_or(0),
        daily: given.get_ref().daily.unwrap_or(0),
        weekly: given.get_ref().weekly.unwrap_or(0),
    });
    let classes = [retention.hourly, retention.daily, retention.weekly];
    if classes.iter().all(|kept| *kept == 0) || classes.iter().any(|kept| *kept > RETENTION_MAX) {
        let message = format!("backup.retention must keep at least one backup, and at most {RETENTION_MAX} per class");
        validator.reject(raw.retention.as_ref().map(Spanned::span), message);
    }
    Backup {
        enabled: raw.enabled.unwrap_or(true),
        on_calendar: Calendar::or_default(raw.on_calendar.as_ref(), "*-*-* 02:00"),
        jitter: raw.jitter.unwrap_or(TimeSpan::from_secs(1800)),
        dir,
        retention,
        remote: raw.remote.as_ref().and_then(|remote| check_remote(remote, validator)),
        archive: check_archive(&raw.archive, validator),
        timeout: at_least_a_second("backup.timeout", raw.timeout.as_ref(), 3600, validator),
    }
}

pub(super) fn at_least_a_second(
    key: &str,
    given: Option<&Spanned<TimeSpan>>,
    default_seconds: u64,
    validator: &mut Validator<'_>,
) -> TimeSpan {
    let span = spanned_or(given, TimeSpan::from_secs(default_seconds));
    if span < TimeSpan::from_secs(1) {
        validator.reject(span_of(given), format!("{key} = \"{span}\" must be at least 1s"));
    }
    span
}

fn check_resources(raw: &RawResources, validator: &mut Validator<'_>) -> Resources {
    let nofile = spanned_or(raw.nofile.as_ref(), 1 << 20);
    if !(NOFILE_MIN..=NOFILE_MAX).contains(&nofile) {
        let message = format!("resources.nofile = {nofile} must be {NOFILE_MIN} to {NOFILE_MAX}");
        validator.reject(span_of(raw.nofile.as_ref()), message);
    }
    let oom_score_adjust = spanned_or(raw.oom_score_adjust.as_ref(), -900);
    if !(-1000..=1000).contains(&oom_score_adjust) {
        let message = format!("resources.oom_score_adjust = {oom_score_adjust} must be -1000 to 1000");
        validator.reject(span_of(raw.oom_score_adjust.as_ref()), message);
    }
    let nice = spanned_or(raw.nice.as_ref(), -10);
    if !(-20..=19).contains(&nice) {
        let message = format!("resources.nice = {nice} must be -20 to 19");
        validator.reject(span_of(raw.nice.as_ref()), message);
    }
    Resources {
        nofile,
        memory_low: raw.memory_low,
        oom_score_adjust,
        nice,
    }
}

fn check_fsync(raw: &RawPreflight, validator: &mut Validator<'_>) -> (TimeSpan, TimeSpan) {
    let warn = spanned_or(raw.fsync_p99_warn.as_ref(), TimeSpan::from_millis(10));
    let fail = spanned_or(raw.fsync_p99_fail.as_ref(), TimeSpan::from_millis(150));
    if warn > fail {
        let message =
            format!("preflight.fsync_p99_warn = \"{warn}\" must not be above preflight.fsync_p99_fail = \"{fail}\"");
        let at = span_of(raw.fsync_p99_warn.as_ref()).or(span_of(raw.fsync_p99_fail.as_ref()));
        validator.reject(at, message);
    }
    (warn, fail)
}

fn check_skips(raw: &RawPreflight, validator: &mut Validator<'_>) -> Vec<SkippedCheck> {
    let mut skips = Vec::new();
    for skip in &raw.skip {
        let name = skip.name.get_ref();
        let reason = skip.reason.get_ref();
        if reason.trim().is_empty() {
            let message = format!("preflight.skip of {name:?} needs a reason; the report shows it");
            validator.reject(Some(skip.reason.span()), message);
        }
        match CheckId::by_name(name) {
            Some(id) => skips.push(SkippedCheck {
                id,
                reason: reason.clone(),
                until: skip.until.clone(),
            }),
            None => {
                let hint = hint_for_check(name);
                let message = format!("preflight.skip names the unknown check {name:?}; {hint}");
                validator.reject(Some(skip.name.span()), message);
            }
        }
    }
    skips
}

fn span_of<T>(value: Option<&Spanned<T>>) -> Option<Range<usize>> {
    value.map(Spanned::span)
}
