//! Accepted and rejected values of every setting, as flag, variable and key.

use std::ffi::OsString;
use std::io;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::*;
use crate::auth::{JwtOptions, TokenSetting};

/// Reads the configuration from `arguments` and `environment`. Reading a configuration file returns the given content,
/// whatever its path.
fn run(arguments: &[&str], environment: &[(&str, &str)], file: Option<&str>) -> Result<Invocation, String> {
    let arguments: Vec<OsString> = arguments.iter().map(OsString::from).collect();
    let environment: Vec<(OsString, OsString)> = environment
        .iter()
        .map(|(name, value)| (name.into(), value.into()))
        .collect();
    let read = |_: &Path| {
        file.map(str::to_owned)
            .ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))
    };
    Config::from_sources(&arguments, &environment, read).map_err(|error| error.to_string())
}

fn config(invocation: Result<Invocation, String>) -> Config {
    match invocation {
        Ok(Invocation::Serve(config)) => *config,
        other => panic!("expected settings, got {other:?}"),
    }
}

fn with_flags(arguments: &[&str]) -> Config {
    config(run(arguments, &[], None))
}

fn with_file(text: &str) -> Config {
    config(run(&["--config-file", "f.yml"], &[], Some(text)))
}

fn flags_error(arguments: &[&str]) -> String {
    new_member_error(run(arguments, &[], None))
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{text:?} does not contain {part:?}");
}

#[track_caller]
fn assert_starts_with(text: &str, start: &str) {
    assert!(text.starts_with(start), "{text:?} lacks prefix {start:?}");
}

fn file_line(line: u64) -> Source {
    let path = "f.yml".into();
    Source::File { path, line }
}

fn count(number: u64) -> NonZeroU64 {
    NonZeroU64::new(number).expect("not zero")
}

fn client_url(text: &str) -> ClientUrl {
    ClientUrl::to_advertise(text).expect("valid")
}

fn peer_url(text: &str) -> PeerUrl {
    PeerUrl::to_advertise(text).expect("valid")
}

/// The error with which a member without data refuses to start.
#[track_caller]
fn new_member_error(invocation: Result<Invocation, String>) -> String {
    match invocation {
        Err(error) => error,
        started => config(started).bootstrap_error().expect("an error").to_string(),
    }
}

fn check_bootstrap(config: &Config) -> Result<usize, String> {
    let advertised = &config.initial_advertise_peer_urls;
    check_own_member(&config.name, advertised, &config.initial_cluster).map_err(|error| error.to_string())
}

#[test]
fn defaults_match_etcd() {
    let config = with_flags(&[]);
    let expected = Config {
        name: "default".into(),
        data_dir: "default.etcd".into(),
        wal_dir: None,
        listen_client_urls: vec![client_url("http://localhost:2379")],
        advertise_client_urls: vec![client_url("http://localhost:2379")],
        advertise_address_for: String::new(),
        listen_peer_urls: vec![peer_url("http://localhost:2380")],
        socket_reuse_port: false,
        peer_urls_are_set: false,
        initial_advertise_peer_urls: vec![peer_url("http://localhost:2380")],
        initial_cluster: vec![InitialMember {
            name: "default".into(),
            peer_urls: vec![peer_url("http://localhost:2380")],
        }],
        initial_cluster_state: InitialClusterState::New,
        initial_cluster_token: "etcd-cluster".into(),
        discovery_srv: None,
        discovery: None,
        strict_reconfig_check: true,
        max_learners: 1,
        is_managed: false,
        force_new_cluster: false,
        drops_v2_data: false,
        corruption_checks: CorruptionChecks {
            at_start: false,
            interval: None,
            compactions: None,
            scrub: Some(Duration::from_secs(24 * 3600)),
        },
        quota: Quota::Bytes(2_147_483_648),
        max_request_bytes: 1_572_864,
        max_txn_ops: 128,
        response_memory_bytes: None,
        auto_compaction: AutoCompaction::Off,
        tls: None,
        peer_tls: None,
        peer_skip_client_san_verification: false,
        peer_local_address: None,
        cors: Vec::new(),
        host_whitelist: vec!["*".into()],
        listen_client_http_urls: Vec::new(),
        enable_grpc_gateway: true,
        status_page: false,
        metrics_key_prefixes: false,
        max_concurrent_streams: u32::MAX,
        grpc_keepalive_interval: Duration::from_secs(7200),
        grpc_keepalive_timeout: Duration::from_secs(20),
        warning_apply_duration: Duration::from_millis(100),
        warning_unary_request_duration: Duration::from_millis(300),
        lease_checkpoint: false,
        lease_checkpoint_persist: false,
        auth_token: TokenSetting::Simple(Duration::from_secs(300)),
        bcrypt_cost: 10,
        watch_progress_notify_interval: Duration::from_secs(600),
        heartbeat_interval: Duration::from_millis(100),
        election_timeout: Duration::from_millis(1000),
        snapshot_count: count(10_000),
        snapshot_catchup_entries: 5000,
        max_snapshots: KeepFiles::Newest(count(5)),
        max_wals: KeepFiles::Newest(count(5)),
        backend_batch_interval: None,
        backend_batch_limit: count(10_000),
        compaction_batch_limit: count(500),
        compaction_sleep_interval: Duration::from_millis(2),
        defrag_pace: DefragPace {
            enabled: true,
            pages: 256,
            disk_percent: 20,
        },
        nospace_auto_disarm: false,
        quota_guard: false,
        quota_min_history: Duration::from_secs(300),
        prefix_budgets: Vec::new(),
        log_level: LogLevel::Info,
        log_format: LogFormat::Json,
        log_outputs: vec![LogOutput::Stderr],
        defrag_threshold_bytes: 0,
        metrics: MetricsDetail::Basic,
        listen_metrics_urls: Vec::new(),
        notes: vec![
            Notice::DefaultName,
            Notice::DefaultDataDir {
                path: "default.etcd".into(),
            },
        ],
    };
    assert_eq!(config, expected);
    assert_eq!(config.wal_path(), PathBuf::from("default.etcd/member/wal"));
    assert_eq!(check_bootstrap(&config), Ok(0));
}

/// A flag, a valid value, and the resulting difference from the default settings.
type Accepted = (&'static str, &'static str, fn(&mut Config));

#[test]
fn exactly_the_reloadable_flags_change_the_reloadable_settings() {
    let defaults = Config::from_settings(raw::RawSettings::default()).unwrap();
    for (name, _, change) in ACCEPTED {
        let mut changed = defaults.clone();
        change(&mut changed);
        if changed != defaults {
            let is_marked = flags::find(name).is_some_and(|spec| spec.on_reload == flag::OnReload::Apply);
            let is_reloaded = ReloadableSettings::of(&changed) != ReloadableSettings::of(&defaults);
            assert_eq!(is_marked, is_reloaded, "--{name}");
        }
    }
}

