//! Opens the listeners for peers, clients and metrics. Clients are served once the member is published.

use std::collections::BTreeSet;
use std::future::Future;
use std::io;
use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;

use super::tls::{client_tls, peer_tls};
use super::{ClientRuntimes, START_EXTENSION, ServeError, unit_status};
use crate::api::Api;
use crate::api::member_pages::MemberPages;
use crate::config::{Address, Config};
use crate::handle::local_member::LocalMember;
use crate::http::sockets::{self, Socket, SocketOptions};
use crate::http::{self, ConnectionBudget, ConnectionLimits, ConnectionWorkers, HttpPolicy, Protocols, StatusProvider};
use crate::peer;
use crate::startup::root_password;
use crate::sys::service_notify::ServiceNotify;
use crate::tasks::{corruption, publish};
use crate::telemetry::metrics::Metrics;

/// After this many election timeouts, a starting member has caught up with its cluster, or probably has no quorum.
const CATCH_UP_ELECTIONS: u32 = 5;
/// The pause before another attempt to bind an address.
const ADDRESS_PAUSE: Duration = Duration::from_secs(1);
const ADDRESS_PAUSE_MAX: Duration = Duration::from_secs(15);

/// Names a Unix socket that serves what `--listen-metrics-urls` serves. The container image sets it. It is not a flag,
/// because etcd rejects a flag whose variable is set too, and the image must accept every command line.
const HEALTH_SOCKET_VARIABLE: &str = "HOLDFAST_HEALTH_SOCKET";

/// A peer that reads nothing for this long is dead or partitioned; etcd's value.
const PEER_WRITE_STALL_MAX: Duration = Duration::from_secs(5);

/// Listeners that stop together.
pub(super) struct Listeners {
    stop: watch::Sender<bool>,
    tasks: JoinSet<()>,
}

impl Listeners {
    pub(super) fn new() -> Listeners {
        Listeners {
            stop: watch::Sender::new(false),
            tasks: JoinSet::new(),
        }
    }

    fn shutdown_signal(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut stopped = self.stop.subscribe();
        async move {
            // The sender outlives all listeners. If the sender were dropped, the listener should stop too, so the error
            // is ignored.
            let _ = stopped.wait_for(|stopped| *stopped).await;
        }
    }

    /// Closes the sockets, and tells the clients to start no more calls.
    pub(super) fn begin_shutdown(&self) {
        self.stop.send_replace(true);
    }

    pub(super) async fn shutdown(&mut self) {
        self.begin_shutdown();
        while self.tasks.join_next().await.is_some() {}
    }
}

fn connection_limits(config: &Config) -> ConnectionLimits {
    ConnectionLimits {
        streams: config.max_concurrent_streams,
        keepalive_interval: config.grpc_keepalive_interval,
        keepalive_timeout: config.grpc_keepalive_timeout,
        write_stall_max: None,
    }
}

pub(super) async fn listen_to_peers(
    config: &Config,
    member: &LocalMember,
    notify: &ServiceNotify,
    budget: &ConnectionBudget,
    listeners: &mut Listeners,
) -> Result<(), ServeError> {
    let options = SocketOptions {
        tls: peer_tls(config)?,
        reuse_port: config.socket_reuse_port,
        slots: budget.peers.clone(),
        limits: ConnectionLimits {
            write_stall_max: Some(PEER_WRITE_STALL_MAX),
            ..connection_limits(config)
        },
        workers: Some(member.transport().connection_workers()),
    };
    for Socket { listening, urls, .. } in open_sockets(&config.listen_peer_urls, &options, notify).await? {
        let shutdown_signal = listeners.shutdown_signal();
        let transport = member.transport().clone();
        let served = peer::serve(listening, transport, shutdown_signal);
        listeners.tasks.spawn(served);
        tracing::info!(address = urls, "serving peer traffic");
    }
    Ok(())
}

/// The sockets for clients, each with its protocols, and those for metrics.
pub(super) struct ClientSockets {
    pub(super) clients: Vec<(Socket, Protocols)>,
    pub(super) metrics: Vec<Socket>,
}

