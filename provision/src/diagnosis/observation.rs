//! The report of one host: everything that it knows about itself, its member and its cluster.
//!
//! `status --json` prints it, so keys and values keep their names. Only a `provision` of the same release reads it back.

use std::net::IpAddr;
use std::time::Duration;

use provision_base::image_release::ImageRelease;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::DiskLoss;
use super::evidence::{DeniedPath, Evidence};
use super::traffic::{RecentTraffic, RefusedClient, ServedUser};
use crate::backup::catalog::ahead::Ahead;
use crate::backup::{Displacement, LastDrill};
use crate::client::net::NoResponse;
use crate::client::{MemberHealth, MemberStatus, PeerMember, ReclaimRecord, WriteRefusal};
use crate::command::Hint;
use crate::config::{ByteSize, ClusterId, MemberId};
use crate::host::disk::data_origin::MissingFileSystem;
use crate::host::maintenance::{LastDefrag, RunHistory};
use crate::host::records::commands::CommandRecord;
use crate::host::systemd::UnitReport;
use crate::host::systemd::server_unit::ServerUnitFiles;
use crate::membership::repair::LastRepair;
use crate::paths::SERVER_UNIT;
use crate::pki::{LostCa, expiry};
use crate::setup::observe::unit_overrides::Override;

/// How the version of a server begins if the unit runs etcd.
pub(crate) const ETCD_VERSION_PREFIX: &str = "etcd ";

/// A part of the report, or what is wrong with it. That text travels to other machines, and needs no kind and no hints,
/// because the rules choose the exit code and the remedy.
pub(crate) type Observed<T> = Result<T, String>;

/// Stands for any prefix after [`Observation::without_prefixes`].
const HIDDEN_PREFIX: &str = "(hidden)";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Observation {
    pub(crate) condition: Condition,
    /// Whether the host has ever had a serving member.
    pub(crate) has_served: bool,
    /// The cluster of its data.
    #[schemars(with = "Option<String>")]
    pub(crate) cluster: Option<ClusterId>,
    /// Its member, if that has a leader.
    pub(crate) member: Option<MemberState>,
    /// The names of the voting members, if a running member of that cluster lists them.
    pub(crate) voters: Vec<String>,
    /// The other members, as they respond to this host.
    pub(crate) peers: Vec<Peer>,
    pub(crate) refusals: Vec<WriteRefusal>,
    /// How its committed entries conflict with a leader's log, if its server has found that.
    pub(crate) divergence: Option<String>,
    /// Any other problem of a running server.
    pub(crate) problem: Option<String>,
    /// `None` if backups are disabled, or cannot be listed.
    pub(crate) backup: Option<BackupAge>,
    pub(crate) lost_ca: Option<LostCa>,

    /// The time on the host's clock.
    pub(crate) unix_seconds: u64,
    /// By how many seconds that is ahead of the time that the last renewal suggests, if it is in doubt.
    pub(crate) clock_jump: Option<i64>,
    /// The host's own copies of the certificates of its applications.
    pub(crate) application_certificates: Vec<Validity>,
    pub(crate) settings: Settings,
    /// The requests to its own member.
    pub(crate) probe: Option<Probe>,
    /// `None` on a host without systemd.
    pub(crate) units: Option<Observed<Vec<Unit>>>,
    pub(crate) obstacles: Obstacles,
    /// `None` on a host without systemd.
    pub(crate) unit_files: Option<Observed<ServerUnitFiles>>,
    /// The file systems of the data and of the log.
    pub(crate) disks: Vec<Disk>,
    /// The mount points of the full file systems that the jobs write to.
    pub(crate) full_mounts: Vec<String>,
    pub(crate) certificates: Vec<Certificate>,
    /// `None` if backups are disabled.
    pub(crate) backups: Option<Backups>,
    pub(crate) last_defrag: Option<Observed<LastDefrag>>,
    pub(crate) last_repair: Option<LastRepair>,
    pub(crate) commands: Commands,
    pub(crate) image: Option<ImageRelease>,
    pub(crate) kernel_problem: Option<String>,
    /// `None` unless the host is from an image, and its first boot explains why it is no member yet.
    pub(crate) first_boot: Option<FirstBoot>,
    /// Why its configuration cannot be read. Nothing else is then known.
    pub(crate) configuration_error: Option<String>,
    /// The errors of the records that could not be read. Their parts of the report are empty.
    pub(crate) read_errors: Vec<String>,
    /// The server's last log lines, if it runs but does not respond, or commits nothing.
    pub(crate) log_lines: Vec<String>,
    pub(crate) extended: Extended,
    /// The stored writes that its serving member lacks, unless the operator has given them up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ahead: Option<Ahead>,
    #[serde(skip)]
    pub(crate) local: Local,
}

