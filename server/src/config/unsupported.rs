//! Settings that are not Holdfast flags: etcd settings that have no effect in Holdfast, deprecated names, and typos.

use super::error::{ConfigError, Source};
use super::flags::{FLAGS, find};
use super::notice::Notice;

/// etcd settings that must not be ignored, because the result would be a different cluster than the operator wants.
/// A member without data rejects them as flags, as variables and in the file.
const REJECTED: &[&str] = &["discovery", "discovery-config"];

/// The alternatives to the [`REJECTED`] settings, for the error message.
const REJECTED_ADVICE: &str = "discovery through etcd's v2 API is not supported, as in \
                                        etcd since 3.6; list the members with --initial-cluster or \
                                        --discovery-srv, or use --discovery-token and \
                                        --discovery-endpoints";

/// The notice for one of the [`REJECTED`] settings.
pub(super) fn rejected(source: &Source, name: &str, value: &str) -> Notice {
    Notice::InvalidForBootstrap(ConfigError::invalid_value(source, name, value, REJECTED_ADVICE))
}

/// Settings whose values are masked in the log.
const SECRET: &[&str] = &["discovery-password", "discovery-user"];

/// The value of a setting for the log, masked if it is secret.
pub(super) fn display_value(name: &str, value: &str) -> String {
    if SECRET.contains(&name) {
        "***".to_owned()
    } else {
        value.to_owned()
    }
}

/// etcd settings that have no effect in Holdfast. They are accepted with a warning, so that files, units and manifests
/// written for etcd keep working. This list has the settings that take a value; the booleans are in
/// [`IGNORED_BOOLEANS`].
const IGNORED: &[&str] = &[
    "backend-bbolt-freelist-type",
    "client-cert-file",
    "client-key-file",
    "discovery-fallback",
    "discovery-proxy",
    "distributed-tracing-address",
    "distributed-tracing-instance-id",
    "distributed-tracing-sampling-rate",
    "distributed-tracing-service-name",
    "downgrade-check-time",
    "experimental-enable-v2v3",
    "grpc-keepalive-min-time",
    "log-output",
    "log-package-levels",
    "log-rotation-config-json",
    "logger",
    "next-cluster-version-compatible",
    "proxy",
    "proxy-dial-timeout",
    "proxy-failure-wait",
    "proxy-read-timeout",
    "proxy-refresh-interval",
    "proxy-write-timeout",
    "raft-read-timeout",
    "raft-write-timeout",
];

const IGNORED_BOOLEANS: &[&str] = &[
    "cluster-active-size",
    "cluster-remove-delay",
    "cluster-sync-interval",
    "config",
    "debug",
    "enable-distributed-tracing",
    "enable-log-rotation",
    "enable-pprof",
    "enable-v2",
    "force",
    "initial-election-tick-advance",
    "max-result-buffer",
    "max-retry-attempts",
    "memory-mlock",
    "peer-election-timeout",
    "peer-heartbeat-interval",
    "pre-vote",
    "retry-interval",
    "snapshot",
    "socket-reuse-address",
    "test.coverprofile",
    "test.outputdir",
    "unsafe-no-fsync",
    "v",
    "vv",
];

/// Feature gates that replace older flags of etcd.
const GATES: &[(&str, &str)] = &[
    ("experimental-compact-hash-check-enabled", "CompactHashCheck"),
    ("experimental-enable-lease-checkpoint", "LeaseCheckpoint"),
    ("experimental-enable-lease-checkpoint-persist", "LeaseCheckpointPersist"),
    ("experimental-initial-corrupt-check", "InitialCorruptCheck"),
    ("experimental-stop-grpc-service-on-defrag", "StopGRPCServiceOnDefrag"),
    (
        "experimental-txn-mode-write-with-shared-buffer",
        "TxnModeWriteWithSharedBuffer",
    ),
];

/// The feature gate that replaces an older flag.
pub(super) fn gate(name: &str) -> Option<&'static str> {
    GATES.iter().find(|(old, _)| *old == name).map(|(_, gate)| *gate)
}

/// What others would miss without an ignored setting, which may be spelled as a flag, a variable or a key.
pub(super) fn consequence(setting: &str) -> Option<&'static str> {
    let name = setting.trim_start_matches("ETCD_").to_lowercase().replace('_', "-");
    Some(match name.trim_start_matches('-').trim_start_matches("experimental-") {
        "enable-v2" | "enable-v2v3" => "clients of the v2 API get the status 404; move them to the v3 API",
        "enable-pprof" | "debug" => "requests for /debug/pprof get the status 404",
        "enable-distributed-tracing" => "the collector receives no traces",
        "enable-log-rotation" => "log files grow until another program rotates them",
        _ => return None,
    })
}

/// The current name of a renamed setting.
pub(super) fn renamed(name: &str) -> Option<&str> {
    let new = name.strip_prefix("experimental-")?;
    let is_known = find(new).is_some() || IGNORED.contains(&new) || IGNORED_BOOLEANS.contains(&new);
    is_known.then_some(new)
}

/// Whether this setting enables etcd 3.5's proxy mode. Such a setting must not be ignored, because Holdfast would then
/// start as a member instead of a proxy, and create a cluster of its own.
pub(super) fn enables_proxy(name: &str, value: &str) -> bool {
    name == "proxy" && !["", "off", "false"].contains(&value)
}

/// The classification of a name that is not a supported flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnsupportedKind {
    /// A setting of etcd that would be dangerous to ignore.
    Rejected,
    /// An etcd setting that takes a value and has no effect in Holdfast.
    Ignored,
    /// A boolean etcd setting that has no effect in Holdfast.
    IgnoredBoolean,
    /// Unknown to both etcd and Holdfast.
    Unknown,
}

/// Classifies a name that is not a supported flag.
pub(super) fn classify(name: &str) -> UnsupportedKind {
    if REJECTED.contains(&name) {
        UnsupportedKind::Rejected
    } else if IGNORED.contains(&name) {
        UnsupportedKind::Ignored
    } else if IGNORED_BOOLEANS.contains(&name) {
        UnsupportedKind::IgnoredBoolean
    } else {
        UnsupportedKind::Unknown
    }
}

/// The flag whose name is closest to `input`, if it is close enough to be a typo.
pub(super) fn nearest(input: &str) -> Option<&'static str> {
    nearest_of(input, FLAGS.iter().map(|flag| flag.name))
}

/// The name that is closest to `input`, if it is close enough to be a typo.
pub(super) fn nearest_of(input: &str, names: impl Iterator<Item = &'static str>) -> Option<&'static str> {
    let input = input.to_lowercase().replace('_', "-");
    let max_distance = (input.chars().count() / 3).clamp(1, 4);
    names
        .map(|name| (strsim::levenshtein(&input, name), name))
        .min()
        .filter(|(distance, _)| *distance <= max_distance)
        .map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typo_suggests_nearest_flag() {
        assert_eq!(nearest("data-dri"), Some("data-dir"));
        assert_eq!(nearest("quota-backend-byte"), Some("quota-backend-bytes"));
        assert_eq!(nearest("listen_client_url"), Some("listen-client-urls"));
        assert_eq!(nearest("Name"), Some("name"));
        assert_eq!(nearest("frobnicate"), None);
    }

    #[test]
    fn no_flag_is_both_supported_and_unsupported() {
        for name in REJECTED.iter().chain(IGNORED).chain(IGNORED_BOOLEANS) {
            assert!(find(name).is_none(), "{name} is listed as foreign");
        }
    }
}
