//! `holdfast serve`: runs a member with a configuration until a signal stops it.

use std::collections::BTreeSet;
use std::future::Future;
use std::io;
use std::ops::Deref;
use std::pin::pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use storage::disk::Disk;
use storage::disk::real::RealDisk;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::api::Api;
use crate::api::member_pages::MemberPages;
use crate::config::{Address, Config, ListenTls, Notice, TlsSettings};
use crate::handle::local_member::LocalMember;
use crate::http::sockets::{self, Socket, SocketOptions};
use crate::http::{
    self, ConnectionBudget, ConnectionLimits, ConnectionWorkers, HttpPolicy, Protocols,
    StatusProvider, Tls,
};
use crate::node::Node;
use crate::peer;
use crate::startup::settings_log;
use crate::startup::start_error::StartError;
use crate::sys::own_address::own_address;
use crate::sys::service_notify::ServiceNotify;
use crate::tasks::{
    auto_compaction, change_times, cluster_version, corruption, lease_expiry, nospace_disarm,
    publish,
};
use crate::telemetry::logging;
use crate::telemetry::logging::format_size;
use crate::telemetry::metrics::Metrics;
use crate::threads::failure::NodeFailure;

/// Exit code if the disk has failed, or if its data is corrupted or not for this server. A restart would not help,
/// so a service manager must not attempt one.
pub const EXIT_STORAGE: u8 = 3;
/// If a start takes longer than systemd would wait, its timeout is extended in steps of this length.
const START_EXTENSION: Duration = Duration::from_secs(30);
/// After this many election timeouts, a starting member has caught up with its cluster, or probably has no quorum.
const CATCH_UP_ELECTIONS: u32 = 5;
/// Pauses before an address is tried again.
const ADDRESS_PAUSE: Duration = Duration::from_secs(1);
const ADDRESS_PAUSE_MAX: Duration = Duration::from_secs(15);

/// A peer that reads nothing for this long is dead or partitioned; etcd's value.
const PEER_WRITE_STALL_MAX: Duration = Duration::from_secs(5);
/// How long a member continues after its removal; etcd's value.
const REMOVAL_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Why the server stopped.
#[derive(Debug, thiserror::Error)]
enum ServeError {
    /// It failed to start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// One of its threads failed.
    #[error(transparent)]
    Failure(#[from] NodeFailure),
    /// A system call failed.
    #[error("cannot {action}: {source}")]
    System { action: String, source: io::Error },
    /// The cluster has removed this member, so it is done.
    #[error(transparent)]
    Removed(NodeFailure),
    /// Its data differs from that of other members.
    #[error("this member refuses to serve: {0}")]
    Corrupt(String),
    /// The cluster did not accept what this member published.
    #[error("cannot publish this member: {0}")]
    Publish(String),
}

impl ServeError {
    fn system(action: impl Into<String>) -> impl FnOnce(io::Error) -> ServeError {
        let action = action.into();
        move |source| ServeError::System { action, source }
    }

