//! The definitions of all metrics.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Metric, Registry};

use state_machine::AppliedOperation;
use tonic::{Code, Status};

use super::calls::GrpcMetrics;
use super::client_certificates::CertificateCollector;
use super::compaction::CompactionMetrics;
use super::config::ConfigMetrics;
use super::durations::DurationHistogram;
use super::exposition;
use super::lease::LeaseMetrics;
use super::peer::PeerMetrics;
use super::process::ProcessCollector;
use super::requests::RequestMetrics;
use super::scrub::ScrubMetrics;
use super::sharded::Counter;
use super::watch::WatchMetrics;
use crate::config::{ETCD_VERSION, MetricsDetail};
use crate::telemetry::client_certificates::ClientCertificates;
use crate::telemetry::recent_traffic::TrafficSamples;
use crate::telemetry::served_users::ServedUsers;

pub(super) type Labels = Vec<(&'static str, String)>;
type SecondsCounter = prometheus_client::metrics::counter::Counter<f64>;
type UnsignedGauge = Gauge<u64, AtomicU64>;

/// All metrics of a member. Code that updates a metric keeps the metric's handle, so an update costs only an atomic
/// operation, or an uncontended lock for a histogram.
#[derive(Debug)]
pub(crate) struct Metrics {
    registry: Registry,
    /// Leadership, proposals, health.
    pub server: ServerMetrics,
    /// Keys and the database's size.
    pub mvcc: MvccMetrics,
    /// Compactions.
    pub compaction: CompactionMetrics,
    /// Watchers.
    pub watch: WatchMetrics,
    /// Leases.
    pub lease: LeaseMetrics,
    /// Syncs and commits.
    pub disk: DiskMetrics,
    /// Reclaimed space of the database.
    pub space: SpaceMetrics,
    /// Comparisons of the data.
    pub scrub: ScrubMetrics,
    /// Reloads, and the settings in force.
    pub config: ConfigMetrics,
    /// Bytes to and from clients.
    pub network: NetworkMetrics,
    /// When the certificates of clients expire.
    pub client_certificates: Arc<ClientCertificates>,
    /// When each user was served.
    pub served_users: Arc<ServedUsers>,
    /// The traffic of the last minutes.
    pub traffic: TrafficSamples,
    /// Other members.
    pub peers: PeerMetrics,
    /// Calls by method.
    pub grpc: GrpcMetrics,
    /// How long requests take.
    pub requests: Arc<RequestMetrics>,
}

impl Metrics {
    /// The content type of [`Metrics::text`].
    pub(crate) const CONTENT_TYPE: &'static str = exposition::CONTENT_TYPE;

    /// Creates all metrics, with values of zero.
    pub(crate) fn new() -> Metrics {
        Metrics::with_detail(MetricsDetail::Basic)
    }

    /// Creates all metrics of this level of detail, with values of zero.
    pub(crate) fn with_detail(detail: MetricsDetail) -> Metrics {
        let mut registry = Registry::default();
        let metrics = Metrics {
            server: ServerMetrics::new(&mut registry),
            mvcc: MvccMetrics::new(&mut registry),
            compaction: CompactionMetrics::new(&mut registry),
            watch: WatchMetrics::new(&mut registry),
            lease: LeaseMetrics::new(&mut registry),
            disk: DiskMetrics::new(&mut registry),
            space: SpaceMetrics::new(&mut registry),
            scrub: ScrubMetrics::new(&mut registry),
            config: ConfigMetrics::new(&mut registry),
            network: NetworkMetrics::new(&mut registry),
            client_certificates: Arc::default(),
            served_users: Arc::default(),
            traffic: TrafficSamples::default(),
            peers: PeerMetrics::new(&mut registry),
            grpc: GrpcMetrics::new(&mut registry, detail),
            requests: Arc::new(RequestMetrics::new(&mut registry)),
            registry: Registry::default(),
        };
        registry.register_collector(Box::new(ProcessCollector));
        registry.register_collector(Box::new(CertificateCollector(metrics.client_certificates.clone())));
        Metrics { registry, ..metrics }
    }

    /// Records a read of a range outside of a transaction.
    pub(crate) fn record_range(&self, success: bool, took: Duration) {
        self.mvcc.range.inc();
        self.server.range_duration[usize::from(success)].observe(took);
    }

    /// All values in Prometheus' text format 0.0.4.
    pub(crate) fn text(&self) -> String {
        exposition::text(&self.registry).expect("writing to a String succeeds")
    }
}

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics::new()
    }
}

