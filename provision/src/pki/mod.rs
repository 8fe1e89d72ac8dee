//! The cluster's own PKI: a CA whose key every member has, and certificates on every host. The CA and the certificates
//! can be replaced while the cluster runs.
//!
//! `tls.dir` contains `ca.crt` (the trusted CAs) and a certificate with its key for each role. `authority/` belongs to
//! root. The members share the CA's key, the state of a rotation and the list of applications in it. The tokens, and the
//! hosts that have joined with them, are known only to the host that has created the token.
//!
//! A client reads a certificate and its key from two files, and a renewal may happen between the two reads. A renewal
//! therefore replaces only the certificate file, with a new certificate for the existing key.

mod application_dir;
mod applications;
mod authority;
mod ca_copy;
pub(crate) mod cert_dir;
mod certificate_error;
mod client;
mod client_env;
mod clock_record;
#[cfg(test)]
mod cluster_tests;
pub(crate) mod commands;
pub(crate) mod encryption;
pub(crate) mod expiry;
mod hosts;
mod inventory;
mod kubeadm;
mod leaf;
mod lost_ca;
mod missing;
pub(crate) mod names;
mod own_applications;
mod own_names;
mod probe;
mod protocol;
mod rate_limit;
mod renewal;
pub(crate) mod results;
mod retirement;
mod revoked_users;
mod rotation;
mod schedule;
mod sealed_ca;
mod seed;
#[cfg(test)]
mod seed_tests;
mod serve;
mod shared_authority;
mod sharing;
mod signing;
mod status;
mod token;

pub(crate) use crate::host::clock::doubt::ClockReading;
pub(crate) use application_dir::{ApplicationDir, ApplicationSettings};
#[cfg(test)]
pub(crate) use applications::ApplicationsRecord;
pub(crate) use applications::{APPLICATIONS_FILE, Applications};
pub(crate) use authority::{CertificateAuthority, CertificateSpec};
pub(crate) use ca_copy::CaCopy;
pub(crate) use cert_dir::{CertDir, FileOwner};
pub(crate) use certificate_error::CertificateError;
pub(crate) use client::{JoinTarget, can_renew, check_signer, join, signer_address};
pub(crate) use client_env::client_env;
pub(crate) use clock_record::{confirm_clock, read_clock, recorded_clock_jump};
pub(crate) use inventory::{PkiInventory, newest_ca, trusted_cas};
pub(crate) use leaf::{LeafCertificate, TrustedCas, verify_key_pair};
pub(crate) use lost_ca::{LostCa, ReadRecordedCa, RecordedCa, has_served_ca, new_ca_loss, replacement_of_ca};
pub(crate) use missing::{MissingCertificates, missing_certificates};
pub(crate) use names::{common_name, host_name, names};
pub(crate) use own_applications::own_endpoints;
pub(crate) use protocol::SIGNER_PORT;
pub(crate) use renewal::{
    IssuedCertificate, KeyPolicy, RenewalReason, certificate_spec, ensure_ca, install_certificate, issue_missing,
    renew, renew_all, renewal_reason, replace_ca,
};
pub(crate) use retirement::delete_keys;
pub(crate) use revoked_users::{RevokedUsers, application_of};
pub(crate) use rotation::{Rotation, RotationPhase, RotationProgress, advance_rotation, start_key_rotation};
pub(crate) use schedule::{due_at, due_on_host, is_overdue};
pub(crate) use sealed_ca::SealedCa;
pub(crate) use seed::{SeedJoin, confirm_join, create_seeded_ca, waiting_hosts};
pub(crate) use serve::{Admission, ConnectionOutcome, admission, serve};
pub(crate) use shared_authority::{AuthorityChange, CaStage, SharedAuthority, signing_files};
pub(crate) use sharing::{CopyChange, Shares};
#[cfg(test)]
pub(crate) use status::CertificateProblem;
pub(crate) use status::{CertificateStatus, ProblemKind, certificate_statuses, has_former_host_name, renewal_warnings};
pub(crate) use token::{StoredToken, TokenPolicy, TokenSecret, TokenStore};

use std::path::PathBuf;

use crate::command::{CommandError, ErrorKind, Failure, Hint, rerun, shell_command};
use crate::host::HostError;
use crate::host::records::deployed;

provision_base::command_results! {
    results::InitializedCa => ["pki init"],
    results::IssuedCertificates => ["pki issue", "pki join"],
    results::RenewedCertificates => ["pki renew"],
    results::ClientRenewal => ["pki renew-client"],
    results::CertificateCounts => ["pki status"],
    results::SignerRun => ["pki serve"],
    results::RotationResult => ["pki rotate-ca"],
    results::CreatedToken => ["token create"],
    results::TokenCount => ["token list"],
    results::RevokedToken => ["token revoke"],
}

/// Why certificates cannot be created, read or used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PkiError {
    #[error("{}: {why}", path.display())]
    File { path: PathBuf, why: String },
    #[error("cannot create {what}: {cause}")]
    Generate { what: String, cause: rcgen::Error },
    #[error("cannot get random numbers from the kernel")]
    RandomUnavailable,
    #[error("this host's clock is behind {0}, when existing certificates became valid; no certificate was created")]
    ClockBehind(String),
    #[error(transparent)]
    Host(#[from] HostError),
    /// Another attempt would fail too, so a first boot gives up.
    #[error("{}", .0.cause())]
    Refused(CommandError),
    #[error("{signer} does not respond: {cause}")]
    SignerUnreachable {
        signer: String,
        cause: String,
        /// Whether it has closed the connection without a word, as it does when it is busy.
        has_hung_up: bool,
    },
    #[error(
        "the CA key is not on this host ({})", .0.display()
    )]
    NoAuthority(PathBuf),
    #[error("a new CA would lock out {0}")]
    WouldLockOut(String),
}

impl Failure for PkiError {
    fn kind(&self) -> ErrorKind {
        match self {
            PkiError::WouldLockOut(_) => ErrorKind::RefusedForSafety,
            _ => ErrorKind::Failed,
        }
    }

    fn hints(&self) -> Vec<Hint> {
        match self {
            PkiError::Host(error) => error.hints(),
            PkiError::ClockBehind(_) => vec![Hint::run("correct the clock first", shell_command!["timedatectl"])],
            PkiError::SignerUnreachable { .. } => vec![Hint::text(
                "provision pki serve listens there if that host has the CA's key, and a valid token or other members",
            )],
            PkiError::NoAuthority(_) => vec![Hint::text(
                "a member gets it from the others with provision pki renew; if no host has it, put a copy of the key back",
            )],
            PkiError::WouldLockOut(_) => vec![
                Hint::run(
                    "to pause for their new files, run on your own machine",
                    shell_command!["provision", "pki", "rotate-ca", "--cluster", deployed::file_argument()],
                ),
                rerun::hint("to lock them out", &["--now"]),
            ],
            PkiError::Refused(error) => error.hints().to_vec(),
            _ => Vec::new(),
        }
    }
}

impl PkiError {
    fn file(path: PathBuf, why: impl std::fmt::Display) -> PkiError {
        PkiError::File {
            path,
            why: why.to_string(),
        }
    }

    fn refused(cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> PkiError {
        PkiError::Refused(CommandError::new(ErrorKind::Failed, cause))
    }
}