/// The records of the commands that have not done their work.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Commands {
    pub(crate) unfinished: Vec<OpenRecord>,
    /// `None` once the configuration has been edited again.
    pub(crate) failed_reload: Option<CommandRecord>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct OpenRecord {
    pub(crate) path: String,
    /// `None` if the file is unreadable.
    pub(crate) record: Option<CommandRecord>,
}

/// The parts of the report that no rule reads, and that are not sent. Commands on the host itself use them.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Local {
    /// The members as a quorum has confirmed them. Empty without one, and outside [`Scope::BeforeChange`](super::Scope).
    pub(crate) members: Vec<PeerMember>,
    /// The files of `alerts.certificates`.
    pub(crate) monitored_files: Vec<MonitoredFile>,
    pub(crate) backup_runs: Option<Observed<RunHistory>>,
    pub(crate) last_drill: Option<Observed<LastDrill>>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct MonitoredFile {
    pub(crate) role: String,
    pub(crate) path: String,
    pub(crate) first_to_expire: Observed<expiry::Validity>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Condition {
    /// The member is part of a quorum.
    Serving,
    /// Its server runs, but has no leader or does not respond to clients.
    NoLeader,
    /// It has data, but its server does not run.
    Stopped,
    /// Its data has this damage.
    Damaged(String),
    /// It has no data, as after a reinstallation.
    #[default]
    Empty,
    /// Neither the host nor its member responds to anybody.
    Unreachable,
    /// Something responds, but its state cannot be read, for this reason. The member may be serving.
    Unknown(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum FirstBoot {
    Running,
    /// It has stopped for this reason.
    SeedRefused(String),
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct MemberState {
    #[schemars(with = "String")]
    pub(crate) id: MemberId,
    #[schemars(with = "String")]
    pub(crate) cluster_id: ClusterId,
    pub(crate) is_leader: bool,
    pub(crate) database_bytes: u64,
    pub(crate) revision: Option<u64>,
}

/// The member of another host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Peer {
    pub(crate) name: String,
    pub(crate) url: String,
    pub(crate) condition: Condition,
    #[schemars(with = "Option<String>")]
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) revision: Option<u64>,
    pub(crate) probe: Option<Probe>,
}

/// The results of the requests to one member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Probe {
    /// Its entry in the cluster's list of members.
    pub(crate) listed: Option<PeerMember>,
    pub(crate) client: Result<Response, NoResponse>,
    /// Why its peer port has not responded.
    pub(crate) peer_error: Option<NoResponse>,
    /// By how many seconds its clock is at least ahead of the observer's. Negative if it is behind.
    pub(crate) clock_offset: Option<i64>,
    /// How many connections have timed out although another one to the same port was established.
    pub(crate) lost_connections: usize,
}

/// What a member reports on its client port.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Response {
    pub(crate) url: String,
    pub(crate) status: MemberStatus,
    pub(crate) latency: Duration,
    /// Why a linearizable read through it has failed.
    pub(crate) read_error: Option<String>,
    /// The bytes that wait for its disk, if that is slow.
    pub(crate) slow_disk_bytes: Option<u64>,
    pub(crate) last_reclaim: ReclaimRecord,
    pub(crate) conditions: Conditions,
}