pub(super) async fn open_client_sockets(
    config: &Config,
    metrics: &Metrics,
    notify: &ServiceNotify,
    budget: &ConnectionBudget,
    runtimes: &ClientRuntimes,
) -> Result<ClientSockets, ServeError> {
    let workers = ConnectionWorkers::start(runtimes.calls.clone());
    let options = SocketOptions {
        tls: client_tls(config, metrics)?,
        reuse_port: config.socket_reuse_port,
        slots: budget.clients.clone(),
        limits: connection_limits(config),
        workers: Some(workers.map_err(ServeError::system("start the threads for connections"))?),
    };
    let http_urls = &config.listen_client_http_urls;
    let client_protocols = if http_urls.is_empty() {
        Protocols::All
    } else {
        Protocols::Grpc
    };
    let mut client_listeners = Vec::new();
    for (urls, protocols) in [
        (&config.listen_client_urls, client_protocols),
        (http_urls, Protocols::Http),
    ] {
        let sockets = open_sockets(urls, &options, notify).await?.into_iter();
        client_listeners.extend(sockets.map(|socket| (socket, protocols)));
    }
    let options = SocketOptions {
        slots: budget.metrics.clone(),
        workers: None,
        ..options
    };
    let mut metrics_sockets = open_sockets(&config.listen_metrics_urls, &options, notify).await?;
    metrics_sockets.extend(open_health_socket(&options).await);
    Ok(ClientSockets {
        clients: client_listeners,
        metrics: metrics_sockets,
    })
}

pub(super) fn http_policy(config: &Config, protocols: Protocols) -> HttpPolicy {
    HttpPolicy {
        protocols,
        origins: config.cors.clone(),
        hosts: config.host_whitelist.clone(),
        gateway: config.enable_grpc_gateway,
        status_page: config.status_page,
    }
}

pub(super) async fn listen_and_publish(
    config: &Config,
    member: &Arc<LocalMember>,
    notify: &ServiceNotify,
    budget: &ConnectionBudget,
    runtimes: &ClientRuntimes,
    listeners: &mut Listeners,
) -> Result<(), ServeError> {
    let sockets = open_client_sockets(config, member.metrics(), notify, budget, runtimes).await?;
    let pages = MemberPages::new(member.clone(), config);
    let separate_pages: Arc<dyn StatusProvider> = Arc::new(pages.for_separate_listeners(config));
    let pages: Arc<dyn StatusProvider> = Arc::new(pages);
    for Socket { listening, urls, .. } in sockets.metrics {
        let shutdown_signal = listeners.shutdown_signal();
        let served = http::serve_metrics(listening, separate_pages.clone(), shutdown_signal);
        listeners.tasks.spawn(served);
        tracing::info!(address = urls, "serving metrics");
    }

    // Clients are served once there is a leader and the cluster knows this member.
    notify.status("waiting for a leader");
    let mut published = pin!(publish_with_quorum(config, member, notify));
    let in_time = tokio::time::timeout(config.election_timeout * CATCH_UP_ELECTIONS, &mut published).await;
    warn_on_peer_url_mismatch(config, member);
    match in_time {
        Ok(published) => published?,
        Err(_) => published.await?,
    }
    super::auth_request::fulfil(config, member).await?;
    root_password::require_auth(&member.state().auth)?;
    if config.corruption_checks.at_start {
        let compared = corruption::check_at_start(member).await;
        compared.map_err(ServeError::Corrupt)?;
    }
    for (socket, protocols) in sockets.clients {
        let api = {
            let _entered = runtimes.calls.enter();
            Api::new(member.clone())
        };
        let policy = http_policy(config, protocols);
        let shutdown_signal = listeners.shutdown_signal();
        let served = http::serve(
            socket.listening,
            api.clone(),
            Some(api.unary()),
            match protocols {
                Protocols::Http => separate_pages.clone(),
                Protocols::All | Protocols::Grpc => pages.clone(),
            },
            policy,
            shutdown_signal,
        );
        listeners.tasks.spawn_on(served, &runtimes.listeners);
        log_client_socket(&socket.urls, socket.is_local, protocols);
    }
    notify.ready(&unit_status::serving(config));
    tracing::info!(status = "SERVING", "ready to serve client requests");
    Ok(())
}

fn log_client_socket(address: &str, is_local: bool, protocols: Protocols) {
    let traffic = protocols.name();
    if address.contains("https://") || address.contains("unixs://") {
        tracing::info!(traffic, address, "serving client traffic securely");
    }
    if address.contains("http://") || address.contains("unix://") {
        if is_local {
            tracing::info!(traffic, address, "serving client traffic to this host, without TLS");
        } else {
            let message = "serving client traffic insecurely; this is strongly discouraged!";
            tracing::info!(traffic, address, "{message}");
        }
    }
}

