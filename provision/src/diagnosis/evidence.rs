//! The claims behind the word "Healthy", and the evidence that a host gathers for them.

use std::net::IpAddr;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::observation::Observed;
use crate::applications::ManagedUser;
use crate::backup::catalog::ahead::Ahead;
use crate::backup::ownership::CloneSign;
use crate::client::access::AccessState;
use crate::host::network::admission::Filter;

/// Scripts read the names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Claim {
    Commits,
    StaysUp,
    CanStart,
    Applications,
    Configuration,
    Backups,
    Readable,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", tag = "verdict", content = "reason")]
pub(crate) enum Verdict {
    Proven,
    Refuted(String),
    Unknown(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub(crate) struct JudgedClaim {
    pub(crate) claim: Claim,
    #[serde(flatten)]
    pub(crate) verdict: Verdict,
}

/// What only `status` gathers, because it adds entries to the log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Evidence {
    /// Whether an entry that was proposed through this host's member has been committed and applied.
    pub(crate) commit: Verdict,
    /// How long that has taken.
    pub(crate) commit_time: Option<Duration>,
    /// How often the server has recently ended after a successful start. `None` on a host without systemd.
    pub(crate) crashes: Option<Observed<usize>>,
    /// What the server would need for its next start, and may not use. `None` on a host without systemd.
    pub(crate) denied: Option<Observed<Vec<DeniedPath>>>,
    pub(crate) access: Observed<Access>,
    /// What may have stopped a member on purpose: the holder of the cluster's lock, another command on this host, or a
    /// reboot. `None` also if that cannot be read, as the lock cannot without a quorum.
    pub(crate) operation: Option<String>,
    /// Whether the bucket has a verified backup of the member's store. `None` without a bucket.
    pub(crate) is_in_bucket: Option<Observed<bool>>,
    /// The writes in the backups and the log archive that the member lacks, unless the operator has decided about them.
    pub(crate) other_store: Option<Observed<Option<Ahead>>>,
    /// What shows that the store also runs on another machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) clone_sign: Option<CloneSign>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Access {
    pub(crate) state: AccessState,
    /// The names in the certificates that have connected.
    pub(crate) connecting: Vec<String>,
    /// The users of the host's own `[[clients]]`.
    pub(crate) configured: Vec<ManagedUser>,
    /// Those of the cluster's file that was deployed last, if the host has a record of it.
    pub(crate) deployed: Option<Vec<ManagedUser>>,
    /// Whether the host's settings ask for authentication even without applications.
    pub(crate) requires_users: bool,
    /// Whether a port without TLS is kept for clients that have no user yet.
    pub(crate) has_plain_port: bool,
    /// The revocations that the host has recorded outside the store.
    pub(crate) revoked: crate::pki::RevokedUsers,
    /// The address that these applications were given, if the host no longer has it.
    pub(crate) lost_address: Option<IpAddr>,
    /// Why the host itself cannot connect to its member at that address.
    pub(crate) endpoint_error: Option<String>,
    /// The client port and what closes it, if certainly no other host can connect.
    pub(crate) closed_port: Option<(u16, Filter)>,
    pub(crate) blocked_clients: Vec<BlockedClient>,
    /// Why the firewall cannot be read, if no client shows that it lets other hosts in.
    pub(crate) firewall_error: Option<String>,
}

/// A client that could not connect again from any address that it has used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct BlockedClient {
    /// The name in its certificate.
    pub(crate) name: String,
    /// One of those addresses, and what blocks it.
    pub(crate) address: IpAddr,
    pub(crate) filter: Filter,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct DeniedPath {
    pub(crate) path: String,
    pub(crate) fix: AccessFix,
}

/// What must change so that the server can use a file or a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum AccessFix {
    Owner,
    OwnerMode,
    Group,
    GroupMode,
    /// Its file system is read-only.
    Mount,
    /// The path is missing, others use it too, or its owner and mode are not the cause.
    Operator,
}
