//! Validates the settings and turns them into a [`Config`].

use std::ffi::OsString;
use std::io::{self, Read};
use std::net::IpAddr;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::Duration;

use timespec::go_duration;

use super::address::{AddressError, ClientUrl, MetricsUrl, PeerUrl};
use super::discovery::{check_bootstrap_flags, discovery};
use super::error::{ConfigError, Source};
use super::file::FILE_BYTES_MAX;
use super::flag::{Flag, List, Number, parse_number};
use super::help::help;
use super::initial_cluster::{discovery_srv, initial_cluster};
use super::listen_tls::{peer_tls, tls};
use super::notice::Notice;
use super::raw::{self, RawInvocation, RawSettings};
use super::validated::{
    AutoCompaction, Config, CorruptionChecks, InitialClusterState, Invocation, KeepFiles, LogFormat, LogLevel,
    LogOutput, PrefixBudget, Quota,
};
use super::values::{DefragPace, MetricsDetail};
use super::{adjust, flags};
use crate::auth::{BCRYPT_COSTS, JwtOptions, TokenSetting};

/// etcd's default quota.
const QUOTA_BYTES_DEFAULT: u64 = 2 << 30;
/// The supported size of a database; a larger quota causes a warning. etcd warns above 8 GiB.
const QUOTA_BYTES_RECOMMENDED_MAX: u64 = 16 << 30;
/// etcd warns about a larger request limit, because one request of that size blocks all others.
const REQUEST_BYTES_RECOMMENDED_MAX: u64 = 10 << 20;
/// The maximum election timeout, as in etcd. With a longer timeout, the loss of a leader would amount to an outage.
const ELECTION_TIMEOUT_MS_MAX: u64 = 50_000;
/// Minimum number of heartbeats per election timeout. With fewer heartbeats, followers would start needless elections.
const ELECTION_PER_HEARTBEAT_MIN: u64 = 5;
const JWT_LIFETIME_DEFAULT: Duration = Duration::from_secs(5 * 60);
/// etcd's minimum interval between progress notifications; more frequent ones would only be noise.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The longest retention in hours that a Go duration can hold.
const RETENTION_HOURS_MAX: u64 = i64::MAX as u64 / 3_600_000_000_000;
/// Maximum number of URLs of one kind; more would only slow down every connection attempt.
pub(super) const URLS_MAX: usize = 64;

impl Invocation {
    pub(super) fn from_raw(raw: RawInvocation) -> Result<Invocation, ConfigError> {
        Ok(match raw {
            RawInvocation::Help => Invocation::Help(help()),
            RawInvocation::Print(text) => Invocation::Print(text),
            RawInvocation::Serve(settings) => Invocation::Serve(Box::new(Config::from_settings(settings)?)),
        })
    }
}

impl Config {
    /// Determines the action that `arguments` (without the program's name) and `environment` request. The only I/O is
    /// reading the configuration file, if one is set.
    ///
    /// # Errors
    /// The error names the invalid flag, variable or key, its value, and the allowed values.
    pub fn from_process(
        arguments: &[OsString],
        environment: &[(OsString, OsString)],
    ) -> Result<Invocation, ConfigError> {
        Config::from_sources(arguments, environment, read_bounded)
    }

    /// [`Config::from_process`] with the file system as a parameter.
    pub(super) fn from_sources(
        arguments: &[OsString],
        environment: &[(OsString, OsString)],
        read_file: impl Fn(&Path) -> io::Result<String>,
    ) -> Result<Invocation, ConfigError> {
        Invocation::from_raw(raw::collect(arguments, environment, read_file)?)
    }

    pub(super) fn from_settings(mut settings: RawSettings) -> Result<Config, ConfigError> {
        adjust::into_range(&mut settings);
        Config::check(&settings).map_err(|error| match Notice::unknown_keys(&settings.notes) {
            Some(keys) => ConfigError::new(format!("{error}; {keys}")),
            None => error,
        })
    }