const ACCEPTED: &[Accepted] = &[
    ("data-dir", "/d", |c| {
        c.data_dir = "/d".into();
        c.notes.retain(|note| !matches!(note, Notice::DefaultDataDir { .. }));
    }),
    ("auth-token", "jwt,sign-method=HS256,priv-key=f,ttl=10m", |c| {
        c.auth_token = TokenSetting::Jwt(JwtOptions {
            method: "HS256".into(),
            public_key: None,
            private_key: Some("f".into()),
            lifetime: Duration::from_secs(600),
        });
    }),
    ("socket-reuse-port", "true", |c| c.socket_reuse_port = true),
    ("max-concurrent-streams", "0", |_| {}),
    ("auth-token-ttl", "0", |_| {}),
    ("auth-token-ttl", "60", |c| {
        c.auth_token = TokenSetting::Simple(Duration::from_secs(60));
    }),
    ("auto-tls", "true", |c| {
        c.tls = Some(ListenTls::SelfSigned(1));
    }),
    ("bcrypt-cost", "12", |c| c.bcrypt_cost = 12),
    ("cors", "http://a, http://b", |c| {
        c.cors = vec!["http://a".into(), "http://b".into()];
    }),
    ("enable-grpc-gateway", "false", |c| {
        c.enable_grpc_gateway = false;
    }),
    ("status-page", "true", |c| c.status_page = true),
    ("metrics-key-prefixes", "true", |c| {
        c.metrics_key_prefixes = true;
    }),
    ("feature-gates", "LeaseCheckpoint=true,AllAlpha=false", |c| {
        c.lease_checkpoint = true;
    }),
    ("grpc-keepalive-interval", "1m", |c| {
        c.grpc_keepalive_interval = Duration::from_secs(60);
    }),
    ("grpc-keepalive-timeout", "5s", |c| {
        c.grpc_keepalive_timeout = Duration::from_secs(5);
    }),
    ("host-whitelist", "a", |c| {
        c.host_whitelist = vec!["a".into()];
    }),
    ("listen-client-http-urls", "http://127.0.0.1:9", |c| {
        c.listen_client_http_urls = vec![client_url("http://127.0.0.1:9")];
    }),
    ("max-concurrent-streams", "100", |c| {
        c.max_concurrent_streams = 100;
    }),
    ("warning-apply-duration", "1s", |c| {
        c.warning_apply_duration = Duration::from_secs(1);
    }),
    ("warning-unary-request-duration", "1s", |c| {
        c.warning_unary_request_duration = Duration::from_secs(1);
    }),
    ("watch-progress-notify-interval", "5s", |c| {
        c.watch_progress_notify_interval = Duration::from_secs(5);
    }),
    ("wal-dir", "/w", |c| c.wal_dir = Some("/w".into())),
    ("advertise-address-for", "h", |c| c.advertise_address_for = "h".into()),
    ("advertise-client-urls", "http://h:1", |c| {
        c.advertise_client_urls = vec![client_url("http://h:1")];
    }),
    ("listen-peer-urls", "http://10.0.0.1:1,http://[::1]:2", |c| {
        c.listen_peer_urls = vec![peer_url("http://10.0.0.1:1"), peer_url("http://[::1]:2")];
    }),
    ("initial-advertise-peer-urls", "http://h:2,http://h:1", |c| {
        c.initial_advertise_peer_urls = vec![peer_url("http://h:1"), peer_url("http://h:2")];
        c.initial_cluster[0].peer_urls = c.initial_advertise_peer_urls.clone();
        c.peer_urls_are_set = true;
    }),
    ("initial-cluster", "a=http://h:2,a=http://h:1", |c| {
        c.initial_cluster = vec![InitialMember {
            name: "a".into(),
            peer_urls: vec![peer_url("http://h:1"), peer_url("http://h:2")],
        }];
    }),
    ("initial-cluster", "a=http://h:1,b=https://h:2,c=http://h:3", |c| {
        let member = |name: &str, url: &str| InitialMember {
            name: name.into(),
            peer_urls: vec![peer_url(url)],
        };
        c.initial_cluster = vec![
            member("a", "http://h:1"),
            member("b", "https://h:2"),
            member("c", "http://h:3"),
        ];
    }),
    ("discovery-srv", "example.com", |c| {
        c.discovery_srv = Some(DiscoverySrv {
            domain: "example.com".into(),
            suffix: None,
        });
    }),
    ("strict-reconfig-check", "false", |c| {
        c.strict_reconfig_check = false;
    }),
    ("max-learners", "3", |c| c.max_learners = 3),
    ("v2-deprecation", "write-only-drop-data", |c| c.drops_v2_data = true),
    ("force-new-cluster", "true", |c| c.force_new_cluster = true),
    ("corrupt-check-time", "0", |_| {}),
    ("corrupt-check-time", "4h", |c| {
        c.corruption_checks.interval = Some(Duration::from_secs(4 * 3600));
    }),
    ("compact-hash-check-time", "5m", |_| {}),
    ("feature-gates", "CompactHashCheck=true", |c| {
        c.corruption_checks.compactions = Some(Duration::from_secs(60));
    }),
    // The default peer URL is a loopback address, so this feature gate changes nothing.
    ("feature-gates", "SetMemberLocalAddr=true", |_| {}),
    ("feature-gates", "InitialCorruptCheck=true", |c| {
        c.corruption_checks.at_start = true;
    }),
    ("peer-auto-tls", "true", |c| {
        c.peer_tls = Some(ListenTls::SelfSigned(1));
    }),
    ("peer-skip-client-san-verification", "true", |c| {
        c.peer_skip_client_san_verification = true;
    }),
    ("space-return", "false", |c| c.defrag_pace.enabled = false),
    ("space-return-pages", "1000", |c| {
        c.defrag_pace.pages = 1000;
    }),
    ("space-return-disk-share", "100", |c| {
        c.defrag_pace.disk_percent = 100;
    }),
    ("answer-memory-bytes", "67108864", |c| {
        c.response_memory_bytes = Some(67_108_864);
    }),
    ("scrub-interval", "0", |c| c.corruption_checks.scrub = None),
    ("quota-guard", "true", |c| c.quota_guard = true),
    ("quota-min-history", "1m", |c| {
        c.quota_min_history = Duration::from_secs(60);
    }),
    ("prefix-budgets", "/a=b/=7", |c| {
        c.prefix_budgets = vec![PrefixBudget {
            prefix: "/a=b/".to_owned(),
            bytes: 7,
        }];
    }),
    ("nospace-auto-disarm", "true", |c| {
        c.nospace_auto_disarm = true;
    }),
    ("initial-cluster-state", "new", |_| {}),
    ("initial-cluster-state", "existing", |c| {
        c.initial_cluster_state = InitialClusterState::Existing;
    }),
    ("initial-cluster-token", "t", |c| {
        c.initial_cluster_token = "t".into();
    }),
    ("quota-backend-bytes", "0", |_| {}),
    ("quota-backend-bytes", "-1", |c| c.quota = Quota::Unlimited),
    ("quota-backend-bytes", "8589934592", |c| {
        c.quota = Quota::Bytes(8 << 30);
    }),
    ("quota-backend-bytes", "0x10", |c| {
        c.quota = Quota::Bytes(16);
    }),
    ("quota-backend-bytes", "17179869185", |c| {
        c.quota = Quota::Bytes((16 << 30) + 1);
        c.notes.push(Notice::QuotaAboveMaximum {
            bytes: (16 << 30) + 1,
            recommended: 16 << 30,
        });
    }),
    ("max-request-bytes", "10485761", |c| {
        c.max_request_bytes = 10_485_761;
        c.notes.push(Notice::RequestLimitAboveRecommended {
            bytes: 10_485_761,
            recommended: 10_485_760,
        });
    }),
    ("max-txn-ops", "1_000", |c| c.max_txn_ops = 1000),
    ("max-txn-ops", "33554432", |c| c.max_txn_ops = 33_554_432),
    ("auto-compaction-mode", "periodic", |_| {}),
    ("auto-compaction-mode", "revision", |_| {}),
    ("auto-compaction-retention", "0", |_| {}),
    ("compaction-batch-limit", "0", |_| {}),
    ("compaction-batch-limit", "7", |c| {
        c.compaction_batch_limit = count(7);
    }),
    ("compaction-sleep-interval", "0", |_| {}),
    ("compaction-sleep-interval", "1h", |c| {
        c.compaction_sleep_interval = Duration::from_secs(3600);
    }),
    ("auto-compaction-retention", "8", |c| {
        c.auto_compaction = AutoCompaction::Periodic(Duration::from_secs(8 * 3600));
    }),
    ("auto-compaction-retention", "010", |c| {
        c.auto_compaction = AutoCompaction::Periodic(Duration::from_secs(10 * 3600));
    }),
    ("max-txn-ops", "0", |c| c.max_txn_ops = 0),
    ("self-signed-cert-validity", "0", |_| {}),
    ("log-outputs", "default,default", |_| {}),
    ("feature-gates", "LeaseCheckpoint = true", |c| c.lease_checkpoint = true),
    ("advertise-client-urls", "HTTP://$(HOST):1", |c| {
        c.advertise_client_urls = vec![client_url("http://$(HOST):1")];
    }),
    ("auto-compaction-retention", "1h30m", |c| {
        c.auto_compaction = AutoCompaction::Periodic(Duration::from_secs(5400));
    }),
    ("heartbeat-interval", "200", |c| {
        c.heartbeat_interval = Duration::from_millis(200);
    }),
    ("election-timeout", "50000", |c| {
        c.election_timeout = Duration::from_secs(50);
    }),
    ("election-timeout", "500", |c| {
        c.election_timeout = Duration::from_millis(500);
    }),
    ("snapshot-count", "0", |_| {}),
    ("snapshot-count", "7", |c| c.snapshot_count = count(7)),
    ("snapshot-catchup-entries", "0", |_| {}),
    ("snapshot-count", "100000000000", |c| {
        c.snapshot_count = count(100_000_000_000);
    }),
    ("snapshot-catchup-entries", "5", |c| {
        c.snapshot_catchup_entries = 5;
    }),
    ("max-snapshots", "0", |c| {
        c.max_snapshots = KeepFiles::All;
        c.notes.push(Notice::MaxSnapshotsDeprecated);
    }),
    ("bootstrap-defrag-threshold-megabytes", "2", |c| {
        c.defrag_threshold_bytes = 2 << 20;
    }),
    ("max-wals", "1", |c| {
        c.max_wals = KeepFiles::Newest(count(1));
    }),
    ("backend-batch-interval", "0", |_| {}),
    ("backend-batch-interval", "20ms", |c| {
        c.backend_batch_interval = Some(Duration::from_millis(20));
    }),
    ("backend-batch-limit", "9", |c| {
        c.backend_batch_limit = count(9);
    }),
    ("log-level", "debug", |c| c.log_level = LogLevel::Debug),
    ("log-level", "warn", |c| c.log_level = LogLevel::Warn),
    ("log-level", "WARNING", |c| c.log_level = LogLevel::Warn),
    ("log-level", "INFO", |_| {}),
    ("log-level", "fatal", |c| c.log_level = LogLevel::Error),
    ("log-format", "json", |_| {}),
    ("log-outputs", "stdout", |c| {
        c.log_outputs = vec![LogOutput::Stdout];
    }),
    ("log-outputs", "/tmp/a,stderr,/tmp/a", |c| {
        c.log_outputs = vec![LogOutput::File("/tmp/a".into()), LogOutput::Stderr];
    }),
    ("log-outputs", "/tmp/a,/dev/null", |c| {
        c.log_outputs = vec![LogOutput::File("/dev/null".into())];
    }),
    ("metrics", "extensive", |c| {
        c.metrics = MetricsDetail::Extensive;
    }),
    ("log-format", "console", |c| c.log_format = LogFormat::Text),
    ("log-format", "text", |c| c.log_format = LogFormat::Text),
    ("listen-metrics-urls", "http://127.0.0.1:2381", |c| {
        c.listen_metrics_urls = vec![MetricsUrl::to_listen("http://127.0.0.1:2381").expect("ok")];
    }),
];