    fn exit_code(&self) -> u8 {
        match self {
            ServeError::Start(StartError::Setting(_)) => crate::config::ConfigError::EXIT_CODE,
            ServeError::Start(StartError::Cluster(_)) => 1,
            ServeError::Corrupt(_)
            | ServeError::Start(_)
            | ServeError::Failure(NodeFailure::Storage(_) | NodeFailure::State(_)) => EXIT_STORAGE,
            _ => 1,
        }
    }
}

/// Runs a member until SIGTERM or SIGINT, or until it fails.
pub fn run(mut config: Config) -> ExitCode {
    let unknown_keys = Notice::unknown_keys(&config.notes);
    if let Err(error) = logging::start(config.log_level, config.log_format, &config.log_outputs) {
        let hint = unknown_keys.map_or_else(String::new, |keys| format!("; {keys}"));
        crate::sys::console::print_error(&format!("holdfast: {error}{hint}"));
        return ExitCode::from(crate::config::ConfigError::EXIT_CODE);
    }
    for note in &config.notes {
        note.log();
    }
    match own_address() {
        Some(host) if config.advertise_host(host) => {
            tracing::info!(%host, "detected default host for advertise");
        }
        Some(_) => {}
        None => tracing::info!("failed to detect default host"),
    }
    match serve_on_runtimes(config) {
        Ok(()) => ExitCode::SUCCESS,
        Err(ServeError::Removed(removed)) => {
            tracing::warn!("{removed}");
            // For systemd, a process that exits before it is ready has failed, and is restarted again and again.
            if let Ok(notify) = ServiceNotify::from_env() {
                notify.ready("removed from its cluster");
            }
            ExitCode::SUCCESS
        }
        Err(error) => {
            tracing::error!(%error, hint = unknown_keys, "the member has stopped");
            ExitCode::from(error.exit_code())
        }
    }
}

/// The runtimes for clients. Tasks of one runtime wait for each other, so neither is the runtime of the control plane:
/// peer traffic, the metrics listeners and the member's background work.
struct ClientRuntimes {
    /// Accepts connections, and runs TLS handshakes and HTTP/1, which includes health checks.
    listeners: Handle,
    /// Runs gRPC calls that have a task, and gateway requests.
    calls: Handle,
}

fn serve_on_runtimes(config: Config) -> Result<(), ServeError> {
    let control = runtime("control")?;
    let listeners = runtime("listeners")?;
    let calls = runtime("calls")?;
    let runtimes = ClientRuntimes {
        listeners: listeners.handle().clone(),
        calls: calls.handle().clone(),
    };
    control.block_on(serve(config, &runtimes))
}

fn runtime(name: &str) -> Result<Runtime, ServeError> {
    let runtime = Builder::new_multi_thread()
        .thread_name(name)
        .enable_all()
        .build();
    runtime.map_err(ServeError::system("start the runtime"))
}

async fn serve(config: Config, runtimes: &ClientRuntimes) -> Result<(), ServeError> {
    ignore_sighup()?;
    let notify =
        ServiceNotify::from_env().map_err(ServeError::system("reach the service manager"))?;
    settings_log::log(&config);

    // 1. Open the data directory and start the threads.
    notify.status("opening the data directory");
    notify.extend_timeout(START_EXTENSION);
    let metrics = Arc::new(Metrics::with_detail(config.metrics));
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let (node, config) = tokio::task::spawn_blocking({
        let metrics = metrics.clone();
        move || (Node::start(&config, &disk, metrics), config)
    })
    .await
    .expect("opening does not panic");
    let mut node = node?;
    let identity = node.member().identity();
    metrics.server.set_member_id(identity.member.0);
    report_features(&config, &metrics);
    defragment_at_start(&config, node.member());
    metrics.server.quota_backend_bytes.set(
        node.member()
            .limits()
            .quota
            .map_or(-1, |quota| i64::try_from(quota).unwrap_or(i64::MAX)),
    );
    tracing::info!(
        "local-member-id" = %identity.member,
        "cluster-id" = format!("{:x}", identity.cluster.0),
        new = node.is_new(),
        "opened the data directory"
    );

    // 2. Serve and report readiness, until a signal or a failure. Before this point, a signal terminates the process
    // immediately.
    let mut signals = Signals::install()?;
    let (mut client_listeners, mut peer_listeners) = (Listeners::new(), Listeners::new());
    let member = node.member().clone();
    let result = {
        let serving = async {
            let budget = ConnectionBudget::from_rlimit().map_err(io::Error::other);
            let budget = budget.map_err(ServeError::system("serve"))?;
            listen_to_peers(&config, &member, &notify, &budget, &mut peer_listeners).await?;
            listen_and_publish(
                &config,
                &member,
                &notify,
                &budget,
                runtimes,
                &mut client_listeners,
            )
            .await?;
            Box::pin(run_background_tasks(&config, &member, &notify)).await
        };
        tokio::select! {
            result = serving => result,
            failure = node.failure() => Err(handle_failure(failure).await),
            signal = signals.next() => {
                tracing::info!(signal, "received a signal; stopping");
                member.transfer_leadership_on_shutdown().await;
                Ok(())
            }
        }
    };

    // 3. Accept no new calls, let the running ones finish, close the connections to other members, stop the
    // threads.
    notify.stopping("stopping");
    if result.is_err() {
        // In-flight calls can no longer complete, so fail them immediately.
        member.fail_calls();
    }
    member.begin_shutdown();
    client_listeners.shutdown().await;
    member.release_queued_keys().await;
    member.transport().stop();
    peer_listeners.shutdown().await;
    drop(member);
    let stopped = tokio::task::spawn_blocking(|| node.stop())
        .await
        .expect("stopping does not panic");
    result?;
    stopped?;
    tracing::info!("stopped");
    Ok(())
}

/// Listeners that stop together.
struct Listeners {
    stop: watch::Sender<bool>,
    tasks: JoinSet<()>,
}

impl Listeners {
    fn new() -> Listeners {
        Listeners {
            stop: watch::Sender::new(false),
            tasks: JoinSet::new(),
        }
    }