    /// The directory of the write-ahead log.
    pub fn wal_path(&self) -> PathBuf {
        self.wal_dir
            .clone()
            .unwrap_or_else(|| self.data_dir.join("member").join("wal"))
    }

    /// Why these settings cannot create or join a cluster. As in etcd, a member with data starts all the same.
    pub fn bootstrap_error(&self) -> Option<&ConfigError> {
        self.notes.iter().find_map(|note| match note {
            Notice::InvalidForBootstrap(error) => Some(error),
            _ => None,
        })
    }

    fn check(settings: &RawSettings) -> Result<Config, ConfigError> {
        let mut notes = settings.notes.clone();
        let name = flags::NAME.text(settings).to_owned();
        if name == flags::NAME.default {
            notes.push(Notice::DefaultName);
        }
        let initial_advertise_peer_urls = urls(settings, flags::INITIAL_ADVERTISE_PEER_URLS, PeerUrl::to_advertise)?;
        let (heartbeat_interval, election_timeout) = timeouts(settings)?;
        let gates = gates(settings)?;
        check_bootstrap_flags(settings)?;
        let discovery = for_bootstrap(discovery(settings), &mut notes);
        Ok(Config {
            data_dir: data_dir(settings, &name, &mut notes),
            wal_dir: flags::WAL_DIR.path(settings),
            listen_client_urls: urls(settings, flags::LISTEN_CLIENT_URLS, ClientUrl::to_listen)?,
            advertise_client_urls: advertise_client_urls(settings)?,
            advertise_address_for: flags::ADVERTISE_ADDRESS_FOR.text(settings).to_owned(),
            listen_peer_urls: urls(settings, flags::LISTEN_PEER_URLS, PeerUrl::to_listen)?,
            socket_reuse_port: flags::SOCKET_REUSE_PORT.read(settings)?,
            initial_cluster: for_bootstrap(
                initial_cluster(settings, &name, &initial_advertise_peer_urls),
                &mut notes,
            ),
            discovery_srv: for_bootstrap(discovery_srv(settings), &mut notes),
            peer_local_address: local_address(&initial_advertise_peer_urls, &gates),
            initial_advertise_peer_urls,
            peer_urls_are_set: flags::INITIAL_ADVERTISE_PEER_URLS.get(settings).is_some(),
            initial_cluster_state: initial_cluster_state(settings)?,
            initial_cluster_token: match &discovery {
                Some(discovery) => discovery.token.clone(),
                None => flags::INITIAL_CLUSTER_TOKEN.text(settings).to_owned(),
            },
            discovery,
            strict_reconfig_check: flags::STRICT_RECONFIG_CHECK.read(settings)?,
            max_learners: flags::MAX_LEARNERS.read(settings)? as usize,
            is_managed: false,
            drops_v2_data: matches!(flags::V2_DEPRECATION.text(settings), "write-only-drop-data" | "gone"),
            force_new_cluster: flags::FORCE_NEW_CLUSTER.read(settings)?,
            corruption_checks: corruption_checks(settings, &gates)?,
            quota: quota(settings, &mut notes)?,
            max_request_bytes: max_request_bytes(settings, &mut notes)?,
            max_txn_ops: flags::MAX_TXN_OPS.read(settings)?,
            response_memory_bytes: Some(flags::ANSWER_MEMORY_BYTES.read(settings)?).filter(|bytes| *bytes > 0),
            auto_compaction: auto_compaction(settings, &mut notes)?,
            tls: tls(settings, &mut notes)?,
            peer_tls: peer_tls(settings, &mut notes)?,
            peer_skip_client_san_verification: flags::PEER_SKIP_CLIENT_SAN_VERIFICATION.read(settings)?,
            cors: flags::CORS.parts(settings),
            host_whitelist: allow_list(settings, flags::HOST_WHITELIST),
            listen_client_http_urls: urls(settings, flags::LISTEN_CLIENT_HTTP_URLS, ClientUrl::to_listen)?,
            enable_grpc_gateway: flags::ENABLE_GRPC_GATEWAY.read(settings)?,
            status_page: status_page(settings)?,
            max_concurrent_streams: match flags::MAX_CONCURRENT_STREAMS.read_u32(settings)? {
                0 => u32::MAX,
                streams => streams,
            },
            grpc_keepalive_interval: flags::GRPC_KEEPALIVE_INTERVAL.read(settings)?,
            grpc_keepalive_timeout: flags::GRPC_KEEPALIVE_TIMEOUT.read(settings)?,
            warning_apply_duration: flags::WARNING_APPLY_DURATION.read(settings)?,
            warning_unary_request_duration: flags::WARNING_UNARY_REQUEST_DURATION.read(settings)?,
            lease_checkpoint: gates.lease_checkpoint,
            lease_checkpoint_persist: gates.lease_checkpoint_persist,
            auth_token: auth_token(settings, &mut notes)?,
            bcrypt_cost: bcrypt_cost(settings, &mut notes)?,
            watch_progress_notify_interval: progress_interval(settings, &mut notes)?,
            heartbeat_interval,
            election_timeout,
            snapshot_count: flags::SNAPSHOT_COUNT.read(settings)?,
            snapshot_catchup_entries: flags::SNAPSHOT_CATCHUP_ENTRIES.read(settings)?.get(),
            max_snapshots: keep_files(settings, flags::MAX_SNAPSHOTS)?,
            max_wals: keep_files(settings, flags::MAX_WALS)?,
            backend_batch_interval: Some(flags::BACKEND_BATCH_INTERVAL.read(settings)?).filter(|it| !it.is_zero()),
            backend_batch_limit: flags::BACKEND_BATCH_LIMIT.read(settings)?,
            compaction_batch_limit: flags::COMPACTION_BATCH_LIMIT.read(settings)?,
            compaction_sleep_interval: flags::COMPACTION_SLEEP_INTERVAL.read(settings)?,
            defrag_pace: DefragPace {
                enabled: flags::SPACE_RETURN.read(settings)?,
                pages: flags::SPACE_RETURN_PAGES.read(settings)?,
                disk_percent: flags::SPACE_RETURN_DISK_SHARE.read_u32(settings)?,
            },
            defrag_threshold_bytes: flags::BOOTSTRAP_DEFRAG_THRESHOLD.read(settings)? << 20,
            nospace_auto_disarm: flags::NOSPACE_AUTO_DISARM.read(settings)?,
            quota_guard: flags::QUOTA_GUARD.read(settings)?,
            quota_min_history: flags::QUOTA_MIN_HISTORY.read(settings)?,
            prefix_budgets: prefix_budgets(settings)?,
            log_level: log_level(settings)?,
            log_format: log_format(settings)?,
            log_outputs: log_outputs(settings)?,
            metrics: metrics_detail(settings),
            metrics_key_prefixes: flags::METRICS_KEY_PREFIXES.read(settings)?,
            listen_metrics_urls: urls(settings, flags::LISTEN_METRICS_URLS, MetricsUrl::to_listen)?,
            name,
            notes: {
                let is_set = flags::MAX_SNAPSHOTS.get(settings).is_some();
                notes.extend(is_set.then_some(Notice::MaxSnapshotsDeprecated));
                notes
            },
        })
    }
}

