//! Stops etcd and starts holdfast on its data, or resumes an interrupted takeover.

use std::path::Path;
use std::time::Duration;

use provision_base::text::list_words;
use serde_json::json;

use super::common::{AdoptArguments, to_rolling_error};
use super::comparison::{Agreement, compare};
use super::discovery::{DiscoveredEtcd, check_surroundings, discover};
use super::kubeadm::{self, ConfigUpdate};
use super::login;
use super::results::AdoptedMember;
use super::rollback::list_members;
use super::selection::{Candidates, Wanted};
use crate::backup::commands;
use crate::backup::making::first_backup;
use crate::client::{MemberAddress, MemberClient, health};
use crate::clock;
use crate::command::confirm::{finish_plan_only, prompt_yes_no};
use crate::command::{CommandError, Hint, guard, rerun, shell_command};
use crate::config::{Spec, exposure};
use crate::existing_etcd::{
    AdoptionRecord, ConfigManager, FileToCopy, Inheritance, Supervisor, defrag_timers, detect_config_managers,
    ownership, purge_guard, write_private_file,
};
use crate::exit_code::Exit;
use crate::host::{Host, HostError, Ownership, SavedOwnership, Target, file_error, replace_file};
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{PreparedTarget, WhenMissing, configuration, lock_host, prepare};
use crate::maintenance::rolling::{self, LiveCluster, LocalOperation, RollingError, turn};
use crate::output::{Output, StepStatus};
use crate::paths::{self, SERVER_UNIT};
use crate::setup::plan::Goal;
use crate::setup::{self, founding, observe::sandbox};

const PHASE: &str = "adopt";
/// How long to wait for a member that an earlier run started to become healthy.
const START_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) fn run(global: &GlobalArguments, arguments: &AdoptArguments, output: &Output) -> Result<Exit, CommandError> {
    if let Some(rollback) = AdoptionRecord::unfinished()? {
        if arguments.plan {
            let text = "an earlier run was interrupted: complete it if holdfast is healthy, otherwise give the data back to etcd";
            output.log(StepStatus::Pending, PHASE, text, json!({}));
            return Ok(finish_plan_only(Exit::ChangesPending, output));
        }
        if let Some(exit) = resume(global, &rollback, output)? {
            return Ok(exit);
        }
    }

    let candidates = Candidates::find()?;
    let wanted = arguments.data_dir.as_deref().map_or(Wanted::Any, Wanted::DataDir);
    candidates.refuse_second_adoption(wanted)?;
    let Some(discovered) = discover(&candidates, wanted, arguments.v2_deprecation.as_ref())? else {
        return report_no_etcd(global, arguments, &candidates, output);
    };
    show(&discovered, output);
    check_data(&discovered, output)?;
    guard::require_flags(&discovered.losses(), &arguments.allow)?;
    if arguments.plan {
        return Ok(finish_plan_only(Exit::ChangesPending, output));
    }
    refuse_managed(arguments.unmanaged, &discovered.etcd.supervisor)?;
    let prompt = format!("This replaces {} with holdfast.", discovered.etcd.supervisor);
    if !arguments.yes && !prompt_yes_no(&prompt)? {
        output.line("Nothing was changed.");
        return Ok(Exit::Done);
    }
    write_configuration(&discovered)?;
    let prepared = prepare(global, WhenMissing::Refuse)?;
    let pending = setup::plan_files(&prepared, Goal::Configured, arguments.overwrite_drift);
    if !pending.conflicts.is_empty() {
        return Ok(setup::confirm::show(
            &pending,
            output,
            &shell_command!["provision", "adopt"],
        ));
    }
    let (spec, endpoint) = (&discovered.spec, &discovered.endpoint);
    let lock = turn::wait_for_turn(spec, endpoint, arguments.wait.as_duration(), PHASE, output)?;
    // The wait can take an hour, and a member that was down or restarting may have returned.
    check_data(&discovered, output)?;
    commands::before_change(global, endpoint, paths::SERVER_BINARY.as_ref(), output)?;
    let _host = lock_host(global)?;
    let dirs = [Some(&spec.data_dir), spec.wal_dir.as_ref()]
        .into_iter()
        .flatten()
        .map(|dir| SavedOwnership::capture(dir.as_path()));
    let rollback = AdoptionRecord {
        keeper: discovered.etcd.supervisor.clone(),
        version: Some(discovered.version.clone()),
        folders: dirs.collect::<Result<_, _>>()?,
        // Units may have changed during the wait for the turn.
        dependents: check_surroundings(&discovered.etcd)?,
        members: list_members(endpoint)?,
        defrag_timers: discovered.defrag_timers.replaced.clone(),
    };
    let mut takeover = Takeover {
        global,
        discovered: &discovered,
        rollback: &rollback,
        overwrite_drift: arguments.overwrite_drift,
        output,
    };
    let mut cluster = LiveCluster::new(spec, endpoint, &lock, output, &mut takeover);
    let pause = arguments.pause.unwrap_or(prepared.configuration.spec.rolling_pause);
    rolling::restart_or_roll_back(&mut cluster, pause.as_duration())
        .map_err(|error| rollback.explain_failure(error.into(), endpoint))?;
    finish(global, &rollback, output)
}