/// `etcd_server_*`.
#[derive(Debug)]
pub(crate) struct ServerMetrics {
    /// 1 if a leader is known.
    pub has_leader: Gauge,
    /// 1 if this member is the leader.
    pub is_leader: Gauge,
    /// 1 if this member is a learner.
    pub is_learner: Gauge,
    /// Leader changes seen.
    pub leader_changes_seen: Counter,
    /// The committed index.
    pub proposals_committed: UnsignedGauge,
    /// The applied index.
    pub proposals_applied: UnsignedGauge,
    /// Pending proposals.
    pub proposals_pending: Gauge,
    /// Proposals that failed.
    pub proposals_failed: Counter,
    /// Messages from other members that were rejected because no correct member would send them.
    pub messages_refused: Counter,
    /// 1 while this member does not serve, because its log has diverged from its leader's.
    pub diverged: Gauge,
    /// Writes to the log that had keys of etcd's v2 API.
    pub v2_writes_skipped: Counter,
    /// Requests that took longer to apply than they should.
    pub slow_apply: Counter,
    /// Heartbeats that this member sent late while it led.
    pub heartbeat_send_failures: Counter,
    /// ReadIndex requests without a timely response.
    pub slow_read_indexes: Counter,
    /// ReadIndex requests that a change of the leader interrupted.
    pub read_indexes_failed: Counter,
    /// The quota in bytes; negative for none.
    pub quota_backend_bytes: Gauge,
    /// Healthy responses of `/health`.
    pub health_success: Counter,
    /// Unhealthy responses of `/health`.
    pub health_failures: Counter,
    /// Learners promoted while this member was the leader.
    pub learner_promote_successes: Counter,
    /// 1 while a leader's snapshot replaces this member's state.
    pub snapshot_apply_in_progress: Gauge,
    learner_promote_failures: Family<Labels, Counter>,
    alarms: Family<Labels, Gauge>,
    features: Family<Labels, Gauge>,
    apply_durations: DurationFamily,
    /// Indexed by [`AppliedOperation`]. The histograms of an operation are created on first use.
    apply_duration: [OnceLock<[OperationDurations; 2]>; AppliedOperation::COUNT],
    range_duration: [OperationDurations; 2],
    id: Family<Labels, Gauge>,
    cluster_version: Family<Labels, Gauge>,
    health_check: Family<Labels, Gauge>,
    health_checks: Family<Labels, Counter>,
}

/// The HTTP endpoint that ran a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HealthEndpoint {
    /// Should the process keep running?
    Livez,
    /// Should clients be sent here?
    Readyz,
}

impl HealthEndpoint {
    /// The name in paths and labels.
    pub(crate) fn name(self) -> &'static str {
        match self {
            HealthEndpoint::Livez => "livez",
            HealthEndpoint::Readyz => "readyz",
        }
    }
}

impl ServerMetrics {
    fn new(r: &mut Registry) -> ServerMetrics {
        let version: Family<Labels, Gauge> =
            r.family("etcd_server_version", "1, labelled with the version of this server");
        version
            .get_or_create(&vec![("server_version", ETCD_VERSION.to_owned())])
            .set(1);
        let metrics = ServerMetrics {
            has_leader: r.gauge("etcd_server_has_leader", "Whether a leader is known"),
            is_leader: r.gauge("etcd_server_is_leader", "Whether this member leads"),
            is_learner: r.gauge("etcd_server_is_learner", "Whether this member is a learner"),
            leader_changes_seen: r.counter("etcd_server_leader_changes_seen", "Leader changes seen"),
            proposals_committed: r.gauge(
                "etcd_server_proposals_committed_total",
                "The committed index of the log",
            ),
            proposals_applied: r.gauge("etcd_server_proposals_applied_total", "The applied index of the log"),
            proposals_pending: r.gauge("etcd_server_proposals_pending", "Pending proposals"),
            proposals_failed: r.counter(
                "etcd_server_proposals_failed",
                "Proposals that were refused, timed out or were canceled",
            ),
            messages_refused: r.counter(
                "holdfast_peer_messages_refused",
                "Rejected messages from other members, which no correct member sends",
            ),
            diverged: r.gauge(
                "holdfast_server_diverged",
                "1 while this member does not serve, because it has committed entries that its leader lacks",
            ),
            v2_writes_skipped: r.counter(
                "holdfast_server_v2_writes_skipped",
                "Batches of entries with keys of the v2 API, which only members of etcd store",
            ),
            slow_apply: r.counter("etcd_server_slow_apply", "Requests that were slow to apply"),
            heartbeat_send_failures: r.counter(
                "etcd_server_heartbeat_send_failures",
                "Heartbeats that followed the previous one to the same member by more than two intervals",
            ),
            slow_read_indexes: r.counter(
                "etcd_server_slow_read_indexes",
                "Read index requests without a response after 500 ms",
            ),
            read_indexes_failed: r.counter(
                "etcd_server_read_indexes_failed",
                "Read index requests that a new leader interrupted; Holdfast repeats them",
            ),
            quota_backend_bytes: r.gauge("etcd_server_quota_backend_bytes", "Quota of the database in bytes"),
            health_success: r.counter("etcd_server_health_success", "Healthy responses of /health"),
            health_failures: r.counter("etcd_server_health_failures", "Unhealthy responses of /health"),
            learner_promote_successes: r.counter(
                "etcd_server_learner_promote_successes",
                "Learners promoted while this member led",
            ),
            snapshot_apply_in_progress: r.gauge(
                "etcd_server_snapshot_apply_in_progress_total",
                "Whether a leader's snapshot is being applied",
            ),
            learner_promote_failures: r.family(
                "etcd_server_learner_promote_failures",
                "Failed promotions of learners while this member led, by reason",
            ),
            alarms: r.family("etcd_debugging_server_alarms", "1 for each active alarm"),
            features: r.family("etcd_server_feature_enabled", "Whether a feature gate is enabled"),
            apply_durations: r.family("etcd_server_apply_duration_seconds", "Time to apply a request"),
            apply_duration: Default::default(),
            range_duration: range_durations(r),
            id: r.family("etcd_server_id", "1, labelled with the id of this member"),
            cluster_version: r.family("etcd_cluster_version", "1, labelled with the cluster version"),
            health_check: r.family(
                "etcd_server_healthcheck",
                "Whether the last run of a health check succeeded",
            ),
            health_checks: r.family("etcd_server_healthchecks", "Runs of health checks"),
        };
        // Prometheus sees no increase in the first sample of a series, and alerts depend on these operations.
        for operation in [
            AppliedOperation::Put,
            AppliedOperation::DeleteRange,
            AppliedOperation::Txn,
            AppliedOperation::Compaction,
        ] {
            metrics.apply_duration(operation, true);
        }
        metrics
    }