/// Postpones the error of a setting that only a member without data uses; see [`Config::bootstrap_error`].
fn for_bootstrap<T: Default>(setting: Result<T, ConfigError>, notes: &mut Vec<Notice>) -> T {
    setting.unwrap_or_else(|error| {
        notes.push(Notice::InvalidForBootstrap(error));
        T::default()
    })
}

pub(super) fn read_bounded(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path)?
        .take(FILE_BYTES_MAX + 1)
        .read_to_end(&mut bytes)?;
    if read as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!(
            "the file is larger than {FILE_BYTES_MAX} bytes"
        )));
    }

    // A byte order mark selects UTF-16. Without one, such a file has NUL characters.
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    if is_malformed || text.contains('\0') {
        return Err(io::Error::other("it is not UTF-8 text; save it as UTF-8"));
    }
    Ok(text.into_owned())
}

fn data_dir(settings: &RawSettings, name: &str, notes: &mut Vec<Notice>) -> PathBuf {
    flags::DATA_DIR.path(settings).unwrap_or_else(|| {
        let path = PathBuf::from(format!("{}.etcd", name.replace('/', "_")));
        notes.push(Notice::DefaultDataDir { path: path.clone() });
        path
    })
}

/// The URLs of a comma-separated list without duplicates, sorted as in etcd.
fn urls<U: Ord>(
    settings: &RawSettings,
    flag: Flag<List>,
    check: impl Fn(&str) -> Result<U, AddressError>,
) -> Result<Vec<U>, ConfigError> {
    let mut urls = Vec::new();
    let text = flag.text(settings);
    if text.is_empty() {
        return Ok(urls);
    }
    for part in text.split(',') {
        let url = check(part).map_err(|error| flag.invalid(settings, error))?;
        if urls.contains(&url) {
            continue;
        }
        if urls.len() == URLS_MAX {
            let reason = format!("expected at most {URLS_MAX} URLs");
            return Err(flag.invalid(settings, reason));
        }
        urls.push(url);
    }
    urls.sort();
    Ok(urls)
}

