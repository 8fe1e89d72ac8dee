//! Measures the load of a member, and the machine that it runs on.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use prost::Message as _;
use serde::{Deserialize, Serialize};
use sizing::{LoadRecord, Series, describe_span, project};

use crate::checks::{connected_clients, last_sync_rate, measure_machine};
use crate::client::{MemberAddress, MemberClient, MemberError, MemberMetrics};
use crate::command::CommandError;
use crate::config::{ByteSize, Spec, TimeSpan};
use crate::desired::space::DiskUsage;
use crate::diagnosis::observation::Observed;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::output::Output;
use crate::paths::PREFLIGHT_DIR;
use crate::remote::request::{Request, SettingsUse};

/// For a member that keeps no record of its load.
const OBSERVATION_DEFAULT: Duration = Duration::from_mins(1);
/// The number of samples that Holdfast is asked for during an observation, if it takes them quickly.
const SAMPLES: u32 = 16;
/// Those samples take at most this share of the time.
const PAUSE_FACTOR: u32 = 20;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MemberLoad {
    #[serde(with = "as_protobuf")]
    pub(super) record: LoadRecord,
    /// In the busiest hour; `None` if the metrics of etcd cannot be read.
    pub(super) requests_per_second: Option<f64>,
    /// Whether the member keeps no record, and was observed through a watch.
    pub(super) is_watched: bool,
}

/// What a host has. An error says why something is unknown.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub(super) memory: Option<ByteSize>,
    pub(super) cpus: Option<usize>,
    /// The file system of the data, and that of the backups if it is another one.
    pub(super) disks: Observed<Vec<DiskUsage>>,
    pub(super) syncs_per_second: Observed<f64>,
    pub(super) clients: BTreeSet<IpAddr>,
}

/// Measures a host and its member.
#[derive(Serialize, Deserialize)]
pub(crate) struct MeasureLoad {
    pub(super) observation: Option<TimeSpan>,
}

impl Request for MeasureLoad {
    /// The machine is known even if its member does not respond.
    type Response = (Machine, Observed<MemberLoad>);

    fn settings(&self) -> SettingsUse {
        SettingsUse::Applied
    }

    fn serve(self, global: &GlobalArguments, output: &Output) -> Result<Self::Response, CommandError> {
        let spec = configuration(global, WhenMissing::Refuse)?.spec;
        let load = local_load(&spec, self.observation, output);
        Ok((machine(&spec), load.map_err(|error| error.to_string())))
    }
}

pub(super) fn local_load(
    spec: &Spec,
    observation: Option<TimeSpan>,
    output: &Output,
) -> Result<MemberLoad, MemberError> {
    let address = MemberAddress::local(spec);
    load(&mut MemberClient::connect(&address)?, &address, observation, output)
}

/// With an `observation`, only the load from now on counts.
pub(super) fn load(
    client: &mut MemberClient,
    address: &MemberAddress,
    observation: Option<TimeSpan>,
    output: &Output,
) -> Result<MemberLoad, MemberError> {
    let announce = |duration: Duration| {
        output.progress(&format!(
            "Observing {address} for {}",
            describe_span(duration.as_secs_f64())
        ));
    };
    let observation = observation.map(TimeSpan::as_duration);
    let Some(mut record) = client.load_record()? else {
        let duration = observation.unwrap_or(OBSERVATION_DEFAULT);
        announce(duration);
        return watched_load(client, address, duration);
    };

    if let Some(duration) = observation {
        announce(duration);
        record = later_record(client, record, duration)?;
    }
    let busiest = |series| {
        project(series, record.history.unwrap_or_default(), 1.0)
            .busiest
            .requests
    };
    Ok(MemberLoad {
        requests_per_second: Series::new(&record.samples).map(busiest),
        is_watched: false,
        record,
    })
}

/// The samples that the member takes within the next `duration`.
fn later_record(
    client: &mut MemberClient,
    mut record: LoadRecord,
    duration: Duration,
) -> Result<LoadRecord, MemberError> {
    let start = record.samples.last().map_or(0, |sample| sample.millis);
    let deadline = crate::clock::Deadline::within(duration);
    let mut pause = duration / SAMPLES;
    while !deadline.remaining().is_zero() {
        std::thread::sleep(pause.min(deadline.remaining()));
        client.log_in_again()?;
        let before = crate::clock::now();
        record = client.load_record()?.unwrap_or(record);
        pause = (duration / SAMPLES).max(before.elapsed() * PAUSE_FACTOR);
    }

    // A member that was replaced meanwhile has only earlier times. Its newest sample stays.
    let earlier = record.samples.partition_point(|sample| sample.millis < start);
    record.samples.drain(..earlier.min(record.samples.len() - 1));
    Ok(record)
}

fn watched_load(
    client: &mut MemberClient,
    address: &MemberAddress,
    duration: Duration,
) -> Result<MemberLoad, MemberError> {
    let (before, started) = (MemberMetrics::scrape(address), crate::clock::now());
    let mut record = client.observe_load(duration)?;
    let after = MemberMetrics::scrape(address);

    // The status has the quota only from etcd 3.6 on.
    if record.quota == 0 {
        record.quota = after.quota().map_or(0, ByteSize::bytes);
    }
    let calls = after.handled_calls().zip(before.handled_calls());
    Ok(MemberLoad {
        record,
        requests_per_second: calls.map(|(after, before)| (after - before).max(0.0) / started.elapsed().as_secs_f64()),
        is_watched: true,
    })
}

pub(super) fn machine(spec: &Spec) -> Machine {
    let measured = measure_machine(spec);
    let disks = measured.space.map_err(|error| error.to_string()).and_then(|data| {
        if data.backups.is_some() || !spec.backup.enabled {
            return Ok(vec![data]);
        }
        let backups = DiskUsage::measure(spec, spec.backup.dir.as_path());
        Ok(vec![data, backups.map_err(|error| error.to_string())?])
    });
    let syncs = match last_sync_rate(Path::new(PREFLIGHT_DIR)) {
        Ok(Some(rate)) => Ok(rate),
        Ok(None) => Err("provision check has not measured them yet".to_owned()),
        Err(error) => Err(error.to_string()),
    };
    Machine {
        memory: measured.machine.memory,
        cpus: measured.machine.cpus,
        disks,
        syncs_per_second: syncs,
        clients: connected_clients(Path::new("/proc"), spec.local_client().port()),
    }
}

mod as_protobuf {
    use serde::de::Error as _;
    use serde::{Deserializer, Serializer};

    use super::*;

    pub(super) fn serialize<S: Serializer>(record: &LoadRecord, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(record.encode_to_vec()))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<LoadRecord, D::Error> {
        let bytes = hex::decode(String::deserialize(deserializer)?).map_err(D::Error::custom)?;
        LoadRecord::decode(&bytes[..]).map_err(D::Error::custom)
    }
}