#[test]
fn flag_env_variable_and_file_key_are_equivalent() {
    for (name, value, change) in ACCEPTED {
        let mut expected = with_flags(&[]);
        change(&mut expected);
        let case = format!("{name}={value}");

        let (long, short) = (format!("--{case}"), format!("-{case}"));
        for arguments in [vec![&*long], separate_arguments(name, value), vec![&*short]] {
            assert_eq!(with_flags(&arguments), expected, "{arguments:?}");
        }

        let variable = error::environment_name(name);
        let mut by_variable = config(run(&[], &[(&variable, value)], None));
        let used = Notice::VariableUsed {
            name: variable,
            value: (*value).into(),
        };
        assert_eq!(by_variable.notes.remove(0), used);
        assert_eq!(by_variable, expected, "variable {case}");

        let mut by_key = with_file(&format!("{name}: \"{value}\"\n"));
        let path = "f.yml".into();
        assert_eq!(by_key.notes.remove(0), Notice::FileLoaded { path });
        assert_eq!(by_key, expected, "key {case}");
    }
}

/// Returns the flag and its value as two arguments. A boolean flag stays a single argument.
fn separate_arguments(name: &str, value: &str) -> Vec<&'static str> {
    let flag = flags::find(name).expect("a supported flag");
    let argument = match flag.kind {
        flag::ValueKind::Boolean => vec![format!("--{name}={value}")],
        _ => vec![format!("--{name}"), value.to_owned()],
    };
    argument.into_iter().map(|text| &*text.leak()).collect()
}

/// A part of the error that says what is allowed, and the invalid settings that cause this error.
const REJECTED: &[(&str, &[&str])] = &[
    (
        "URL scheme must be http",
        &[
            "listen-client-urls=127.0.0.1:2379",
            "advertise-client-urls=h:2379",
            "listen-metrics-urls=127.0.0.1:2381",
        ],
    ),
    (
        "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url",
        &["listen-metrics-urls=https://127.0.0.1:2381"],
    ),
    ("expected IP in URL", &["listen-client-http-urls=http://example.com:1"]),
    (
        "expected a time",
        &[
            "grpc-keepalive-timeout=soon",
            "warning-apply-duration=soon",
            "warning-unary-request-duration=soon",
            "grpc-keepalive-interval=soon",
            "watch-progress-notify-interval=often",
            "corrupt-check-time=often",
            "scrub-interval=often",
            "quota-min-history=long",
        ],
    ),
    (
        "expected true or false",
        &[
            "auto-tls=perhaps",
            "socket-reuse-port=perhaps",
            "enable-grpc-gateway=perhaps",
            "status-page=perhaps",
            "metrics-key-prefixes=perhaps",
            "strict-reconfig-check=perhaps",
            "force-new-cluster=perhaps",
            "peer-auto-tls=perhaps",
            "peer-skip-client-san-verification=perhaps",
            "space-return=maybe",
            "nospace-auto-disarm=maybe",
            "quota-guard=maybe",
        ],
    ),
    ("expected PREFIX=BYTES", &["prefix-budgets=/a/", "prefix-budgets==5"]),
    ("has two budgets", &["prefix-budgets=/a/=1,/a/=2"]),
    ("KeyFile and CertFile must both be present", &["peer-key-file=k"]),
    ("auth: invalid auth options", &["auth-token=bearer"]),
    ("from 0 to", &["auth-token-ttl=-1", "max-concurrent-streams=-1"]),
    (
        "expected NAME=URL",
        &["initial-cluster=,", "initial-cluster=http://h:1"],
    ),
    ("whole number", &["bcrypt-cost=x"]),
    ("expected TLS1.2 or TLS1.3", &["tls-min-version=TLS1.1"]),
    ("unrecognized feature gate: Nonsense", &["feature-gates=Nonsense=true"]),
    (
        "missing bool value for LeaseCheckpoint",
        &["feature-gates=LeaseCheckpoint"],
    ),
    (
        "requires enabling feature gate LeaseCheckpoint",
        &["feature-gates=LeaseCheckpointPersist=true"],
    ),
    (
        "expected IP in URL for binding",
        &["listen-peer-urls=http://example.com:2380"],
    ),
    ("expected the path of a Unix socket", &["listen-peer-urls=unix://"]),
    ("host:port", &["initial-advertise-peer-urls=http://h"]),
    ("must not contain a path", &["initial-advertise-peer-urls=http://h:1/p"]),
    ("has duplicate url", &["initial-cluster=a=http://h:1,a=http://h:1"]),
    (
        "initial cluster a=http://h:1,b=http://h:1 has duplicate url",
        &["initial-cluster=a=http://h:1,b=http://h:1"],
    ),
    ("expected a part of a DNS name", &["discovery-srv=a/b"]),
    ("needs --discovery-srv", &["discovery-srv-name=x"]),
    (
        "both --discovery-token and",
        &["discovery-token=t", "discovery-endpoints=a:1"],
    ),
    (
        "expected a whole number from 0 to",
        &[
            "max-learners=few",
            "self-signed-cert-validity=-1",
            "max-txn-ops=-1",
            "max-txn-ops=1.5",
            "answer-memory-bytes=-1",
            "bootstrap-defrag-threshold-megabytes=-1",
            "snapshot-count=-1",
            "compaction-batch-limit=few",
            "snapshot-catchup-entries=-1",
            "max-snapshots=many",
            "max-wals=-1",
            "backend-batch-limit=few",
        ],
    ),
    (
        "--compact-hash-check-time must be >0 (set to 0s)",
        &["compact-hash-check-time=0s"],
    ),
    (
        "KeyFile and CertFile are not presented: set --peer-cert-file",
        &["listen-peer-urls=https://127.0.0.1:2380"],
    ),
    (
        "KeyFile and CertFile must both be present; set --peer-cert-file and --peer-key-file",
        &["peer-cert-file=c"],
    ),
    ("expected new or existing", &["initial-cluster-state=foo"]),
    (
        "expected a whole number from 1 to",
        &["space-return-pages=0", "max-request-bytes=0"],
    ),
    (
        "expected a whole number from 1 to 100",
        &["space-return-disk-share=101"],
    ),
    (
        "expected a whole number of bytes",
        &["quota-backend-bytes=abc", "quota-backend-bytes=9223372036854775808"],
    ),
    (
        "write 8589934592",
        &["quota-backend-bytes=8Gi", "quota-backend-bytes=8GiB"],
    ),
    ("unknown auto-compaction-mode \"foo\"", &["auto-compaction-mode=foo"]),
    ("time: invalid duration \"foo\"", &["auto-compaction-retention=foo"]),
    (
        "time: missing unit in duration \"-1\"",
        &["auto-compaction-retention=-1"],
    ),
    ("expected at most", &["auto-compaction-retention=999999999"]),
    (
        "--heartbeat-interval must be >0 (set to 0ms)",
        &["heartbeat-interval=0"],
    ),
    (
        "--election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[300ms]",
        &["heartbeat-interval=300"],
    ),
    ("--election-timeout must be >0 (set to 0ms)", &["election-timeout=0"]),
    ("should be at least as 5 times", &["election-timeout=499"]),
    (
        "--election-timeout[50001ms] is too long, and should be set less than 50000ms",
        &["election-timeout=50001"],
    ),
    (
        "missing unit",
        &["compaction-sleep-interval=10", "backend-batch-interval=10"],
    ),
    (
        "multi logoutput for \"default\" is not supported yet",
        &["log-outputs=default,/tmp/a"],
    ),
    ("one of the outputs is empty", &["log-outputs=stderr,"]),
    ("unrecognized level: \"loud\"", &["log-level=loud"]),
    ("supported values json, console, text", &["log-format=xml"]),
];

