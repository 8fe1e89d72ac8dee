//! Seeds: what each host needs so that hosts from one image form a cluster without a login.
//!
//! A seed is one `#cloud-config` text with the host's name, root's SSH keys and two files: the host's configuration and
//! a [`SeedDocument`]. Where cloud-init runs, it writes the files; elsewhere `provision first-boot` does. No seed has
//! a private key: `pki/seed.rs` describes how the hosts get their certificates.

mod directory;
mod disk;
mod user_data;

pub(crate) use directory::{SeedFiles, SeedSet, write_seeds};

use serde::{Deserialize, Serialize};

use crate::pki::{StoredToken, TokenSecret};

/// The content of [`crate::paths::SEED_FILE`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SeedDocument {
    /// When the seed stops working, in Unix seconds.
    pub(crate) expires_at: u64,
    /// Absent unless the cluster has its own CA.
    pub(crate) enrollment: Option<Enrollment>,
    /// A static address, as cloud-init's network-config; absent for DHCP.
    pub(crate) network_config: Option<serde_json::Value>,
}

/// How a host gets its certificates.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Enrollment {
    /// The first host creates the CA, and signs for the holders of these tokens.
    CreateCa { tokens: Vec<StoredToken> },
    /// The other hosts request certificates from the URL `signer`.
    Join { signer: String, token: TokenSecret },
}