/// Opens the socket for `holdfast health --socket`, if one is wanted. The member also runs without it.
async fn open_health_socket(options: &SocketOptions) -> Vec<Socket> {
    let path = std::env::var(HEALTH_SOCKET_VARIABLE).unwrap_or_default();
    if path.is_empty() {
        return Vec::new();
    }
    let opened = match Address::parse_remote(&format!("unix://{path}")) {
        Ok(url) => sockets::open(&[&url], options).await.map_err(|(_, error)| error),
        Err(error) => Err(io::Error::other(error)),
    };
    opened.unwrap_or_else(|error| {
        tracing::warn!(path, %error, "cannot open {HEALTH_SOCKET_VARIABLE}");
        Vec::new()
    })
}

/// Publishes this member, waiting indefinitely for a quorum.
async fn publish_with_quorum(config: &Config, member: &LocalMember, notify: &ServiceNotify) -> Result<(), ServeError> {
    let mut published = pin!(async {
        super::v2_join::check(config, member, notify).await?;
        let result = publish::publish(config, member).await;
        result.map_err(|status| ServeError::Publish(status.message().to_owned()))
    });
    loop {
        if let Ok(result) = tokio::time::timeout(START_EXTENSION / 2, &mut published).await {
            return result;
        }
        if member.leader() == 0 {
            tracing::warn!("no quorum yet; waiting for other members");
        } else {
            tracing::info!(
                "applied-index" = member.state().applied.index,
                "not ready yet; catching up with the leader"
            );
        }
        notify.extend_timeout(START_EXTENSION);
    }
}

/// Warns if this member's peer URLs in the cluster differ from its flags, which apply only at the first start.
fn warn_on_peer_url_mismatch(config: &Config, member: &LocalMember) {
    let (id, state) = (member.identity().member, member.state());
    let Some(own) = state.members.get(id).filter(|_| config.peer_urls_are_set) else {
        return;
    };
    let configured: BTreeSet<&str> = config
        .initial_advertise_peer_urls
        .iter()
        .map(|url| url.as_str())
        .collect();
    if configured == own.peer_urls.iter().map(String::as_str).collect() {
        return;
    }
    let configured = Vec::from_iter(configured).join(",");
    tracing::warn!(
        "cluster-peer-urls" = own.peer_urls.join(","),
        "initial-advertise-peer-urls" = configured,
        "other members dial this member at URLs that differ from --initial-advertise-peer-urls; if it has \
         moved, run `etcdctl member update {id} --peer-urls={configured}`; if the quorum is lost for good, \
         start one member with --force-new-cluster first"
    );
}

/// Opens the sockets for these URLs. Under a service manager, retries while an address is not yet assigned or a port is
/// still in use, since a restart would not help.
async fn open_sockets<U: Deref<Target = Address>>(
    urls: &[U],
    options: &SocketOptions,
    notify: &ServiceNotify,
) -> Result<Vec<Socket>, ServeError> {
    use io::ErrorKind::{AddrInUse, AddrNotAvailable};
    let urls: Vec<&Address> = urls.iter().map(Deref::deref).collect();
    let mut pause = ADDRESS_PAUSE;
    loop {
        let (urls, error) = match sockets::open(&urls, options).await {
            Ok(sockets) => {
                let has_retried = pause > ADDRESS_PAUSE;
                if has_retried {
                    notify.clear_errno();
                }
                return Ok(sockets);
            }
            Err(failed) => failed,
        };
        let is_transient = matches!(error.kind(), AddrInUse | AddrNotAvailable);
        if !notify.has_manager() || !is_transient {
            return Err(ServeError::system(format!("listen on {urls}"))(error));
        }
        notify.error(&format!("cannot listen on {urls} yet: {error}"));
        notify.extend_timeout(pause + START_EXTENSION);

        // `systemctl start` waits meanwhile, and the unit does not fail, so this is its only line of priority `err`.
        if pause == ADDRESS_PAUSE {
            tracing::error!(address = urls, %error, retry = ?pause, "cannot listen yet; trying again");
        } else {
            tracing::warn!(address = urls, %error, retry = ?pause, "cannot listen yet; trying again");
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(ADDRESS_PAUSE_MAX);
    }
}