/// Refuses the takeover if the member's data is in doubt, and otherwise says what is known about it.
fn check_data(discovered: &DiscoveredEtcd, output: &Output) -> Result<(), CommandError> {
    let log = |status, text: String| output.log(status, PHASE, &text, json!({}));
    match compare(&discovered.spec, &discovered.endpoint)? {
        Agreement::NotNeeded => {}
        Agreement::Confirmed { agreeing, differing } => {
            log(
                StepStatus::Ok,
                format!("this member has the same data as {}", list_words(&agreeing)),
            );
            if !differing.is_empty() {
                let names = list_words(&differing);
                log(
                    StepStatus::Warning,
                    format!("the data of {names} differs from the majority's, and must be rebuilt"),
                );
            }
        }
        Agreement::Unknown(why) => log(
            StepStatus::Warning,
            format!("it is unknown whether this member has the same data as the others: {why}"),
        ),
    }
    Ok(())
}

/// Refuses the takeover if a configuration management tool controls etcd. The tool would chown the data back to etcd's
/// user at each of its runs, and the member would restart each time.
pub(super) fn refuse_managed(is_unmanaged: bool, supervisor: &Supervisor) -> Result<(), CommandError> {
    let managers = detect_config_managers(supervisor);
    if is_unmanaged || managers.is_empty() {
        return Ok(());
    }
    let lines = managers.iter().map(manager_warning);
    Err(CommandError::refused(lines.collect::<Vec<_>>().join("\n")).hint(rerun::hint("then run", &["--unmanaged"])))
}

fn manager_warning(manager: &ConfigManager) -> String {
    format!(
        "{} manages this host, and would take the data back for etcd: first {}",
        manager.name, manager.advice
    )
}

/// Succeeds only if the wanted member runs holdfast already.
fn report_no_etcd(
    global: &GlobalArguments,
    arguments: &AdoptArguments,
    candidates: &Candidates,
    output: &Output,
) -> Result<Exit, CommandError> {
    let data_dir = arguments.data_dir.as_deref();
    if candidates.has_member
        && let Ok(own) = configuration(global, WhenMissing::Refuse)
        && data_dir.is_none_or(|dir| dir == own.spec.data_dir.as_path())
        && let Ok(status) = MemberClient::status_at(&MemberAddress::local(&own.spec))
    {
        // An earlier run may have ended before the API server was back.
        let changed = match AdoptionRecord::completed()? {
            Some(record) if !arguments.plan => update_kubeadm(&record, &own.spec, output)?,
            _ => false,
        };
        let outcome = if changed {
            "The adoption is complete"
        } else {
            "Nothing changed"
        };
        output.result(AdoptedMember {
            changed,
            member_id: status.member_id,
        });
        output.line(&format!(
            "{outcome}: this host's member already runs holdfast. Next: provision status"
        ));
        return Ok(Exit::Done);
    }

    let place = data_dir.map_or_else(|| "this host".to_owned(), |dir| dir.display().to_string());
    Err(CommandError::usage(format!("no etcd runs on {place}")).hint(Hint::text(
        "start it first, and run this as root, as its flags and members are read from the running process",
    )))
}

