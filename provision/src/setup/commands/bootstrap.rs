//! `provision bootstrap`: turns a fresh host into a running member.

use clap::Args;
use provision_base::text::pluralize;
use serde_json::json;

use crate::backup::ahead;
use crate::checks::preflight;
use crate::client::{self, MemberAddress, MemberClient};
use crate::clock;
use crate::command::{CommandError, ErrorKind, Hint, shell_command};
use crate::config::{self, TimeSpan, TlsMode};
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::host::prepare::{PreparedTarget, WhenMissing};
use crate::host::{Entry, Host, HostError, UnitAction, is_data_disk_unmounted, remove_if_present};
use crate::output::{Output, StepLine, StepStatus};
use crate::paths::{self, SERVER_UNIT};
use crate::pki::commands::token;
use crate::pki::{self, CertDir};
use crate::setup::execute::record_cluster;
use crate::setup::plan::{FinalStep, Goal, Plan};
use crate::setup::rolling_apply::{self, PlanRequest, ReadyPlan, RestartPolicy};
use crate::setup::{final_steps, planning, store, wait_for_members};

#[derive(Debug, Args)]
pub(crate) struct BootstrapArguments {
    /// Print the plan and change nothing
    #[arg(long, visible_alias = "dry-run")]
    pub(crate) plan: bool,
    /// Overwrite files that were edited by hand; a copy is kept as NAME.orig-TIME
    #[arg(long)]
    pub(crate) overwrite_drift: bool,
    /// In a cluster, how long to wait for the other members, or for this host's turn to restart
    #[arg(long, value_name = "TIME", default_value = "10m")]
    pub(crate) wait: TimeSpan,
    /// Start with an empty store, although this host has had data; NAME is the cluster's name (cluster.token)
    #[arg(long, value_name = "NAME")]
    pub(crate) recreate: Option<String>,
    /// On a terminal, print every check and step, as in a log
    #[arg(long)]
    pub(crate) verbose: bool,
    /// Skip the checks of this host, which provision deploy has just run
    #[arg(long, hide = true)]
    pub(crate) checked: bool,
    /// The first boot has further work after this command, and marks itself as done.
    #[arg(skip)]
    pub(crate) is_first_boot: bool,
    /// A recovery prints its own result.
    #[arg(skip)]
    pub(crate) is_recovery: bool,
}

impl BootstrapArguments {
    /// `deploy` does that itself.
    fn looks_for_backups(&self) -> bool {
        self.recreate.is_none() && !self.checked
    }
}

/// On a host from an image, this also takes the place of a first boot that has not made the host a member.
pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &BootstrapArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let request = PlanRequest {
        goal: Goal::Bootstrapped,
        when_missing: WhenMissing::Defaults,
        overwrite_drift: arguments.overwrite_drift,
    };
    let recreate = arguments.recreate.as_deref();
    let next = request
        .command(global)
        .args(recreate.map(|name| format!("--recreate={name}")));
    if arguments.plan {
        let (prepared, plan) = request.plan(global)?;
        show_notes(&prepared, output);
        if plan.conflicts.is_empty() {
            store::check_start(&prepared, recreate)?;
            if arguments.looks_for_backups() && !is_data_disk_unmounted(&prepared.configuration.spec) {
                store::check_backups(&prepared, output)?;
            }
        }
        show_check(&prepared, &plan, output);
        return Ok(planning::preview(&prepared, &plan, output, &next));
    }

    let policy = RestartPolicy::InTurn(arguments.wait.as_duration());
    let mut ready = rolling_apply::prepare_plan(global, policy, request, output)?;
    require_binary(&ready.prepared)?;
    if !ready.plan.conflicts.is_empty() {
        show_notes(&ready.prepared, output);
        return Ok(planning::show(&ready.plan, output, &next));
    }

    let is_brief = output.is_interactive() && !arguments.verbose;
    let output = &if is_brief { output.brief() } else { output.clone() };
    show_notes(&ready.prepared, output);
    let result = check_and_execute(&mut ready, arguments, output);
    output.print_deferred_warnings();

    let Some(status) = result? else {
        return Ok(Exit::CheckFailed);
    };
    if !arguments.is_recovery {
        show_result(&ready.prepared.configuration.spec, &ready.plan, &status, output);
    }
    Ok(Exit::Done)
}