    fn shutdown_signal(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut stopped = self.stop.subscribe();
        async move {
            // The sender outlives all listeners; if it were gone, stopping would be right, too.
            let _ = stopped.wait_for(|stopped| *stopped).await;
        }
    }

    async fn shutdown(&mut self) {
        self.stop.send_replace(true);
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

/// Defragments the database if that is configured and worthwhile. Clients are served meanwhile.
fn defragment_at_start(config: &Config, member: &Arc<LocalMember>) {
    let (threshold, state) = (config.defrag_threshold_bytes, member.state());
    if threshold == 0 {
        return;
    }
    if state.size - state.size_in_use < threshold {
        tracing::info!(
            "current-db-size-bytes" = state.size,
            "current-db-size" = format_size(state.size),
            "current-db-size-in-use-bytes" = state.size_in_use,
            "current-db-size-in-use" = format_size(state.size_in_use),
            "bootstrap-defrag-threshold-bytes" = threshold,
            "bootstrap-defrag-threshold" = format_size(threshold),
            "Skipping defragmentation"
        );
        return;
    }
    let member = member.clone();
    tokio::spawn(async move {
        if let Err(status) = member.defragment().await {
            tracing::warn!(error = status.message(), "failed to defragment");
        }
    });
}

/// Reports the feature gates of etcd that have an effect here.
fn report_features(config: &Config, metrics: &Metrics) {
    let checks = &config.corruption_checks;
    for (name, is_enabled) in [
        ("CompactHashCheck", checks.compactions.is_some()),
        ("InitialCorruptCheck", checks.at_start),
        ("LeaseCheckpoint", config.lease_checkpoint),
        ("LeaseCheckpointPersist", config.lease_checkpoint_persist),
    ] {
        metrics.server.set_feature(name, "ALPHA", is_enabled);
    }
}

async fn listen_to_peers(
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
        workers: None,
    };
    for Socket { listening, urls } in
        open_sockets(&config.listen_peer_urls, &options, notify).await?
    {
        let shutdown_signal = listeners.shutdown_signal();
        let transport = member.transport().clone();
        listeners
            .tasks
            .spawn(peer::serve(listening, transport, shutdown_signal));
        tracing::info!(address = urls, "serving peer traffic");
    }
    Ok(())
}

async fn listen_and_publish(
    config: &Config,
    member: &Arc<LocalMember>,
    notify: &ServiceNotify,
    budget: &ConnectionBudget,
    runtimes: &ClientRuntimes,
    listeners: &mut Listeners,
) -> Result<(), ServeError> {
    let workers = ConnectionWorkers::start(runtimes.calls.clone());
    let options = SocketOptions {
        tls: client_tls(config)?,
        reuse_port: config.socket_reuse_port,
        slots: budget.clients.clone(),
        limits: connection_limits(config),
        workers: Some(workers.map_err(ServeError::system("start the threads for connections"))?),
    };
    let pages = MemberPages::new(member.clone(), config);
    let separate_pages: Arc<dyn StatusProvider> = Arc::new(pages.for_separate_listeners(config));
    let pages: Arc<dyn StatusProvider> = Arc::new(pages);
    let http_urls = &config.listen_client_http_urls;
    let of_clients = if http_urls.is_empty() {
        Protocols::All
    } else {
        Protocols::Grpc
    };
    let mut client_listeners = Vec::new();
    for (urls, serves) in [
        (&config.listen_client_urls, of_clients),
        (http_urls, Protocols::Http),
    ] {
        let sockets = open_sockets(urls, &options, notify).await?.into_iter();
        client_listeners.extend(sockets.map(|socket| (socket, serves)));
    }
    let options = SocketOptions {
        slots: budget.metrics.clone(),
        workers: None,
        ..options
    };
    for Socket { listening, urls } in
        open_sockets(&config.listen_metrics_urls, &options, notify).await?
    {
        let shutdown_signal = listeners.shutdown_signal();
        let served = http::serve_metrics(listening, separate_pages.clone(), shutdown_signal);
        listeners.tasks.spawn(served);
        tracing::info!(address = urls, "serving metrics");
    }

    // Clients are served once there is a leader and the cluster knows this member.
    notify.status("waiting for a leader");
    let mut published = pin!(publish_with_quorum(config, member, notify));
    let in_time =
        tokio::time::timeout(config.election_timeout * CATCH_UP_ELECTIONS, &mut published).await;
    warn_on_peer_url_mismatch(config, member);
    match in_time {
        Ok(published) => published?,
        Err(_) => published.await?,
    }
    if config.corruption_checks.at_start {
        let compared = corruption::check_at_start(member).await;
        compared.map_err(ServeError::Corrupt)?;
    }
    for (Socket { listening, urls }, serves) in client_listeners {
        let api = {
            let _entered = runtimes.calls.enter();
            Api::new(member.clone())
        };
        let policy = HttpPolicy {
            protocols: serves,
            origins: config.cors.clone(),
            hosts: config.host_whitelist.clone(),
            gateway: config.enable_grpc_gateway,
            status_page: config.status_page,
        };
        let shutdown_signal = listeners.shutdown_signal();
        let served = http::serve(
            listening,
            api.clone(),
            Some(api.unary()),
            match serves {
                Protocols::Http => separate_pages.clone(),
                Protocols::All | Protocols::Grpc => pages.clone(),
            },
            policy,
            shutdown_signal,
        );
        listeners.tasks.spawn_on(served, &runtimes.listeners);
        let traffic = serves.name();
        if urls.contains("https://") || urls.contains("unixs://") {
            tracing::info!(traffic, address = urls, "serving client traffic securely");
        }
        if urls.contains("http://") || urls.contains("unix://") {
            tracing::info!(
                traffic,
                address = urls,
                "serving client traffic insecurely; this is strongly discouraged!"
            );
        }
    }
    let addresses: Vec<&str> = config
        .listen_client_urls
        .iter()
        .map(|url| url.as_str())
        .collect();
    notify.ready(&format!("serving clients on {}", addresses.join(", ")));
    tracing::info!("ready to serve client requests");
    Ok(())
}

/// Publishes this member, waiting indefinitely for a quorum.
async fn publish_with_quorum(
    config: &Config,
    member: &LocalMember,
    notify: &ServiceNotify,
) -> Result<(), ServeError> {
    let mut published = pin!(publish::publish(config, member));
    loop {
        if let Ok(result) = tokio::time::timeout(START_EXTENSION / 2, &mut published).await {
            return result.map_err(|status| ServeError::Publish(status.message().to_owned()));
        }
        tracing::warn!("no quorum yet; waiting for other members");
        notify.extend_timeout(START_EXTENSION);
    }
}

/// Warns if this member's peer URLs in the cluster differ from its flags, which apply only at the first start.
fn warn_on_peer_url_mismatch(config: &Config, member: &LocalMember) {
    let (id, state) = (member.identity().member, member.state());
    let Some(own) = state.members.get(id).filter(|_| config.peer_urls_are_set) else {
        return;
    };
    let configured = config.initial_advertise_peer_urls.iter();
    let configured: BTreeSet<&str> = configured.map(|url| url.as_str()).collect();
    if configured == own.peer_urls.iter().map(String::as_str).collect() {
        return;
    }
    let configured = Vec::from_iter(configured).join(",");
    tracing::warn!(
        "cluster-peer-urls" = own.peer_urls.join(","),
        "initial-advertise-peer-urls" = configured,
        "other members dial this one at other URLs than those in --initial-advertise-peer-urls; if it has \
         moved, run `etcdctl member update {id} --peer-urls={configured}`; if the quorum is lost for good, \
         start one member with --force-new-cluster first"
    );
}

/// The background work of a serving member, which never ends.
async fn run_background_tasks(
    config: &Config,
    member: &Arc<LocalMember>,
    notify: &ServiceNotify,
) -> Result<(), ServeError> {
    let compaction = auto_compaction::run(config.auto_compaction, member.clone());
    let nospace_disarm = nospace_disarm::run(config.nospace_auto_disarm, member.clone());
    let corruption = corruption::run(config.corruption_checks, member.clone());
    tokio::select! {
        () = corruption => unreachable!("corruption checks never end"),
        () = cluster_version::run(member.clone()) => unreachable!("it never ends"),
        () = change_times::run(member.clone()) => unreachable!("it never ends"),
        () = nospace_disarm => unreachable!("it never ends"),
        () = compaction => unreachable!("compaction never ends"),
        () = lease_expiry::run(member.clone()) => unreachable!("expiring leases never ends"),
        () = feed_watchdog(notify, member) => unreachable!("the watchdog never ends"),
    }
}

/// Converts the failure of a thread to the error that stops the server.
async fn handle_failure(failure: NodeFailure) -> ServeError {
    match failure {
        NodeFailure::Removed => {
            // The client that requested the removal gets its response, and the other members learn of it.
            tokio::time::sleep(REMOVAL_GRACE_PERIOD).await;
            ServeError::Removed(failure)
        }
        other => other.into(),
    }
}

/// Ignores SIGHUP. Hooks send it after they have renewed a certificate or rotated a log, and systemd regards an
/// exit by it as a clean one. Certificates are reloaded automatically.
fn ignore_sighup() -> Result<(), ServeError> {
    let hangups = signal(SignalKind::hangup());
    let mut hangups = hangups.map_err(ServeError::system("wait for SIGHUP"))?;
    tokio::spawn(async move {
        while hangups.recv().await.is_some() {
            tracing::info!("received SIGHUP; there is nothing to reload");
        }
    });
    Ok(())
}

/// The signals that stop a member gracefully.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    fn install() -> Result<Signals, ServeError> {
        let take =
            |kind, name: &str| signal(kind).map_err(ServeError::system(format!("wait for {name}")));
        Ok(Signals {
            terminate: take(SignalKind::terminate(), "SIGTERM")?,
            interrupt: take(SignalKind::interrupt(), "SIGINT")?,
        })
    }