    /// The histogram of the time to apply an operation. Successes and failures have separate histograms.
    pub(crate) fn apply_duration(&self, operation: AppliedOperation, success: bool) -> &OperationDurations {
        let histograms = self.apply_duration[operation as usize].get_or_init(|| {
            let labels = vec![("version", "v3".to_owned()), ("op", format!("{operation:?}"))];
            failure_and_success(&self.apply_durations, &labels)
        });
        &histograms[usize::from(success)]
    }

    /// Sets the id of this member.
    pub(crate) fn set_member_id(&self, id: u64) {
        self.id.clear();
        self.id.get_or_create(&vec![("server_id", format!("{id:x}"))]).set(1);
    }

    /// Counts a learner that was not promoted.
    pub(crate) fn count_promote_failure(&self, reason: &str) {
        let labels = vec![("Reason", reason.to_owned())];
        self.learner_promote_failures.get_or_create(&labels).inc();
    }

    /// Records that a member's alarm was raised or disarmed.
    pub(crate) fn set_alarm(&self, member: &str, kind: &str, is_active: bool) {
        let labels = vec![("server_id", member.to_owned()), ("alarm_type", kind.to_owned())];
        if is_active {
            self.alarms.get_or_create(&labels).set(1);
        } else {
            self.alarms.remove(&labels);
        }
    }

    /// Records whether a feature gate is enabled.
    pub(crate) fn set_feature(&self, name: &str, stage: &str, is_enabled: bool) {
        let labels = vec![("name", name.to_owned()), ("stage", stage.to_owned())];
        self.features.get_or_create(&labels).set(i64::from(is_enabled));
    }

    /// Sets the cluster version, such as `3.6`.
    pub(crate) fn set_cluster_version(&self, version: &str) {
        self.cluster_version.clear();
        self.cluster_version
            .get_or_create(&vec![("cluster_version", version.to_owned())])
            .set(1);
    }

    /// Counts one run of a check of `/livez` or `/readyz`.
    pub(crate) fn count_health_check(&self, endpoint: HealthEndpoint, check: &str, success: bool) {
        let mut labels = vec![("type", endpoint.name().to_owned()), ("name", check.to_owned())];
        self.health_check.get_or_create(&labels).set(i64::from(success));
        let status = if success { "success" } else { "error" };
        labels.push(("status", status.to_owned()));
        self.health_checks.get_or_create(&labels).inc();
    }
}

/// `etcd_mvcc_*`.
#[derive(Debug)]
pub(crate) struct MvccMetrics {
    /// Bytes that the database occupies on disk.
    pub db_total_size_in_bytes: UnsignedGauge,
    /// Bytes of the database in use.
    pub db_total_size_in_use_in_bytes: UnsignedGauge,
    /// Number of keys.
    pub keys: Gauge,
    /// The newest revision.
    pub current_revision: Gauge,
    /// The oldest revision that can be read; -1 before the first compaction.
    pub compact_revision: Gauge,
    /// Number of changes of users and roles.
    pub auth_revision: Gauge,
    /// Ranges.
    pub range: Counter,
    /// Puts.
    pub put: Counter,
    /// Deletes.
    pub delete: Counter,
    /// Transactions.
    pub txn: Counter,
    /// Bytes of the keys and values that were put.
    pub total_put_size: Gauge,
    /// Time to hash the whole database.
    pub hash_duration: Histogram,
    /// Time to hash the history up to a revision.
    pub hash_rev_duration: Histogram,
}