/// Returns the status of the serving member, or `None` if the host has failed a check.
fn check_and_execute(
    ready: &mut ReadyPlan,
    arguments: &BootstrapArguments,
    output: &Output,
) -> Result<Option<client::MemberStatus>, CommandError> {
    let recreate = arguments.recreate.as_deref();
    rolling_apply::refuse_taken_port(ready)?;

    // The checks measure the data disk, so it is mounted first. Only then is it known whether that disk has the store.
    store::check_start(&ready.prepared, recreate)?;
    ready.mount_disk(output)?;
    store::check_start(&ready.prepared, recreate)?;
    if arguments.looks_for_backups() {
        store::check_backups(&ready.prepared, output)?;
    }

    let must_bootstrap = wait_for_members::must_bootstrap(&ready.prepared)?;
    if changes_host(&ready.plan) {
        if !arguments.checked
            && needs_check(&ready.prepared, &ready.plan)
            && !preflight::passes(&ready.prepared.configuration.spec, output)?
        {
            return Ok(None);
        }
        if must_bootstrap {
            let prepared = &mut ready.prepared;
            wait_for_members::resolve_srv_members(prepared)?;
            if recreate.is_some() {
                wait_for_members::expect_all_members(&mut prepared.configuration.spec);
            }
            ensure_certificates(prepared, arguments.overwrite_drift, output)?;
            wait_for_members::wait_for_others(prepared, arguments.wait.as_duration(), output)?;
            ready.plan_again(output)?;
        } else if recreate.is_some() {
            // This single host may have been a member of a cluster.
            record_cluster(&mut ready.prepared.host, None)?;
            ready.plan_again(output)?;
        }
        ready.execute(output)?;
    }

    if arguments.is_first_boot {
        ready
            .plan
            .final_steps
            .retain(|step| *step != FinalStep::FinishFirstBoot);
    }
    let status = verify_serving(&mut ready.prepared, &ready.plan, output)?;

    // `deploy` may know of a consent, and reports the finding itself.
    let spec = &ready.prepared.configuration.spec;
    if recreate.is_some() {
        ahead::keep_new_store(spec)?;
    } else if let Some(ahead) = ahead::check_new_store(spec)
        && !arguments.checked
    {
        let text = format!("{ahead}. Next: provision recover");
        output.log(StepStatus::Warning, "backup", &text, json!({}));
    }
    Ok(Some(status))
}

/// A change of settings on a serving host is the same as `apply`, and probes no disk.
fn needs_check(prepared: &PreparedTarget, plan: &Plan) -> bool {
    changes_host(plan) && !prepared.facts.unit(SERVER_UNIT).ready
}

/// Whether the plan has more than the final steps.
fn changes_host(plan: &Plan) -> bool {
    plan.step_count() > plan.final_steps.len()
}

/// Ensures that this host has its certificates, because hosts authenticate each other by certificate when they report
/// that they are ready. The other hosts may get their certificates from this host, so everything except the server is
/// installed before this host waits for them.
fn ensure_certificates(
    prepared: &mut PreparedTarget,
    overwrite_drift: bool,
    output: &Output,
) -> Result<(), CommandError> {
    let spec = &prepared.configuration.spec;
    if spec.tls.mode != TlsMode::ClusterCa {
        return Ok(());
    }
    let dir = CertDir::for_host(&spec.tls);
    if !dir.has_authority() {
        let (host, now) = (pki::host_name(), clock::unix_seconds());
        if pki::missing_certificates(spec, &dir, &host, now).is_some() {
            pki::issue_missing(&dir, spec, &host, now)?;
        }
        return Ok(());
    }
    wait_for_members::refuse_existing_cluster(spec)?;
    let plan = planning::make(prepared, Goal::Configured, overwrite_drift);
    planning::execute_plan(prepared, &plan, output)?;
    token::start_signing(&prepared.configuration.spec, output);
    prepared.refresh()
}

/// Shows the host check as the first step of the plan.
fn show_check(prepared: &PreparedTarget, plan: &Plan, output: &Output) {
    if !needs_check(prepared, plan) {
        return;
    }
    output.step(&StepLine {
        status: StepStatus::Pending,
        phase: "check",
        detail: &format!(
            "run {} checks of this host with profile {}",
            config::CheckId::ALL.len(),
            prepared.configuration.spec.profile
        ),
        elapsed: None,
        facts: json!({ "action": "check" }),
    });
}