/// The name, value and expected error of each setting in [`REJECTED`].
fn rejected() -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    REJECTED.iter().flat_map(|&(allowed, settings)| {
        settings.iter().map(move |setting| {
            let (name, value) = setting.split_once('=').expect("NAME=VALUE");
            (name, value, allowed)
        })
    })
}

#[test]
fn invalid_value_error_names_setting_and_allowed_values() {
    for (name, value, allowed) in rejected() {
        let variable = error::environment_name(name);
        let cases = [
            (
                format!("--{name}={value}: "),
                run(&separate_arguments(name, value), &[], None),
            ),
            (format!("{variable}={value}: "), run(&[], &[(&variable, value)], None)),
            (
                format!("f.yml:2: {name}: {value}: "),
                run(
                    &["-config-file=f.yml"],
                    &[],
                    Some(&format!("# first\n{name}: \"{value}\"\n")),
                ),
            ),
        ];
        for (start, result) in cases {
            let text = new_member_error(result);
            assert_starts_with(&text, &start);
            assert_contains(&text, allowed);
        }
    }
}

#[test]
fn every_flag_has_valid_and_invalid_test_values() {
    let accept_any_value = [
        "v2-deprecation",
        "advertise-address-for",
        "metrics",
        "discovery-dial-timeout",
        "discovery-request-timeout",
        "discovery-keepalive-time",
        "discovery-keepalive-timeout",
        "discovery-insecure-transport",
        "discovery-insecure-skip-tls-verify",
        "discovery-cert",
        "discovery-key",
        "discovery-cacert",
        "discovery-user",
        "discovery-password",
        "name",
        "client-cert-allowed-cn",
        "data-dir",
        "wal-dir",
        "initial-cluster-token",
        "cors",
        "host-whitelist",
        "cipher-suites",
        "client-cert-allowed-hostname",
        "client-cert-auth",
        "client-crl-file",
        "peer-cert-allowed-cn",
        "peer-cert-allowed-hostname",
        "peer-client-cert-auth",
        "peer-crl-file",
        "peer-trusted-ca-file",
        "tls-max-version",
        "trusted-ca-file",
        // `tls_settings_are_checked_only_if_they_are_used` has the invalid combinations.
        "cert-file",
        "key-file",
        "peer-client-cert-file",
        "peer-client-key-file",
    ];
    let tested_separately = [
        "name",
        "listen-client-urls",
        "client-cert-allowed-cn",
        // Covered by `client_tls_is_set_by_flags_or_file_section` and `tests/it/tls.rs`.
        "cert-file",
        "cipher-suites",
        "client-cert-allowed-hostname",
        "client-cert-auth",
        "client-crl-file",
        "key-file",
        // Covered by `peer_tls_is_set_by_flags_or_file_section`.
        "peer-cert-allowed-cn",
        "peer-cert-allowed-hostname",
        "peer-cert-file",
        "peer-client-cert-auth",
        "peer-client-cert-file",
        "peer-client-key-file",
        "peer-crl-file",
        "peer-key-file",
        "peer-trusted-ca-file",
        // Covered by `discovery_requires_token_and_endpoints`.
        "discovery-token",
        "discovery-endpoints",
        "discovery-dial-timeout",
        "discovery-request-timeout",
        "discovery-keepalive-time",
        "discovery-keepalive-timeout",
        "discovery-insecure-transport",
        "discovery-insecure-skip-tls-verify",
        "discovery-cert",
        "discovery-key",
        "discovery-cacert",
        "discovery-user",
        "discovery-password",
        // Covered by `discovery_srv_excludes_initial_cluster`.
        "discovery-srv-name",
        "self-signed-cert-validity",
        "tls-max-version",
        "tls-min-version",
        "trusted-ca-file",
    ];
    for flag in flags::FLAGS {
        if flag.kind == flag::ValueKind::Switch || flag.name == "config-file" {
            continue;
        }
        let accepted = ACCEPTED.iter().any(|(name, ..)| *name == flag.name);
        let refused = rejected().any(|(name, ..)| name == flag.name);
        assert!(
            accepted || tested_separately.contains(&flag.name),
            "no good value of {}",
            flag.name
        );
        assert!(
            refused || accept_any_value.contains(&flag.name),
            "no bad value of {}",
            flag.name
        );
    }
}

#[test]
fn name_sets_default_data_dir_and_initial_member() {
    let config = with_flags(&["--name", "m1"]);
    assert_eq!(config.data_dir, PathBuf::from("m1.etcd"));
    assert_eq!(config.initial_cluster[0].name, "m1");
    let path = "m1.etcd".into();
    assert_eq!(config.notes, [Notice::DefaultDataDir { path }]);
    let config = with_flags(&["--name=default"]);
    assert!(config.notes.contains(&Notice::DefaultName));
}

#[test]
fn listen_client_urls_require_advertise_client_urls() {
    let config = with_flags(&[
        "--listen-client-urls=http://0.0.0.0:2379,http://127.0.0.1:4001",
        "--advertise-client-urls=http://example.com:2379",
    ]);
    assert_eq!(config.listen_client_urls.len(), 2);
    assert_eq!(config.advertise_client_urls, [client_url("http://example.com:2379")]);
    let listen = "http://0.0.0.0:2379";
    let by_flag = run(&["--listen-client-urls", listen], &[], None);
    let by_variable = run(&[], &[("ETCD_LISTEN_CLIENT_URLS", listen)], None);
    for result in [by_flag, by_variable] {
        let error = result.expect_err("no advertised URLs");
        assert_contains(&error, "--advertise-client-urls is required");
    }
    // In a file, the advertised client URLs keep their default even if the listen URLs are set.
    let config = with_file(&format!("listen-client-urls: {listen}\n"));
    let default = client_url("http://localhost:2379");
    assert_eq!(config.advertise_client_urls, [default]);
}

#[test]
fn default_advertise_urls_use_host_address() {
    let check = |flags: &[&str], clients: &str, members: &str| {
        let mut config = with_flags(flags);
        let before = config.clone();
        let is_replaced = config.advertise_host("10.0.0.5".parse().expect("an address"));
        assert_eq!(is_replaced, config != before, "{flags:?}");
        assert_eq!(config.advertise_client_urls, [client_url(clients)]);
        assert_eq!(config.initial_advertise_peer_urls, [peer_url(members)]);
        check_bootstrap(&config).expect("the member is in its initial cluster");
    };
    let (clients, members) = ("http://localhost:2379", "http://localhost:2380");
    let listen_clients = "--listen-client-urls=http://0.0.0.0:1";
    let advertise_clients = "--advertise-client-urls=http://localhost:2379";
    let listen_members = "--listen-peer-urls=http://0.0.0.0:2";
    check(&[], clients, members);
    check(&[listen_clients, advertise_clients], "http://10.0.0.5:1", members);
    check(&[listen_members], clients, "http://10.0.0.5:2");
    check(
        &[listen_clients, "--advertise-client-urls=http://h:1"],
        "http://h:1",
        members,
    );
    check(
        &[
            listen_members,
            "--name=a",
            "--initial-cluster=a=http://10.0.0.5:2,b=http://h:1",
        ],
        clients,
        "http://10.0.0.5:2",
    );
    check(
        &[
            listen_members,
            "--name=a",
            "--initial-cluster=a=http://localhost:2380,b=http://h:1",
        ],
        clients,
        members,
    );
}