impl MvccMetrics {
    fn new(r: &mut Registry) -> MvccMetrics {
        // This metric is always 0. It exists because dashboards for etcd expect it.
        let _: Gauge = r.gauge(
            "etcd_mvcc_db_open_read_transactions",
            "Always 0; exists for dashboards that were made for etcd",
        );
        MvccMetrics {
            db_total_size_in_bytes: r.gauge(
                "etcd_mvcc_db_total_size_in_bytes",
                "Bytes that the database occupies on disk",
            ),
            db_total_size_in_use_in_bytes: r.gauge(
                "etcd_mvcc_db_total_size_in_use_in_bytes",
                "Bytes of the database in use",
            ),
            keys: r.gauge("etcd_debugging_mvcc_keys_total", "Number of keys"),
            current_revision: r.gauge("etcd_debugging_mvcc_current_revision", "The newest revision"),
            compact_revision: r.gauge(
                "etcd_debugging_mvcc_compact_revision",
                "The oldest revision that can be read",
            ),
            auth_revision: r.gauge("etcd_debugging_auth_revision", "Number of changes of users and roles"),
            range: r.counter(
                "etcd_mvcc_range",
                "Reads of a key or range: ranges, compares, and reads of previous values",
            ),
            put: r.counter("etcd_mvcc_put", "Puts applied by this member, also in transactions"),
            delete: r.counter(
                "etcd_mvcc_delete",
                "Deletions of a key or range applied by this member, also in transactions and for leases",
            ),
            txn: r.counter(
                "etcd_mvcc_txn",
                "Storage transactions with more than one read, put or deletion; not the number of Txn calls",
            ),
            total_put_size: r.gauge(
                "etcd_debugging_mvcc_total_put_size_in_bytes",
                "Bytes of the keys and values that were put",
            ),
            hash_duration: r.add(
                "etcd_mvcc_hash_duration_seconds",
                "Time to hash the database",
                Histogram::new(exponential_buckets(0.01, 2.0, 15)),
            ),
            hash_rev_duration: r.add(
                "etcd_mvcc_hash_rev_duration_seconds",
                "Time to hash the history up to a revision",
                Histogram::new(exponential_buckets(0.01, 2.0, 15)),
            ),
        }
    }
}

/// `etcd_disk_*` and `etcd_snap_*`. Times are in seconds.
#[derive(Debug)]
pub(crate) struct DiskMetrics {
    /// Syncing the write-ahead log.
    pub wal_fsync_duration: Histogram,
    /// Writing to the write-ahead log, without the sync.
    pub wal_write_duration: Histogram,
    /// Bytes written to the write-ahead log since the start.
    pub wal_write_bytes: UnsignedGauge,
    /// Size of the entries that wait for the write-ahead log.
    pub wal_unsynced_bytes: UnsignedGauge,
    /// 1 if a read has found damage in the write-ahead log since the start.
    pub wal_damage: UnsignedGauge,
    /// 1 while writes to the write-ahead log are slow, or a commit of the database has stalled.
    pub is_slow: UnsignedGauge,
    /// Leadership transfers that this member began because of its disk.
    pub slow_leader_transfers: Counter,
    /// Committing the database.
    pub backend_commit_duration: Histogram,
    /// Defragmenting the database.
    pub backend_defrag_duration: Histogram,
    /// Copying the database to a client or member.
    pub backend_snapshot_duration: Histogram,
    /// 1 while the database is defragmented.
    pub defrag_inflight: Gauge,
    /// Time to prepare the pages that a commit changes.
    pub backend_commit_spill_duration: Histogram,
    /// Time to write and sync the pages that a commit changes.
    pub backend_commit_write_duration: Histogram,
    /// Time to sync a raft snapshot.
    pub snap_fsync_duration: Histogram,
    /// Time to encode a raft snapshot.
    pub snap_marshalling_duration: Histogram,
    /// Time to save a raft snapshot.
    pub snap_save_duration: Histogram,
    /// Time to sync a database received from another member.
    pub snap_db_fsync_duration: Histogram,
    /// Time to receive and save a database from another member.
    pub snap_db_save_duration: Histogram,
}

