//! The process of a member whose committed entries conflict with its leader's log.
//!
//! The member may be the only one with acknowledged writes, so its data stays closed, and no peer can reach it. The process
//! keeps running, so that health checks, metrics and the gateway give the reason.
//!
//! gRPC clients get no response at all. etcd's Go client sends a share of its calls over each connection that is ready, and
//! repeats no write, so any error would fail writes that the other members could serve.

use std::convert::Infallible;
use std::future::{Ready, pending, ready};
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tonic::Status;
use tower_service::Service;

use super::listeners::{http_policy, open_client_sockets};
use super::{ClientRuntimes, ServeError, Signals};
use crate::config::Config;
use crate::http::{
    Alarms, CallBody, CallLimits, CheckFuture, ConnectionBudget, Protocols, StatusProvider, Versions, remote_address,
    serve, serve_metrics,
};
use crate::sys::memory;
use crate::sys::memory_budget::{BufferMemory, MemoryBudget, Owner};
use crate::sys::service_notify::ServiceNotify;
use crate::telemetry::metrics::Metrics;

const ADVICE: &str = "The disks of a majority were probably rolled back, and each side may have acknowledged writes that the \
    other lacks. Save the keys of this member and of its leader with `holdfast snapshot export --data-dir DIR --output FILE`. \
    Then restore the cluster from one of the files, or replace this member if the others have a quorum";
/// No request is executed, so this only bounds what the gateway reads.
const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// Refuses all requests until a signal stops the process.
pub(super) async fn report(
    config: &Config,
    conflict: &str,
    runtimes: &ClientRuntimes,
    signals: &Signals,
) -> Result<(), ServeError> {
    let reason = format!("this member's log has diverged, so it does not serve: {conflict}");
    tracing::error!("{reason}. {ADVICE}");
    let metrics = Arc::new(Metrics::with_detail(config.metrics));
    metrics.server.diverged.set(1);

    let member = DivergedMember {
        reason,
        metrics,
        request_memory: memory::unfinished_requests(),
    };
    tokio::select! {
        result = listen(config, member, runtimes) => result,
        signal = signals.stop_gracefully() => {
            tracing::info!(signal, "received a signal; stopping");
            Ok(())
        }
    }
}

async fn listen(config: &Config, member: DivergedMember, runtimes: &ClientRuntimes) -> Result<(), ServeError> {
    let notify = ServiceNotify::from_env().map_err(ServeError::system("reach the service manager"))?;
    let budget = ConnectionBudget::from_rlimit()
        .map_err(io::Error::other)
        .map_err(ServeError::system("serve"))?;
    let sockets = open_client_sockets(config, &member.metrics, &notify, &budget, runtimes).await?;

    let pages: Arc<dyn StatusProvider> = Arc::new(member.clone());
    for socket in sockets.metrics {
        tokio::spawn(serve_metrics(socket.listening, pages.clone(), pending()));
    }
    for (mut socket, protocols) in sockets.clients {
        socket.listening.refuses_http2 = protocols != Protocols::Http;
        let policy = http_policy(config, protocols);
        tokio::spawn(serve(
            socket.listening,
            member.clone(),
            None,
            pages.clone(),
            policy,
            pending(),
        ));
    }

    // Otherwise `systemctl start` and the host's boot would wait for ever.
    notify.ready(&member.reason);
    while let Some(interval) = notify.watchdog_ping_interval() {
        notify.ping_watchdog();
        tokio::time::sleep(interval).await;
    }
    pending().await
}

#[derive(Clone)]
struct DivergedMember {
    reason: String,
    metrics: Arc<Metrics>,
    request_memory: MemoryBudget,
}

impl Service<http::Request<CallBody>> for DivergedMember {
    type Response = http::Response<tonic::body::Body>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Request<CallBody>) -> Self::Future {
        ready(Ok(Status::unavailable(&self.reason).into_http()))
    }
}

impl StatusProvider for DivergedMember {
    fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    fn divergence(&self) -> Option<&str> {
        Some(&self.reason)
    }

    fn has_leader(&self) -> bool {
        false
    }

    fn call_limits(&self) -> CallLimits {
        CallLimits {
            message_bytes: MESSAGE_BYTES_MAX,
            slow_threshold: Duration::MAX,
        }
    }

    fn request_memory(&self, _: &http::HeaderMap, extensions: &http::Extensions) -> BufferMemory {
        BufferMemory::new(
            self.request_memory.clone(),
            Owner::new(None, remote_address(extensions)),
        )
    }

    /// Unknown, so the stricter rules apply.
    fn is_auth_enabled(&self) -> bool {
        true
    }

    fn is_learner(&self) -> bool {
        false
    }

    fn alarms(&self) -> Alarms {
        Alarms::default()
    }

    fn serializable_read(&self) -> CheckFuture<'_> {
        Box::pin(ready(Err(self.reason.clone())))
    }

    fn linearizable_read(&self) -> CheckFuture<'_> {
        self.serializable_read()
    }

    fn variables(&self) -> String {
        "{}".to_owned()
    }

    fn versions(&self) -> Versions {
        Versions::default()
    }
}
