//! `holdfast serve`: runs a member with a configuration until a signal stops it.

mod auth_request;
mod diverged;
mod guarded_disk;
mod listeners;
mod reload;
mod signals;
mod tls;
mod unit_status;
mod v2_join;

use std::io;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use member::{DataDirError, Marker};
use state_machine::StateMachineError;
use storage::disk::Disk;
use storage::disk::real::RealDisk;
use storage::{DAMAGE_ADVICE, StorageError};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

use self::guarded_disk::{GuardedDisk, LostFile};
use self::listeners::{Listeners, listen_and_publish, listen_to_peers};
use self::reload::Reloader;
pub use self::signals::Signals;
pub use self::unit_status::report_failure;
use crate::config::{Config, ConfigSource, LogOutput, Notice};
use crate::handle::local_member::LocalMember;
use crate::http::ConnectionBudget;
use crate::node::Node;
use crate::startup::data_dir::data_paths;
use crate::startup::settings_log;
use crate::startup::start_error::StartError;
use crate::sys::console;
use crate::sys::service_notify::ServiceNotify;
use crate::tasks::{
    alarm_disarm, auto_compaction, change_times, cluster_version, corruption, known_clients, last_reclaim,
    lease_expiry, load_samples, publish, quota_guard, scrub, traffic_samples,
};
use crate::telemetry::logging::{self, format_size};
use crate::telemetry::metrics::Metrics;
use crate::threads::failure::NodeFailure;

/// Exit code if the disk has failed, or if its data is corrupted or not for this server. A restart would not help,
/// so a service manager must not attempt one.
pub const EXIT_STORAGE: u8 = 3;
/// If startup takes longer than systemd would wait, systemd's start timeout is extended in steps of this length.
const START_EXTENSION: Duration = Duration::from_secs(30);
/// How long a member keeps running after its removal; etcd's value.
const REMOVAL_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// The interval of the warning that a shutdown waits for the disk. After a failure, it waits only this long.
const SLOW_STOP: Duration = Duration::from_secs(10);
/// How long a shutdown may take once a file is lost. With the interval of the check and the timeouts of the three
/// runtimes, the process ends within ten seconds of the loss.
const LOST_FILE_STOP: Duration = Duration::from_secs(5);
/// How long the exit waits for the blocking tasks of each runtime. They hold no data, and may wait for a failed disk.
const BLOCKING_TASKS_TIMEOUT: Duration = Duration::from_secs(1);

