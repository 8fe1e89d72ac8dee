//! `provision status`: shows configuration, units, member, backups and maintenance at a glance.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use provision_base::image_release::ImageRelease;
use provision_base::subprocess::Subprocess;
use provision_base::text::pluralize;
use serde_json::json;

use super::status_conditions::{self, Severity};
use crate::client::contact::other_peer_urls;
use crate::client::{self, MemberAddress, MemberClient, MemberStatus, reach_member};
use crate::cluster::fragmentation;
use crate::command::{CommandError, Failure, Hint, shell_command};
use crate::config::{ByteSize, ClusterRecord, HttpUrl, Spec, TimeSpan};
use crate::deploy::commands::all_hosts;
use crate::exit_code::Exit;
use crate::host::arguments::{ClusterArgument, GlobalArguments};
use crate::host::os_update::kernel_fallback;
use crate::host::prepare::{PreparedTarget, WhenMissing, prepare, spec_and_record};
use crate::host::render::{
    ARCHIVE_UNIT, BACKUP_TIMER, CERT_RENEW_TIMER, CHECK_TIMER, DEFRAG_TIMER, DRILL_TIMER, METRICS_TIMER,
    OS_UPDATE_TIMER, PKI_UNIT, REPAIR_TIMER,
};
use crate::host::{Host, HostError, ServerBinary, maintenance, unit_failure};
use crate::output::{Output, StepLine, StepStatus};
use crate::paths::{self, SERVER_UNIT};
use crate::setup::plan::{Conflict, Goal};
use crate::setup::{drop_ins, planning, store, unit_overrides};
use crate::status::live::{self, ClusterQuery, leader_name, responding_summary};
use crate::{backup, clock, version};

/// How long each member may take to respond.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub(crate) struct StatusArguments {
    /// Refresh continuously, for all members: redrawn on a terminal, otherwise one line each time
    #[arg(long, conflicts_with = "cluster")]
    watch: bool,
    /// Time between two refreshes
    #[arg(long, requires = "watch", value_name = "TIME", default_value = "2s")]
    every: TimeSpan,
    /// Exit after this many refreshes; by default only Ctrl-C ends it
    #[arg(long, requires = "watch", value_name = "NUMBER")]
    times: Option<u64>,
    #[command(flatten)]
    all_hosts: ClusterArgument,
    /// With --cluster: print every row of every host
    #[arg(long, requires = "cluster")]
    all: bool,
    /// Show pending changes in the description of the server's unit; used by a unit
    #[arg(long, conflicts_with_all = ["watch", "cluster"], hide = true)]
    describe_unit: bool,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &StatusArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    if arguments.describe_unit {
        return super::status_unit::run(global);
    }
    if let Some(call) = arguments.all_hosts.call(&["status"]) {
        return if output.is_json() || arguments.all {
            all_hosts::run(&call, super::status_cluster::TIME_LIMIT, output)
        } else {
            super::status_cluster::run(call.file, output)
        };
    }
    let prepared = match prepare(global, WhenMissing::Refuse) {
        Err(error) if matches!(error.downcast_ref(), Some(HostError::NoSystemd)) => {
            return without_systemd(global, arguments, output);
        }
        prepared => prepared?,
    };
    if arguments.watch {
        return watch(&prepared, arguments, output);
    }
    let spec = &prepared.configuration.spec;
    show_version(output);
    show_image(output);
    let is_upgrade_pending = planning::show_pending_upgrade(output);
    let sync = show_sync(global, output);
    let in_sync = sync == Exit::Done && !is_upgrade_pending;
    drop_ins::show_ineffective(&prepared, output);
    unit_overrides::warn(&prepared, output);
    if let Some(loss) = store::loss(&prepared) {
        show(
            output,
            false,
            "data",
            &loss.to_string(),
            json!({ "hints": loss.hints() }),
        );
    }
    if store::request_path(&prepared).exists() && !store::exists(&prepared) {
        show(
            output,
            false,
            "data",
            "provision bootstrap has not finished; the next start creates an empty store",
            json!({}),
        );
    }
    let units = show_units(&prepared, output)?;
    match show_services(spec, prepared.record(), Some(in_sync), Some(units), output) {
        Exit::ChangesPending if sync != Exit::Done => Ok(sync),
        exit => Ok(exit),
    }
}