/// What only Holdfast's server reports. The fields mean the same as those of `ConditionsResponse`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Conditions {
    /// Why they are unknown.
    pub(crate) error: Option<String>,
    pub(crate) refusals: Vec<WriteRefusal>,
    pub(crate) damage: Option<String>,
    /// The name of each, and its difference.
    pub(crate) differing_members: Vec<(String, String)>,
    pub(crate) scrubbed: Option<u64>,
    pub(crate) reserve: u64,
    pub(crate) filling: Vec<FillingPrefix>,
    pub(crate) budgets: Vec<Budget>,
    /// The certificates of its clients, with a description of each. The first expires first.
    pub(crate) clients: Vec<(String, Validity)>,
    /// The longest period first. Empty for etcd, and up to release 0.5.0.
    pub(crate) traffic: Vec<RecentTraffic>,
    pub(crate) served: Vec<ServedUser>,
    pub(crate) refused: Vec<RefusedClient>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct FillingPrefix {
    pub(crate) prefix: String,
    pub(crate) is_history: bool,
    pub(crate) bytes: u64,
    pub(crate) bytes_per_hour: u64,
    pub(crate) is_refused: bool,
    pub(crate) seconds_left: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Budget {
    pub(crate) prefix: String,
    pub(crate) bytes: u64,
    pub(crate) limit: u64,
}

/// The settings of the host on which the rules depend.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Settings {
    pub(crate) data_dir: String,
    pub(crate) quota_bytes: u64,
    pub(crate) database_warning: Option<ByteSize>,
    pub(crate) is_compaction_off: bool,
    pub(crate) certificate_warning: Duration,
    /// The names in `cluster.members`.
    pub(crate) members: Vec<String>,
    /// The risk, if clients and members share a CA.
    pub(crate) shared_ca: Option<String>,
    /// A listener that needs neither a certificate nor a password, unless the operator has accepted that.
    pub(crate) open_listener: Option<String>,
    /// The name of the file from which the host is deployed.
    pub(crate) cluster_file: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Unit {
    /// Whether it should be enabled and active.
    pub(crate) is_wanted: bool,
    pub(crate) state: UnitReport,
    /// For a timer: how the last run of its service has failed.
    pub(crate) job_failure: Option<String>,
    /// For a timer: its service, if that is masked.
    pub(crate) masked_job: Option<String>,
}

/// What may keep the server from serving.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Obstacles {
    /// One of the server's ports, and the other process that listens on it.
    pub(crate) taken_port: Option<String>,
    /// The enabled service whose main process that is.
    pub(crate) competing_service: Option<String>,
    /// An address that the server listens on, but that the host does not have.
    pub(crate) missing_listen_address: Option<IpAddr>,
    /// Likewise for the address of its peer URL, which may also be that of a NAT gateway.
    pub(crate) missing_peer_address: Option<IpAddr>,
    /// The server's directories with files that its user does not own.
    pub(crate) dirs_with_wrong_owner: Vec<String>,
    /// The certificates and keys among `denied`.
    pub(crate) unreadable_files: Vec<String>,
    /// All that its user may not use, if that can be tested.
    pub(crate) denied: Vec<DeniedPath>,
    /// Whether a signal has suspended the server's process.
    pub(crate) is_suspended: bool,
    /// The ID of the process that holds it in a tracing stop.
    pub(crate) debugger: Option<u32>,
    pub(crate) is_disk_unmounted: bool,
    pub(crate) missing_file_systems: Vec<MissingFileSystem>,
    /// Why these are unknown, although a directory is empty.
    pub(crate) file_system_error: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Disk {
    pub(crate) dir: String,
    pub(crate) mount_point: String,
    pub(crate) size: ByteSize,
    pub(crate) available: ByteSize,
    pub(crate) has_free_inodes: bool,
    /// The bytes that the server needs in addition to its present files.
    pub(crate) server_growth: u64,
    /// The bytes of the server's share that `backup prune` would free.
    pub(crate) prunable: u64,
    /// What takes the space, the largest part first.
    pub(crate) parts: Vec<(String, ByteSize)>,
}

/// A certificate file of the host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Certificate {
    pub(crate) role: String,
    pub(crate) path: String,
    /// The error says why the file or its key is unusable.
    pub(crate) validity: Observed<Validity>,
    /// Any other problem, such as a missing name.
    pub(crate) problem: Option<String>,
    /// Whether connections to the member depend on it.
    pub(crate) is_essential: bool,
    pub(crate) renewal: Renewal,
}

/// In Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Validity {
    pub(crate) not_before: i64,
    pub(crate) not_after: i64,
}

