//! Takes all measurements for the checks, once.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use super::addresses::{ResolvedName, host_name, resolve_names};
use super::baseline::{Baseline, baseline};
use super::certificates::{Certificates, certificates};
use super::data::{DataState, data_state};
use super::firewall::{Firewall, firewall};
use super::fsync::{FsyncRound, probe, probe_commits};
use super::load::{MemberLoad, load};
use super::machine::{Machine, Virtualization, machine, time_service};
use super::peers::{PeerLink, peers};
use super::ports::{Port, PortUse, ports};
use super::preflight::CheckOptions;
use super::report::baseline_file;
use super::updates::{SecurityUpdates, security_updates};
use crate::checks::measure_error::MeasureError;
use crate::client::peer_address;
use crate::client::srv::{SrvError, SrvTarget, srv_targets};
use crate::clock;
use crate::config::{AbsolutePath, HttpUrl, Spec};
use crate::desired::space::DiskUsage;
use crate::host::clock::sync::{ClockSync, clock_sync};
use crate::host::disk::device::{PathStorage, inspect_data_disk, inspect_storage};
use crate::host::network::addresses::own_addresses;
use crate::host::os_update::{apt, kernel_fallback, reboot_reason};
use crate::host::pending_data_device;

/// All measurements. An `Err` says why a value could not be measured.
#[derive(Clone, Debug)]
pub(crate) struct Measurements {
    pub(crate) unix_seconds: u64,
    /// The storage of the log, which is synced for every write.
    pub(crate) wal_storage: Result<PathStorage, MeasureError>,
    /// The storage of the database, if the log has its own directory.
    pub(crate) data_storage: Option<Result<PathStorage, MeasureError>>,
    /// Whether `node.data_disk` is yet to be mounted. The storage is then that disk's, but speed and space are not.
    pub(crate) is_data_disk_pending: bool,
    /// The file system of the log or the database, if the kernel may lose synced data on it.
    pub(crate) fast_commit: Option<fast_commit::Affected>,
    pub(crate) fsync_rounds: Result<Vec<FsyncRound>, MeasureError>,
    /// Commit latencies, measured in the database's directory.
    pub(crate) commits: Result<Vec<FsyncRound>, MeasureError>,
    /// The disk's baseline; `None` before the first report is stored.
    pub(crate) baseline: Option<Baseline>,
    pub(crate) space: Result<DiskUsage, MeasureError>,
    pub(crate) machine: Machine,
    pub(crate) clock: ClockSync,
    pub(crate) ports: Option<Vec<Port>>,
    pub(crate) firewall: Firewall,
    pub(crate) data: DataState,
    pub(crate) peers: Vec<PeerLink>,
    pub(crate) names: Vec<ResolvedName>,
    /// Empty if they are unknown: a host has at least its loopback address.
    pub(crate) own_addresses: BTreeSet<IpAddr>,
    pub(crate) host_name: Option<String>,
    /// The SRV records of the members; `None` without DNS discovery.
    pub(crate) srv: Option<Result<Vec<SrvTarget>, SrvError>>,
    /// The state of the certificates; `None` if TLS is off.
    pub(crate) certificates: Option<Result<Certificates, MeasureError>>,
    /// The load of the member; `None` if no member runs on this host.
    pub(crate) load: Option<MemberLoad>,
    pub(crate) updates: Result<SecurityUpdates, MeasureError>,
    /// Why the host needs a reboot, if it does.
    pub(crate) reboot_reason: Option<String>,
    /// Why the host runs its previous kernel, if it does.
    pub(crate) kernel_problem: Option<String>,
}

impl Measurements {
    /// Whether the kernel, and so its settings, belong to another host.
    pub(crate) fn is_container(&self) -> bool {
        matches!(self.machine.virtualization, Some(Virtualization::Container(_)))
    }
}

/// The other members of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OtherMembers {
    /// The other members' peer addresses.
    pub(crate) peers: Vec<HttpUrl>,
    /// The domain whose SRV records list the members.
    pub(crate) srv_domain: Option<String>,
}

/// Measures this host for `spec`. The disk probes take up to ten seconds and leave no file. `progress` is called before
/// each slow step.
pub(crate) fn measure(spec: &Spec, options: &CheckOptions, mut progress: impl FnMut(&str)) -> Measurements {
    let (proc, others) = (Path::new("/proc"), &options.others);
    let (fsync_rounds, commits) = if options.is_read_only || !options.wants_disk_probes(spec) {
        (not_measured(), not_measured())
    } else {
        progress("measuring synced writes to the log's disk");
        let fsync_rounds = probe(spec.wal_path().as_path()).map_err(MeasureError::from);
        progress("measuring commits to the database's disk");
        let commits = probe_commits(spec.data_dir.as_path()).map_err(MeasureError::from);
        (fsync_rounds, commits)
    };
    let ports = ports(&listen_ports(spec), proc);
    let mut measured = Measurements {
        fsync_rounds,
        commits,
        baseline: baseline(&baseline_file()),
        ports,
        firewall: firewall(spec),
        own_addresses: own_addresses().unwrap_or_default(),
        host_name: host_name(),
        certificates: spec.tls.is_on().then(|| certificates(spec)),
        srv: others.srv_domain.as_deref().map(srv_targets),
        names: resolve_names(spec, &others.peers),
        ..measure_machine(spec)
    };
    if options.without_surroundings {
        return measured;
    }

    if !others.peers.is_empty() {
        progress("measuring the network to the other members");
    }
    let members: Vec<_> = others.peers.iter().map(|url| peer_address(spec, url.clone())).collect();
    measured.peers = peers(&members);
    progress("checking the remaining settings");
    measure_clock(&mut measured);
    measured.load = own_server_load(spec, measured.ports.as_deref(), proc);
    measured.updates = security_updates(if options.is_read_only {
        &apt::WITHOUT_WRITES
    } else {
        &[]
    });
    measured.reboot_reason = reboot_reason::find();
    measured
}