/// Records that this host's member now runs holdfast.
fn finish(global: &GlobalArguments, record: &AdoptionRecord, output: &Output) -> Result<Exit, CommandError> {
    let mut prepared = prepare(global, WhenMissing::Refuse)?;
    let spec = prepared.configuration.spec.clone();
    let mut client = MemberClient::connect(&MemberAddress::local(&spec))?;
    let status = client.status()?;
    let members = list_members(&MemberAddress::local(&spec))?;
    founding::record_member(&mut prepared, &status, output)?;
    commands::fix_ownership(&spec)?;
    let kubeadm = update_kubeadm(record, &spec, output);
    // The record keeps the list of the dependent units for a run that is interrupted before they have started.
    let dependents = record.require_dependents("holdfast has replaced etcd", output);
    AdoptionRecord::mark_finished()?;
    record.require_members(&members)?;
    dependents?;
    kubeadm?;
    first_backup::make(&spec, output);
    if matches!(record.keeper, Supervisor::Unit(_)) {
        let text = format!(
            "{} stays active as an empty unit, and refuses to stop or restart. Use holdfast.service in your runbooks",
            record.keeper
        );
        output.log(StepStatus::Warning, PHASE, &text, json!({}));
    }
    output.result(AdoptedMember {
        changed: true,
        member_id: status.member_id,
    });
    if let Some(advice) = how_to_secure(&spec, client.has_authentication()) {
        output.log(StepStatus::Warning, PHASE, &advice, json!({}));
    }
    output.line(&format!(
        "Member {} of cluster {} runs holdfast on the data in {}. Keep that directory when you remove etcd. Next: provision status",
        status.member_id, status.cluster_id, spec.data_dir
    ));
    Ok(Exit::Done)
}

/// `None` if the store is as closed as a new one.
fn how_to_secure(spec: &Spec, has_authentication: Option<bool>) -> Option<String> {
    let open =
        "as with etcd, a connection needs no certificate. To secure the store, remove listen.accept_unauthenticated";
    if !spec.tls.is_on() {
        Some(format!("{open}, {}", exposure::TO_CLOSE))
    } else if spec.listen.accepts_unauthenticated {
        Some(format!(
            "{open} and tls.plain, use only https URLs, and set tls.client_auth = true"
        ))
    } else if has_authentication == Some(true) {
        None
    } else {
        let advice = "as with etcd, every certificate of the CA has all keys. To secure the store, remove tls.require_users, and \
                      name your applications in [[clients]]";
        Some(advice.to_owned())
    }
}

/// Records in kubeadm's configuration that etcd is no longer a static pod. Returns whether that has changed it.
fn update_kubeadm(record: &AdoptionRecord, spec: &Spec, output: &Output) -> Result<bool, CommandError> {
    if record.keeper != Supervisor::StaticPod {
        return Ok(false);
    }

    // kubeadm accepts only https endpoints.
    let members = MemberClient::connect(&MemberAddress::local(spec))?.members()?;
    let endpoints = members.into_iter().flat_map(|member| member.client_urls);
    let endpoints: Vec<String> = endpoints.filter(|url| url.starts_with("https://")).collect();
    match kubeadm::set_external_etcd(&endpoints) {
        ConfigUpdate::Changed => {
            let text = "kubeadm's configuration has an external etcd now; a node that joins later gets no member";
            output.log(StepStatus::Changed, PHASE, text, json!({}));
            Ok(true)
        }
        ConfigUpdate::Unchanged => Ok(false),
        // kubeadm's external etcd is a static pod too, on a host without a control plane.
        ConfigUpdate::Failed(_) if !kubeadm::has_control_plane() => {
            let text = "this host has no control plane, so kubeadm's configuration stays as it is";
            output.log(StepStatus::Warning, PHASE, text, json!({}));
            Ok(false)
        }
        ConfigUpdate::Failed(why) => {
            let cause = format!(
                "holdfast serves, but kubeadm's configuration could not be changed, so kubeadm upgrade and join will fail: {why}"
            );
            Err(CommandError::failed(cause).hint(Hint::run(
                "once kubectl works, run",
                shell_command!["provision", "adopt"],
            )))
        }
    }
}