/// How a certificate is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Renewal {
    Operator,
    ThisHost,
    /// Another host signs, for as long as this host's certificates are valid.
    Signer,
    /// It is the certificate of the cluster's CA.
    Rotation,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Backups {
    pub(crate) count: usize,
    /// The error says why the backups cannot be listed.
    pub(crate) newest: Observed<Option<Backup>>,
    pub(crate) has_last_run_failed: bool,
    /// When and why the last drill has failed.
    pub(crate) failed_drill: Option<(u64, String)>,
    pub(crate) displacement: Option<Displacement>,
    /// The paths of the data that was set aside on the same disk.
    pub(crate) set_aside: Vec<String>,
    /// The paths of the backups whose metadata cannot be read, each with the cause.
    pub(crate) unreadable: Vec<(String, String)>,
    /// The directories that the jobs may not write, because they have another owner.
    pub(crate) with_wrong_owner: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Backup {
    pub(crate) unix_seconds: u64,
    pub(crate) size: ByteSize,
    pub(crate) revision: u64,
    pub(crate) is_verified: bool,
}

/// The parts that take longer to gather. Each is empty if it is outside the `Scope`, or not configured.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Extended {
    pub(crate) server_version: Option<String>,
    /// The installed version, if the server does not run it yet.
    pub(crate) pending_version: Option<String>,
    pub(crate) drift: Option<Result<Drift, InvalidConfiguration>>,
    pub(crate) overrides: Vec<Override>,
    /// Why the host has no store, and the ways to continue.
    pub(crate) missing_store: Option<(String, Vec<Hint>)>,
    /// Whether the signing host would renew this host's certificates.
    pub(crate) signer: Option<Observed<()>>,
    /// The signing host's address, if the request to it has timed out.
    pub(crate) silent_signer: Option<String>,
    /// The state of an unfinished replacement of the CA.
    pub(crate) rotation: Option<String>,
    /// The URL of the bucket, or why it cannot be used.
    pub(crate) bucket: Option<Observed<String>>,
    /// What the log archive can restore, or why it is not current.
    pub(crate) archive: Option<Observed<String>>,
    /// Why the log archive is not current, if that is no failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) archive_pause: Option<String>,
    /// The Unix time from which on the current log archive can restore every second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) restorable_since: Option<u64>,
    /// Whether all of this host's backups share the data's disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_one_disk: bool,
    /// What the loss of the data's disk would cost, if no other member had the data.
    pub(crate) loss_without_members: Option<DiskLoss>,
    /// The file with the CA's key, unless the bucket is known to have that CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ca_to_keep: Option<String>,
    pub(crate) evidence: Option<Evidence>,
}

