//! The requests about a host's state. They change nothing.

use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::adoption;
use crate::checks::{CheckPreview, DeploymentChecks};
use crate::client::access::AccessState;
use crate::client::{MemberAddress, MemberClient, MemberError};
use crate::command::{CommandError, Failure};
use crate::config::{self, Spec, Stage, TlsMode};
use crate::deploy::drift::{self, Drift};
use crate::deploy::observe::{ConfigFile, HostState, OtherEtcd, SeenClient};
use crate::deploy::read_only::publish;
use crate::diagnosis::{Condition, Observation, Observer, Scope};
use crate::host::facts::recorded_state;
use crate::host::network::addresses::own_addresses;
use crate::host::os_update::kernel_fallback;
use crate::host::server::etcd_drop_in;
use crate::host::{RealHost, ServerBinary, check_data_disk, file_error, has_data, server_damage};
use crate::invocation::arguments::{ConfigVersion, GlobalArguments};
use crate::invocation::prepare::{WhenMissing, configuration, is_absent, list_drop_ins};
use crate::maintenance::commands::upgrade;
use crate::output::Output;
use crate::pki::{self, CaCopy, CertDir, PkiInventory, TrustedCas};
use crate::remote::request::{ReadOnly, Request, SettingsUse};
use crate::setup::confirm::refuse_taken_port;
use crate::setup::observe::server_check;
use crate::survey::Survey;
use crate::{clock, paths};

/// How long a running member may take to find its leader: it may have just started, or an election may be under way.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// The intended settings determine the certificates that the host needs.
#[derive(Serialize, Deserialize)]
pub(crate) struct Inspect;

impl Request for Inspect {
    type Response = HostState;

    fn serve(self, global: &GlobalArguments, output: &Output) -> Result<HostState, CommandError> {
        state(global, output)
    }
}

impl ReadOnly for Inspect {
    fn without_secrets(mut state: HostState) -> HostState {
        let texts = state.config_files.iter_mut().map(|file| &mut file.text);
        for text in texts.chain(&mut state.etcd_config) {
            *text = publish::configuration(text);
        }

        // These quote the flags of an etcd, and matter only to an adoption.
        state.other_etcd = None;
        state.adoption_notes.clear();
        state.adoption_losses.clear();
        state
    }
}

/// The checks of a deployment that write nothing.
#[derive(Serialize, Deserialize)]
pub(crate) struct PreviewChecks(pub(crate) DeploymentChecks);

impl Request for PreviewChecks {
    type Response = CheckPreview;

    fn serve(self, global: &GlobalArguments, output: &Output) -> Result<CheckPreview, CommandError> {
        Ok(self.0.preview(&super::spec(global)?, output))
    }
}

impl ReadOnly for PreviewChecks {
    /// The findings have measurements, and the names of files and certificates.
    fn without_secrets(preview: CheckPreview) -> CheckPreview {
        preview
    }
}

/// Fails if the command for a step would refuse it.
#[derive(Serialize, Deserialize)]
pub(crate) enum Rehearse {
    Configure { restarts_server: bool },
    Upgrade,
}

impl Request for Rehearse {
    type Response = ();

    fn settings(&self) -> SettingsUse {
        match self {
            Rehearse::Configure { .. } => SettingsUse::OfFile,
            Rehearse::Upgrade => SettingsUse::Applied,
        }
    }

    fn serve(self, global: &GlobalArguments, _: &Output) -> Result<(), CommandError> {
        let spec = super::spec(global)?;
        match self {
            Rehearse::Configure { restarts_server } => {
                if restarts_server {
                    refuse_taken_port(&spec)?;
                }
                check_data_disk(&spec)
            }
            Rehearse::Upgrade => {
                let new = ServerBinary::from_path(&ServerBinary::path_in_this_package()?)?;
                upgrade::refuse_failed(&MemberAddress::local(&spec), &new)
            }
        }
    }
}

impl ReadOnly for Rehearse {
    fn without_secrets((): ()) {}
}