/// Prints the rows that need no systemd, and the result. `in_sync` and `units` are the verdicts of the earlier rows, or
/// `None` on a host without systemd.
fn show_services(
    spec: &Spec,
    record: Option<&ClusterRecord>,
    in_sync: Option<bool>,
    units: Option<bool>,
    output: &Output,
) -> Exit {
    let healthy = show_member(spec, output);
    let conditions_healthy = show_conditions(spec, output);
    let cluster_healthy = show_cluster(spec, &other_peer_urls(spec, record), output);
    let slow_disks = show_slow_disks(spec, output);
    show_backups(spec, output);
    let restorable = show_archive(spec, output);
    show_defrag(output);
    output.result(json!({
        "in_sync": in_sync,
        "units": units,
        "healthy": healthy,
        "conditions_healthy": conditions_healthy,
        "cluster_healthy": cluster_healthy,
        "archive_healthy": restorable,
        "slow_disks": slow_disks,
    }));
    if !(healthy && conditions_healthy && cluster_healthy && restorable) || units == Some(false) {
        Exit::Unhealthy
    } else if in_sync == Some(false) {
        Exit::ChangesPending
    } else {
        Exit::Done
    }
}

/// The status on a host without systemd, such as a container, where a server may still run.
fn without_systemd(
    global: &GlobalArguments,
    arguments: &StatusArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    if arguments.watch {
        let text = "status --watch also shows units, but systemd is not running on this host";
        return Err(CommandError::usage(text).hint(Hint::run(
            "without --watch, it shows the rest",
            shell_command!["provision", "status"],
        )));
    }
    let (spec, record) = spec_and_record(global)?;
    show_version(output);
    let text = "systemd is not running on this host, so there are no units";
    show(output, false, "units", text, json!({ "systemd": false }));
    Ok(show_services(&spec, record.as_ref(), None, None, output))
}

/// Refreshes the status, `--times` times if that is given. The last state determines the exit code.
fn watch(prepared: &PreparedTarget, arguments: &StatusArguments, output: &Output) -> Result<Exit, CommandError> {
    let spec = &prepared.configuration.spec;
    let is_drawn = output.is_interactive();
    let every = arguments.every.as_duration();
    let peers = other_peer_urls(spec, prepared.record());
    let query = ClusterQuery {
        spec,
        peers: &peers,
        // The timeout is half of the refresh interval, because a refresh has two rounds of queries: one for the list of
        // members, then one to each member.
        timeout: (every / 2).clamp(Duration::from_secs(1), QUERY_TIMEOUT),
    };
    let mut refreshes = 0;
    loop {
        let start_time = clock::now();
        let snapshot = live::gather(query, &prepared.host, &wanted_units(spec), next_elapse)?;
        refreshes += 1;
        output.event(live::render_json(&snapshot));
        if is_drawn {
            let lines = live::render_table(&snapshot, &|code, text| output.paint(code, text));
            output.redraw(&lines);
        } else {
            output.line(&live::render_line(&snapshot));
        }
        // The loop also ends when the reader has closed the output pipe.
        if arguments.times.is_some_and(|times| refreshes >= times) || output.has_write_error() {
            return Ok(if snapshot.is_healthy() {
                Exit::Done
            } else {
                Exit::Unhealthy
            });
        }
        std::thread::sleep(every.saturating_sub(start_time.elapsed()));
    }
}

/// The units of this host, and whether each should run.
fn wanted_units(spec: &Spec) -> Vec<(&'static str, bool)> {
    let mut wanted = vec![
        (SERVER_UNIT, true),
        (DEFRAG_TIMER, spec.defrag.enabled),
        (BACKUP_TIMER, spec.backup.enabled),
        (DRILL_TIMER, spec.drill.enabled),
        (CHECK_TIMER, spec.checks.enabled),
        (METRICS_TIMER, spec.alerts.textfile_dir.is_some()),
        (REPAIR_TIMER, spec.auto_repair),
    ];
    if spec.backup.archive.enabled {
        wanted.push((ARCHIVE_UNIT, true));
    }
    if spec.os_updates.enabled {
        wanted.push((OS_UPDATE_TIMER, true));
    }
    if spec.tls.is_renewed() {
        wanted.push((CERT_RENEW_TIMER, true));
    }
    wanted
}

fn show(output: &Output, good: bool, phase: &str, detail: &str, facts: serde_json::Value) {
    let status = if good { StepStatus::Ok } else { StepStatus::Warning };
    output.step(&StepLine {
        status,
        phase,
        detail,
        elapsed: None,
        facts,
    });
}

