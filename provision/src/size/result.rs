//! The result of `provision size`: the measurements, the advice, and what the hosts lack. Does no I/O.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::Serialize;
use sizing::{DAY, Forecast, HistoryPolicy, Series, WEEK, YEAR, describe_span, forecast};

use super::measure::{Machine, MemberLoad};
use crate::config::{ByteSize, LoadClass, Spec, TimeSpan};
use crate::desired::sizing::{Advice, CompactionChange, KubernetesNodes, RETENTIONS, Workload, nominal_memory};
use crate::desired::space::DiskUsage;
use crate::diagnosis::observation::Observed;

/// A byte of a write goes to the log and to the database. A compaction and the commits copy it about once more.
const WRITE_AMPLIFICATION: f64 = 3.0;

/// A load, and the hosts that carry it.
pub(super) struct Source {
    workload: Workload,
    origin: Origin,
    /// The other settings of the machine that is described.
    spec: Spec,
    hosts: Vec<Host>,
    /// What could not be measured.
    unknown: Vec<String>,
}

enum Origin {
    Member(String),
    Kubernetes(KubernetesNodes),
}

pub(super) struct Host {
    pub(super) name: String,
    pub(super) spec: Spec,
    pub(super) machine: Observed<Machine>,
}

impl Source {
    pub(super) fn of_kubernetes(spec: Spec, nodes: KubernetesNodes) -> Source {
        Source {
            workload: nodes.workload(),
            origin: Origin::Kubernetes(nodes),
            spec,
            hosts: Vec::new(),
            unknown: Vec::new(),
        }
    }

    /// All members have the same data, so the longest record counts. Returns `None` if no member was measured.
    pub(super) fn of_members(
        spec: Spec,
        members: Vec<(String, Observed<MemberLoad>)>,
        hosts: Vec<Host>,
    ) -> Option<Source> {
        let (mut loads, mut unknown) = (Vec::new(), Vec::new());
        for (name, load) in members {
            match load {
                Ok(load) if load.requests_per_second.is_some() => loads.push((name, load)),
                Ok(load) => {
                    unknown.push(format!("The reads of {name}, because its metrics cannot be read."));
                    loads.push((name, load));
                }
                Err(cause) => unknown.push(format!("The requests to {name}. On that host, {cause}")),
            }
        }
        if hosts.is_empty() {
            unknown.push("The number of clients, and the reads of other members.".to_owned());
        }

        let requests_per_second = loads.iter().filter_map(|(_, load)| load.requests_per_second).sum();
        // The smallest quota stops the writes on all members.
        let quota = loads
            .iter()
            .map(|(_, load)| load.record.quota)
            .filter(|quota| *quota > 0)
            .min();
        let span = |load: &MemberLoad| Series::new(&load.record.samples).map_or(0, |series| series.span() as u64);
        let (name, mut load) = loads.into_iter().rev().max_by_key(|(_, load)| span(load))?;
        load.record.quota = quota.unwrap_or(0);

        let machines = hosts.iter().flat_map(|host| &host.machine);
        Some(Source {
            workload: Workload {
                record: load.record,
                requests_per_second,
                clients: BTreeSet::from_iter(machines.flat_map(|machine| &machine.clients)).len(),
                planned_class: spec.load,
                is_compaction_known: !load.is_watched,
            },
            origin: Origin::Member(name),
            spec,
            hosts,
            unknown,
        })
    }
}