/// Resumes an interrupted takeover. If the member is healthy, the takeover is completed. Otherwise the data is returned
/// to etcd, and the takeover can start again.
fn resume(global: &GlobalArguments, rollback: &AdoptionRecord, output: &Output) -> Result<Option<Exit>, CommandError> {
    let _host = lock_host(global)?;
    let prepared = prepare(global, WhenMissing::Refuse)?;
    let endpoint = MemberAddress::local(&prepared.configuration.spec);
    output.progress("An earlier run was interrupted; checking whether holdfast is healthy");
    // The member may still be reading its log, or waiting for other members.
    let served = clock::wait_for(START_TIMEOUT, || {
        let is_healthy = || health(&endpoint).is_ok_and(|health| health.is_healthy());
        match prepared.host.unit(SERVER_UNIT) {
            Ok(unit) if unit.active => is_healthy().then_some(true),
            _ => Some(false),
        }
    });
    if served == Some(true) {
        start_remaining_units(global, output)?;
        return finish(global, rollback, output).map(Some);
    }
    output.progress("holdfast is not healthy: etcd gets its data back first");
    rollback.roll_back(global, output)?;
    rollback.require_members(&list_members(&endpoint)?)?;
    // The next attempt would take these units for ones that the operator has stopped.
    rollback.require_dependents("etcd runs again", output)?;
    Ok(None)
}

/// Starts the timers that the interrupted run had not started yet. Does not overwrite files that were edited by hand,
/// and leaves any restart of the server to `provision apply`.
fn start_remaining_units(global: &GlobalArguments, output: &Output) -> Result<(), CommandError> {
    let mut prepared = prepare(global, WhenMissing::Refuse)?;
    let plan = setup::plan_files(&prepared, Goal::Serving, false);
    if plan.conflicts.is_empty() && !plan.restarts_server() {
        setup::execute::files(&mut prepared, &plan, output)?;
    } else {
        output.progress("This host does not fully match its configuration. Next: provision apply");
    }
    Ok(())
}

fn show(discovered: &DiscoveredEtcd, output: &Output) {
    let DiscoveredEtcd { etcd, spec, .. } = discovered;
    output.line(&discovered.text);
    let managers = detect_config_managers(&etcd.supervisor);
    let mut steps: Vec<String> = managers.iter().map(manager_warning).collect();
    steps.push(format!("write this to {}", paths::CONFIG_FILE));
    if let Some(dir) = &spec.tls.kubeadm_dir {
        steps.push(format!(
            "copy its certificates to {}; holdfast-cert-renew.timer renews them and that of the API server in {dir}, because kubeadm no longer will",
            spec.tls.dir
        ));
    } else if !discovered.certificates.is_empty() {
        steps.push(format!(
            "copy its certificates to {}; copy them again when they are renewed",
            spec.tls.dir
        ));
    }
    if discovered.endpoint.tls.is_some() {
        steps.push(format!(
            "log in with {}",
            login::describe(discovered.endpoint.tls.as_ref())
        ));
    }
    if !discovered.ignored.is_empty() {
        steps.push(format!(
            "drop settings that have no effect in holdfast: {}",
            discovered.ignored.join(", ")
        ));
    }
    if !discovered.log_files.is_empty() {
        let files = discovered.log_files.join(", ");
        steps.push(format!("log to the journal instead of {files}"));
    }
    let conflicts = sandbox::conflicts(spec, &Target::Live).into_iter();
    steps.extend(conflicts.map(|conflict| format!("stop here: {conflict}")));
    steps.extend([
        "wait for this host's turn, and make a backup".to_owned(),
        discovered.defrag_timers.step().unwrap_or_default(),
        discovered.inheritance_step().unwrap_or_default(),
        match discovered.stand_in_step() {
            Some(step) => format!("stop etcd, and {step}"),
            None => format!("stop and disable {}", etcd.supervisor),
        },
        format!("start holdfast.service on the data in {}", spec.data_dir),
        match etcd.supervisor {
            Supervisor::StaticPod => "record an external etcd in kubeadm's configuration".to_owned(),
            Supervisor::Unit(_) | Supervisor::Hand(_) => String::new(),
        },
        format!(
            "give the data back to {} if holdfast does not become healthy",
            etcd.supervisor
        ),
    ]);
    for step in steps.iter().filter(|step| !step.is_empty()) {
        output.log(StepStatus::Pending, PHASE, step, json!({}));
    }
    for warning in &discovered.warnings {
        output.log(StepStatus::Warning, PHASE, warning, json!({}));
    }
    output.event(json!({ "configuration": discovered.text }));
}