fn advertise_client_urls(settings: &RawSettings) -> Result<Vec<ClientUrl>, ConfigError> {
    let (listen, advertise) = (flags::LISTEN_CLIENT_URLS, flags::ADVERTISE_CLIENT_URLS);
    match (listen.get(settings), settings.get_even_if_empty(advertise.name)) {
        // A flag or variable for the listen URLs requires advertised URLs too. A file is exempt, because there each
        // setting has its own default.
        (Some(set), None) if !matches!(set.source, Source::File { .. }) => Err(listen.invalid(
            settings,
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        )),
        _ => urls(settings, advertise, ClientUrl::to_advertise),
    }
}

fn metrics_detail(settings: &RawSettings) -> MetricsDetail {
    match flags::METRICS.text(settings) {
        "extensive" => MetricsDetail::Extensive,
        // As in etcd, any other value means basic.
        _ => MetricsDetail::Basic,
    }
}

fn status_page(settings: &RawSettings) -> Result<bool, ConfigError> {
    let is_on = flags::STATUS_PAGE.read(settings)?;
    if is_on && !flags::ENABLE_GRPC_GATEWAY.read(settings)? {
        let reason = "the status page needs the JSON gateway (--enable-grpc-gateway)";
        return Err(flags::STATUS_PAGE.invalid(settings, reason));
    }
    Ok(is_on)
}

/// The items of a list in which `*` is a wildcard.
fn allow_list(settings: &RawSettings, flag: Flag<List>) -> Vec<String> {
    flag.text(settings)
        .split(',')
        .map(|part| part.trim().to_owned())
        .collect()
}

fn prefix_budgets(settings: &RawSettings) -> Result<Vec<PrefixBudget>, ConfigError> {
    let flag = flags::PREFIX_BUDGETS;
    let mut budgets: Vec<PrefixBudget> = Vec::new();
    let mut prefixes = std::collections::BTreeSet::new();
    for part in flag.parts(settings) {
        let (prefix, bytes) = part.rsplit_once('=').unwrap_or_default();
        let Some(bytes) = bytes.parse().ok().filter(|_| !prefix.is_empty()) else {
            return Err(flag.invalid(settings, "expected PREFIX=BYTES, such as /jobs/=1048576"));
        };
        if !prefixes.insert(prefix.to_owned()) {
            return Err(flag.invalid(settings, format!("{prefix} has two budgets")));
        }
        budgets.push(PrefixBudget {
            prefix: prefix.to_owned(),
            bytes,
        });
    }
    Ok(budgets)
}