impl DiskMetrics {
    fn new(r: &mut Registry) -> DiskMetrics {
        let from_one_millisecond = || Histogram::new(exponential_buckets(0.001, 2.0, 14));
        DiskMetrics {
            wal_fsync_duration: r.add(
                "etcd_disk_wal_fsync_duration_seconds",
                "Time to sync the write-ahead log",
                from_one_millisecond(),
            ),
            wal_write_duration: r.add(
                "etcd_disk_wal_write_duration_seconds",
                "Time to write to the write-ahead log",
                from_one_millisecond(),
            ),
            wal_write_bytes: r.gauge(
                "etcd_disk_wal_write_bytes_total",
                "Bytes written to the write-ahead log",
            ),
wal_damage: r.gauge("holdfast_wal_damage", "1 if a read has found damage in the write-ahead log since the start"),
            wal_unsynced_bytes: r.gauge(
                "holdfast_wal_unsynced_bytes",
                "Size of the entries that wait for the write-ahead log",
            ),
            is_slow: r.gauge(
                "holdfast_disk_slow",
                "1 while writes to the write-ahead log keep taking more than 100 ms, or a database commit takes more than 5 s",
            ),
            slow_leader_transfers: r.counter(
                "holdfast_disk_leader_transfers",
                "Leadership transfers that this member began because a follower's disk was faster",
            ),
            backend_commit_duration: r.add(
                "etcd_disk_backend_commit_duration_seconds",
                "Time to commit the database",
                from_one_millisecond(),
            ),
            backend_defrag_duration: r.add(
                "etcd_disk_backend_defrag_duration_seconds",
                "Time to defragment the database",
                Histogram::new(exponential_buckets(0.1, 2.0, 13)),
            ),
            backend_snapshot_duration: r.add(
                "etcd_disk_backend_snapshot_duration_seconds",
                "Time to copy the database",
                Histogram::new(exponential_buckets(0.01, 2.0, 17)),
            ),
            defrag_inflight: r.gauge(
                "etcd_disk_defrag_inflight",
                "Whether the database is being defragmented",
            ),
            backend_commit_spill_duration: r.add(
                "etcd_debugging_disk_backend_commit_spill_duration_seconds",
                "Time to prepare the changed pages of a commit",
                from_one_millisecond(),
            ),
            backend_commit_write_duration: r.add(
                "etcd_debugging_disk_backend_commit_write_duration_seconds",
                "Time to write the changed pages of a commit",
                from_one_millisecond(),
            ),
            snap_fsync_duration: r.add(
                "etcd_snap_fsync_duration_seconds",
                "Time to sync a raft snapshot",
                from_one_millisecond(),
            ),
            snap_marshalling_duration: r.add(
                "etcd_debugging_snap_save_marshalling_duration_seconds",
                "Time to encode a raft snapshot",
                from_one_millisecond(),
            ),
            snap_save_duration: r.add(
                "etcd_debugging_snap_save_total_duration_seconds",
                "Time to save a raft snapshot",
                from_one_millisecond(),
            ),
            snap_db_fsync_duration: r.add(
                "etcd_snap_db_fsync_duration_seconds",
                "Time to sync a database received from another member",
                from_one_millisecond(),
            ),
            snap_db_save_duration: r.add(
                "etcd_snap_db_save_total_duration_seconds",
                "Time to receive and save a database from another member",
                Histogram::new(exponential_buckets(0.1, 2.0, 10)),
            ),
        }
    }
}

/// `holdfast_space_return_*`, and cleared NOSPACE alarms; etcd has no such metrics.
#[derive(Debug)]
pub(crate) struct SpaceMetrics {
    /// Unused bytes of the database file.
    pub reclaimable_bytes: Gauge,
    /// Pages moved towards the start of the file.
    pub moved_pages: Counter,
    /// Bytes truncated from the end of the database file.
    pub truncated_bytes: Counter,
    /// The parts of the last [`crate::space::reclaim::Reclaim`].
    pub last_reclaim_time: UnsignedGauge,
    pub last_reclaim_bytes: UnsignedGauge,
    pub last_reclaim_requested: Gauge,
    /// NOSPACE alarms cleared because the database was below its limit again.
    pub alarms_cleared: Counter,
    /// Writes that the quota guard or a budget has refused.
    pub refused_writes: Counter,
    /// Time spent in the scans of the quota guard.
    pub scan_seconds: SecondsCounter,
}

impl SpaceMetrics {
    fn new(r: &mut Registry) -> SpaceMetrics {
        SpaceMetrics {
            reclaimable_bytes: r.gauge("holdfast_space_return_bytes_to_go", "Unused bytes of the database file"),
            moved_pages: r.counter(
                "holdfast_space_return_moved_pages",
                "Pages moved towards the start of the database file",
            ),
            truncated_bytes: r.counter(
                "holdfast_space_return_cut_bytes",
                "Bytes truncated from the end of the database file",
            ),
            last_reclaim_time: r.gauge(
                "holdfast_space_return_last_timestamp_seconds",
                "When space of the database was last reclaimed, also before a restart; 0 if there is no record",
            ),
            last_reclaim_bytes: r.gauge("holdfast_space_return_last_bytes", "Bytes that were last reclaimed"),
            last_reclaim_requested: r.gauge(
                "holdfast_space_return_last_requested",
                "Whether a Defragment call last reclaimed space, as opposed to the server itself",
            ),
            refused_writes: r.counter(
                "holdfast_space_refused_writes",
                "Writes refused by the quota guard or a prefix budget",
            ),
            scan_seconds: r.add(
                "holdfast_space_scan_seconds",
                "Time spent measuring which prefixes fill the store",
                SecondsCounter::default(),
            ),
            alarms_cleared: r.counter(
                "holdfast_nospace_alarms_cleared",
                "NOSPACE alarms cleared because the database was below its limit again",
            ),
        }
    }
}

/// `etcd_network_*`.
#[derive(Debug)]
pub(crate) struct NetworkMetrics {
    /// Bytes of messages sent to gRPC clients.
    pub client_grpc_sent_bytes: Counter,
    /// Bytes of messages received from gRPC clients.
    pub client_grpc_received_bytes: Counter,
    /// Indexed by [`StreamApi`].
    receive_failures: [Counter; 2],
}