    /// Waits for a signal; returns its name.
    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

/// Reports to systemd's watchdog that the member works: all its threads have responded.
async fn feed_watchdog(notify: &ServiceNotify, member: &LocalMember) {
    let Some(interval) = notify.watchdog_ping_interval() else {
        return std::future::pending().await;
    };
    loop {
        tokio::time::sleep(interval).await;
        if member.ping().await {
            notify.ping_watchdog();
        }
    }
}

/// The configured TLS for clients, if any.
fn client_tls(config: &Config) -> Result<Option<Arc<Tls>>, ServeError> {
    let urls = config.listen_client_urls.iter();
    let urls = urls.chain(&config.advertise_client_urls);
    let hosts = urls.map(|url| url.host().to_owned()).collect();
    Ok(load_tls(config, config.tls.as_ref(), "client", hosts)?.map(Arc::new))
}

/// The configured TLS for other members, if any.
fn peer_tls(config: &Config) -> Result<Option<Arc<Tls>>, ServeError> {
    let urls = config.listen_peer_urls.iter();
    let urls = urls.chain(&config.initial_advertise_peer_urls);
    let hosts = urls.map(|url| url.host().to_owned()).collect();
    let tls = load_tls(config, config.peer_tls.as_ref(), "peer", hosts)?;
    let tls = tls.map(Tls::for_peers);
    let tls = tls.map(|tls| {
        if config.peer_skip_client_san_verification {
            tls
        } else {
            tls.verify_remote_address()
        }
    });
    Ok(tls.map(Arc::new))
}

fn load_tls(
    config: &Config,
    tls: Option<&ListenTls>,
    dir: &str,
    hosts: Vec<String>,
) -> Result<Option<Tls>, ServeError> {
    let settings = match tls {
        None => return Ok(None),
        Some(ListenTls::Files(settings)) => settings.clone(),
        Some(ListenTls::SelfSigned(years)) => {
            let dir = config.data_dir.join("fixtures").join(dir);
            let made = http::self_signed(&dir, hosts, *years);
            let (certificate, key) = made.map_err(ServeError::system(format!(
                "create a certificate in {}",
                dir.display()
            )))?;
            TlsSettings {
                certificate,
                key,
                ..TlsSettings::default()
            }
        }
    };
    let tls = Tls::new(settings);
    let tls = tls.map_err(|error| StartError::Setting(format!("cannot serve TLS: {error}")))?;
    Ok(Some(tls))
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
            Ok(sockets) => return Ok(sockets),
            Err(failed) => failed,
        };
        let is_transient = matches!(error.kind(), AddrInUse | AddrNotAvailable);
        if !notify.has_manager() || !is_transient {
            return Err(ServeError::system(format!("listen on {urls}"))(error));
        }
        notify.status(&format!("cannot listen on {urls} yet: {error}"));
        notify.extend_timeout(pause + START_EXTENSION);
        tracing::warn!(address = urls, %error, retry = ?pause, "cannot listen yet; trying again");
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(ADDRESS_PAUSE_MAX);
    }
}
