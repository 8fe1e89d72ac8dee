use std::path::PathBuf;

use super::error::{ConfigError, Source};
use super::{flags, unsupported};

/// A warning or remark about valid settings. Notices are collected until logging is initialized.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// An environment variable is in effect.
    VariableUsed {
        /// Its full name.
        name: String,
        value: String,
    },
    /// An unknown environment variable has the prefix `ETCD_`.
    VariableUnknown {
        /// Its full name.
        name: String,
        /// The variable that was probably intended.
        meant: Option<String>,
    },
    /// An environment variable for a flag that cannot be set through the environment.
    VariableSpecial {
        /// Its full name.
        name: String,
    },
    /// All settings come from a file.
    FileLoaded { path: PathBuf },
    /// A key of the file has no effect.
    KeyIgnored {
        key: String,
        /// The location of its value.
        source: Source,
    },
    /// A key appears in the file more than once, and the value at `source` is overridden.
    KeyRepeated {
        key: String,
        /// The location of its value.
        source: Source,
    },
    /// An etcd setting was given that has no effect in Holdfast.
    FlagIgnored {
        /// The name of the flag or variable.
        name: String,
    },
    /// `--max-snapshots` is set, although etcd 3.8 removes that flag.
    MaxSnapshotsDeprecated,
    /// A setting was renamed.
    Renamed {
        /// The old name, of a flag, variable or key.
        old: String,
        /// The current flag.
        new: String,
    },
    /// An unsupported cipher suite.
    CipherSuiteUnknown { name: String },
    /// A certificate is configured, but a URL does not use TLS.
    CertificateUnused { url: String },
    /// A value out of range was replaced.
    Adjusted {
        /// The flag's name.
        name: &'static str,
        /// The configured value.
        typed: String,
        /// The effective value.
        used: String,
    },
    /// A value has quotation marks or control characters, and is used with them.
    StrayCharacters {
        /// The flag's name.
        name: &'static str,
        reason: &'static str,
    },
    /// A setting is invalid, but only a member without data uses it. Such a member does not start.
    InvalidForBootstrap(ConfigError),
    /// The retention is a time although it counts revisions, so that each nanosecond is a revision.
    RetentionIsATime { revisions: u64 },
    /// An unknown option in `--auth-token`.
    TokenOptionUnknown { name: String },
    /// The member has the default name.
    DefaultName,
    /// The data directory is the default one.
    DefaultDataDir { path: PathBuf },
    /// The quota is so large that the database would be slow to copy and to open.
    QuotaAboveMaximum {
        /// The quota in bytes.
        bytes: u64,
        /// The largest recommended quota in bytes.
        recommended: u64,
    },
    /// The request size limit is so large that one request can block other requests.
    RequestLimitAboveRecommended {
        /// The limit in bytes.
        bytes: u64,
        /// The largest recommended limit in bytes.
        recommended: u64,
    },
}

impl Notice {
    /// Lists the unknown and misplaced keys of the configuration file, if any. They may explain a failed startup.
    pub fn unknown_keys(notes: &[Notice]) -> Option<String> {
        let (mut file, mut keys) = (None, Vec::new());
        for note in notes {
            if let Notice::KeyIgnored {
                key,
                source: Source::File { path, .. },
            } = note
                && unsupported::classify(key) == unsupported::UnsupportedKind::Unknown
            {
                file = Some(path);
                keys.push(match flags::find(key) {
                    Some(_) => format!("{key} (not valid in its section)"),
                    None => key.clone(),
                });
            }
        }
        let file = file?.display();
        Some(format!("unknown keys in {file} were ignored: {}", keys.join(", ")))
    }

