//! A member's `/health` endpoint.

use std::time::Duration;

use serde::Deserialize;

use super::http_get::{HttpGetError, http_get};
use super::{MemberAddress, TlsError};
use crate::client::net::HttpError;

/// Timeout for the requests that a member answers immediately.
const IMMEDIATE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a health request. The server's own health check gives up after 5 s plus two election timeouts.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(10);

/// The `/health` endpoint, ignoring the NOSPACE alarm.
const WITHOUT_NO_SPACE: &str = "/health?exclude=NOSPACE";
/// The reason that `/health` reports in a cluster that is out of space.
const NO_SPACE: &str = "ALARM NOSPACE";

/// How the reason of a diverged member begins.
const DIVERGED: &str = "DIVERGED: ";

/// The health that a member reports.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct Health {
    /// `"true"` if healthy.
    health: String,
    #[serde(default)]
    pub(crate) reason: String,
    /// Whether the NOSPACE alarm is the only problem.
    #[serde(skip)]
    only_no_space: bool,
}

/// What the NOSPACE alarm means, and how to clear it.
pub(crate) const OUT_OF_SPACE: &str = "the cluster rejects writes; to make room: provision defrag --recover-space";

/// Why the health is unknown.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HealthError {
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("{url} does not respond: {source}")]
    NoResponse { url: String, source: HttpError },
    #[error("{url} is neither holdfast nor etcd: its response is {got:?}")]
    NotAMember { url: String, got: String },
}

impl Health {
    pub(crate) fn is_healthy(&self) -> bool {
        self.health == "true"
    }

    /// Whether the member serves reads and counts towards the quorum. This is also true of a member that is out of
    /// space, although such a member rejects writes.
    pub(crate) fn is_serving(&self) -> bool {
        self.is_healthy() || self.only_no_space
    }

    /// Whether the member rejects writes because the cluster is out of space.
    pub(crate) fn is_out_of_space(&self) -> bool {
        self.reason == NO_SPACE
    }

    /// Why the member is unhealthy, and what the operator can do about it.
    pub(crate) fn problem(&self) -> String {
        match (self.is_out_of_space(), self.reason.as_str()) {
            (true, _) => format!("{NO_SPACE}: {OUT_OF_SPACE}"),
            (false, "") => "unhealthy".to_owned(),
            (false, reason) => format!("unhealthy: {reason}"),
        }
    }
}

/// Whether the member runs holdfast, not etcd.
pub(crate) fn is_holdfast(client: &MemberAddress) -> bool {
    runs_holdfast(client) == Some(true)
}

/// As [`is_holdfast`], but `None` if the member does not respond.
pub(crate) fn runs_holdfast(client: &MemberAddress) -> Option<bool> {
    let page = http_get(client.for_http(), "/version", IMMEDIATE_TIMEOUT).ok();
    let page = page.filter(|page| page.status == 200)?;
    let program = page.header("server");
    Some(program.is_some_and(|program| program.starts_with("holdfast/")))
}

/// Why the member does not serve, if it says that it has diverged. It does so even at an address that is only for gRPC.
pub(super) fn divergence(client: &MemberAddress) -> Option<String> {
    let response = http_get(client, "/health?serializable=true", IMMEDIATE_TIMEOUT).ok()?;
    let health: Health = serde_json::from_str(&response.body).ok()?;
    health.reason.strip_prefix(DIVERGED).map(str::to_owned)
}

/// Requests the health of a member.
///
/// # Errors
/// When there is no response, the response does not come from a member, or a certificate file is invalid.
pub(crate) fn health(client: &MemberAddress) -> Result<Health, HealthError> {
    let health = request_health(client, "/health")?;
    if !health.is_out_of_space() {
        return Ok(health);
    }
    // The NOSPACE alarm is reported first and hides all other problems, so ask again with that alarm excluded.
    let other = request_health(client, WITHOUT_NO_SPACE)?;
    Ok(if other.is_healthy() || other.is_out_of_space() {
        Health {
            only_no_space: true,
            ..health
        }
    } else {
        other
    })
}

fn request_health(client: &MemberAddress, path: &str) -> Result<Health, HealthError> {
    let client = client.for_http();
    let url = format!("{client}/health");
    let response = match http_get(client, path, HEALTH_TIMEOUT) {
        Ok(response) => response,
        Err(HttpGetError::Tls(error)) => return Err(error.into()),
        Err(HttpGetError::NoResponse(source)) => {
            return Err(HealthError::NoResponse { url, source });
        }
    };
    serde_json::from_str(&response.body).map_err(|_| HealthError::NotAMember {
        url,
        got: response.body.lines().next().unwrap_or_default().to_owned(),
    })
}
