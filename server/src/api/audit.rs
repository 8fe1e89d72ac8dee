//! The audit trail in the log: who has changed users, roles or members, and from where.
//!
//! The member that receives a request logs it, because only that member knows the client's address.

use std::net::SocketAddr;

use proto::authpb::Permission;
use tonic::{Request, Status};

use crate::handle::caller::Caller;
use crate::http::{ClientCertificate, remote_address};
use crate::telemetry::refused_clients::describe_range;

/// Clients choose the names, and must not fill the log with them.
const TEXT_CHARS_MAX: usize = 300;

/// A change that a client has requested. It is logged on drop, because it may take effect although the client has
/// cancelled the call.
pub(super) struct Audit {
    action: &'static str,
    target: String,
    by: String,
    from: Option<SocketAddr>,
    outcome: Option<Result<(), String>>,
}

impl Audit {
    pub(super) fn begin<T>(request: &Request<T>, caller: &Caller, action: &'static str, target: &str) -> Audit {
        // While authentication is off, only a certificate names the caller.
        let certificate = request.extensions().get::<ClientCertificate>();
        let by = caller
            .identity()
            .map(|it| &it.user)
            .or(certificate.map(|it| &it.common_name));
        Audit {
            action,
            target: shortened(target),
            by: by.map(|name| shortened(name)).unwrap_or_default(),
            from: remote_address(request.extensions()),
            outcome: None,
        }
    }

    /// Records the error of a step, if it has failed.
    pub(super) fn check<T>(&mut self, result: Result<T, Status>) -> Result<T, Status> {
        result.inspect_err(|status| self.outcome = Some(Err(status.message().to_owned())))
    }

    pub(super) fn finish<T>(mut self, result: Result<T, Status>) -> Result<T, Status> {
        self.outcome = Some(Ok(()));
        self.check(result)
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        let Audit { action, target, by, .. } = &*self;
        let from = self.from.map(|from| from.to_string());
        match &self.outcome {
            Some(Ok(())) => tracing::info!(subject = target, by, "remote-addr" = from, "audit: {action}"),
            None => tracing::info!(
                subject = target,
                by,
                "remote-addr" = from,
                "audit: {action}: cancelled, and may have taken effect"
            ),
            // Anyone can cause these, and warnings are rate-limited.
            Some(Err(error)) => tracing::warn!(
                subject = target,
                by,
                "remote-addr" = from,
                error,
                "audit: {action}: failed"
            ),
        }
    }
}

pub(super) fn log_failed_login(user: &str, from: Option<SocketAddr>, error: &str) {
    let from = from.map(|from| from.to_string());
    tracing::warn!(
        user = shortened(user),
        "remote-addr" = from,
        error,
        "audit: login with a password: failed"
    );
}

pub(super) fn describe_permission(permission: &Permission) -> String {
    format!(
        "{} {}",
        permission.perm_type().as_str_name(),
        describe_range(&permission.key, &permission.range_end)
    )
}

fn shortened(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}