    /// An unknown key of the configuration file that is in `notes`, but not in `earlier`.
    pub(super) fn new_unknown_key<'a>(earlier: &[Notice], notes: &'a [Notice]) -> Option<&'a str> {
        let is_new = |key: &&str| earlier.iter().all(|note| note.unknown_key() != Some(key));
        notes.iter().filter_map(Notice::unknown_key).find(is_new)
    }

    fn unknown_key(&self) -> Option<&str> {
        match self {
            Notice::KeyIgnored { key, .. } if unsupported::classify(key) == unsupported::UnsupportedKind::Unknown => {
                Some(key)
            }
            _ => None,
        }
    }

    /// Logs the notice. If etcd logs an equivalent message, etcd's wording is used.
    pub fn log(&self) {
        match self {
            // A unit sets two dozen variables, and the line with the settings has their values.
            Notice::VariableUsed { name, value } => tracing::debug!(
                "variable-name" = name,
                "variable-value" = value,
                "recognized and used environment variable"
            ),
            Notice::VariableUnknown { name, meant: None } => {
                tracing::warn!("environment-variable" = name, "unrecognized environment variable");
            }
            Notice::VariableUnknown {
                name,
                meant: Some(meant),
            } => tracing::warn!(
                "environment-variable" = name,
                "did-you-mean" = meant,
                "unrecognized environment variable"
            ),
            Notice::VariableSpecial { name } => {
                tracing::warn!("environment-variable" = name, "cannot set special environment variable");
            }
            Notice::FileLoaded { path } => tracing::info!(
                path = %path.display(),
                "loaded server configuration, other configuration command line flags and \
                 environment variables will be ignored if provided"
            ),
            Notice::KeyIgnored { key, source } => tracing::warn!(
                key,
                line = source.line(),
                "did-you-mean" = unsupported::nearest(key)
                    .filter(|_| unsupported::classify(key) == unsupported::UnsupportedKind::Unknown),
                consequence = unsupported::consequence(key),
                "ignoring an unknown key in the configuration file"
            ),
            Notice::KeyRepeated { key, source } => tracing::warn!(
                key,
                line = source.line(),
                "duplicate key in the configuration file; this value is overridden"
            ),
            Notice::MaxSnapshotsDeprecated => {
                tracing::warn!("--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.");
            }
            Notice::FlagIgnored { name } => tracing::warn!(
                "flag-name" = name,
                consequence = unsupported::consequence(name),
                "ignoring an etcd setting that has no effect in Holdfast"
            ),
            Notice::Renamed { old, new } => {
                tracing::warn!(old, new, "a setting was renamed and its old name is deprecated");
            }
            Notice::CipherSuiteUnknown { name } => {
                tracing::warn!("cipher-suite" = name, "ignoring an unsupported cipher suite");
            }
            Notice::CertificateUnused { url } => tracing::warn!(
                url,
                "a certificate is configured but the URL scheme is http; serving this URL without \
                 TLS"
            ),
            Notice::Adjusted { name, typed, used } => tracing::warn!(
                "flag-name" = name,
                typed,
                used,
                "a setting is out of range; using another value"
            ),
            Notice::StrayCharacters { name, reason } => {
                tracing::warn!(
                    "flag-name" = name,
                    reason,
                    "a setting has unusual characters; using it as it is"
                );
            }
            Notice::InvalidForBootstrap(error) => {
                tracing::warn!(%error, "a setting is invalid; only a member without data needs it");
            }
            Notice::RetentionIsATime { revisions } => tracing::warn!(
                revisions,
                "--auto-compaction-retention is a time, but the mode is revision; keeping one revision for each \
                 nanosecond, as etcd does; set --auto-compaction-mode=periodic or a number of revisions"
            ),
            Notice::TokenOptionUnknown { name } => {
                tracing::warn!(option = name, "unknown option of --auth-token");
            }
            Notice::DefaultName => {
                tracing::warn!("it isn't recommended to use default name, please set a value for --name");
            }
            Notice::DefaultDataDir { path } => tracing::warn!(
                "data-dir" = %path.display(),
                "'data-dir' was empty; using default"
            ),
            Notice::QuotaAboveMaximum { bytes, recommended } => tracing::warn!(
                "quota-size-bytes" = bytes,
                "quota-maximum-size-bytes" = recommended,
                "quota exceeds the maximum value"
            ),
            Notice::RequestLimitAboveRecommended { bytes, recommended } => tracing::warn!(
                "max-request-bytes" = bytes,
                "recommended-request-bytes" = recommended,
                "exceeded recommended request limit"
            ),
        }
    }
}