fn write_configuration(discovered: &DiscoveredEtcd) -> Result<(), CommandError> {
    let path = Path::new(paths::CONFIG_FILE);
    match std::fs::read(path) {
        Ok(existing) if existing == discovered.text.as_bytes() => {}
        Ok(_) => {
            return Err(CommandError::usage(format!("{} already exists", path.display()))
                .hint(Hint::text("move it away, then run this again")));
        }
        Err(_) => write_private_file(path, discovered.text.as_bytes())?,
    }
    for FileToCopy { from, name } in &discovered.certificates {
        let content = std::fs::read(from).map_err(file_error("read", from.display()))?;
        write_private_file(&discovered.spec.tls.dir.as_path().join(name), &content)?;
    }
    Ok(())
}

struct Takeover<'a> {
    global: &'a GlobalArguments,
    discovered: &'a DiscoveredEtcd,
    rollback: &'a AdoptionRecord,
    overwrite_drift: bool,
    output: &'a Output,
}

impl Takeover<'_> {
    /// Not through `converge`: the adoption holds the host's lock and its turn, and etcd runs on the data between two calls.
    fn apply(&self, goal: Goal) -> Result<PreparedTarget, CommandError> {
        let mut prepared = prepare(self.global, WhenMissing::Refuse)?;
        let plan = setup::plan_files(&prepared, goal, self.overwrite_drift);
        setup::execute::files(&mut prepared, &plan, self.output)?;
        Ok(prepared)
    }

    fn take_over(&self) -> Result<(), CommandError> {
        self.rollback.write()?;
        defrag_timers::turn_off(&self.rollback.defrag_timers)?;
        purge_guard::install_if_missing(&self.discovered.spec, true)?;
        match &self.discovered.inheritance {
            Some(inheritance) => inheritance.install()?,
            // `--back` of release 0.4.0 leaves the drop-in of an earlier adoption.
            None => Inheritance::remove()?,
        }
        self.rollback
            .keeper
            .stop_and_disable(self.discovered.spec.data_dir.as_path())?;
        let prepared = self.apply(Goal::Configured)?;
        let ids = prepared
            .host
            .service_ids()?
            .ok_or(HostError::NoServiceAccount(paths::SERVICE_ACCOUNT))?;
        ownership::claim(&self.discovered.spec)?;
        let dir = self.discovered.spec.tls.dir.as_path();
        for certificate in &self.discovered.certificates {
            let path = dir.join(&certificate.name);
            let content = std::fs::read(&path).map_err(file_error("read", path.display()))?;
            let ownership = Ownership {
                ids: Some((0, ids.group)),
                mode: 0o640,
            };
            replace_file(&path, &content, ownership)?;
        }
        self.apply(Goal::Serving)?;
        self.rollback.start_dependents(self.output);
        Ok(())
    }
}

impl LocalOperation for Takeover<'_> {
    fn execute(&mut self) -> Result<(), RollingError> {
        self.take_over().map_err(|error| to_rolling_error(&error))
    }

    fn roll_back(&mut self) -> Result<(), RollingError> {
        self.rollback
            .roll_back(self.global, self.output)
            .map_err(|error| to_rolling_error(&error))
    }
}