fn corruption_checks(settings: &RawSettings, gates: &FeatureGates) -> Result<CorruptionChecks, ConfigError> {
    let interval = flags::CORRUPT_CHECK_TIME.read(settings)?;
    let compactions = flags::COMPACT_HASH_CHECK_TIME.read(settings)?;
    if compactions.is_zero() {
        let reason = "--compact-hash-check-time must be >0 (set to 0s)";
        return Err(flags::COMPACT_HASH_CHECK_TIME.invalid(settings, reason));
    }
    Ok(CorruptionChecks {
        at_start: gates.initial_corrupt_check,
        interval: Some(interval).filter(|interval| !interval.is_zero()),
        compactions: gates.compact_hash_check.then_some(compactions),
        scrub: Some(flags::SCRUB_INTERVAL.read(settings)?).filter(|interval| !interval.is_zero()),
    })
}

fn initial_cluster_state(settings: &RawSettings) -> Result<InitialClusterState, ConfigError> {
    let flag = flags::INITIAL_CLUSTER_STATE;
    match flag.text(settings) {
        "new" => Ok(InitialClusterState::New),
        "existing" => Ok(InitialClusterState::Existing),
        _ => Err(flag.invalid(settings, "invalid value, expected new or existing")),
    }
}

fn keep_files(settings: &RawSettings, flag: Flag<Number>) -> Result<KeepFiles, ConfigError> {
    let number = NonZeroU64::new(flag.read(settings)?);
    Ok(number.map_or(KeepFiles::All, KeepFiles::Newest))
}

fn timeouts(settings: &RawSettings) -> Result<(Duration, Duration), ConfigError> {
    let heartbeat = flags::HEARTBEAT_INTERVAL.read(settings)?;
    let election = flags::ELECTION_TIMEOUT.read(settings)?;
    if heartbeat == 0 {
        let reason = "--heartbeat-interval must be >0 (set to 0ms)";
        return Err(flags::HEARTBEAT_INTERVAL.invalid(settings, reason));
    }
    if election == 0 {
        let reason = "--election-timeout must be >0 (set to 0ms)";
        return Err(flags::ELECTION_TIMEOUT.invalid(settings, reason));
    }
    if election > ELECTION_TIMEOUT_MS_MAX {
        let reason = format!(
            "--election-timeout[{election}ms] is too long, and should be set less than \
             {ELECTION_TIMEOUT_MS_MAX}ms"
        );
        return Err(flags::ELECTION_TIMEOUT.invalid(settings, reason));
    }
    if heartbeat.saturating_mul(ELECTION_PER_HEARTBEAT_MIN) > election {
        let reason = format!(
            "--election-timeout[{election}ms] should be at least as \
             {ELECTION_PER_HEARTBEAT_MIN} times as --heartbeat-interval[{heartbeat}ms]"
        );
        let set = match flags::ELECTION_TIMEOUT.get(settings) {
            Some(_) => flags::ELECTION_TIMEOUT,
            None => flags::HEARTBEAT_INTERVAL,
        };
        return Err(set.invalid(settings, reason));
    }
    Ok((Duration::from_millis(heartbeat), Duration::from_millis(election)))
}