/// Like [`Rehearse`]. It is not for the read-only login, because its errors quote the flags of an etcd.
#[derive(Serialize, Deserialize)]
pub(crate) struct RehearseAdoption {
    pub(crate) is_unmanaged: bool,
}

impl Request for RehearseAdoption {
    type Response = ();

    fn serve(self, global: &GlobalArguments, _: &Output) -> Result<(), CommandError> {
        adoption::rehearse(&super::spec(global)?, self.is_unmanaged)
    }
}

/// How the units of the host differ from its applied settings.
#[derive(Serialize, Deserialize)]
pub(crate) struct FindDrift;

impl Request for FindDrift {
    type Response = Vec<Drift>;

    fn settings(&self) -> SettingsUse {
        SettingsUse::Applied
    }

    fn serve(self, global: &GlobalArguments, _: &Output) -> Result<Vec<Drift>, CommandError> {
        drift::units::find(&super::spec(global)?)
    }
}

impl ReadOnly for FindDrift {
    /// It names files and units, but does not have their content.
    fn without_secrets(drift: Vec<Drift>) -> Vec<Drift> {
        drift
    }
}

fn state(global: &GlobalArguments, output: &Output) -> Result<HostState, CommandError> {
    let own = GlobalArguments::for_this_host(ConfigVersion::Applied);
    // `deploy` can replace an invalid configuration.
    let present = configuration(&own, WhenMissing::Refuse)
        .ok()
        .map(|configuration| configuration.spec);
    let wanted = configuration(global, WhenMissing::Defaults)?.spec;
    let spec = present.as_ref().unwrap_or(&wanted);
    let running = running_server()?;
    let adoption = adoption::preview(&wanted)?;
    let parse = |text: &String| config::parse(text, None).ok();
    let etcd = adoption.config.as_ref().and_then(parse);
    let name = |spec: &Spec| spec.fixed_name().map_or_else(pki::host_name, str::to_owned);
    let other_etcd = |config: String| OtherEtcd {
        name: parse(&config).map(|spec| name(&spec)),
        config,
    };
    let mut state = HostState {
        config_files: config_files()?,
        name: etcd.as_ref().or(present.as_ref()).map(name),
        etcd_config: adoption.config,
        etcd_data_dir: etcd.map(|spec| spec.data_dir.to_string()),
        adoption_notes: adoption.notes,
        adoption_losses: Vec::from_iter(adoption.losses.into_iter().map(|loss| (loss.consent, loss.text))),
        other_etcd: adoption.other.map(|found| found.map(other_etcd)),
        is_adopting: adoption::is_unfinished()?,
        addresses: own_addresses()?,
        has_data: has_data(spec) || has_data(&wanted),
        record: recorded_state(&RealHost::open(None)?)?.cluster,
        is_binary_stale: running
            .as_ref()
            .is_some_and(|running| ServerBinary::is_on_trial() || !running.is_installed),
        running_version: running.map(|running| running.version),
        pki: read_pki(&wanted)?,
        rejection: rejection(&wanted)?,
        damage: server_damage(),
        kernel_problem: kernel_fallback::problem(),
        ..HostState::default()
    };
    if !state.has_data {
        state.earlier_data = Survey::of_backup_dir(&wanted, output).earlier_data().map(str::to_owned);
        if state.earlier_data.is_none() && CaCopy::exists(&wanted) {
            state.earlier_data = Some(format!("the CA of an earlier store in {}", wanted.data_dir));
        }
    }
    if state.running_version.is_some() {
        clock::wait_for(LEADER_TIMEOUT, || {
            let observation = Observer::new(spec).observe(Scope::BeforeChange);
            let is_settled = is_settled(&observation);
            state.set_observation(observation);
            is_settled.then_some(())
        });
    } else {
        state.observation = match &present {
            Some(spec) => Observer::new(spec).observe(Scope::Basic),
            None => observation_without_settings(&state),
        };
        state.stopped_version = ServerBinary::selected().map(|selected| selected.version);
    }
    if !state.members.is_empty() {
        let access = query_access(spec, &mut state);
        state.access = Some(access.map_err(|error| error.with_advice()));
    }
    Ok(state)
}