/// Prints the rows for the bucket and the log archive, if they are configured. Returns whether they work.
fn show_archive(spec: &Spec, output: &Output) -> bool {
    let rows = super::status_archive::rows(spec);
    for (name, row) in &rows {
        let text = &row.clone().unwrap_or_else(|error| error.to_string());
        show(output, row.is_ok(), name, text, json!({}));
    }
    rows.iter().all(|(_, row)| row.is_ok())
}

/// Returns whether clients are unaffected. If the member does not respond, its own row says so.
fn show_conditions(spec: &Spec, output: &Output) -> bool {
    let local = MemberClient::connect_for_probe(&MemberAddress::local(spec), QUERY_TIMEOUT);
    let conditions = local.and_then(|mut it| it.conditions()).unwrap_or_default();
    let now = clock::unix_seconds();
    let mut rows = status_conditions::rows(&conditions, now);
    rows.extend(super::status_certificates::rows(spec, &conditions.certificates, now));
    for row in &rows {
        show(output, row.severity == Severity::Good, row.phase, &row.text, json!({}));
    }
    rows.iter().all(|row| row.severity != Severity::Unhealthy)
}

fn show_version(output: &Output) {
    // Only root may read the binary of the server's process.
    let server = ServerBinary::running().ok().flatten().map(|running| running.version);
    let provision = version::current();
    let text = match &server {
        Some(server) if server == provision => format!("holdfast and provision {provision}"),
        Some(server) => format!("holdfast {server}, provision {provision}"),
        None => format!("provision {provision}"),
    };
    let facts = json!({ "server_version": server, "provision_version": provision });
    show(output, true, "version", &text, facts);
}

fn show_image(output: &Output) {
    if let Some(image) = ImageRelease::of_host() {
        let facts = json!({ "image_id": image.id, "image_version": image.version });
        show(output, true, "image", &image.to_string(), facts);
    }
    if let Some(problem) = kernel_fallback::problem() {
        show(output, false, "kernel", &problem, json!({}));
    }
}

/// Returns the exit code of `provision plan`.
fn show_sync(global: &GlobalArguments, output: &Output) -> Exit {
    let edited = match prepare(&global.edited(), WhenMissing::Refuse) {
        Ok(edited) => edited,
        Err(error) => {
            let detail = format!("the edited configuration cannot be applied: {error}");
            show(output, false, "config", &detail, json!({ "invalid": true }));
            return error.exit();
        }
    };

    let plan = planning::make(&edited, Goal::Configured, false);
    let detail = match (plan.step_count(), plan.conflicts.len()) {
        (0, 0) => "in sync with the configuration".to_owned(),
        (steps, 0) => format!("{} pending; see: provision plan", pluralize(steps, "step")),
        (_, conflicts) if plan.conflicts.iter().all(Conflict::can_be_overwritten) => {
            format!("{conflicts} files edited by hand; see: provision plan")
        }
        (_, conflicts) => format!("{conflicts} conflicts; see: provision plan"),
    };
    let facts = json!({ "pending": plan.step_count(), "conflicts": plan.conflicts.len() });
    show(output, plan.is_empty(), "config", &detail, facts);
    if plan.is_empty() {
        Exit::Done
    } else {
        Exit::ChangesPending
    }
}

fn show_units(prepared: &PreparedTarget, output: &Output) -> Result<bool, CommandError> {
    let spec = &prepared.configuration.spec;
    let mut good = true;
    let mut units = wanted_units(spec);
    // The signer exits when it is not needed, so it has a row only while it runs or fails.
    let has_signer = prepared.desired.units.iter().any(|unit| unit.name == PKI_UNIT);
    if has_signer && (prepared.facts.unit(PKI_UNIT).active || unit_failure(PKI_UNIT).is_some()) {
        units.push((PKI_UNIT, true));
    }
    for (name, wanted) in units {
        let unit = prepared.host.unit(name)?;
        let next = next_elapse(name)
            .map(|next| format!(", next {next}"))
            .unwrap_or_default();
        let problem = unit_failure(name);
        // The server has its own row for this.
        let is_outdated = unit.is_outdated && name != SERVER_UNIT;
        let outdated = if is_outdated {
            "; it runs a replaced binary; run: provision apply"
        } else {
            ""
        };
        let detail = format!(
            "{name}: {}, {}{next}{outdated}{}",
            if unit.active { "active" } else { "not active" },
            if unit.enabled { "enabled" } else { "disabled" },
            problem
                .as_ref()
                .map(|problem| format!("; {problem}"))
                .unwrap_or_default()
        );
        let as_wanted = unit.active == wanted && unit.enabled == wanted && problem.is_none();
        let facts = json!({
            "unit": name,
            "active": unit.active,
            "enabled": unit.enabled,
            "trouble": problem,
            "outdated": is_outdated,
        });
        show(output, as_wanted && !is_outdated, "units", &detail, facts);
        good &= as_wanted;
    }
    Ok(good)
}