fn quota(settings: &RawSettings, notes: &mut Vec<Notice>) -> Result<Quota, ConfigError> {
    let flag = flags::QUOTA_BACKEND_BYTES;
    let bytes = parse_number(flag.text(settings))
        .and_then(|number| i64::try_from(number).ok())
        .ok_or_else(|| {
            let size = flag.text(settings).parse::<bytesize::ByteSize>().ok();
            let advice = match size.and_then(|size| i64::try_from(size.as_u64()).ok()) {
                Some(bytes) => format!("write {bytes}"),
                None => "0 is the default of 2 GiB, a negative number disables the quota".to_owned(),
            };
            flag.invalid(
                settings,
                format!("parse error, expected a whole number of bytes; {advice}"),
            )
        })?;
    match u64::try_from(bytes) {
        Err(_) => Ok(Quota::Unlimited),
        Ok(0) => Ok(Quota::Bytes(QUOTA_BYTES_DEFAULT)),
        Ok(bytes) => {
            if bytes > QUOTA_BYTES_RECOMMENDED_MAX {
                let recommended = QUOTA_BYTES_RECOMMENDED_MAX;
                notes.push(Notice::QuotaAboveMaximum { bytes, recommended });
            }
            Ok(Quota::Bytes(bytes))
        }
    }
}

fn max_request_bytes(settings: &RawSettings, notes: &mut Vec<Notice>) -> Result<u64, ConfigError> {
    let bytes = flags::MAX_REQUEST_BYTES.read(settings)?;
    if bytes > REQUEST_BYTES_RECOMMENDED_MAX {
        let recommended = REQUEST_BYTES_RECOMMENDED_MAX;
        notes.push(Notice::RequestLimitAboveRecommended { bytes, recommended });
    }
    Ok(bytes)
}

fn auto_compaction(settings: &RawSettings, notes: &mut Vec<Notice>) -> Result<AutoCompaction, ConfigError> {
    let flag = flags::AUTO_COMPACTION_RETENTION;
    let unparsed = |reason: String| {
        let reason = format!("error parsing CompactionRetention: {reason}");
        flag.invalid(settings, reason)
    };
    let text = flag.text(settings);
    // Unlike in etcd's other numbers, a leading zero does not mean octal here.
    let whole = text.parse::<i128>().ok().or_else(|| parse_number(text));
    let whole = whole.and_then(|number| u64::try_from(number).ok());
    match flags::AUTO_COMPACTION_MODE.text(settings) {
        "periodic" => {
            let period = match whole {
                Some(hours) if hours <= RETENTION_HOURS_MAX => Duration::from_secs(hours * 3600),
                Some(hours) => {
                    return Err(unparsed(format!(
                        "{hours} hours; expected at most {RETENTION_HOURS_MAX} hours, or a time such as 30m"
                    )));
                }
                None => go_duration::parse(text).map_err(unparsed)?,
            };
            Ok(if period.is_zero() {
                AutoCompaction::Off
            } else {
                AutoCompaction::Periodic(period)
            })
        }
        "revision" => {
            let revisions = match (whole, go_duration::parse(text)) {
                (Some(revisions), _) if i64::try_from(revisions).is_ok() => revisions,
                (None, Ok(time)) => {
                    let revisions = u64::try_from(time.as_nanos()).expect("a Go duration has 63 bits");
                    notes.extend((revisions > 0).then_some(Notice::RetentionIsATime { revisions }));
                    revisions
                }
                _ => return Err(unparsed("expected a number of revisions to keep, 0 for off".into())),
            };
            Ok(NonZeroU64::new(revisions).map_or(AutoCompaction::Off, AutoCompaction::Revisions))
        }
        mode => {
            let reason = format!("unknown auto-compaction-mode {mode:?}, expected periodic or revision");
            Err(flags::AUTO_COMPACTION_MODE.invalid(settings, reason))
        }
    }
}

/// The feature gates that have an effect in Holdfast.
#[derive(Default)]
struct FeatureGates {
    compact_hash_check: bool,
    initial_corrupt_check: bool,
    lease_checkpoint: bool,
    lease_checkpoint_persist: bool,
    set_member_local_address: bool,
}

/// The first advertised IP address that is reachable from other hosts, chosen as in etcd.
fn local_address(advertised: &[PeerUrl], gates: &FeatureGates) -> Option<IpAddr> {
    advertised
        .iter()
        .filter_map(|url| url.host().parse().ok())
        .find(|it: &IpAddr| !it.is_loopback() && !it.is_unspecified())
        .filter(|_| gates.set_member_local_address)
}