/// Why the server stopped.
#[derive(Debug, thiserror::Error)]
enum ServeError {
    /// The server failed to start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// One of the member's threads failed.
    #[error(transparent)]
    Failure(#[from] NodeFailure),
    /// Another process has taken the log or the database away. This is not damage: an automatic repair would discard
    /// the data that an operator has put in its place.
    #[error(transparent)]
    LostFile(#[from] LostFile),
    /// A system call failed.
    #[error("cannot {action}: {source}")]
    System { action: String, source: io::Error },
    /// The cluster has removed this member, so the server exits successfully.
    #[error(transparent)]
    Removed(NodeFailure),
    /// This member's data differs from the data of other members.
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

    /// Whether this member's data is known to be damaged, so that a new copy helps.
    fn is_damage(&self) -> bool {
        match self {
            ServeError::Start(StartError::Directory(error)) => error.is_damage(),
            ServeError::Failure(NodeFailure::Storage(error)) => error.is_damage(),
            ServeError::Failure(NodeFailure::State(error)) => error.is_damage(),
            ServeError::Failure(NodeFailure::Outvoted(_)) => true,
            _ => false,
        }
    }

    /// Whether the data is intact, so that a restart helps once the cause is gone.
    fn is_transient(&self) -> bool {
        match self {
            ServeError::Start(StartError::Directory(DataDirError::Storage(error)))
            | ServeError::Failure(NodeFailure::Storage(error)) => error.is_transient(),
            ServeError::Start(StartError::Directory(DataDirError::Database { source: error, .. }))
            | ServeError::Failure(NodeFailure::State(error)) => error.is_transient(),
            ServeError::LostFile(lost) => lost.is_in_place(),
            _ => false,
        }
    }

    fn is_failed_sync(&self) -> bool {
        let ServeError::Failure(NodeFailure::Storage(error) | NodeFailure::State(StateMachineError::Storage(error))) =
            self
        else {
            return false;
        };
        matches!(error, StorageError::Io { action: "sync", .. }) && !error.is_transient()
    }

    /// The message for the log. For damage, it always has the next step.
    fn with_advice(&self) -> String {
        let text = self.to_string();
        if self.is_damage() && !text.contains(DAMAGE_ADVICE) {
            format!("{text}; {DAMAGE_ADVICE}")
        } else {
            text
        }
    }

    /// Leaves the cause in the unit's status. The advice is only in the log.
    fn report_to_unit(&self) {
        match self {
            _ if self.is_damage() => unit_status::report_exit("damaged", &self.to_string()),
            ServeError::Failure(NodeFailure::LogLost(loss)) => {
                let message = format!("this member has lost entries that it had acknowledged: {loss}");
                unit_status::report_exit("rolled back", &message);
            }
            ServeError::LostFile(lost) => report_failure(&lost.without_advice()),
            _ => report_failure(&self.to_string()),
        }
    }

    fn exit_code(&self) -> u8 {
        match self {
            _ if self.is_transient() => 1,
            ServeError::Start(StartError::Setting(_)) => crate::config::ConfigError::EXIT_CODE,
            ServeError::Start(StartError::Cluster(_)) => 1,
            ServeError::Corrupt(_) | ServeError::LostFile(_) | ServeError::Start(_) => EXIT_STORAGE,
            ServeError::Failure(failure) if failure.is_of_data() => EXIT_STORAGE,
            _ => 1,
        }
    }
}

/// Runs a member until SIGTERM or SIGINT, or until it fails.
///
/// The calling thread opens the log, so its stack must have [`state_machine::TXN_STACK_BYTES`].
pub fn run(mut config: Config, source: ConfigSource, signals: &Signals) -> ExitCode {
    let unknown_keys = Notice::unknown_keys(&config.notes);
    let (_log, log_filter) = match logging::start(config.log_level, config.log_format, &config.log_outputs) {
        Ok(started) => started,
        Err(error) => {
            let hint = unknown_keys.map_or_else(String::new, |keys| format!("; {keys}"));
            console::print_fatal(&format!("holdfast: {error}{hint}"));
            report_failure(&error.to_string());
            return ExitCode::from(crate::config::ConfigError::EXIT_CODE);
        }
    };
    tracing::info!("starting Holdfast {}", crate::config::holdfast_version());
    for note in &config.notes {
        note.log();
    }

    // Like etcd, keep the default URLs on a host without a default route.
    match dialer::has_default_route().then(dialer::primary_address).flatten() {
        Some(host) if config.advertise_host(host) => {
            tracing::info!(%host, "detected default host for advertise");
        }
        Some(_) => {}
        None => tracing::debug!("failed to detect default host"),
    }
    let is_journal_without_log = console::is_stderr_journal() && !config.log_outputs.contains(&LogOutput::Stderr);
    match serve_on_runtimes(config, Reloader::new(source, log_filter), signals) {
        Ok(()) => ExitCode::SUCCESS,
        Err(ServeError::Removed(removed)) => {
            tracing::warn!("{removed}");
            // systemd treats a process that exits before it is ready as failed, and restarts it again and again. So the
            // removed member reports readiness before it exits.
            if let Ok(notify) = ServiceNotify::from_env() {
                notify.ready("removed from its cluster");
            }
            ExitCode::SUCCESS
        }
        Err(error) => {
            tracing::error!(error = %error.with_advice(), hint = unknown_keys, "the member has stopped");
            if is_journal_without_log {
                console::print_fatal(&format!("holdfast: {}", error.with_advice()));
            }
            error.report_to_unit();
            ExitCode::from(error.exit_code())
        }
    }
}

/// The two runtimes for clients. Tasks on one runtime delay each other, so these runtimes are separate from the control
/// plane's runtime, which runs the peer listeners, the metrics listeners and the member's background work.
struct ClientRuntimes {
    /// The runtime that accepts connections, and runs TLS handshakes and HTTP/1, which includes health checks.
    listeners: Handle,
    /// The runtime for gateway requests, and for gRPC calls that run in their own task.
    calls: Handle,
}

fn serve_on_runtimes(config: Config, reloader: Reloader, signals: &Signals) -> Result<(), ServeError> {
    let control = runtime("control")?;
    let listeners = runtime("listeners")?;
    let calls = runtime("calls")?;
    let runtimes = ClientRuntimes {
        listeners: listeners.handle().clone(),
        calls: calls.handle().clone(),
    };
    let result = control.block_on(serve_unless_diverged(config, reloader, &runtimes, signals));
    for runtime in [calls, listeners, control] {
        runtime.shutdown_timeout(BLOCKING_TASKS_TIMEOUT);
    }
    result
}

fn runtime(name: &str) -> Result<Runtime, ServeError> {
    let runtime = Builder::new_multi_thread().thread_name(name).enable_all().build();
    runtime.map_err(ServeError::system("start the runtime"))
}

/// Runs the member. If its log has diverged, now or before this start, only reports that until a signal arrives.
async fn serve_unless_diverged(
    config: Config,
    reloader: Reloader,
    runtimes: &ClientRuntimes,
    signals: &Signals,
) -> Result<(), ServeError> {
    // Opening the directory reports a marker that cannot be read. With a forced new cluster, the operator has chosen this data.
    let conflict = match Marker::diverged(&config.data_dir).read(&RealDisk) {
        Ok(Some(conflict)) if !config.force_new_cluster => conflict,
        _ => match serve_guarded(config.clone(), reloader, runtimes, signals).await {
            Err(ServeError::Failure(NodeFailure::Diverged(conflict))) => conflict,
            result => return result,
        },
    };
    diverged::report(&config, &conflict, runtimes, signals).await
}

/// Serves on a [`GuardedDisk`], and stops if the log or the database is lost.
async fn serve_guarded(
    config: Config,
    reloader: Reloader,
    runtimes: &ClientRuntimes,
    signals: &Signals,
) -> Result<(), ServeError> {
    let disk = GuardedDisk::new(data_paths(&config).db);
    let (report_loss, loss) = oneshot::channel();
    let stop_deadline = async {
        let lost = disk.wait_for_loss().await;
        // The receiver is gone if the shutdown has begun for another reason.
        let _ = report_loss.send(lost.clone());
        tokio::time::sleep(LOST_FILE_STOP).await;
        lost
    };
    let result = tokio::select! {
        result = Box::pin(serve(config, reloader, &disk, loss, runtimes, signals)) => result,
        // Exiting is as safe as a crash.
        lost = stop_deadline => Err(lost.into()),
    };

    // A loss is the cause of the failures that follow it. A removed member no longer needs its files.
    match disk.lost_file() {
        // A failed sync must not end in a restart.
        Some(lost) if lost.is_in_place() && result.as_ref().is_err_and(ServeError::is_failed_sync) => result,
        Some(lost) if !matches!(result, Err(ServeError::Removed(_))) => Err(lost.clone().into()),
        _ => result,
    }
}

async fn serve(
    config: Config,
    mut reloader: Reloader,
    guarded_disk: &Arc<GuardedDisk>,
    loss: oneshot::Receiver<LostFile>,
    runtimes: &ClientRuntimes,
    signals: &Signals,
) -> Result<(), ServeError> {
    let notify = ServiceNotify::from_env().map_err(ServeError::system("reach the service manager"))?;
    settings_log::log(&config);

    // 1. Open the data directory and start the threads.
    notify.status("opening the data directory");
    notify.extend_timeout(START_EXTENSION);
    let metrics = Arc::new(Metrics::with_detail(config.metrics));
    let disk: Arc<dyn Disk> = guarded_disk.clone();
    let mut node = tokio::task::block_in_place(|| Node::start(&config, &disk, metrics.clone()))?;
    let identity = node.member().identity();
    metrics.server.set_member_id(identity.member.0);
    report_features(&config, &metrics);
    defragment_at_start(&config, node.member());
    reloader.report_start(node.member());
    tracing::info!(
        "local-member-id" = %identity.member,
        "cluster-id" = identity.cluster.to_string(),
        new = node.is_new(),
        "opened the data directory"
    );

    // 2. Serve and report readiness, until a signal or a failure. Before this point, a signal terminates the process
    // immediately.
    let stop_signal = signals.stop_gracefully();
    let (mut client_listeners, mut peer_listeners) = (Listeners::new(), Listeners::new());
    let member = node.member().clone();
    let result = {
        let serving = async {
            let budget = ConnectionBudget::from_rlimit()
                .map_err(io::Error::other)
                .map_err(ServeError::system("serve"))?;
            listen_to_peers(&config, &member, &notify, &budget, &mut peer_listeners).await?;
            listen_and_publish(&config, &member, &notify, &budget, runtimes, &mut client_listeners).await?;
            Box::pin(run_background_tasks(&config, &member, &notify)).await
        };
        tokio::select! {
            // A failure comes first, because it also makes serving fail, with a less specific error.
            biased;
            failure = node.failure() => {
                // Each further write that a client sends here would fail.
                client_listeners.begin_shutdown();
                Err(handle_failure(failure, &member, config.election_timeout).await)
            }
            Ok(lost) = loss => Err(lost.into()),
            result = serving => result,
            signal = stop_signal => {
                tracing::info!(signal, "received a signal; stopping");
                member.transfer_leadership_on_shutdown().await;
                Ok(())
            }
            () = reloader.run(&member, signals) => unreachable!("it never ends"),
        }
    };

    // 3. Accept no new calls, let the running ones finish, close the connections to other members, stop the
    // threads.
    let process_continues = matches!(result, Err(ServeError::Failure(NodeFailure::Diverged(_))));
    if !process_continues {
        notify.stopping("stopping");
    }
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
    let guarded_disk = guarded_disk.clone();
    let mut stopping = tokio::task::spawn_blocking(move || {
        // Closed files are not guarded, so this is the last chance to record a loss.
        guarded_disk.check();
        node.stop()
    });
    let stopped = loop {
        match tokio::time::timeout(SLOW_STOP, &mut stopping).await {
            Ok(stopped) => break stopped.expect("stopping does not panic"),
            // Exiting is as safe as a crash.
            Err(_) if result.is_err() => return result,
            Err(_) => tracing::warn!("still stopping: waiting for the disk to complete its writes"),
        }
    };

    // A sync that fails during the shutdown outweighs a cause that a restart would cure.
    match (result, stopped.map_err(ServeError::from)) {
        (Err(first), Err(later)) if first.is_transient() && later.is_failed_sync() => return Err(later),
        (result, stopped) => result.and(stopped)?,
    }
    tracing::info!("stopped");
    Ok(())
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

/// Reports, as metrics, those etcd feature gates that have an effect in Holdfast.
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

/// Runs the background tasks of a serving member. Never returns.
async fn run_background_tasks(
    config: &Config,
    member: &Arc<LocalMember>,
    notify: &ServiceNotify,
) -> Result<(), ServeError> {
    let compaction = auto_compaction::run(member.clone());
    let alarm_disarm = alarm_disarm::run(member.clone());
    let corruption = corruption::run(config.corruption_checks, member.clone());
    tokio::select! {
        () = corruption => unreachable!("corruption checks never end"),
        () = scrub::run(config.corruption_checks, member.clone()) => unreachable!("it never ends"),
        () = publish::follow_address(config, member) => unreachable!("it never ends"),
        () = quota_guard::run(member) => unreachable!("it never ends"),
        () = cluster_version::run(member.clone()) => unreachable!("it never ends"),
        () = change_times::run(member.clone()) => unreachable!("it never ends"),
        () = last_reclaim::run(member, &config.data_dir) => unreachable!("it never ends"),
        () = load_samples::run(member) => unreachable!("it never ends"),
        () = traffic_samples::run(member) => unreachable!("it never ends"),
        () = known_clients::run(member, &config.data_dir) => unreachable!("it never ends"),
        () = alarm_disarm => unreachable!("it never ends"),
        () = compaction => unreachable!("compaction never ends"),
        () = lease_expiry::run(member.clone()) => unreachable!("expiring leases never ends"),
        () = unit_status::follow(config, member, notify) => unreachable!("it never ends"),
        () = feed_watchdog(notify, member) => unreachable!("the watchdog never ends"),
    }
}

/// Converts the failure of a thread to the error that stops the server.
async fn handle_failure(failure: NodeFailure, member: &LocalMember, election_timeout: Duration) -> ServeError {
    match failure {
        NodeFailure::Removed => {
            member.removed.cancel();
            // Wait before stopping, so that the client that requested the removal gets its response, and the other
            // members learn of the removal.
            tokio::time::sleep(REMOVAL_GRACE_PERIOD).await;
            ServeError::Removed(failure)
        }
        _ if failure.is_of_database() => {
            // After an election timeout, the others would have a leader anyway.
            let _ = tokio::time::timeout(election_timeout, member.transfer_leadership_on_shutdown()).await;
            failure.into()
        }
        other => other.into(),
    }
}

/// Pings systemd's watchdog each time all threads of the member have responded.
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