#[test]
fn address_replaces_the_name_in_https_urls_only_on_request() {
    for (flag, secure) in [("own", "https://own:2379"), ("https://own", "https://10.0.0.1:2379")] {
        let config = with_flags(&[
            "--advertise-client-urls=http://own:2378,https://other:2379,https://own:2379",
            &format!("--advertise-address-for={flag}"),
        ]);
        assert_eq!(
            config.client_urls_at(Some([10, 0, 0, 1].into())),
            ["http://10.0.0.1:2378", "https://other:2379", secure]
        );
    }
}

#[test]
fn last_repeated_flag_wins() {
    let config = with_flags(&["--max-txn-ops=1", "--max-txn-ops=2"]);
    assert_eq!(config.max_txn_ops, 2);
}

#[test]
fn empty_value_counts_as_unset() {
    let config = config(run(&["--wal-dir="], &[("ETCD_MAX_TXN_OPS", "")], None));
    assert_eq!((config.wal_dir, config.max_txn_ops), (None, 128));
}

#[test]
fn setting_both_flag_and_env_variable_is_rejected() {
    let text = run(&["--name=a"], &[("ETCD_NAME", "a")], None).expect_err("conflict");
    assert_contains(&text, "ETCD_NAME is shadowed");
    assert_contains(&text, "--name");
}

#[test]
fn config_file_overrides_flags_and_variables() {
    let file = Some("name: of-file\n");
    let arguments = ["--config-file=f.yml", "--name=of-flag", "--max-txn-ops=3"];
    let environment = [
        ("ETCD_NAME", "of-variable"),
        ("ETCD_MAX_TXN_OPS", "4"),
        ("ETCD_CERT_FILE", "c"),
    ];
    let config_of_file = config(run(&arguments, &environment, file));
    assert_eq!(config_of_file.name, "of-file");
    assert_eq!(config_of_file.max_txn_ops, 128);

    let named_by_variable = config(run(&[], &[("ETCD_CONFIG_FILE", "f.yml")], file));
    assert_eq!(named_by_variable.name, "of-file");
}

#[test]
fn missing_or_invalid_file_error_names_the_file() {
    let text = run(&["--config-file=f.yml"], &[], None).expect_err("missing");
    assert_starts_with(&text, "cannot read --config-file f.yml: ");
    let text = run(&["--config-file=f.yml"], &[], Some("name: [\n")).expect_err("broken");
    assert_starts_with(&text, "f.yml:");
    let text = run(&["--config-file=f.yml"], &[], Some("- a\n")).expect_err("a list");
    assert_starts_with(&text, "f.yml:1: not a YAML mapping");
    let endless = format!("peer-urls: [{}]", "a,".repeat(100_000));
    let text = run(&["--config-file=f.yml"], &[], Some(&endless)).expect_err("endless");
    assert_starts_with(&text, "f.yml: more than 10000 values");
}

#[test]
fn config_file_accepts_etcd_and_yaml_value_forms() {
    let config = with_file(
        "name: m\n\
         data-dir: /d\n\
         listen-client-urls: http://0.0.0.0:2379, http://127.0.0.1:4001\n\
         advertise-client-urls: [http://a:1, http://b:1]\n\
         backend-batch-interval: 20000000\n\
         auto-compaction-retention: 5\n\
         wal-dir:\n\
         heartbeat-interval: 50\n\
         max-txn-ops: null\n",
    );
    assert_eq!(config.listen_client_urls.len(), 2);
    assert_eq!(config.advertise_client_urls.len(), 2);
    assert_eq!(config.backend_batch_interval, Some(Duration::from_millis(20)));
    assert_eq!(
        config.auto_compaction,
        AutoCompaction::Periodic(Duration::from_secs(5 * 3600))
    );
    assert_eq!(config.heartbeat_interval, Duration::from_millis(50));
    assert_eq!((config.wal_dir, config.max_txn_ops), (None, 128));
    assert_eq!(with_file("{\"name\": \"json\"}").name, "json");
    assert_eq!(with_file("").name, "default");
    let text = run(&["--config-file=f"], &[], Some("max-txn-ops: true\n")).expect_err("boolean");
    assert_starts_with(&text, "f:1: max-txn-ops: true: expected");
    let text = run(&["--config-file=f"], &[], Some("name: {a: b}\n")).expect_err("mapping");
    assert_starts_with(&text, "f:1: name: {a: b}: expected one value");
}

#[test]
fn unknown_keys_are_reported_with_line_number() {
    let config = with_file("name: m\ndata-dir: d\nx-common: here\nlogger: zap\n");
    let ignored = |key: &str, line| Notice::KeyIgnored {
        key: key.into(),
        source: file_line(line),
    };
    assert_eq!(config.notes[1..], [ignored("x-common", 3), ignored("logger", 4)]);
}

/// The error for a file with this content, without the file's name.
fn file_error(text: &str) -> String {
    let error = run(&["--config-file=f"], &[], Some(text)).expect_err(text);
    error.trim_start_matches("f:").to_owned()
}

#[test]
fn file_keys_are_case_insensitive() {
    let config = with_file("Name: m\nQuota-Backend-Bytes: 4294967296\nPeer-Transport-Security: {Auto-TLS: true}\n");
    assert_eq!(config.name, "m");
    assert_eq!(config.quota, Quota::Bytes(4 << 30));
    assert_eq!(config.peer_tls, Some(ListenTls::SelfSigned(1)));
}

#[test]
fn last_duplicate_key_wins_with_warning() {
    let repeated = |key: &str, line| Notice::KeyRepeated {
        key: key.into(),
        source: file_line(line),
    };
    let config = with_file("data-dir: d\nname: a\nname: b\nname: c\n");
    assert_eq!(config.name, "c");
    assert_eq!(config.notes[1..], [repeated("name", 2), repeated("name", 3)]);
    // If a key appears in two letter cases, etcd reads the lower-case spelling last.
    for text in ["name: a\nNAME: b\ndata-dir: d\n", "NAME: b\nname: a\ndata-dir: d\n"] {
        assert_eq!(with_file(text).name, "a", "{text}");
    }
    let config = with_file("peer-transport-security: {auto-tls: true, auto-tls: false}\n");
    assert_eq!(config.peer_tls, None);
}

#[test]
fn numbers_and_booleans_parse_as_in_etcd() {
    let quota = |text: &str| with_file(&format!("quota-backend-bytes: {text}\n")).quota;
    for text in ["4e9", "4.0e9", "4_000_000_000", "0xEE6B2800"] {
        assert_eq!(quota(text), Quota::Bytes(4_000_000_000), "{text}");
    }
    assert_eq!(quota("010"), Quota::Bytes(8));
    assert_eq!(
        file_error("quota-backend-bytes: 1.5\n"),
        "1: quota-backend-bytes: 1.5: expected a whole number"
    );
    assert!(file_error("max-txn-ops: 1e21\n").contains("expected a whole number"));
    assert!(!with_file("strict-reconfig-check: no\n").strict_reconfig_check);
    for text in ["1.10", "yes"] {
        let error = file_error(&format!("name: {text}\n"));
        assert_contains(&error, "use quotes");
    }
}

/// Ignoring `data_dir` would start the member in a new, empty directory.
#[test]
fn misspelled_file_key_is_rejected() {
    let check = |text: &str, input: &str, meant: &str| {
        let expected = format!("1: {input}: unknown setting; did you mean {meant}?");
        assert_starts_with(&file_error(&format!("{text}\n")), &expected);
    };
    let section = "peer-transport-securty: {cert-file: c}";
    for (text, meant) in [
        ("data_dir: /d", "data-dir"),
        ("DataDir: /d", "data-dir"),
        ("initial-cluster-stat: existing", "initial-cluster-state"),
        (section, "peer-transport-security"),
    ] {
        check(text, text, meant);
    }
    let nested = "client-transport-security: {trusted_ca_file: c}";
    check(nested, "trusted_ca_file: c", "trusted-ca-file");
    with_file("data_dir:\n");
    // This typo endangers no data, so it is only reported.
    let (key, source) = ("heartbeat_interval".to_owned(), file_line(1));
    assert_eq!(
        with_file("heartbeat_interval: 1\n").notes[1],
        Notice::KeyIgnored { key, source }
    );
}