/// Shows the warnings about the configuration.
fn show_notes(prepared: &PreparedTarget, output: &Output) {
    for note in &prepared.configuration.spec.notes {
        output.step(&StepLine {
            status: StepStatus::Warning,
            phase: "config",
            detail: note,
            elapsed: None,
            facts: json!({ "note": note }),
        });
    }
    planning::show_warnings(prepared, output);
}

fn require_binary(prepared: &PreparedTarget) -> Result<(), CommandError> {
    match prepared.host.entry(paths::SERVER_BINARY)? {
        Entry::Missing => Err(CommandError::usage(format!("{} is missing", paths::SERVER_BINARY))
            .hint(Hint::text("install the package, or copy the binary there"))),
        _ => Ok(()),
    }
}

/// An example of how clients connect to the member.
pub(crate) fn client_usage_hint(spec: &config::Spec) -> String {
    let url = MemberAddress::local(spec);
    let advertised = client::advertised_client_urls(spec).unwrap_or_else(|| url.to_string());

    // Only root and the service can read the certificates.
    let sudo = if url.tls.is_some() { "sudo " } else { "" };
    format!(
        "Clients connect to {advertised}\nTry it: {sudo}holdfast put hello world (for etcdctl: . {})",
        paths::CLIENT_FILE
    )
}

/// Verifies that the server is healthy, even if nothing was changed.
fn verify_serving(
    prepared: &mut PreparedTarget,
    plan: &Plan,
    output: &Output,
) -> Result<client::MemberStatus, CommandError> {
    let url = MemberAddress::local(&prepared.configuration.spec);
    let health = client::health(&url).map_err(|error| {
        CommandError::new(ErrorKind::Unhealthy, format!("everything is installed, but {error}"))
            .hint(Hint::run("see", shell_command!["systemctl", "status", SERVER_UNIT]))
            .hint(Hint::run(
                "for the log",
                shell_command!["journalctl", "-u", SERVER_UNIT],
            ))
    })?;
    if !health.is_healthy() {
        let text = format!("{url} answers, {}", health.problem());
        return Err(HostError::NotServing(text).into());
    }
    let mut client = MemberClient::connect(&url)?;
    let status = client.status()?;
    if let Err(refusal) = wait_for_members::require_own_cluster(prepared, &mut client, &status) {
        if plan.starts_server() {
            // This run started the server, so stop and disable it again. The server must not be mistaken for a member
            // of the configured cluster.
            prepared.host.act_on_unit(SERVER_UNIT, UnitAction::Stop)?;
            prepared.host.act_on_unit(SERVER_UNIT, UnitAction::Disable)?;
            prepared.host.reload_manager()?;
        }
        return Err(refusal);
    }
    // A server of an earlier release leaves the request.
    remove_if_present(&store::request_path(prepared))?;
    final_steps::execute(prepared, plan, &status, output)?;
    Ok(status)
}

fn show_result(spec: &config::Spec, plan: &Plan, status: &client::MemberStatus, output: &Output) {
    let url = MemberAddress::local(spec);
    output.result(json!({
        "changed": plan.step_count(),
        "in_sync": true,
        "url": url.to_string(),
        "member_id": status.member_id.to_string(),
        "cluster_id": status.cluster_id.to_string(),
        "revision": status.revision,
    }));
    if plan.is_empty() {
        output.line("Nothing changed: the host matches the configuration, and the server is healthy.");
    } else {
        output.line(&format!(
            "{} done, and the server is healthy.",
            pluralize(plan.step_count(), "step")
        ));
    }
    if !output.is_brief() {
        output.line(&format!(
            "  member {} of cluster {}, etcd {} at {url}, revision {}",
            status.member_id, status.cluster_id, status.version, status.revision
        ));
    }
    output.line(&format!(
        "  data in {}, configuration in {}",
        spec.data_dir,
        paths::CONFIG_FILE
    ));
    let details = if output.is_brief() {
        "; for the details of the checks: provision check"
    } else {
        ""
    };
    output.line(&format!("Next: provision status{details}"));
    output.line(&client_usage_hint(spec));
}