/// etcd's feature gates.
const GATES: [&str; 11] = [
    "AllAlpha",
    "AllBeta",
    "CompactHashCheck",
    "FastLeaseKeepAlive",
    "InitialCorruptCheck",
    "LeaseCheckpoint",
    "LeaseCheckpointPersist",
    "PriorityRequest",
    "SetMemberLocalAddr",
    "StopGRPCServiceOnDefrag",
    "TxnModeWriteWithSharedBuffer",
];

fn gates(settings: &RawSettings) -> Result<FeatureGates, ConfigError> {
    let flag = flags::FEATURE_GATES;
    let mut gates = FeatureGates::default();
    let (mut all_alpha, mut lease_checkpoint) = (false, None);
    for part in flag.parts(settings) {
        let Some((gate, on)) = part.split_once('=') else {
            let reason = format!("missing bool value for {}", part);
            return Err(flag.invalid(settings, reason));
        };
        let (gate, on) = (gate.trim(), on.trim());
        let on = raw::parse_bool(&Source::Flag, flag.name, on)
            .map_err(|_| flag.invalid(settings, format!("invalid value of {gate}={on}")))?;
        match gate {
            "CompactHashCheck" => gates.compact_hash_check = on,
            "InitialCorruptCheck" => gates.initial_corrupt_check = on,
            "AllAlpha" => all_alpha = on,
            "LeaseCheckpoint" => lease_checkpoint = Some(on),
            "LeaseCheckpointPersist" => gates.lease_checkpoint_persist = on,
            "SetMemberLocalAddr" => gates.set_member_local_address = on,
            known if GATES.contains(&known) => {}
            _ => {
                let reason = format!("unrecognized feature gate: {gate}");
                return Err(flag.invalid(settings, reason));
            }
        }
    }
    // `AllAlpha` has no effect of its own, but as in etcd it provides the gate that `LeaseCheckpointPersist` needs.
    gates.lease_checkpoint = lease_checkpoint.unwrap_or(all_alpha && gates.lease_checkpoint_persist);
    if gates.lease_checkpoint_persist && !gates.lease_checkpoint {
        let reason = "enabling feature gate LeaseCheckpointPersist requires enabling feature gate \
                      LeaseCheckpoint";
        return Err(flag.invalid(settings, reason));
    }
    Ok(gates)
}

fn auth_token(settings: &RawSettings, notes: &mut Vec<Notice>) -> Result<TokenSetting, ConfigError> {
    let flag = flags::AUTH_TOKEN;
    let ttl = flags::AUTH_TOKEN_TTL;
    let lifetime = match ttl.read(settings)? {
        0 => ttl.default.parse().expect("the default is a number"),
        seconds => seconds,
    };
    let simple = TokenSetting::Simple(Duration::from_secs(lifetime));
    let Some(setting) = settings.get_even_if_empty(flag.name) else {
        return Ok(simple);
    };
    let mut parts = setting.text.split(',');
    match parts.next() {
        Some("") | None => return Ok(TokenSetting::Off),
        Some("simple") => return Ok(simple),
        Some("jwt") => {}
        Some(_) => {
            let reason = "auth: invalid auth options; expected simple, or jwt with its options";
            return Err(flag.invalid(settings, reason));
        }
    }
    let mut options = JwtOptions {
        method: String::new(),
        public_key: None,
        private_key: None,
        lifetime: JWT_LIFETIME_DEFAULT,
    };
    for part in parts {
        let (name, value) = part.split_once('=').unwrap_or((part, ""));
        match name {
            "pub-key" | "priv-key" | "ttl" if value.is_empty() => {}
            "sign-method" => options.method = value.to_owned(),
            "pub-key" => options.public_key = Some(PathBuf::from(value)),
            "priv-key" => options.private_key = Some(PathBuf::from(value)),
            "ttl" => {
                options.lifetime = go_duration::parse(value).map_err(|reason| {
                    let reason = format!("ttl: {reason}; expected a time such as 10m");
                    flag.invalid(settings, reason)
                })?;
            }
            _ => notes.push(Notice::TokenOptionUnknown { name: name.to_owned() }),
        }
    }
    Ok(TokenSetting::Jwt(options))
}