#[test]
fn proxy_mode_is_rejected() {
    let errors = [
        run(&["--proxy=on"], &[], None),
        run(&["--proxy", "readonly"], &[], None),
        run(&[], &[("ETCD_PROXY", "on")], None),
        run(&["--config-file=f"], &[], Some("proxy: 'on'\n")),
        run(&["--config-file=f"], &[], Some("proxy: on\n")),
    ];
    for error in errors {
        let text = error.expect_err("a proxy");
        assert_contains(&text, "proxy mode is not supported");
    }
    for flags in [&["--proxy=off"][..], &["--proxy", "off"]] {
        with_flags(flags);
    }
    with_file("proxy: off\n");
}

#[test]
fn stray_quotes_and_line_endings_in_directories_and_urls_are_rejected() {
    let error = |value: &str| {
        let variable = [("ETCD_DATA_DIR", value)];
        run(&[], &variable, None).expect_err(value)
    };
    let text = error("/d\r");
    assert_starts_with(&text, r"ETCD_DATA_DIR=/d\r: it ends in a carriage return");
    assert!(error("/d\n").contains("contains a line break"));
    for quoted in ["\"/d\"", "'/d'"] {
        assert!(error(quoted).contains("quotation marks"), "{quoted}");
    }
    assert_contains(&flags_error(&["--name=\"m\""]), "quotation marks");
    assert_eq!(with_flags(&["--name=\"m\"", "--data-dir=d"]).name, "\"m\"");
    let cluster = [("ETCD_INITIAL_CLUSTER", "a=\"http://h:1\"")];
    let text = new_member_error(run(&[], &cluster, None));
    assert_contains(&text, "quotation marks");
    // White space around the parts of a list is ignored.
    let urls = [
        ("ETCD_LISTEN_PEER_URLS", "http://127.0.0.1:1,\n http://127.0.0.1:2\r"),
        ("ETCD_NAME", "it's"),
    ];
    assert_eq!(config(run(&[], &urls, None)).listen_peer_urls.len(), 2);
}

#[test]
fn v2_discovery_is_rejected_for_a_new_member_unless_blank() {
    let text = new_member_error(run(
        &["--config-file=f"],
        &[],
        Some("discovery: http://example.com/token\n"),
    ));
    assert_contains(&text, "discovery");
    assert_contains(&text, "--discovery-token");
    assert_eq!(with_file("discovery:\ndiscovery-token: ''\n").bootstrap_error(), None);
    let text = new_member_error(run(&[], &[("ETCD_DISCOVERY", "t")], None));
    assert_starts_with(&text, "ETCD_DISCOVERY=t: ");
    let text = flags_error(&["--discovery=t"]);
    let expected = "--discovery=t: discovery through etcd's v2 API";
    assert_starts_with(&text, expected);
}

#[test]
fn discovery_requires_token_and_endpoints() {
    let config = with_flags(&[
        "--discovery-token=t",
        "--discovery-endpoints=http://a:1,b:2",
        "--discovery-user=root:secret",
        "--initial-cluster-token=unused",
    ]);
    let expected = Discovery {
        token: "t".into(),
        endpoints: vec!["http://a:1".into(), "b:2".into()],
        dial_timeout: Duration::from_secs(2),
        request_timeout: Duration::from_secs(5),
        keepalive_time: Duration::from_secs(2),
        keepalive_timeout: Duration::from_secs(6),
        tls: None,
        user: Some(DiscoveryUser {
            name: "root".into(),
            password: "secret".into(),
        }),
    };
    assert_eq!(config.initial_cluster_token, "t");
    assert!(!format!("{config:?}").contains("secret"));
    assert_eq!(config.discovery, Some(expected.clone()));

    let config = with_file(
        "discovery-config:\n  token: t\n  client:\n    endpoints: ['https://a:1']\n    \
         request-timeout: 1000000000\n    secure:\n      cert: c\n      key: k\n      cacert: a\n      \
         insecure-transport: false\n    auth:\n      username: root\n      password: secret\n",
    );
    let expected = Discovery {
        endpoints: vec!["https://a:1".into()],
        request_timeout: Duration::from_secs(1),
        tls: Some(DiscoveryTls {
            ca_file: Some("a".into()),
            key_pair: Some(("c".into(), "k".into())),
            skip_verify: false,
        }),
        ..expected
    };
    assert_eq!(config.discovery, Some(expected));

    let refused = |more: &[&str], reason: &str| {
        let flags = ["--discovery-token=t", "--discovery-endpoints=a:1"];
        assert_contains(&flags_error(&[&flags[..], more].concat()), reason);
    };
    let multiple = "multiple discovery or bootstrap flags";
    refused(&["--initial-cluster=a=http://h:1"], multiple);
    refused(&["--discovery-srv=a.b"], multiple);
    refused(&["--discovery-password=secret"], "needs --discovery-user");
    refused(&["--discovery-cert=c"], "must both be present");
    let variables = [
        ("ETCD_DISCOVERY_TOKEN", "t"),
        ("ETCD_DISCOVERY_ENDPOINTS", "a:1"),
        ("ETCD_DISCOVERY_USER", "root"),
        ("ETCD_DISCOVERY_PASSWORD", "secret"),
    ];
    let config = self::config(run(&[], &variables, None));
    assert!(!format!("{config:?}").contains("secret"));
}

#[test]
fn stray_characters_in_other_values_are_kept_and_reported_without_the_value() {
    let config = with_flags(&["--initial-cluster-token=\"t\"", "--discovery-password=sesame\r"]);
    assert_eq!(config.initial_cluster_token, "\"t\"");
    let reported = config.notes.iter().filter_map(|note| match note {
        Notice::StrayCharacters { name, .. } => Some(*name),
        _ => None,
    });
    assert_eq!(
        reported.collect::<Vec<_>>(),
        ["discovery-password", "initial-cluster-token"]
    );
    assert!(!format!("{config:?}").contains("sesame"));
    assert_contains(&flags_error(&["--auto-tls=\"true\""]), "quotation marks");
    assert_contains(&flags_error(&["--cipher-suites=\"TLS_A\""]), "quotation marks");
}

#[test]
fn values_outside_of_the_range_are_adjusted_with_a_notice() {
    for (name, typed, used) in [
        ("backend-batch-limit", "-5", "0"),
        ("grpc-keepalive-interval", "-1.5s", "0"),
        ("max-wals", "4294967296", "4294967295"),
        ("max-learners", "1001", "1000"),
    ] {
        let mut expected = with_flags(&[&format!("--{name}={used}")]);
        let adjusted = with_flags(&[&format!("--{name}={typed}")]);
        let (typed, used) = (typed.to_owned(), used.to_owned());
        expected.notes.insert(0, Notice::Adjusted { name, typed, used });
        assert_eq!(adjusted, expected);
    }
}

#[test]
fn only_the_first_yaml_document_may_have_settings() {
    for end in ["---", "...", "--- # comment\n---\n{}"] {
        assert_eq!(with_file(&format!("---\nname: m\n{end}\n")).name, "m");
    }
    let error = file_error("name: m\n---\ndata-dir: d\n");
    assert_starts_with(&error, "3: data-dir is in a second YAML document");
    let error = file_error("---\n# a header\n---\ndata-dir: d\n");
    assert_starts_with(&error, "4: data-dir is in a second YAML document");
    assert_eq!(with_file("# a header\n---\nname: m\n").name, "m");
}

#[test]
fn default_initial_cluster_counts_as_unset() {
    let list = "--initial-cluster=default=http://localhost:2380";
    assert_eq!(with_flags(&["--name=m", list]), with_flags(&["--name=m"]));
    assert!(with_flags(&["--discovery-srv=a.b", list]).discovery_srv.is_some());
}

