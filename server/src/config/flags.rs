//! The supported flags. Their names are etcd's; the same names are keys of the configuration file and, as `ETCD_…`,
//! environment variables.
//!
//! Each flag is a constant, so the compiler warns about dead code if a flag is never read.

use super::flag::{Boolean, Count, Flag, FlagSpec, Integer, Interval, List, Number, OnReload, Switch, Text, Time};

/// Upper bound for `--max-learners`. Each learner puts as much load on the leader as a voter does.
const LEARNERS_MAX: u64 = 1_000;
/// Upper bound for the request size. gRPC frames a message with a 32-bit length, and the receive limit is 512 KiB above
/// the request size.
const REQUEST_BYTES_MAX: u64 = i32::MAX as u64 - (512 << 10);
/// Upper bound for the response memory; a higher value would not limit anything.
const RESPONSE_MEMORY_BYTES_MAX: u64 = 1 << 40;
/// Upper bound for a token's lifetime: a century, which cannot overflow the clock.
const TOKEN_SECONDS_MAX: u64 = 100 * 366 * 24 * 3600;
/// Upper bound for the pages moved in one commit: one gigabyte.
const SPACE_RETURN_PAGES_MAX: u64 = 1 << 18;

/// Defines a constant for each flag, through which its value is read, and a table of all flags for lookup by name. A
/// line is `CONSTANT: Type(min, max) = "name" "PLACEHOLDER" "default", "help"`, below the title of its section. It
/// may end in `, on_reload: Variant`, with a variant of [`OnReload`]; the default is `Refuse`.
macro_rules! flags {
    (@on_reload) => { OnReload::Refuse };
    (@on_reload $variant:ident) => { OnReload::$variant };
    ($($topic:literal {
        $($id:ident: $type:ident $(($min:expr, $max:expr))? = $name:literal $placeholder:literal $default:literal,
            $help:literal $(, on_reload: $on_reload:ident)?;)*
    })*) => {
        $($(pub(super) const $id: Flag<$type> = Flag {
            name: $name,
            default: $default,
            value: $type $({ min: $min, max: $max })?,
        };)*)*

        pub(super) const FLAGS: &[FlagSpec] = &[$($(FlagSpec {
            name: $name,
            topic: $topic,
            placeholder: $placeholder,
            kind: $type::KIND,
            default: $default,
            help: $help,
            on_reload: flags!(@on_reload $($on_reload)?),
        },)*)*];
    };
}