/// The streams whose failures are counted.
#[derive(Debug, Clone, Copy)]
pub(crate) enum StreamApi {
    Watch,
    LeaseKeepAlive,
}

impl NetworkMetrics {
    fn new(r: &mut Registry) -> NetworkMetrics {
        let stream_failures = r.family::<Counter>(
            "etcd_network_server_stream_failures",
            "Streams that ended because a request could not be received",
        );
        NetworkMetrics {
            client_grpc_sent_bytes: r.counter("etcd_network_client_grpc_sent_bytes", "Bytes sent to gRPC clients"),
            client_grpc_received_bytes: r.counter(
                "etcd_network_client_grpc_received_bytes",
                "Bytes received from gRPC clients",
            ),
            receive_failures: ["watch", "lease-keepalive"].map(|api| {
                stream_failures.get_or_create_owned(&vec![("Type", "receive".to_owned()), ("API", api.to_owned())])
            }),
        }
    }

    /// Counts a stream whose next request could not be received, unless its client has canceled it.
    pub(crate) fn count_receive_failure(&self, api: StreamApi, status: &Status) {
        if !matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded) {
            self.receive_failures[api as usize].inc();
        }
    }
}

/// Shorthands that register a metric and return its handle.
pub(super) trait RegistryExt {
    fn add<M: Metric + Clone>(&mut self, name: &str, help: &str, metric: M) -> M;

    /// `name` omits the suffix `_total`, which is added on output.
    fn counter(&mut self, name: &str, help: &str) -> Counter {
        self.add(name, help, Counter::default())
    }

    fn gauge<M: Metric + Clone + Default>(&mut self, name: &str, help: &str) -> M {
        self.add(name, help, M::default())
    }

    fn family<M: Default>(&mut self, name: &str, help: &str) -> Family<Labels, M>
    where
        Family<Labels, M>: Metric,
    {
        self.add(name, help, Family::default())
    }
}

impl RegistryExt for Registry {
    fn add<M: Metric + Clone>(&mut self, name: &str, help: &str, metric: M) -> M {
        self.register(name, help, metric.clone());
        metric
    }
}

/// A histogram with buckets from 0.1 ms to 52 s.
pub(crate) type OperationDurations = DurationHistogram<100, 20>;

type DurationFamily = Family<Labels, OperationDurations>;

fn failure_and_success(family: &DurationFamily, labels: &Labels) -> [OperationDurations; 2] {
    ["false", "true"].map(|success| {
        let mut labels = labels.clone();
        labels.push(("success", success.to_owned()));
        family.get_or_create_owned(&labels)
    })
}