fn bcrypt_cost(settings: &RawSettings, notes: &mut Vec<Notice>) -> Result<u32, ConfigError> {
    let flag = flags::BCRYPT_COST;
    let cost = flag.read(settings)?;
    let allowed = u32::try_from(cost).ok();
    Ok(allowed.filter(|cost| BCRYPT_COSTS.contains(cost)).unwrap_or_else(|| {
        notes.push(Notice::Adjusted {
            name: flag.name,
            typed: cost.to_string(),
            used: flag.default.to_owned(),
        });
        flag.default.parse().expect("the default is a number")
    }))
}

fn progress_interval(settings: &RawSettings, notes: &mut Vec<Notice>) -> Result<Duration, ConfigError> {
    let flag = flags::WATCH_PROGRESS_NOTIFY_INTERVAL;
    let interval = flag.read(settings)?;
    if interval < PROGRESS_INTERVAL_MIN {
        notes.push(Notice::Adjusted {
            name: flag.name,
            typed: flag.text(settings).to_owned(),
            used: format!("{}ms", PROGRESS_INTERVAL_MIN.as_millis()),
        });
    }
    Ok(interval.max(PROGRESS_INTERVAL_MIN))
}

fn log_level(settings: &RawSettings) -> Result<LogLevel, ConfigError> {
    let flag = flags::LOG_LEVEL;
    match flag.text(settings).to_lowercase().as_str() {
        "debug" => Ok(LogLevel::Debug),
        "info" => Ok(LogLevel::Info),
        "warn" | "warning" => Ok(LogLevel::Warn),
        "error" | "dpanic" | "panic" | "fatal" => Ok(LogLevel::Error),
        text => {
            let reason = format!(
                "unrecognized level: {text:?}, expected debug, info, warn, error, dpanic, panic \
                 or fatal"
            );
            Err(flag.invalid(settings, reason))
        }
    }
}

/// Parses the log outputs by etcd's rules. An output is either the name of a standard stream or a file path, and
/// `/dev/null` disables all other outputs.
fn log_outputs(settings: &RawSettings) -> Result<Vec<LogOutput>, ConfigError> {
    let flag = flags::LOG_OUTPUTS;
    let names: Vec<&str> = flag.text(settings).split(',').map(str::trim).collect();
    if names.contains(&"default") && names.iter().any(|name| *name != "default") {
        let reason = "multi logoutput for \"default\" is not supported yet: name stderr instead";
        return Err(flag.invalid(settings, reason));
    }
    if names.contains(&"/dev/null") {
        return Ok(vec![LogOutput::File("/dev/null".into())]);
    }
    let mut outputs = Vec::new();
    for name in names {
        let output = match name {
            "" => return Err(flag.invalid(settings, "one of the outputs is empty")),
            "default" | "stderr" | "systemd/journal" => LogOutput::Stderr,
            "stdout" => LogOutput::Stdout,
            file => LogOutput::File(file.strip_prefix("file://").unwrap_or(file).into()),
        };
        if !outputs.contains(&output) {
            outputs.push(output);
        }
    }
    Ok(outputs)
}

fn log_format(settings: &RawSettings) -> Result<LogFormat, ConfigError> {
    let flag = flags::LOG_FORMAT;
    match flag.text(settings) {
        "json" => Ok(LogFormat::Json),
        "text" | "console" => Ok(LogFormat::Text),
        text => {
            let reason = format!("unknown log format: {text}, supported values json, console, text");
            Err(flag.invalid(settings, reason))
        }
    }
}