flags! {
    "This member" {
        NAME: Text = "name" "NAME" "default",
            "name of this member";
        DATA_DIR: Text = "data-dir" "DIR" "<name>.etcd",
            "data directory";
        WAL_DIR: Text = "wal-dir" "DIR" "<data-dir>/member/wal",
            "directory of the write-ahead log, to put it on a separate disk";
        LISTEN_CLIENT_URLS: List = "listen-client-urls" "URL,…" "http://localhost:2379",
            "addresses that accept client connections: gRPC and HTTP";
        LISTEN_CLIENT_HTTP_URLS: List = "listen-client-http-urls" "URL,…" "",
            "addresses that serve only HTTP; the client URLs then serve only gRPC";
        ADVERTISE_CLIENT_URLS: List = "advertise-client-urls" "URL,…" "http://localhost:2379",
            "URLs to advertise to clients; required with --listen-client-urls";
        ADVERTISE_ADDRESS_FOR: Text = "advertise-address-for" "NAME" "",
            "advertise the host's address for this name in http URLs; https://NAME adds https";
        ENABLE_GRPC_GATEWAY: Boolean = "enable-grpc-gateway" "BOOL" "true",
            "serve the JSON gateway under /v3/";
        LISTEN_PEER_URLS: List = "listen-peer-urls" "URL,…" "http://localhost:2380",
            "addresses that accept connections from other members";
        SOCKET_REUSE_PORT: Boolean = "socket-reuse-port" "BOOL" "false",
            "set SO_REUSEPORT, so that listeners such as 127.0.0.1 and 0.0.0.0 can share a port";
    }
    "Cluster" {
        INITIAL_ADVERTISE_PEER_URLS: List = "initial-advertise-peer-urls" "URL,…" "http://localhost:2380",
            "peer URLs to advertise to the other members of a new cluster";
        INITIAL_CLUSTER: List = "initial-cluster" "NAME=URL,…" "<name>=<initial-advertise-peer-urls>",
            "all members of the cluster, including this one", on_reload: Ignore;
        INITIAL_CLUSTER_STATE: Text = "initial-cluster-state" "new|existing" "new",
            "create a new cluster or join an existing one; ignored once the member has data", on_reload: Ignore;
        INITIAL_CLUSTER_TOKEN: Text = "initial-cluster-token" "TEXT" "etcd-cluster",
            "distinguishes clusters created with the same URLs", on_reload: Ignore;
        DISCOVERY_SRV: Text = "discovery-srv" "DOMAIN" "",
            "DNS domain whose SRV records list all members, instead of --initial-cluster", on_reload: Ignore;
        DISCOVERY_SRV_NAME: Text = "discovery-srv-name" "TEXT" "",
            "suffix of the SRV record names: _etcd-server-TEXT._tcp", on_reload: Ignore;
        DISCOVERY_TOKEN: Text = "discovery-token" "TOKEN" "",
            "token under which the members of a new cluster register in an existing etcd", on_reload: Ignore;
        DISCOVERY_ENDPOINTS: List = "discovery-endpoints" "URL,…" "",
            "client endpoints of that etcd, the discovery service", on_reload: Ignore;
        DISCOVERY_DIAL_TIMEOUT: Time = "discovery-dial-timeout" "TIME" "2s",
            "timeout for connecting to the discovery service", on_reload: Ignore;
        DISCOVERY_REQUEST_TIMEOUT: Time = "discovery-request-timeout" "TIME" "5s",
            "timeout for requests to the discovery service", on_reload: Ignore;
        DISCOVERY_KEEPALIVE_TIME: Time = "discovery-keepalive-time" "TIME" "2s",
            "send a keepalive ping when the connection has been idle this long", on_reload: Ignore;
        DISCOVERY_KEEPALIVE_TIMEOUT: Time = "discovery-keepalive-timeout" "TIME" "6s",
            "close the connection when a ping is unanswered for this long", on_reload: Ignore;
        DISCOVERY_INSECURE_TRANSPORT: Boolean = "discovery-insecure-transport" "BOOL" "true",
            "connect without TLS unless the endpoint is an https URL", on_reload: Ignore;
        DISCOVERY_INSECURE_SKIP_TLS_VERIFY: Boolean = "discovery-insecure-skip-tls-verify" "BOOL" "false",
            "do not verify the discovery service's certificate; for tests only", on_reload: Ignore;
        DISCOVERY_CERT: Text = "discovery-cert" "FILE" "",
            "client certificate for the discovery service, in PEM", on_reload: Ignore;
        DISCOVERY_KEY: Text = "discovery-key" "FILE" "",
            "key of --discovery-cert, in PEM", on_reload: Ignore;
        DISCOVERY_CACERT: Text = "discovery-cacert" "FILE" "",
            "CA certificates that verify the discovery service, in PEM", on_reload: Ignore;
        DISCOVERY_USER: Text = "discovery-user" "NAME[:PASSWORD]" "",
            "user to register as", on_reload: Ignore;
        DISCOVERY_PASSWORD: Text = "discovery-password" "PASSWORD" "",
            "password of --discovery-user", on_reload: Ignore;
        STRICT_RECONFIG_CHECK: Boolean = "strict-reconfig-check" "BOOL" "true",
            "reject membership changes that would lose the quorum";
        MAX_LEARNERS: Number(0, LEARNERS_MAX) = "max-learners" "N" "1",
            "maximum number of learners; must be the same on all members";
        V2_DEPRECATION: Text = "v2-deprecation" "STAGE" "write-only",
            "write-only-drop-data: start although etcd has stored v2 keys, and drop them";
        FORCE_NEW_CLUSTER: Boolean = "force-new-cluster" "BOOL" "false",
            "last resort: remove all other members and continue as a one-member cluster";
    }
    "Limits" {
        QUOTA_BACKEND_BYTES: Integer = "quota-backend-bytes" "BYTES" "0",
            "database size at which writes are rejected; 0 is 2 GiB, negative is no limit", on_reload: Apply;
        NOSPACE_AUTO_DISARM: Boolean = "nospace-auto-disarm" "BOOL" "false",
            "disarm the NOSPACE alarm once the database is below its limit again", on_reload: Apply;
        QUOTA_GUARD: Boolean = "quota-guard" "BOOL" "false",
            "compact early; above the quota, open a reserve that refuses the fastest growth first", on_reload: Apply;
        QUOTA_MIN_HISTORY: Interval = "quota-min-history" "TIME" "5m",
            "history that an early compaction keeps", on_reload: Apply;
        PREFIX_BUDGETS: List = "prefix-budgets" "PREFIX=BYTES,…" "",
            "maximum size of the current keys and values under each prefix", on_reload: Apply;
        MAX_REQUEST_BYTES: Number(1, REQUEST_BYTES_MAX) = "max-request-bytes" "BYTES" "1572864",
            "maximum size of a client request";
        ANSWER_MEMORY_BYTES: Number(0, RESPONSE_MEMORY_BYTES_MAX) = "answer-memory-bytes" "BYTES" "0",
            "memory for responses in flight; 0 is a quarter of the machine's or cgroup's memory";
        MAX_TXN_OPS: Number(0, u64::MAX) = "max-txn-ops" "N" "128",
            "maximum operations in one transaction";
        MAX_CONCURRENT_STREAMS: Number(0, u32::MAX as u64) = "max-concurrent-streams" "N" "4294967295",
            "maximum concurrent calls on one connection; 0 is the default";
    }
    "Compaction of old revisions" {
        AUTO_COMPACTION_MODE: Text = "auto-compaction-mode" "periodic|revision" "periodic",
            "whether the retention is a time or a number of revisions", on_reload: Apply;
        AUTO_COMPACTION_RETENTION: Text = "auto-compaction-retention" "HOURS|TIME|N" "0",
            "history to keep: hours, a time such as 30m, or revisions; 0 disables", on_reload: Apply;
        COMPACTION_BATCH_LIMIT: Count = "compaction-batch-limit" "N" "500",
            "revisions scanned in one batch of a compaction";
        COMPACTION_SLEEP_INTERVAL: Interval = "compaction-sleep-interval" "TIME" "2ms",
            "shortest pause between two batches of a compaction";
    }
    "Authentication and TLS" {
        CERT_FILE: Text = "cert-file" "FILE" "",
            "server certificate chain for https, in PEM";
        KEY_FILE: Text = "key-file" "FILE" "",
            "key of --cert-file, in PEM";
        CLIENT_CERT_AUTH: Boolean = "client-cert-auth" "BOOL" "false",
            "require client certificates; their common name is the user name";
        TRUSTED_CA_FILE: Text = "trusted-ca-file" "FILE" "",
            "CA certificates that verify clients, in PEM; client certificates are then required";
        CLIENT_CRL_FILE: Text = "client-crl-file" "FILE" "",
            "certificate revocation list for client certificates";
        CLIENT_CERT_ALLOWED_HOSTNAME: List = "client-cert-allowed-hostname" "NAME,…" "",
            "accept only client certificates for one of these host names";
        CLIENT_CERT_ALLOWED_CN: List = "client-cert-allowed-cn" "NAME,…" "",
            "accept only client certificates with one of these common names";
        AUTO_TLS: Boolean = "auto-tls" "BOOL" "false",
            "generate a self-signed certificate for https";
        SELF_SIGNED_CERT_VALIDITY: Number(0, 100) = "self-signed-cert-validity" "YEARS" "1",
            "validity of generated certificates in years";
        PEER_CERT_FILE: Text = "peer-cert-file" "FILE" "",
            "certificate chain for https between members, in PEM";
        PEER_KEY_FILE: Text = "peer-key-file" "FILE" "",
            "key of --peer-cert-file, in PEM";
        PEER_CLIENT_CERT_FILE: Text = "peer-client-cert-file" "FILE" "",
            "client certificate for connections to other members, instead of --peer-cert-file";
        PEER_CLIENT_KEY_FILE: Text = "peer-client-key-file" "FILE" "",
            "key of --peer-client-cert-file, in PEM";
        PEER_CLIENT_CERT_AUTH: Boolean = "peer-client-cert-auth" "BOOL" "false",
            "require certificates from connecting members";
        PEER_TRUSTED_CA_FILE: Text = "peer-trusted-ca-file" "FILE" "",
            "CA certificates that verify members, in PEM; connecting members then need a certificate";
        PEER_CRL_FILE: Text = "peer-crl-file" "FILE" "",
            "certificate revocation list for member certificates";
        PEER_CERT_ALLOWED_CN: List = "peer-cert-allowed-cn" "NAME,…" "",
            "accept only connecting members with one of these common names in their certificate";
        PEER_CERT_ALLOWED_HOSTNAME: List = "peer-cert-allowed-hostname" "NAME,…" "",
            "accept only connecting members with one of these host names in their certificate";
        PEER_SKIP_CLIENT_SAN_VERIFICATION: Boolean = "peer-skip-client-san-verification" "BOOL" "false",
            "do not check a connecting member's address against its certificate";
        PEER_AUTO_TLS: Boolean = "peer-auto-tls" "BOOL" "false",
            "generate a self-signed certificate for https between members";
        CIPHER_SUITES: List = "cipher-suites" "NAME,…" "",
            "accepted cipher suites for TLS 1.2";
        TLS_MIN_VERSION: Text = "tls-min-version" "TLS1.2|TLS1.3" "TLS1.2",
            "minimum TLS version";
        TLS_MAX_VERSION: Text = "tls-max-version" "TLS1.2|TLS1.3" "",
            "maximum TLS version";
        CORS: List = "cors" "ORIGIN,…" "",
            "origins of web pages that may call the JSON gateway and read responses; * is any";
        HOST_WHITELIST: List = "host-whitelist" "NAME,…" "*",
            "host names that http listeners accept in requests";
        AUTH_TOKEN: Text = "auth-token" "KIND" "simple",
            "authentication tokens: simple, or jwt,pub-key=F,priv-key=F,sign-method=RS256,ttl=10m";
        AUTH_TOKEN_TTL: Number(0, TOKEN_SECONDS_MAX) = "auth-token-ttl" "SECONDS" "300",
            "seconds that a simple token stays valid after its last use; 0 is the default";
        BCRYPT_COST: Number(0, u64::MAX) = "bcrypt-cost" "N" "10",
            "bcrypt cost of password hashes, 4 to 31; each step doubles the time";
    }
    "Timing and storage" {
        BOOTSTRAP_DEFRAG_THRESHOLD: Number(0, u64::MAX >> 20) = "bootstrap-defrag-threshold-megabytes" "MB" "0",
            "defragment at startup if that frees at least this much; 0 disables";
        HEARTBEAT_INTERVAL: Number(0, u64::MAX) = "heartbeat-interval" "MS" "100",
            "milliseconds between the leader's heartbeats";
        ELECTION_TIMEOUT: Number(0, u64::MAX) = "election-timeout" "MS" "1000",
            "milliseconds a follower waits for the leader; at least 5 heartbeats, at most 50000";
        SNAPSHOT_COUNT: Count = "snapshot-count" "N" "10000",
            "applied entries between two raft snapshots";
        SNAPSHOT_CATCHUP_ENTRIES: Count = "snapshot-catchup-entries" "N" "5000",
            "entries kept in memory after a raft snapshot, for slow followers";
        MAX_SNAPSHOTS: Number(0, u32::MAX as u64) = "max-snapshots" "N" "5",
            "snapshot files to keep; 0 keeps all";
        MAX_WALS: Number(0, u32::MAX as u64) = "max-wals" "N" "5",
            "write-ahead log files to keep; 0 keeps all";
        BACKEND_BATCH_INTERVAL: Time = "backend-batch-interval" "TIME" "0",
            "maximum time between commits to the database file; 0 is 100 to 500ms, by size";
        BACKEND_BATCH_LIMIT: Count = "backend-batch-limit" "N" "10000",
            "maximum changes per commit to the database file";
        SPACE_RETURN: Boolean = "space-return" "BOOL" "true",
            "return free space in the database file to the file system while the server runs";
        SPACE_RETURN_PAGES: Number(1, SPACE_RETURN_PAGES_MAX) = "space-return-pages" "N" "256",
            "pages that one commit moves to reclaim space";
        SPACE_RETURN_DISK_SHARE: Number(1, 100) = "space-return-disk-share" "PERCENT" "20",
            "maximum share of the time spent on these commits";
        WATCH_PROGRESS_NOTIFY_INTERVAL: Interval = "watch-progress-notify-interval" "TIME" "10m",
            "interval of progress notifications to idle watchers", on_reload: Apply;
        GRPC_KEEPALIVE_INTERVAL: Time = "grpc-keepalive-interval" "TIME" "2h",
            "send a keepalive ping to connections idle this long; 0 disables";
        GRPC_KEEPALIVE_TIMEOUT: Time = "grpc-keepalive-timeout" "TIME" "20s",
            "close the connection when a ping is unanswered for this long";
        FEATURE_GATES: List = "feature-gates" "NAME=BOOL,…" "",
            "CompactHashCheck, InitialCorruptCheck, LeaseCheckpoint[Persist], SetMemberLocalAddr";
    }
    "Logs and metrics" {
        STATUS_PAGE: Boolean = "status-page" "BOOL" "false",
            "serve a page for browsers at /status: members, space, history of keys";
        SCRUB_INTERVAL: Time = "scrub-interval" "TIME" "24h",
            "interval in which this member verifies all its data, also with the others; 0 disables";
        CORRUPT_CHECK_TIME: Time = "corrupt-check-time" "TIME" "0",
            "interval at which the leader compares the members' data; 0 disables";
        COMPACT_HASH_CHECK_TIME: Time = "compact-hash-check-time" "TIME" "1m",
            "interval at which it compares compaction hashes; needs the gate CompactHashCheck";
        LOG_LEVEL: Text = "log-level" "LEVEL" "info",
            "debug, info, warn, error, dpanic, panic or fatal", on_reload: Apply;
        LOG_FORMAT: Text = "log-format" "json|text" "json",
            "one JSON object per line, or human-readable text (alias: console)";
        WARNING_APPLY_DURATION: Time = "warning-apply-duration" "TIME" "100ms",
            "log requests that take longer than this to apply";
        WARNING_UNARY_REQUEST_DURATION: Time = "warning-unary-request-duration" "TIME" "300ms",
            "log requests that take longer than this to answer";
        LOG_OUTPUTS: List = "log-outputs" "OUTPUT,…" "default",
            "stderr, stdout or files to append to; default is stderr";
        METRICS: Text = "metrics" "basic|extensive" "basic",
            "extensive adds call durations by method";
        METRICS_KEY_PREFIXES: Boolean = "metrics-key-prefixes" "BOOL" "false",
            "name key prefixes in /metrics even if clients need a user or a certificate";
        LISTEN_METRICS_URLS: List = "listen-metrics-urls" "URL,…" "",
            "additional addresses that serve only /metrics and health checks";
    }
    "Startup" {
        CONFIG_FILE: Text = "config-file" "FILE" "",
            "YAML or JSON file with these flags as keys; overrides all other flags and variables";
        VERSION: Switch = "version" "" "",
            "print versions and exit";
        HELP: Switch = "help" "" "",
            "print this text and exit";
    }
}

/// The flag called `name`.
pub(super) fn find(name: &str) -> Option<&'static FlagSpec> {
    FLAGS.iter().find(|flag| flag.name == name)
}