/// Reads only the sizes and kernel settings of the machine and its disks, which needs no probe and no network.
pub(crate) fn measure_machine(spec: &Spec) -> Measurements {
    Measurements {
        unix_seconds: clock::unix_seconds(),
        wal_storage: storage_of(spec, spec.wal_path()),
        data_storage: data_storage(spec),
        is_data_disk_pending: pending_data_device(spec).is_some(),
        fast_commit: affected_by_fast_commit(spec),
        fsync_rounds: not_measured(),
        commits: not_measured(),
        baseline: None,
        space: DiskUsage::measure(spec, spec.data_dir.as_path()).map_err(|error| std::io::Error::other(error).into()),
        machine: machine(Path::new("/proc"), Path::new("/sys")),
        clock: ClockSync::Unknown,
        load: None,
        ports: None,
        firewall: Firewall::Open,
        data: data_state(spec.data_dir.as_path(), spec.wal_dir.as_ref().map(|dir| dir.as_path())),
        peers: Vec::new(),
        names: Vec::new(),
        own_addresses: BTreeSet::new(),
        host_name: None,
        certificates: None,
        srv: None,
        updates: not_measured(),
        reboot_reason: None,
        kernel_problem: kernel_fallback::problem(),
    }
}

fn not_measured<T>() -> Result<T, MeasureError> {
    Err(MeasureError::Skipped)
}

/// Describes a port of the server that another process uses, if there is one.
pub(crate) fn taken_port(spec: &Spec) -> Option<String> {
    let ports = ports(&listen_ports(spec), Path::new("/proc"))?;
    ports.into_iter().find_map(|port| match port.usage {
        PortUse::Taken(by) => Some(format!("port {} is taken by {by}", port.number)),
        PortUse::Free | PortUse::Ours => None,
    })
}

/// The enabled service that holds the port of [`taken_port`].
pub(crate) fn competing_service(spec: &Spec) -> Option<String> {
    let proc = Path::new("/proc");
    let ports = ports(&listen_ports(spec), proc)?;
    let taken = ports.iter().find(|port| matches!(port.usage, PortUse::Taken(_)))?;
    super::ports::enabled_service_at(taken.number, proc)
}

/// The load of the server on this host. If another process holds the server's port, that process is not queried.
fn own_server_load(spec: &Spec, ports: Option<&[Port]>, proc: &Path) -> Option<MemberLoad> {
    let client = spec.local_client();
    let endpoint = spec
        .listen
        .metrics
        .iter()
        .map(HttpUrl::for_local_connect)
        .chain([spec.client_http_url(&client).unwrap_or(client)])
        .find(|url| !url.is_https())?;
    let is_ours = |port: &Port| port.number == endpoint.port() && port.usage == PortUse::Ours;
    ports?.iter().any(is_ours).then_some(())?;
    load(&endpoint, spec.local_client().port(), proc)
}

/// Repeats the measurements that `check --fix` can change.
pub(crate) fn measure_again(spec: &Spec, measured: &mut Measurements) {
    measured.wal_storage = storage_of(spec, spec.wal_path());
    measured.data_storage = data_storage(spec);
    measured.machine = machine(Path::new("/proc"), Path::new("/sys"));
    measure_clock(measured);
}

/// Without chrony, systemd has to start a service for this.
fn measure_clock(measured: &mut Measurements) {
    measured.clock = clock_sync();
    measured.machine.time_service = time_service();
}

fn storage_of(spec: &Spec, dir: &AbsolutePath) -> Result<PathStorage, MeasureError> {
    let [sys, dev] = ["/sys", "/dev"].map(Path::new);
    let (dir, data_dir) = (dir.as_path(), spec.data_dir.as_path());
    let storage = match pending_data_device(spec) {
        Some(device) if dir.starts_with(data_dir) => inspect_data_disk(&device, data_dir, sys, dev),
        _ => inspect_storage(dir, sys, dev),
    };
    storage.map_err(MeasureError::from)
}

fn data_storage(spec: &Spec) -> Option<Result<PathStorage, MeasureError>> {
    let has_own_log = spec.wal_dir.is_some();
    has_own_log.then(|| storage_of(spec, &spec.data_dir))
}

/// On a file system without earlier syncs, only the disk probes reveal the feature, so this runs after them.
fn affected_by_fast_commit(spec: &Spec) -> Option<fast_commit::Affected> {
    let data_dir = spec.data_dir.as_path();
    let is_disk_pending = pending_data_device(spec).is_some();
    [spec.wal_path().as_path(), data_dir]
        .into_iter()
        // The file system below the mount point will not hold the data.
        .filter(|dir| !(is_disk_pending && dir.starts_with(data_dir)))
        .filter_map(|dir| dir.ancestors().find(|ancestor| ancestor.exists()))
        .find_map(fast_commit::affected)
}

fn listen_ports(spec: &Spec) -> BTreeSet<u16> {
    let http = spec.client_http_listeners();
    let urls = [&spec.listen.client, &http, &spec.listen.peer, &spec.listen.metrics];
    urls.into_iter().flatten().map(HttpUrl::port).collect()
}