#[test]
fn tls_settings_are_checked_only_if_they_are_used() {
    let https = ["--listen-client-urls=https://127.0.0.1:1", "--advertise-client-urls="];
    let peer = ["--peer-cert-file=c", "--peer-key-file=k"];
    let cases: [(&str, &[&str], &str); 5] = [
        ("--cert-file=c", &https, "set --cert-file and --key-file"),
        ("--key-file=k", &https, "set --cert-file and --key-file"),
        ("--peer-client-cert-file=c", &peer, "must both be present"),
        ("--peer-client-key-file=k", &peer, "must both be present"),
        ("--self-signed-cert-validity=0", &["--auto-tls"], "greater than 0"),
    ];
    for (flag, in_use, reason) in cases {
        let config = with_flags(&[flag]);
        assert_eq!((config.tls, config.peer_tls), (None, None));
        assert_contains(&flags_error(&[in_use, &[flag]].concat()), reason);
    }
    let config = with_flags(&["--cert-file=c", "--key-file=k"]);
    let url = "http://localhost:2379".to_owned();
    assert!(config.tls.is_none() && config.notes.contains(&Notice::CertificateUnused { url }));
}

#[test]
fn older_names_combine_with_current_ones() {
    let flags = [
        "--experimental-initial-corrupt-check",
        "--feature-gates=LeaseCheckpoint=true",
        "--max-learners=2",
        "--",
    ];
    let variables = [
        ("ETCD_EXPERIMENTAL_ENABLE_LEASE_CHECKPOINT", "false"),
        ("ETCD_EXPERIMENTAL_COMPACT_HASH_CHECK_ENABLED", "true"),
        ("ETCD_EXPERIMENTAL_MAX_LEARNERS", "3"),
    ];
    let config = config(run(&flags, &variables, None));
    let checks = config.corruption_checks;
    assert!(checks.at_start && checks.compactions.is_some() && config.lease_checkpoint);
    assert_eq!(config.max_learners, 2);
}

#[test]
fn discovery_srv_excludes_initial_cluster() {
    let config = with_flags(&["--discovery-srv=example.com", "--discovery-srv-name=east"]);
    let expected = DiscoverySrv {
        domain: "example.com".into(),
        suffix: Some("east".into()),
    };
    assert_eq!(config.discovery_srv, Some(expected));
    let text = flags_error(&["--discovery-srv=a.b", "--initial-cluster=a=http://h:1"]);
    let expected = "--discovery-srv=a.b: multiple discovery or bootstrap flags are set. Choose one \
                    of \"initial-cluster\" or \"discovery-srv\"";
    assert_eq!(text, expected);
}

#[test]
fn ignored_etcd_flags_are_accepted_with_warning() {
    let config = with_flags(&[
        "--name=m",
        "--data-dir=d",
        "--logger",
        "zap",
        "--pre-vote",
        "--peer-trusted-ca-file=p",
    ]);
    let ignored = |name: &str| Notice::FlagIgnored { name: name.into() };
    let expected = [
        ignored("--logger"),
        ignored("--pre-vote"),
        // Without a certificate TLS is off, so the CA file is ignored.
        ignored("--peer-trusted-ca-file"),
    ];
    assert_eq!(config.notes, expected);
}

#[test]
fn deprecated_names_work_with_warning() {
    let check = |config: &Config| {
        let interval = config.watch_progress_notify_interval;
        assert_eq!(interval, Duration::from_secs(5));
        assert!(config.lease_checkpoint);
    };
    let flags = [
        "--name=m",
        "--data-dir=d",
        "--experimental-watch-progress-notify-interval=5s",
        "--experimental-enable-lease-checkpoint",
    ];
    let config = with_flags(&flags);
    check(&config);
    let renamed = |old: &str| Notice::Renamed {
        old: old.into(),
        new: "--watch-progress-notify-interval".into(),
    };
    let flag = "--experimental-watch-progress-notify-interval";
    assert_eq!(config.notes, [renamed(flag)]);
    let variables = [
        ("ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL", "5s"),
        ("ETCD_EXPERIMENTAL_ENABLE_LEASE_CHECKPOINT", "true"),
    ];
    let config = self::config(run(&["--name=m", "--data-dir=d"], &variables, None));
    check(&config);
    let file = "experimental-watch-progress-notify-interval: 5s\n\
                experimental-enable-lease-checkpoint: true\n";
    check(&with_file(file));
}

#[test]
fn client_tls_is_set_by_flags_or_file_section() {
    let expected = TlsSettings {
        certificate: "c".into(),
        key: "k".into(),
        ca_file: Some("ca".into()),
        client_auth: true,
        allowed_common_names: vec!["root".into()],
        cipher_suites: vec!["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256".into()],
        only_1_3: true,
        ..TlsSettings::default()
    };
    let flags = [
        "--listen-client-urls=https://127.0.0.1:1",
        "--advertise-client-urls=https://127.0.0.1:1",
        "--cert-file=c",
        "--key-file=k",
        "--trusted-ca-file=ca",
        "--client-cert-auth",
        "--client-cert-allowed-cn=root",
        "--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,TLS_RSA_WITH_AES_128_CBC_SHA",
        "--tls-min-version=TLS1.3",
    ];
    let config = with_flags(&flags);
    assert_eq!(config.tls, Some(ListenTls::Files(expected.clone())));
    let name = "TLS_RSA_WITH_AES_128_CBC_SHA".to_owned();
    assert!(config.notes.contains(&Notice::CipherSuiteUnknown { name }));
    let file = "listen-client-urls: https://127.0.0.1:1\n\
                advertise-client-urls: https://127.0.0.1:1\n\
                client-transport-security:\n  cert-file: c\n  key-file: k\n  \
                trusted-ca-file: ca\n  client-cert-auth: true\n  auto-tls: false\n  \
                allowed-cn: [root]\n\
                cipher-suites: [TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256]\n\
                tls-min-version: TLS1.3\n";
    assert_eq!(with_file(file).tls, Some(ListenTls::Files(expected)));
}

#[test]
fn peer_tls_is_set_by_flags_or_file_section() {
    let expected = TlsSettings {
        certificate: "c".into(),
        key: "k".into(),
        ca_file: Some("ca".into()),
        client_auth: true,
        allowed_common_names: vec!["a".into(), "b".into()],
        client_key_pair: Some(("dc".into(), "dk".into())),
        ..TlsSettings::default()
    };
    let flags = [
        "--listen-peer-urls=https://127.0.0.1:1",
        "--peer-cert-file=c",
        "--peer-key-file=k",
        "--peer-client-cert-file=dc",
        "--peer-client-key-file=dk",
        "--peer-trusted-ca-file=ca",
        "--peer-client-cert-auth",
        "--peer-cert-allowed-cn=a,b",
    ];
    let config = with_flags(&flags);
    assert_eq!(config.peer_tls, Some(ListenTls::Files(expected.clone())));
    assert_eq!(config.tls, None);
    let file = "listen-peer-urls: https://127.0.0.1:1\n\
                peer-transport-security:\n  cert-file: c\n  key-file: k\n  \
                client-cert-file: dc\n  client-key-file: dk\n  trusted-ca-file: ca\n  \
                client-cert-auth: true\n  allowed-cn: [a, b]\n  auto-tls: false\n  \
                skip-client-san-verification: true\n";
    let config = with_file(file);
    assert_eq!(config.peer_tls, Some(ListenTls::Files(expected.clone())));
    assert!(config.peer_skip_client_san_verification);

    // Revocation lists and host names work as for clients.
    let flags = [
        "--peer-cert-file=c",
        "--peer-key-file=k",
        "--peer-trusted-ca-file=ca",
        "--peer-crl-file=r",
        "--peer-cert-allowed-hostname=h",
    ];
    let config = with_flags(&flags);
    let expected = TlsSettings {
        client_auth: false,
        allowed_hostnames: vec!["h".into()],
        allowed_common_names: Vec::new(),
        client_key_pair: None,
        ..expected
    };
    assert_eq!(config.peer_tls, Some(ListenTls::Files(expected.clone())));
    let secure = with_flags(&[&flags[..], &["--listen-peer-urls=https://127.0.0.1:1"]].concat());
    let crl_file = Some("r".into());
    assert_eq!(
        secure.peer_tls,
        Some(ListenTls::Files(TlsSettings { crl_file, ..expected }))
    );
    assert!(config.notes.contains(&Notice::CertificateUnused {
        url: "http://localhost:2380".into()
    }));

    let text = flags_error(&[&flags[..], &["--peer-cert-allowed-cn=a"]].concat());
    assert_contains(&text, "AllowedCNs and AllowedHostnames are mutually exclusive");
}

