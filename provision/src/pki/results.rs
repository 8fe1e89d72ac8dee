//! The results of `provision pki` and `provision token`.

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::RotationPhase;

#[derive(Serialize, JsonSchema)]
pub(crate) struct InitializedCa {
    /// Whether this run has created the CA.
    pub(crate) founded: bool,
    /// The number of new certificates.
    pub(crate) made: usize,
    /// The SHA-256 of the CA's certificate.
    pub(crate) fingerprint: String,
    pub(crate) dir: PathBuf,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct IssuedCertificates {
    /// The number of new certificates.
    pub(crate) made: usize,
    pub(crate) dir: PathBuf,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct RenewedCertificates {
    /// The number of renewed certificates.
    pub(crate) made: usize,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct ClientRenewal {
    pub(crate) renewed: bool,
    /// The certificate's expiry, in Unix seconds.
    pub(crate) not_after: i64,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct CertificateCounts {
    pub(crate) certificates: usize,
    /// How many of them need attention.
    pub(crate) urgent: usize,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct SignerRun {
    /// False if no token was valid and no host had joined.
    pub(crate) served: bool,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct RotationResult {
    /// Whether the rotation is complete.
    pub(crate) rotated: bool,
    /// The phase in which an incomplete rotation waits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) phase: Option<RotationPhase>,
    /// The number of members that it waits for; absent with `--cluster`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) waiting: Option<usize>,
}

impl RotationResult {
    pub(crate) const COMPLETE: RotationResult = RotationResult {
        rotated: true,
        phase: None,
        waiting: None,
    };
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub(crate) struct CreatedToken {
    pub(crate) token: String,
    pub(crate) id: String,
    /// The expiry, in Unix seconds.
    pub(crate) ends: u64,
    /// Whether the signing server runs.
    pub(crate) serving: bool,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct TokenCount {
    /// The number of valid tokens.
    pub(crate) tokens: usize,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct RevokedToken {
    /// The token's ID.
    pub(crate) revoked: String,
}