fn next_elapse(name: &str) -> Option<String> {
    if !name.ends_with(".timer") {
        return None;
    }
    let command = Subprocess::new("systemctl").args([
        "--no-pager",
        "show",
        "--property=NextElapseUSecRealtime",
        "--value",
        name,
    ]);
    let next = command.run().ok()?.text();
    (!next.is_empty()).then_some(next)
}

fn show_member(spec: &Spec, output: &Output) -> bool {
    let url = MemberAddress::local(spec);
    let report = |healthy: bool, text: &str| {
        let facts = json!({ "healthy": healthy });
        show(output, healthy, "member", text, facts);
        healthy
    };
    let health = match client::health(&url) {
        Ok(health) => health,
        Err(error) => return report(false, &error.to_string()),
    };
    let status = match MemberClient::status_at(&url) {
        Ok(status) => status,
        Err(error) => return report(false, &error.to_string()),
    };
    let healthy = health.is_healthy();
    let text = if healthy {
        format!("{url} healthy, {}", describe(&status))
    } else {
        format!("{url} {}; {}", describe(&status), health.problem())
    };
    let facts = json!({
        "healthy": healthy,
        "only_out_of_space": !healthy && health.is_serving(),
        "role": role(&status),
        "revision": status.revision,
    });
    show(output, healthy, "member", &text, facts);
    show_database(spec, &status, output);
    healthy
}

/// Prints the state of the cluster, and returns whether all members respond and one is the leader. Prints nothing for a
/// single-member cluster, whose member already has its own row.
fn show_cluster(spec: &Spec, peers: &[HttpUrl], output: &Output) -> bool {
    let query = ClusterQuery {
        spec,
        peers,
        timeout: QUERY_TIMEOUT,
    };
    let members = query.run().members;
    if members.len() < 2 {
        return true;
    }
    let leader = leader_name(&members);
    let unreachable: Vec<&str> = members
        .iter()
        .filter(|member| member.response.is_err())
        .map(|member| &*member.name)
        .collect();
    let unreachable_note = if unreachable.is_empty() {
        String::new()
    } else {
        format!("; no response from {}", unreachable.join(", "))
    };
    let leads = match leader {
        Some(leader) => format!("{leader} is the leader"),
        None => "no leader, so writes are blocked".to_owned(),
    };
    let text = format!("{}, {leads}{unreachable_note}", responding_summary(&members));
    let facts = json!({
        "members": members.len(),
        "answering": members.len() - unreachable.len(),
        "leader": leader,
    });
    let healthy = unreachable.is_empty() && leader.is_some();
    show(output, healthy, "cluster", &text, facts);
    show_unequal_quotas(&members, output);
    healthy
}

/// A reload changes one host, so it is easy to forget the others.
fn show_unequal_quotas(members: &[live::MemberOverview], output: &Output) {
    let quotas: Vec<_> = members
        .iter()
        .filter_map(|member| {
            let (status, _) = member.response.as_ref().ok()?;
            Some((status.quota?, &member.name))
        })
        .collect();
    if quotas.iter().any(|(quota, _)| *quota != quotas[0].0) {
        let listed: Vec<String> = quotas
            .iter()
            .map(|(quota, name)| format!("{quota} on {name}"))
            .collect();
        let text = format!(
            "storage.quota is {}, and the first member to reach its quota stops the writes of all",
            listed.join(", ")
        );
        show(output, false, "quota", &text, json!({}));
    }
}