fn range_durations(registry: &mut Registry) -> [OperationDurations; 2] {
    let name = "etcd_server_range_duration_seconds";
    let family = registry.family(name, "Time to serve a range request");
    failure_and_success(&family, &Vec::new())
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// The expected metric names and types: etcd's, on which alerts and dashboards depend, and Holdfast's own.
    /// `provision/src/desired/render/alert_tests.rs` parses these rows as text.
    const EXPECTED: &[(&str, &str)] = &[
        ("holdfast_peer_messages_refused_total", "counter"),
        ("holdfast_config_last_reload_success_timestamp_seconds", "gauge"),
        ("holdfast_config_last_reload_successful", "gauge"),
        ("holdfast_disk_leader_transfers_total", "counter"),
        ("holdfast_server_diverged", "gauge"),
        ("holdfast_server_v2_writes_skipped_total", "counter"),
        ("holdfast_disk_slow", "gauge"),
        ("holdfast_wal_damage", "gauge"),
        ("holdfast_wal_unsynced_bytes", "gauge"),
        ("holdfast_nospace_alarms_cleared_total", "counter"),
        ("holdfast_scrub_damage", "gauge"),
        ("holdfast_scrub_differing_members", "gauge"),
        ("holdfast_scrub_last_success_timestamp_seconds", "gauge"),
        ("holdfast_scrub_seconds_total", "counter"),
        ("holdfast_space_refused_writes_total", "counter"),
        ("holdfast_space_scan_seconds_total", "counter"),
        ("holdfast_space_return_bytes_to_go", "gauge"),
        ("holdfast_space_return_cut_bytes_total", "counter"),
        ("holdfast_space_return_last_bytes", "gauge"),
        ("holdfast_space_return_last_requested", "gauge"),
        ("holdfast_space_return_last_timestamp_seconds", "gauge"),
        ("holdfast_space_return_moved_pages_total", "counter"),
        ("etcd_cluster_version", "gauge"),
        ("etcd_disk_backend_commit_duration_seconds", "histogram"),
        ("etcd_disk_backend_defrag_duration_seconds", "histogram"),
        ("etcd_disk_backend_snapshot_duration_seconds", "histogram"),
        ("etcd_disk_defrag_inflight", "gauge"),
        ("etcd_disk_wal_fsync_duration_seconds", "histogram"),
        ("etcd_disk_wal_write_bytes_total", "gauge"),
        ("etcd_disk_wal_write_duration_seconds", "histogram"),
        ("etcd_mvcc_db_open_read_transactions", "gauge"),
        ("etcd_mvcc_db_total_size_in_bytes", "gauge"),
        ("etcd_mvcc_db_total_size_in_use_in_bytes", "gauge"),
        ("etcd_mvcc_delete_total", "counter"),
        ("etcd_mvcc_put_total", "counter"),
        ("etcd_mvcc_range_total", "counter"),
        ("etcd_mvcc_txn_total", "counter"),
        ("etcd_network_client_grpc_received_bytes_total", "counter"),
        ("etcd_network_client_grpc_sent_bytes_total", "counter"),
        ("etcd_server_apply_duration_seconds", "histogram"),
        ("etcd_server_client_requests_total", "counter"),
        ("etcd_debugging_auth_revision", "gauge"),
        ("etcd_debugging_lease_granted_total", "counter"),
        ("etcd_debugging_lease_renewed_total", "counter"),
        ("etcd_debugging_lease_revoked_total", "counter"),
        ("etcd_debugging_lease_ttl_total", "histogram"),
        ("etcd_debugging_mvcc_compact_revision", "gauge"),
        ("etcd_debugging_mvcc_current_revision", "gauge"),
        ("etcd_debugging_mvcc_db_compaction_keys_total", "counter"),
        ("etcd_debugging_mvcc_db_compaction_last", "gauge"),
        (
            "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
            "histogram",
        ),
        (
            "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
            "histogram",
        ),
        (
            "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
            "histogram",
        ),
        ("etcd_debugging_mvcc_events_total", "counter"),
        ("etcd_debugging_mvcc_keys_total", "gauge"),
        ("etcd_debugging_mvcc_pending_events_total", "gauge"),
        ("etcd_debugging_mvcc_slow_watcher_total", "gauge"),
        ("etcd_debugging_mvcc_watch_stream_total", "gauge"),
        ("etcd_debugging_mvcc_watcher_total", "gauge"),
        ("etcd_debugging_server_lease_expired_total", "counter"),
        ("etcd_debugging_mvcc_total_put_size_in_bytes", "gauge"),
        ("etcd_debugging_disk_backend_commit_spill_duration_seconds", "histogram"),
        ("etcd_debugging_disk_backend_commit_write_duration_seconds", "histogram"),
        ("etcd_debugging_snap_save_marshalling_duration_seconds", "histogram"),
        ("etcd_debugging_snap_save_total_duration_seconds", "histogram"),
        ("etcd_debugging_server_alarms", "gauge"),
        (
            "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds",
            "histogram",
        ),
        (
            "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds",
            "histogram",
        ),
        (
            "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds",
            "histogram",
        ),
        (
            "etcd_debugging_server_watch_send_loop_progress_duration_seconds",
            "histogram",
        ),
        ("etcd_mvcc_hash_duration_seconds", "histogram"),
        ("etcd_mvcc_hash_rev_duration_seconds", "histogram"),
        ("etcd_network_server_stream_failures_total", "counter"),
        ("etcd_server_feature_enabled", "gauge"),
        ("etcd_server_learner_promote_failures", "counter"),
        ("etcd_server_learner_promote_successes", "counter"),
        ("etcd_server_snapshot_apply_in_progress_total", "gauge"),
        ("etcd_snap_db_fsync_duration_seconds", "histogram"),
        ("etcd_snap_db_save_total_duration_seconds", "histogram"),
        ("etcd_server_has_leader", "gauge"),
        ("etcd_server_health_failures", "counter"),
        ("etcd_server_health_success", "counter"),
        ("etcd_server_healthcheck", "gauge"),
        ("etcd_server_healthchecks_total", "counter"),
        ("etcd_server_heartbeat_send_failures_total", "counter"),
        ("etcd_server_id", "gauge"),
        ("etcd_server_is_leader", "gauge"),
        ("etcd_server_is_learner", "gauge"),
        ("etcd_server_leader_changes_seen_total", "counter"),
        ("etcd_server_proposals_applied_total", "gauge"),
        ("etcd_server_proposals_committed_total", "gauge"),
        ("etcd_server_proposals_failed_total", "counter"),
        ("etcd_server_proposals_pending", "gauge"),
        ("etcd_server_quota_backend_bytes", "gauge"),
        ("etcd_server_range_duration_seconds", "histogram"),
        ("etcd_server_read_indexes_failed_total", "counter"),
        ("etcd_server_request_duration_seconds", "histogram"),
        ("holdfast_request_stage_duration_seconds", "histogram"),
        ("etcd_server_slow_apply_total", "counter"),
        ("etcd_server_slow_read_indexes_total", "counter"),
        ("etcd_server_version", "gauge"),
        ("etcd_snap_fsync_duration_seconds", "histogram"),
        ("grpc_server_handled_total", "counter"),
        ("grpc_server_msg_received_total", "counter"),
        ("grpc_server_msg_sent_total", "counter"),
        ("grpc_server_started_total", "counter"),
        ("os_fd_limit", "gauge"),
        ("os_fd_used", "gauge"),
        ("process_cpu_seconds_total", "counter"),
        ("process_max_fds", "gauge"),
        ("process_network_receive_bytes_total", "counter"),
        ("process_network_transmit_bytes_total", "counter"),
        ("process_open_fds", "gauge"),
        ("process_resident_memory_bytes", "gauge"),
        ("process_start_time_seconds", "gauge"),
        ("process_virtual_memory_bytes", "gauge"),
        ("process_virtual_memory_max_bytes", "gauge"),
    ];

    /// Creates metrics in which every metric of a single member has a value.
    fn populated_metrics() -> Metrics {
        populate(Metrics::new())
    }

    pub(in super::super) fn populate(metrics: Metrics) -> Metrics {
        let server = &metrics.server;
        server.set_member_id(0x8e9e_05c5_2164_694d);
        server.set_cluster_version("3.5");
        server.set_cluster_version("3.6");
        server.count_health_check(HealthEndpoint::Livez, "serializable_read", true);
        metrics.grpc.count_client(false, Some("3.6.0"));
        server.count_promote_failure("not ready");
        server.set_alarm("8e9e", "NOSPACE", true);
        server.set_feature("LeaseCheckpoint", "ALPHA", false);
        metrics
            .network
            .count_receive_failure(StreamApi::Watch, &Status::internal("malformed"));
        metrics.requests.observe(metrics.requests.range(), true, Duration::ZERO);
        metrics
    }

    #[test]
    fn names_and_types_match_etcd() {
        let text = populated_metrics().text();
        let found: BTreeMap<&str, &str> = text
            .lines()
            .filter_map(|line| line.strip_prefix("# TYPE "))
            .map(|rest| rest.split_once(' ').expect("a type"))
            .collect();
        let expected: BTreeMap<&str, &str> = EXPECTED.iter().copied().collect();
        assert_eq!(found, expected);
    }

    #[test]
    fn every_sample_follows_its_type_line() {
        let text = populated_metrics().text();
        let mut family = ("", "");
        for line in text.lines() {
            if let Some(rest) = line.strip_prefix("# TYPE ") {
                family = rest.split_once(' ').expect("a type");
            } else if !line.starts_with('#') {
                let name = line.split(['{', ' ']).next().expect("a name");
                let base = match family.1 {
                    "histogram" => ["_bucket", "_sum", "_count"]
                        .iter()
                        .find_map(|ending| name.strip_suffix(ending))
                        .expect("a histogram's sample"),
                    _ => name,
                };
                assert_eq!(base, family.0, "{line}");
            }
        }
    }

    #[test]
    fn labels_and_buckets_match_etcd() {
        let metrics = populated_metrics();
        metrics.disk.wal_fsync_duration.observe(0.0015);
        metrics
            .server
            .apply_duration(AppliedOperation::Txn, true)
            .observe(Duration::from_micros(150));
        metrics.server.proposals_committed.set(7);
        metrics.server.quota_backend_bytes.set(-1);
        let text = metrics.text();
        for line in [
            "etcd_server_id{server_id=\"8e9e05c52164694d\"} 1",
            "etcd_server_version{server_version=\"3.7.5\"} 1",
            "etcd_cluster_version{cluster_version=\"3.6\"} 1",
            "etcd_server_healthcheck{type=\"livez\",name=\"serializable_read\"} 1",
            "etcd_server_healthchecks_total{type=\"livez\",name=\"serializable_read\",status=\"success\"} 1",
            "etcd_server_proposals_committed_total 7",
            "etcd_server_learner_promote_failures{Reason=\"not ready\"} 1",
            "etcd_server_learner_promote_successes 0",
            "etcd_debugging_server_alarms{server_id=\"8e9e\",alarm_type=\"NOSPACE\"} 1",
            "etcd_server_feature_enabled{name=\"LeaseCheckpoint\",stage=\"ALPHA\"} 0",
            "etcd_network_server_stream_failures_total{Type=\"receive\",API=\"watch\"} 1",
            "etcd_server_quota_backend_bytes -1",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.001\"} 0",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.002\"} 1",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"8.192\"} 1",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"+Inf\"} 1",
            "etcd_server_apply_duration_seconds_bucket{le=\"0.0001\",version=\"v3\",op=\"Txn\",success=\"true\"} 0",
            "etcd_server_apply_duration_seconds_bucket{le=\"0.0002\",version=\"v3\",op=\"Txn\",success=\"true\"} 1",
            "etcd_server_client_requests_total{type=\"unary\",client_api_version=\"3.6.0\"} 1",
        ] {
            assert!(text.lines().any(|other| other == line), "{line} in:\n{text}");
        }
        assert!(!text.contains("cluster_version=\"3.5\""));
    }
}