#[test]
fn deprecated_corruption_check_flags_work() {
    let config = with_flags(&[
        "--experimental-initial-corrupt-check",
        "--experimental-corrupt-check-time=240m",
        "--experimental-compact-hash-check-enabled=true",
        "--experimental-compact-hash-check-time=5m",
        "--experimental-peer-skip-client-san-verification",
    ]);
    let expected = CorruptionChecks {
        at_start: true,
        interval: Some(Duration::from_secs(4 * 3600)),
        compactions: Some(Duration::from_secs(300)),
        scrub: Some(Duration::from_secs(24 * 3600)),
    };
    assert_eq!(config.corruption_checks, expected);
    assert!(config.peer_skip_client_san_verification);
}

#[test]
fn unknown_flag_is_rejected_with_suggestion() {
    let error = |argument: &str| flags_error(&[argument]);
    assert_eq!(
        error("--data-dri=x"),
        "flag provided but not defined: --data-dri; did you mean --data-dir?"
    );
    assert_eq!(
        error("-frobnicate"),
        "flag provided but not defined: --frobnicate; --help lists the flags"
    );
    assert!(error("serve").contains("\"serve\" is not a valid flag"));
    assert!(flags_error(&["--", "a"]).contains("is not a valid flag"));
    assert!(error("---name=a").contains("is not a valid flag"));
    assert_eq!(error("--name"), "flag needs an argument: --name");
}

#[test]
fn unused_env_variables_cause_warnings_only_with_the_etcd_prefix() {
    let environment = [
        ("ETCD_FROBNICATE", "1"),
        ("ETCDCTL_API", "3"),
        ("ETCD_VERSION", "3"),
        ("HOME", "/"),
    ];
    let config = config(run(&["--name=m", "--data-dir=d"], &environment, None));
    let unknown = Notice::VariableUnknown {
        name: "ETCD_FROBNICATE".into(),
        meant: None,
    };
    let special = Notice::VariableSpecial {
        name: "ETCD_VERSION".into(),
    };
    assert_eq!(config.notes, [unknown, special]);
}

#[test]
fn env_variable_names_must_match_exactly() {
    let environment = [("ETCD_data_dir", "x"), ("ETCD_MAX-WALS", "1")];
    let config = config(run(&["--name=m", "--data-dir=d"], &environment, None));
    assert_eq!(config.data_dir, PathBuf::from("d"));
    let unknown = |name: &str, meant: &str| Notice::VariableUnknown {
        name: name.into(),
        meant: Some(meant.into()),
    };
    let expected = [
        unknown("ETCD_data_dir", "ETCD_DATA_DIR"),
        unknown("ETCD_MAX-WALS", "ETCD_MAX_WALS"),
    ];
    assert_eq!(config.notes, expected);
}

#[test]
fn help_and_version_ignore_other_settings() {
    for argument in ["--help", "-h", "-help", "--help=true"] {
        let printed = run(&[argument, "--nonsense"], &[("ETCD_NAME", "=")], None);
        assert!(matches!(printed, Ok(Invocation::Help(text)) if text.contains("--data-dir")));
    }
    let printed = run(&["--version"], &[], None);
    assert!(matches!(printed, Ok(Invocation::Print(text)) if text.contains(ETCD_VERSION)));
    let config = with_flags(&["--version=false"]);
    assert!(config.notes.contains(&Notice::DefaultName));
    let text = flags_error(&["--version=perhaps"]);
    assert_eq!(text, "--version=perhaps: expected true or false");
}

/// [X8]
#[test]
fn revision_mode_retention_is_a_revision_count() {
    let with = |retention: &str| {
        let retention = format!("--auto-compaction-retention={retention}");
        run(&["--auto-compaction-mode=revision", &retention], &[], None)
    };
    assert_eq!(
        config(with("1000")).auto_compaction,
        AutoCompaction::Revisions(count(1000))
    );
    assert_eq!(config(with("0")).auto_compaction, AutoCompaction::Off);
    // etcd takes the nanoseconds of a time as the number.
    let time = config(with("1ms"));
    assert_eq!(time.auto_compaction, AutoCompaction::Revisions(count(1_000_000)));
    assert!(time.notes.contains(&Notice::RetentionIsATime { revisions: 1_000_000 }));
    for bad in ["-1h", "-1", "-1000", "-9223372036854775808"] {
        let text = with(bad).expect_err("no number of revisions");
        assert_contains(&text, "error parsing CompactionRetention");
    }
    for bad in ["-1", "-1h", "-1ns", "-2562047h"] {
        flags_error(&[&format!("--auto-compaction-retention={bad}")]);
    }
}

#[test]
fn inconsistent_bootstrap_settings_are_rejected() {
    let error = |arguments: &[&str]| check_bootstrap(&with_flags(arguments)).expect_err("disagree");
    let text = error(&["--name=a", "--initial-cluster=b=http://localhost:2380"]);
    assert_contains(&text, "couldn't find local name \"a\"");
    let text = error(&["--initial-cluster=default=http://h:1"]);
    assert_contains(
        &text,
        "--initial-cluster has http://h:1 but missing from \
             --initial-advertise-peer-urls=http://localhost:2380",
    );
    let text = error(&[
        "--initial-cluster=default=http://h:1",
        "--initial-advertise-peer-urls=http://h:1,http://h:2",
    ]);
    assert_contains(&text, "--initial-advertise-peer-urls has http://h:2");
    let agreed = with_flags(&[
        "--name=a",
        "--initial-cluster=b=http://h:3,a=http://h:2,a=http://h:1",
        "--initial-advertise-peer-urls=http://h:1,http://h:2",
    ]);
    assert_eq!(check_bootstrap(&agreed), Ok(1));
}

#[test]
fn non_utf8_input_is_rejected() {
    use std::os::unix::ffi::OsStringExt;
    let broken = OsString::from_vec(vec![b'-', b'-', 0xff]);
    let error = Config::from_process(std::slice::from_ref(&broken), &[]).expect_err("not UTF-8");
    assert!(error.to_string().contains("not UTF-8"));
    let error = Config::from_process(&[], &[("ETCD_NAME".into(), broken)]).expect_err("value");
    assert_eq!(error.to_string(), "the value of ETCD_NAME is not UTF-8");
}

#[test]
fn config_file_encoding_and_size_are_checked() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let path = dir.path().join("holdfast.yml");
    let argument = OsString::from(format!("--config-file={}", path.display()));
    let load = |bytes: &[u8]| {
        std::fs::write(&path, bytes).expect("write");
        let invocation = Config::from_process(std::slice::from_ref(&argument), &[]);
        invocation.map_err(|error| error.to_string())
    };
    assert_eq!(config(load(b"name: real\n")).name, "real");
    let units = "\u{feff}name: größe\n".encode_utf16();
    let little: Vec<u8> = units.clone().flat_map(u16::to_le_bytes).collect();
    let big: Vec<u8> = units.flat_map(u16::to_be_bytes).collect();
    for bytes in [&little, &big] {
        assert_eq!(config(load(bytes)).name, "größe");
    }
    // These files cannot be decoded: they lack a byte order mark, are truncated within a character, or are in Latin-1.
    for bytes in [&little[2..], &little[..little.len() - 1], b"name: gr\xf6\xdfe\n"] {
        let error = load(bytes).expect_err("not text");
        assert!(error.ends_with("it is not UTF-8 text; save it as UTF-8"), "{error}");
    }
    let file = std::fs::File::create(&path).expect("create");
    file.set_len(file::FILE_BYTES_MAX + 1).expect("grow");
    let error = Config::from_process(&[argument], &[]).expect_err("too large");
    assert!(error.to_string().contains("larger than"), "{error}");
}

#[test]
fn set_member_local_addr_uses_advertised_address() {
    const GATE: &str = "--feature-gates=SetMemberLocalAddr=true";
    const URLS: &str = "http://127.0.0.1:2380,http://node:2380,http://10.1.2.3:2380,http://10.1.2.4:2380";
    let urls = ["--initial-advertise-peer-urls", URLS];
    let cluster = URLS.replace("http:", "default=http:");
    let advertised = [&urls[..], &["--initial-cluster", &cluster]].concat();
    assert_eq!(with_flags(&advertised).peer_local_address, None);
    let config = with_flags(&[&advertised[..], &[GATE]].concat());
    let expected = "10.1.2.3".parse().expect("an address");
    assert_eq!(config.peer_local_address, Some(expected));
}