/// Sizes are in bytes, and times in seconds.
#[derive(Serialize, JsonSchema)]
pub(crate) struct Sizing {
    /// The load before any growth.
    pub(super) load: Load,
    /// The present database; null with `--kubernetes-nodes`.
    pub(super) store: Option<Store>,
    pub(super) growth: f64,
    /// How far ahead the advice reaches; null with `--kubernetes-nodes`.
    pub(super) horizon_seconds: Option<u64>,
    pub(super) database: Database,
    pub(super) compaction: Compaction,
    pub(super) machine: NeededMachine,
    pub(super) hosts: Vec<HostShortage>,
    /// A shorter history with which the present hosts have enough memory and space; null if they do, or if none helps.
    pub(super) alternative: Option<Alternative>,
    /// What the advice cannot take into account, as sentences.
    pub(super) unknown: Vec<String>,
    /// The lines of TOML that put the advice in force; none if the database does not fit.
    pub(super) settings: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Load {
    /// Null unless the load is assumed for this number of nodes.
    pub(super) kubernetes_nodes: Option<u64>,
    pub(super) keys: u64,
    /// The size of the current keys and values, with their metadata.
    pub(super) live_bytes: u64,
    /// The change of that size. It is 0 unless it shows throughout the observed time.
    pub(super) live_bytes_per_day: i64,
    /// The changed keys, on average.
    pub(super) writes_per_second: f64,
    /// The history that these writes leave.
    pub(super) history_bytes_per_second: u64,
    /// By how much that rate changes in a day; null before a week has been observed.
    pub(super) history_rate_change_per_day: Option<f64>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Store {
    /// The name or the URL of the member whose samples count.
    pub(super) member: String,
    pub(super) observed_seconds: u64,
    /// Null for etcd, which does not report it.
    pub(super) history_bytes: Option<u64>,
    pub(super) file_bytes: u64,
    pub(super) used_bytes: u64,
    /// Null if there is none, or if it is unknown.
    pub(super) quota_bytes: Option<u64>,
    /// When the quota is reached with the present load and settings, as a sentence.
    pub(super) forecast: String,
    /// Null unless the observed load gives a time.
    pub(super) seconds_to_quota: Option<u64>,
    /// What a defragmentation frees for good. The present load reuses the other free pages.
    pub(super) defrag_gain_bytes: u64,
}

/// The database at its largest.
#[derive(Serialize, JsonSchema)]
pub(super) struct Database {
    pub(super) file_bytes: u64,
    pub(super) live_bytes: u64,
    pub(super) history_bytes: u64,
    /// The smallest quota that is advisable for this size.
    pub(super) least_quota_bytes: u64,
    pub(super) quota_bytes: u64,
    /// False if it outgrows even the largest supported quota.
    pub(super) fits: bool,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Compaction {
    pub(super) mode: CompactionMode,
    /// Whether the present compaction is another one, or unknown.
    pub(super) is_change: bool,
    /// How far `holdfast undo` reaches back at least; null without a limit.
    pub(super) undo_seconds: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(super) enum CompactionMode {
    Off,
    Periodic,
    Revision,
    Kubernetes,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct NeededMachine {
    /// The memory to order. It allows for what the kernel reserves.
    pub(super) memory_bytes: u64,
    /// What decides that size.
    pub(super) memory_reason: &'static str,
    pub(super) cpus: usize,
    pub(super) load_class: LoadClass,
    /// In the busiest hour, over all members.
    pub(super) requests_per_second: f64,
    /// 0 if unknown.
    pub(super) clients: usize,
    pub(super) syncs_per_second: f64,
    /// In the busiest hour.
    pub(super) writes_per_second: f64,
    pub(super) disk_bytes_per_second: u64,
    /// The free space for the server, all retained backups, a drill or a recovery, and a local archive.
    pub(super) disk_bytes: u64,
    /// The free space with which the check `disk.free` is ok. The host then keeps fewer backups.
    pub(super) least_disk_bytes: u64,
    /// The number of backups that the retention keeps.
    pub(super) backups: u64,
    /// Null if the archive is turned off.
    pub(super) archive: Option<Archive>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Archive {
    /// Before its compression.
    pub(super) bytes: u64,
    pub(super) seconds: u64,
    /// Whether `disk_bytes` includes it. It does not if the archive is in a bucket.
    pub(super) is_included: bool,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct HostShortage {
    pub(super) name: String,
    /// False if the host could not be measured.
    pub(super) is_measured: bool,
    pub(super) lacks: Vec<Shortage>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, JsonSchema)]
pub(super) struct Shortage {
    pub(super) resource: Resource,
    pub(super) present: u64,
    /// For the memory, what the kernel must report.
    pub(super) needed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Resource {
    Memory,
    Cpus,
    /// The file system of the data and the backups.
    Disk,
    DataDisk,
    BackupDisk,
    Syncs,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Alternative {
    pub(super) retention: TimeSpan,
    pub(super) quota: ByteSize,
}

impl Sizing {
    pub(super) fn new(source: &Source, growth: f64) -> Sizing {
        let advice = source.workload.advise(growth);
        let store = match &source.origin {
            Origin::Member(name) => Some(store(name, &source.workload)),
            Origin::Kubernetes(_) => None,
        };
        let shortages = |host: &Host| HostShortage {
            name: host.name.clone(),
            is_measured: host.machine.is_ok(),
            lacks: shortages(host, &advice),
        };
        Sizing {
            load: load(source),
            growth,
            horizon_seconds: store.as_ref().map(|_| advice.projection.horizon.round() as u64),
            store,
            database: Database {
                file_bytes: advice.database.bytes(),
                live_bytes: advice.projection.live as u64,
                history_bytes: advice.projection.history as u64,
                least_quota_bytes: advice.least_quota.bytes(),
                quota_bytes: advice.quota.bytes(),
                fits: advice.fits,
            },
            compaction: compaction(&advice),
            machine: machine(&advice, &source.spec),
            hosts: source.hosts.iter().map(shortages).collect(),
            alternative: alternative(source, &advice, growth),
            unknown: unknown(source, &advice, growth),
            settings: if advice.fits { advice.settings() } else { Vec::new() },
        }
    }
}

fn load(source: &Source) -> Load {
    let series = source.workload.series();
    let (rates, trend) = (series.rates(0.0, WEEK), series.trend(YEAR));
    let live = series.newest().live.unwrap_or_default();
    Load {
        kubernetes_nodes: match source.origin {
            Origin::Kubernetes(nodes) => Some(nodes.count()),
            Origin::Member(_) => None,
        },
        keys: live.records,
        live_bytes: series.live_bytes(0.0) as u64,
        live_bytes_per_day: (trend.live_bytes * DAY) as i64,
        writes_per_second: rates.writes,
        history_bytes_per_second: rates.superseded_bytes as u64,
        history_rate_change_per_day: trend.superseded_rate.map(|slope| slope * DAY),
    }
}

fn store(member: &str, workload: &Workload) -> Store {
    let (record, series) = (&workload.record, workload.series());
    let knows_history = workload.is_compaction_known || workload.is_compacted_by_kubernetes();
    let forecast = forecast(record);
    let sentence = match forecast {
        Forecast::NoQuota if !workload.is_compaction_known => "The member does not report its quota.".to_owned(),
        Forecast::Due { .. } | Forecast::BeyondHorizon { .. } if !knows_history => {
            format!("{forecast} That assumes no compaction, because etcd does not report its own.")
        }
        _ => forecast.to_string(),
    };

    let change = if knows_history {
        CompactionChange::Keep
    } else {
        workload.advise(1.0).change
    };
    let needed = workload.advise_with(1.0, change).database;
    Store {
        member: member.to_owned(),
        observed_seconds: series.span().round() as u64,
        history_bytes: workload.is_compaction_known.then(|| series.past_bytes() as u64),
        file_bytes: record.file_bytes,
        used_bytes: record.used_bytes,
        quota_bytes: workload.quota().map(ByteSize::bytes),
        forecast: sentence,
        seconds_to_quota: forecast.seconds_left(),
        defrag_gain_bytes: record.file_bytes.saturating_sub(needed.bytes()),
    }
}

fn compaction(advice: &Advice) -> Compaction {
    let HistoryPolicy {
        periodic_millis,
        revisions,
        kubernetes_millis,
        ..
    } = advice.history;
    let by_revisions = revisions as f64 / advice.projection.busiest.revisions * 1000.0;
    let limits = [periodic_millis, kubernetes_millis, by_revisions.ceil() as u64];
    let shortest = limits.into_iter().filter(|millis| (1..u64::MAX).contains(millis)).min();
    Compaction {
        mode: match (kubernetes_millis, periodic_millis, revisions) {
            (1.., _, _) => CompactionMode::Kubernetes,
            (0, 1.., _) => CompactionMode::Periodic,
            (0, 0, 1..) => CompactionMode::Revision,
            (0, 0, 0) => CompactionMode::Off,
        },
        is_change: advice.change != CompactionChange::Keep,
        undo_seconds: shortest.map(|millis| millis / 1000),
    }
}

fn machine(advice: &Advice, spec: &Spec) -> NeededMachine {
    let (memory, disk, archive) = (advice.memory(spec), DiskUsage::of_new_host(), &spec.backup.archive);
    let whole_gibibytes = |size: ByteSize| ByteSize::from_gib(1).times(size.bytes().div_ceil(1 << 30)).bytes();
    let busiest = advice.projection.busiest;
    let local_archive = advice.archive(spec).times(spec.backup.has_local_archive().into());
    NeededMachine {
        memory_bytes: nominal_memory(memory).bytes(),
        memory_reason: memory.basis.describe(),
        cpus: advice.class.cpus,
        load_class: advice.class.load,
        requests_per_second: advice.requests_per_second,
        clients: advice.clients,
        syncs_per_second: advice.class.syncs,
        writes_per_second: busiest.writes,
        disk_bytes_per_second: (busiest.written_bytes * WRITE_AMPLIFICATION) as u64,
        disk_bytes: whole_gibibytes(advice.capacity(&disk, spec).plus(local_archive)),
        least_disk_bytes: whole_gibibytes(disk.recommended_capacity(&advice.applied_to(spec))),
        backups: spec.backup.kept_count(),
        archive: archive.enabled.then(|| Archive {
            bytes: advice.archive(spec).bytes(),
            seconds: archive.keep.as_duration().as_secs(),
            is_included: spec.backup.has_local_archive(),
        }),
    }
}

fn shortages(host: &Host, advice: &Advice) -> Vec<Shortage> {
    let Ok(machine) = &host.machine else {
        return Vec::new();
    };

    let mut amounts = Vec::new();
    let memory = advice.memory(&host.spec).size.bytes();
    amounts.extend(
        machine
            .memory
            .map(|present| (Resource::Memory, present.bytes(), memory)),
    );
    amounts.extend(
        machine
            .cpus
            .map(|present| (Resource::Cpus, present as u64, advice.class.cpus as u64)),
    );
    for disk in machine.disks.iter().flatten() {
        let resource = match (disk.database, disk.backups) {
            (Some(_), Some(_)) => Resource::Disk,
            (Some(_), None) => Resource::DataDisk,
            (None, _) => Resource::BackupDisk,
        };
        amounts.push((
            resource,
            disk.capacity().bytes(),
            advice.capacity(disk, &host.spec).bytes(),
        ));
    }
    if let Ok(present) = machine.syncs_per_second {
        amounts.push((Resource::Syncs, present as u64, advice.class.syncs as u64));
    }

    let lacking = amounts.into_iter().filter(|(_, present, needed)| present < needed);
    lacking
        .map(|(resource, present, needed)| Shortage {
            resource,
            present,
            needed,
        })
        .collect()
}

fn alternative(source: &Source, advice: &Advice, growth: f64) -> Option<Alternative> {
    let lacks_room = |advice: &Advice| {
        let mut lacks = source.hosts.iter().flat_map(|host| shortages(host, advice));
        lacks.any(|lack| !matches!(lack.resource, Resource::Cpus | Resource::Syncs))
    };
    if source.workload.is_compacted_by_kubernetes() || !lacks_room(advice) {
        return None;
    }

    RETENTIONS.into_iter().find_map(|retention| {
        let shorter = source.workload.advise_with(growth, CompactionChange::To(retention));
        (shorter.fits && !lacks_room(&shorter)).then_some(Alternative {
            retention,
            quota: shorter.quota,
        })
    })
}

fn unknown(source: &Source, advice: &Advice, growth: f64) -> Vec<String> {
    let series = source.workload.series();
    let (span, ahead) = (describe_span(series.span()), describe_span(advice.projection.horizon));
    let mut unknown = Vec::new();
    if source.workload.is_full() {
        let text = "The writes that the full store refuses. Raise the quota or free space, clear the alarm NOSPACE if it \
                    is raised, and run this again with --observe 10m.";
        unknown.push(text.to_owned());
    }
    let (rates, live_bytes) = (series.rates(0.0, WEEK), series.live_bytes(0.0));
    let gained = (rates.written_bytes - rates.superseded_bytes) * series.span().min(WEEK);
    if series.trend(WEEK).live_bytes == 0.0 && gained > live_bytes / 4.0 {
        let gained = ByteSize::from_bytes(gained as u64).rounded();
        unknown.push(format!(
            "Whether the live data grows again. It has gained {gained} in steps, as by an import."
        ));
    }
    match source.origin {
        Origin::Kubernetes(_) => {
            unknown.push("Your own objects and events. Run provision size again once the cluster works.".to_owned());
        }
        Origin::Member(_) if !series.has_rates() => {
            unknown.push("The writes: the member has only just begun to observe them. Add --observe 1m.".to_owned());
        }
        Origin::Member(_) if advice.projection.horizon < YEAR => {
            let missed = if series.span() < WEEK {
                ", and may lack the busiest time of the week"
            } else {
                ""
            };
            let mut text = format!("Anything beyond {ahead}: the observed time is only {span}{missed}.");
            let slope = growth * series.trend(YEAR).live_bytes;
            let lasts = advice.quota.bytes().saturating_sub(advice.database.bytes()) as f64 / slope;
            if slope > 0.0 && lasts < YEAR {
                let until = describe_span(advice.projection.horizon + lasts);
                text += &format!(" If the data went on growing like this, the advised quota would last about {until}.");
            }
            unknown.push(text);
        }
        Origin::Member(_) => {}
    }

    unknown.extend_from_slice(&source.unknown);
    let mut unmeasured_syncs = Vec::new();
    for Host { name, machine, .. } in &source.hosts {
        match machine {
            Err(cause) => unknown.push(format!("A host: {cause}")),
            Ok(machine) => {
                if machine.memory.is_none() || machine.cpus.is_none() {
                    unknown.push(format!(
                        "The memory or the CPUs of {name}: its kernel does not report them."
                    ));
                }
                unknown.extend(
                    machine
                        .disks
                        .as_ref()
                        .err()
                        .map(|cause| format!("The disk of {name}: {cause}")),
                );
                unmeasured_syncs.extend(
                    machine
                        .syncs_per_second
                        .as_ref()
                        .err()
                        .map(|cause| (name.as_str(), cause)),
                );
            }
        }
    }
    for hosts in unmeasured_syncs.chunk_by(|left, right| left.1 == right.1) {
        let names = Vec::from_iter(hosts.iter().map(|(name, _)| *name)).join(", ");
        unknown.push(format!("The synced writes of {names}: {}.", hosts[0].1));
    }
    unknown
}
