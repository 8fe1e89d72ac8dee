//! The settings that protect data or access. Turning one off needs consent.

use super::{Spec, TlsMode};

pub(crate) struct Protection {
    pub(crate) key: &'static str,
    pub(crate) name: &'static str,
    /// Whether the protection is on; `None` if another one that it depends on is off.
    pub(crate) is_on: fn(&Spec) -> Option<bool>,
}

pub(crate) const ENCRYPTION: &str = "backup.remote.encrypt_to";
pub(crate) const PROTECTIONS: [Protection; 6] = [
    Protection {
        key: "backup.enabled",
        name: "the backups",
        is_on: |spec| Some(spec.backup.enabled),
    },
    Protection {
        key: "backup.archive",
        name: "the log archive",
        is_on: |spec| Some(spec.backup.archive.enabled),
    },
    Protection {
        key: "backup.remote",
        name: "the copies in the bucket",
        is_on: |spec| Some(spec.backup.remote.is_some()),
    },
    Protection {
        key: ENCRYPTION,
        name: "the encryption of backups",
        is_on: |spec| Some(!spec.backup.remote.as_ref()?.encrypt_to.is_empty()),
    },
    Protection {
        key: "tls.mode",
        name: "TLS",
        is_on: |spec| Some(spec.tls.mode != TlsMode::Off),
    },
    Protection {
        key: "tls.client_auth",
        name: "the check of client certificates",
        is_on: |spec| (spec.tls.mode != TlsMode::Off).then_some(spec.tls.client_auth),
    },
];