/// Prints a warning for each member of the cluster whose disk is slow, and returns their names.
fn show_slow_disks(spec: &Spec, output: &Output) -> Vec<String> {
    let local = MemberClient::connect_for_probe(&MemberAddress::local(spec), QUERY_TIMEOUT);
    let members = local.and_then(|mut it| it.members()).unwrap_or_default();
    let found = client::parallel_map(members, |listed| {
        let disk = client::slow_disk(&reach_member(spec, &listed, QUERY_TIMEOUT).ok()?.address)?;
        Some((listed.name, disk))
    });
    let mut names = Vec::new();
    for (name, disk) in found.into_iter().flatten() {
        let text = format!(
            "the disk of {name} is slow, and {} wait for it; on its host, run: provision check",
            ByteSize::from_bytes(disk.unsynced_bytes).rounded()
        );
        let facts = json!({ "member": name, "unsynced_bytes": disk.unsynced_bytes });
        show(output, false, "disk", &text, facts);
        names.push(name);
    }
    names
}

pub(super) fn role(status: &MemberStatus) -> &'static str {
    match status.leader_id {
        Some(leader) if leader == status.member_id => "leader",
        Some(_) if status.is_learner => "learner",
        Some(_) => "follower",
        None => "without a leader",
    }
}

fn describe(status: &MemberStatus) -> String {
    let role = role(status);
    let errors = if status.errors.is_empty() {
        String::new()
    } else {
        format!(", reports: {}", status.errors.join("; "))
    };
    format!(
        "member {:x} of cluster {:x}, {role}, etcd {}, term {}, applied {}, revision {}{errors}",
        status.member_id, status.cluster_id, status.version, status.term, status.applied_index, status.revision
    )
}

fn show_database(spec: &Spec, status: &MemberStatus, output: &Output) {
    let quota = status.quota.unwrap_or(spec.quota);
    let share = status.size.bytes() as f64 / quota.bytes().max(1) as f64 * 100.0;
    let detail = format!(
        "file size {}, {} in use ({:.0} % free), {share:.1} % of the quota of {}",
        status.size.rounded(),
        status.in_use.rounded(),
        fragmentation(status) * 100.0,
        quota.rounded()
    );
    let facts = json!({ "size": status.size.bytes(), "in_use": status.in_use.bytes() });
    show(output, share < 80.0, "database", &detail, facts);
}

fn show_backups(spec: &Spec, output: &Output) {
    let report = |good: bool, text: &str, facts| show(output, good, "backup", text, facts);
    if !spec.backup.enabled {
        return report(true, "disabled in the configuration", json!({}));
    }
    let runs = maintenance::last_runs(Path::new(paths::BACKUP_RUNS)).ok().flatten();
    let has_failed = runs.and_then(|runs| runs.result).is_some_and(|code| code != 0);
    let failed = if has_failed {
        "; the last run failed, see: journalctl -u holdfast-backup"
    } else {
        ""
    };
    let backups = match backup::list(spec.backup.dir.as_path()) {
        Ok(backups) => backups,
        Err(error) => return report(false, &error.with_advice(), json!({})),
    };
    let facts = json!({ "count": backups.len() });
    let Some(newest) = backups.last() else {
        let text = format!("none yet; create one with: systemctl start holdfast-backup.service{failed}");
        return report(!has_failed, &text, facts);
    };
    let age = clock::unix_seconds().saturating_sub(newest.unix_seconds());
    let is_old = age > spec.alerts.backup_warning.as_duration().as_secs();
    let size = ByteSize::from_bytes(newest.size).rounded();
    let text = format!(
        "{}, the newest from {} ({size}, revision {}){}{failed}",
        pluralize(backups.len(), "backup"),
        newest.time,
        newest.revision,
        if is_old { ", which is too old" } else { "" }
    );
    report(!is_old && !has_failed, &text, facts);
}

fn show_defrag(output: &Output) {
    match maintenance::last_defrag(Path::new(paths::DEFRAG_HISTORY)) {
        Ok(Some(last)) => {
            let text = format!(
                "last run {}: {} to {}, took {:.3} s",
                timespec::format_utc(last.unix_seconds),
                ByteSize::from_bytes(last.size_before).rounded(),
                ByteSize::from_bytes(last.size_after).rounded(),
                Duration::from_millis(last.took_ms).as_secs_f64()
            );
            show(output, true, "defrag", &text, json!({ "last": last }));
        }
        Ok(None) => show(output, true, "defrag", "not needed so far", json!({})),
        Err(error) => show(output, false, "defrag", &error.with_advice(), json!({})),
    }
}