/// The differences between the host and its configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Drift {
    /// The number of steps that `provision apply` would execute.
    pub(crate) steps: usize,
    /// The number of files that were edited by hand or conflict with the configuration.
    pub(crate) conflicts: usize,
    pub(crate) is_reloadable: bool,
    /// The first conflict, or else the first step.
    pub(crate) first: String,
    /// Whether the operator has edited the configuration since it was applied.
    pub(crate) has_edits: bool,
    /// The files and directories that are missing or differ.
    pub(crate) paths: Vec<String>,
    /// The command that restores them, if it needs no consent, applies no edit, and interrupts no client.
    pub(crate) cure: Option<Cure>,
    /// What `provision apply` would take away, including the service during a restart.
    pub(crate) losses: Vec<String>,
    /// Why no command applies the configuration until it says whom the store lets in.
    pub(crate) open_choice: Option<OpenChoice>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct OpenChoice {
    pub(crate) cause: String,
    pub(crate) choices: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Cure {
    Apply,
    /// `apply --overwrite-drift`, which keeps a copy of each file that it overwrites.
    Overwrite,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct InvalidConfiguration {
    pub(crate) error: String,
    /// That of `provision plan`.
    pub(crate) exit_code: u8,
}

/// The newest backup of a host. A greater value is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum BackupAge {
    Missing,
    /// It is from this Unix time, which is longer ago than `alerts.backup_warning`.
    Old(u64),
    Recent,
}

impl Observation {
    /// The report for a place that anybody can read. Neither it nor its findings name a key prefix.
    pub(crate) fn without_prefixes(mut self) -> Observation {
        // The line about a slow request has its keys.
        self.log_lines.clear();

        let mut refusals = Vec::from_iter(&mut self.refusals);
        let mut prefixes = Vec::new();
        let probes = self
            .peers
            .iter_mut()
            .flat_map(|peer| &mut peer.probe)
            .chain(&mut self.probe);
        for Response { conditions, .. } in probes.flat_map(|probe| &mut probe.client) {
            refusals.extend(&mut conditions.refusals);
            prefixes.extend(conditions.filling.iter_mut().map(|filling| &mut filling.prefix));
            prefixes.extend(conditions.budgets.iter_mut().map(|budget| &mut budget.prefix));
            let denials = conditions.refused.iter_mut().filter(|refused| !refused.is_handshake);
            prefixes.extend(denials.map(|denial| &mut denial.last));
        }
        for refusal in refusals {
            match refusal {
                WriteRefusal::Guard { prefix } | WriteRefusal::Budget { prefix } => prefixes.push(prefix),
                WriteRefusal::NoSpace => {}
            }
        }

        // The empty prefix stands for all keys.
        for prefix in prefixes.into_iter().filter(|prefix| !prefix.is_empty()) {
            HIDDEN_PREFIX.clone_into(prefix);
        }
        self
    }

    /// The response of the host's own member.
    pub(crate) fn response(&self) -> Option<&Response> {
        self.probe.as_ref()?.client.as_ref().ok()
    }

    /// The name that the list of members has for the ID of the host's own member.
    pub(crate) fn listed_name(&self) -> Option<&str> {
        let listed = self.probe.as_ref()?.listed.as_ref()?;
        let is_own = listed.id == self.response()?.status.member_id;
        (is_own && !listed.name.is_empty()).then_some(listed.name.as_str())
    }

    /// The probes of all members, with their names. The host's own member is `own_name`.
    pub(crate) fn probes<'a>(&'a self, own_name: &'a str) -> Vec<(&'a str, &'a Probe)> {
        let own = self.probe.iter().map(|probe| (own_name, probe));
        let others = self
            .peers
            .iter()
            .filter_map(|peer| Some((peer.name.as_str(), peer.probe.as_ref()?)));
        let mut probes: Vec<_> = own.chain(others).collect();
        probes.sort_by_key(|(name, _)| *name);
        probes
    }

    /// The health of a member of this host's cluster. Another member may have taken over its address, and a member keeps
    /// its ID when it is restored into another cluster.
    pub(crate) fn health_of(&self, member: &PeerMember) -> MemberHealth {
        let is_member = |Response { status, .. }: &Response| {
            (status.member_id, Some(status.cluster_id)) == (member.id, self.cluster)
        };
        let of_peers = self.peers.iter().filter_map(|peer| peer.probe.as_ref());
        let mut probes = self.probe.iter().chain(of_peers);
        match probes.find(|probe| probe.client.as_ref().is_ok_and(is_member)) {
            Some(probe) => probe.health(),
            None => MemberHealth::Unreachable(format!("{} does not respond", member.label())),
        }
    }

    pub(crate) fn units(&self) -> impl Iterator<Item = &Unit> {
        self.units.iter().flatten().flatten()
    }

    pub(crate) fn unit(&self, name: &str) -> Option<&Unit> {
        self.units().find(|unit| unit.state.name == name)
    }

    pub(crate) fn drift(&self) -> Option<&Drift> {
        self.extended.drift.as_ref()?.as_ref().ok()
    }

    pub(crate) fn server(&self) -> Option<&UnitReport> {
        Some(&self.unit(SERVER_UNIT)?.state)
    }

    /// The damage that has stopped the server, until its repair has finished.
    pub(crate) fn damage_to_repair(&self) -> Option<&str> {
        let in_progress = self
            .last_repair
            .as_ref()
            .filter(|last| last.is_in_progress(self.unix_seconds));
        self.server()
            .and_then(|server| server.damage.as_deref())
            .or(in_progress.map(|last| last.damage.as_str()))
    }

    /// etcd before 3.6 does not report its quota, so that of this host is assumed.
    pub(crate) fn quota_of(&self, status: &MemberStatus) -> ByteSize {
        status.quota.unwrap_or(ByteSize::from_bytes(self.settings.quota_bytes))
    }

    pub(crate) fn percent_of_quota(&self, status: &MemberStatus) -> f64 {
        status.size.bytes() as f64 / self.quota_of(status).bytes().max(1) as f64 * 100.0
    }
}

impl Peer {
    /// Whether it was added to a running cluster, and nothing has happened since. Its name is then its ID.
    pub(crate) fn has_never_started(&self) -> bool {
        let listed = self.probe.as_ref().and_then(|probe| probe.listed.as_ref());
        self.condition == Condition::Unreachable && listed.is_some_and(|listed| listed.name.is_empty())
    }
}

impl Probe {
    pub(crate) fn health(&self) -> MemberHealth {
        match &self.client {
            Ok(response) => MemberHealth::of(&response.status, response.read_error.as_deref()),
            Err(error) => MemberHealth::Unreachable(error.message.clone()),
        }
    }
}

impl Condition {
    /// Whether the member has data that is not known to be damaged.
    pub(crate) fn has_usable_data(&self) -> bool {
        matches!(self, Condition::Serving | Condition::NoLeader | Condition::Stopped)
    }
}