/// A stopped host without settings knows no members to ask.
fn observation_without_settings(state: &HostState) -> Observation {
    Observation {
        condition: match &state.damage {
            _ if !state.has_data => Condition::Empty,
            Some(damage) => Condition::Damaged(damage.clone()),
            None => Condition::Stopped,
        },
        has_served: state.stage() == Some(Stage::Member),
        cluster: state.cluster_id(),
        ..Observation::default()
    }
}

struct RunningServer {
    version: String,
    /// Whether its binary has the content of the installed one.
    is_installed: bool,
}

fn running_server() -> Result<Option<RunningServer>, CommandError> {
    let installed = Path::new(paths::SERVER_BINARY);

    // An etcd stays, so only the installed server can be outdated.
    let runs_etcd = etcd_drop_in::exists() && crate::host::main_pid(paths::SERVER_UNIT)?.is_some();
    if runs_etcd || ServerBinary::is_installed_file_running() {
        return Ok(Some(RunningServer {
            version: ServerBinary::version_at(installed)?,
            is_installed: true,
        }));
    }
    Ok(ServerBinary::running()?.map(|running| RunningServer {
        is_installed: ServerBinary::from_path(installed).is_ok_and(|binary| binary.hash == running.hash),
        version: running.version,
    }))
}

fn rejection(spec: &Spec) -> Result<Option<String>, CommandError> {
    server_check::rejection(spec, &ServerBinary::path_in_this_package()?)
}

/// Whether the host's member serves, or is a learner with a leader.
fn is_settled(observation: &Observation) -> bool {
    let (Some(own), Some(response)) = (&observation.member, observation.response()) else {
        return false;
    };
    let mut members = observation.local.members.iter();
    response.status.is_learner
        || members.any(|member| member.id == own.id && observation.health_of(member).is_serving())
}

fn query_access(spec: &Spec, state: &mut HostState) -> Result<AccessState, MemberError> {
    let mut client = MemberClient::connect(&MemberAddress::local(spec))?;
    let conditions = client.conditions()?;
    state.connecting = conditions.certificates.into_iter().map(|it| it.name).collect();
    let trust = TrustedCas::read(&state.pki.bundle).ok();
    state
        .clients
        .extend(conditions.clients.into_iter().map(|seen| SeenClient {
            address: seen.address.parse().ok(),
            ca: trust.as_ref().and_then(|trust| trust.fingerprint_of(&seen.issuer)),
            is_connected: seen.is_connected,
            name: seen.name,
        }));
    client.access()
}

/// The files of the configuration, in the order in which they are merged.
pub(crate) fn config_files() -> Result<Vec<ConfigFile>, CommandError> {
    let (image, drop_ins) = (
        list_drop_ins(paths::IMAGE_LAYERS.into())?,
        list_drop_ins(paths::CONFIG_LAYERS.into())?,
    );
    let mut files = Vec::new();
    for path in [image, vec![paths::CONFIG_FILE.into()], drop_ins].concat() {
        let path = path.display().to_string();
        match std::fs::read_to_string(&path) {
            Ok(text) => files.push(ConfigFile { path, text }),
            Err(error) if is_absent(path.as_ref(), &error) => {}
            Err(error) => return Err(file_error("read", path)(error).into()),
        }
    }
    Ok(files)
}

/// A host that has lost its CA may have a copy beside its data, or know the CA from its backups.
fn read_pki(spec: &Spec) -> Result<PkiInventory, CommandError> {
    let mut inventory = PkiInventory::read(spec, &pki::host_name(), clock::unix_seconds())?;

    // Another host may have the CA. If this one is to sign, `pki init` reports why its copy is unusable.
    if let Ok(Some(copy)) = CaCopy::to_take(&CertDir::for_host(&spec.tls), spec) {
        inventory = copy.inventory(inventory)?;
    }
    if spec.tls.mode == TlsMode::ClusterCa && inventory.trusted.is_empty() {
        inventory.recorded = crate::backup::recorded_ca(spec);
    }
    Ok(inventory)
}
