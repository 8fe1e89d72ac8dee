//! The rows of `provision status`. They are collected first, because the diagnosis precedes them and depends on them.

use std::path::Path;
use std::time::Duration;

use provision_base::image_release::ImageRelease;
use provision_base::subprocess::Subprocess;
use provision_base::text::pluralize;
use serde::Serialize;
use serde_json::json;

use super::status_conditions::{self, Severity};
use crate::client::contact::other_peer_urls;
use crate::client::{self, MemberAddress, MemberClient, MemberStatus, reach_member};
use crate::cluster::fragmentation;
use crate::command::{CommandError, Failure, ShellCommand, shell_command};
use crate::config::{ByteSize, ClusterRecord, HttpUrl, Spec};
use crate::diagnosis::{Finding, State};
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::host::os_update::kernel_fallback;
use crate::host::prepare::{PreparedTarget, WhenMissing, prepare};
use crate::host::render::{
    ARCHIVE_UNIT, BACKUP_TIMER, CERT_RENEW_TIMER, CHECK_TIMER, DEFRAG_TIMER, DRILL_TIMER, METRICS_TIMER,
    OS_UPDATE_TIMER, PKI_UNIT, REPAIR_TIMER,
};
use crate::host::systemd::unit_property;
use crate::host::{Host, ServerBinary, maintenance, unit_failure};
use crate::output::{Output, StepLine, StepStatus};
use crate::paths::{self, SERVER_UNIT};
use crate::setup::plan::{Conflict, Goal};
use crate::setup::{planning, store};
use crate::status::live::{self, ClusterQuery, leader_name, responding_summary};
use crate::{backup, clock, version};

/// How long each member may take to respond.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Rows {
    rows: Vec<Row>,
    /// What the rows show, and an observation does not.
    pub(super) symptoms: Vec<Finding>,
}

struct Row {
    status: StepStatus,
    phase: &'static str,
    detail: String,
    facts: serde_json::Value,
}

impl Rows {
    fn add(&mut self, is_good: bool, phase: &'static str, detail: &str, facts: serde_json::Value) {
        let status = if is_good { StepStatus::Ok } else { StepStatus::Warning };
        self.rows.push(Row {
            status,
            phase,
            detail: detail.to_owned(),
            facts,
        });
    }

    fn add_symptom(&mut self, state: State, summary: &str, command: ShellCommand) {
        self.symptoms.push(Finding::new(state, summary, command));
    }

    pub(super) fn print(self, output: &Output) {
        for Row {
            status,
            phase,
            detail,
            facts,
        } in self.rows
        {
            output.step(&StepLine {
                status,
                phase,
                detail: &detail,
                elapsed: None,
                facts,
            });
        }
    }
}

/// The keys of the JSON result. The first two are absent on a host without systemd.
#[derive(Serialize)]
pub(super) struct Verdicts {
    in_sync: Option<bool>,
    units: Option<bool>,
    pub(super) healthy: bool,
    pub(super) conditions_healthy: bool,
    pub(super) cluster_healthy: bool,
    archive_healthy: bool,
    slow_disks: Vec<String>,
    /// The exit code of `provision plan`.
    #[serde(skip)]
    pub(super) plan_exit: Exit,
}

/// `prepared` is absent on a host without systemd.
pub(super) fn gather(
    global: &GlobalArguments,
    spec: &Spec,
    record: Option<&ClusterRecord>,
    prepared: Option<&PreparedTarget>,
    rows: &mut Rows,
) -> Result<Verdicts, CommandError> {
    add_version(rows);
    let (mut in_sync, mut units, mut plan_exit) = (None, None, Exit::Done);
    if let Some(prepared) = prepared {
        add_image(rows);
        let is_upgrade_pending = add_pending_upgrade(rows);
        plan_exit = add_sync(global, rows);
        in_sync = Some(plan_exit == Exit::Done && !is_upgrade_pending);
        add_store(prepared, rows);
        units = Some(add_units(prepared, rows)?);
    } else {
        let text = "systemd is not running on this host, so there are no units";
        rows.add(false, "units", text, json!({ "systemd": false }));
    }

    let healthy = add_member(spec, rows);
    let conditions_healthy = add_conditions(spec, rows);
    let cluster_healthy = add_cluster(spec, &other_peer_urls(spec, record), rows);
    let slow_disks = add_slow_disks(spec, rows);
    add_backups(spec, rows);
    let archive_healthy = add_archive(spec, rows);
    add_defrag(rows);
    Ok(Verdicts {
        in_sync,
        units,
        healthy,
        conditions_healthy,
        cluster_healthy,
        archive_healthy,
        slow_disks,
        plan_exit,
    })
}

fn add_pending_upgrade(rows: &mut Rows) -> bool {
    let Some(installed) = ServerBinary::awaiting_upgrade() else {
        return false;
    };
    let summary = format!(
        "the server does not run the installed version {} yet",
        installed.version
    );
    let upgrade = shell_command!["provision", "upgrade", "--rolling"];
    rows.add(
        false,
        "upgrade",
        &format!("{summary}; run: {upgrade}"),
        json!({ "installed_version": installed.version }),
    );
    rows.add_symptom(State::ChangesPending, &summary, upgrade);
    true
}

fn add_store(prepared: &PreparedTarget, rows: &mut Rows) {
    if let Some(loss) = store::loss(prepared) {
        rows.add(false, "data", &loss.to_string(), json!({ "hints": loss.hints() }));
    }
    if store::request_path(prepared).exists() && !store::exists(prepared) {
        let text = "provision bootstrap has not finished; the next start creates an empty store";
        rows.add(false, "data", text, json!({}));
    }
}

/// The units of this host, and whether each should run.
pub(super) fn wanted_units(spec: &Spec) -> Vec<(&'static str, bool)> {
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

/// Adds the rows for the bucket and the log archive, if they are configured. Returns whether they work.
fn add_archive(spec: &Spec, rows: &mut Rows) -> bool {
    let found = super::status_archive::rows(spec);
    for (name, row) in &found {
        let text = &row.clone().unwrap_or_else(|error| error.to_string());
        rows.add(row.is_ok(), name, text, json!({}));
        match (row, *name) {
            (Ok(_), _) => {}
            (Err(_), "bucket") => rows.add_symptom(
                State::Degraded,
                "the bucket for backups cannot be used",
                shell_command!["provision", "backup", "list", "--remote"],
            ),
            (Err(_), _) => rows.add_symptom(
                State::Degraded,
                "the log archive is not current",
                shell_command!["journalctl", "-u", "holdfast-archive"],
            ),
        }
    }
    found.iter().all(|(_, row)| row.is_ok())
}

/// Returns whether clients are unaffected. If the member does not respond, its own row says so.
fn add_conditions(spec: &Spec, rows: &mut Rows) -> bool {
    let local = MemberClient::connect_for_probe(&MemberAddress::local(spec), QUERY_TIMEOUT);
    let conditions = local.and_then(|mut it| it.conditions()).unwrap_or_default();
    let now = clock::unix_seconds();
    let mut found = status_conditions::rows(&conditions, now);
    found.extend(super::status_certificates::rows(spec, &conditions.certificates, now));
    for row in &found {
        rows.add(row.severity == Severity::Good, row.phase, &row.text, json!({}));
        if row.severity == Severity::Unhealthy && row.phase == "tls" {
            rows.add_symptom(
                State::Degraded,
                "a certificate needs attention",
                shell_command!["provision", "pki", "status"],
            );
        }
    }
    found.iter().all(|row| row.severity != Severity::Unhealthy)
}

fn add_version(rows: &mut Rows) {
    // Only root may read the binary of the server's process.
    let server = ServerBinary::running().ok().flatten().map(|running| running.version);
    let provision = version::current();
    let text = match &server {
        Some(server) if server == provision => format!("holdfast and provision {provision}"),
        Some(server) => format!("holdfast {server}, provision {provision}"),
        None => format!("provision {provision}"),
    };
    let facts = json!({ "server_version": server, "provision_version": provision });
    rows.add(true, "version", &text, facts);
}

fn add_image(rows: &mut Rows) {
    if let Some(image) = ImageRelease::of_host() {
        let facts = json!({ "image_id": image.id, "image_version": image.version });
        rows.add(true, "image", &image.to_string(), facts);
    }
    if let Some(problem) = kernel_fallback::problem() {
        rows.add(false, "kernel", &problem, json!({}));
    }
}

/// Returns the exit code of `provision plan`.
fn add_sync(global: &GlobalArguments, rows: &mut Rows) -> Exit {
    let edited = match prepare(&global.edited(), WhenMissing::Refuse) {
        Ok(edited) => edited,
        Err(error) => {
            let detail = format!("the edited configuration cannot be applied: {error}");
            rows.add(false, "config", &detail, json!({ "invalid": true }));
            rows.add_symptom(
                State::ChangesPending,
                "the edited configuration is invalid",
                shell_command!["provision", "plan"],
            );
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
    rows.add(plan.is_empty(), "config", &detail, facts);
    if plan.is_empty() {
        return Exit::Done;
    }
    rows.add_symptom(
        State::ChangesPending,
        "the host differs from its configuration",
        shell_command!["provision", "plan"],
    );
    Exit::ChangesPending
}

fn add_units(prepared: &PreparedTarget, rows: &mut Rows) -> Result<bool, CommandError> {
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
        let problem = unit_failure(name).or_else(|| expired_schedule(name));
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
        rows.add(as_wanted && !is_outdated, "units", &detail, facts);
        good &= as_wanted;
        if problem.is_some() {
            rows.add_symptom(
                State::Degraded,
                &format!("{name} has failed"),
                shell_command!["systemctl", "status", name],
            );
        } else if !as_wanted {
            rows.add_symptom(
                State::Degraded,
                &format!("{name} is not in its configured state"),
                shell_command!["provision", "bootstrap"],
            );
        }
    }
    Ok(good)
}

/// A timer whose last date has passed stays active.
fn expired_schedule(name: &str) -> Option<String> {
    let has_own_schedule = [BACKUP_TIMER, DEFRAG_TIMER, DRILL_TIMER].contains(&name);
    let has_expired = has_own_schedule && unit_property(name, "SubState").is_ok_and(|state| state == "elapsed");
    has_expired.then(|| "its schedule never fires again".to_owned())
}

pub(super) fn next_elapse(name: &str) -> Option<String> {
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

fn add_member(spec: &Spec, rows: &mut Rows) -> bool {
    let url = MemberAddress::local(spec);
    let mut report = |healthy: bool, text: &str| {
        let facts = json!({ "healthy": healthy });
        rows.add(healthy, "member", text, facts);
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
    rows.add(healthy, "member", &text, facts);
    add_database(spec, &status, rows);
    healthy
}

/// Adds the state of the cluster, and returns whether all members respond and one is the leader. Adds nothing for a
/// single-member cluster, whose member already has its own row.
fn add_cluster(spec: &Spec, peers: &[HttpUrl], rows: &mut Rows) -> bool {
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
    rows.add(healthy, "cluster", &text, facts);
    add_unequal_quotas(&members, rows);
    healthy
}

/// A reload changes one host, so it is easy to forget the others.
fn add_unequal_quotas(members: &[live::MemberOverview], rows: &mut Rows) {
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
        rows.add(false, "quota", &text, json!({}));
    }
}

/// Adds a warning for each member of the cluster whose disk is slow, and returns their names.
fn add_slow_disks(spec: &Spec, rows: &mut Rows) -> Vec<String> {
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
        rows.add(false, "disk", &text, facts);
        names.push(name);
    }
    names
}

fn role(status: &MemberStatus) -> &'static str {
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
        "member {} of cluster {}, {role}, etcd {}, term {}, applied {}, revision {}{errors}",
        status.member_id, status.cluster_id, status.version, status.term, status.applied_index, status.revision
    )
}

fn add_database(spec: &Spec, status: &MemberStatus, rows: &mut Rows) {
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
    rows.add(share < 80.0, "database", &detail, facts);
}

fn add_backups(spec: &Spec, rows: &mut Rows) {
    if !spec.backup.enabled {
        return rows.add(true, "backup", "disabled in the configuration", json!({}));
    }
    let runs = maintenance::last_runs(Path::new(paths::BACKUP_RUNS)).ok().flatten();
    let has_failed = runs.and_then(|runs| runs.result).is_some_and(|code| code != 0);
    if has_failed {
        rows.add_symptom(
            State::BackupFailed,
            "the last backup has failed",
            shell_command!["journalctl", "-u", "holdfast-backup"],
        );
    }

    let mut report = |good: bool, text: &str, facts| rows.add(good, "backup", text, facts);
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

fn add_defrag(rows: &mut Rows) {
    match maintenance::last_defrag(Path::new(paths::DEFRAG_HISTORY)) {
        Ok(Some(last)) => {
            let text = format!(
                "last run {}: {} to {}, took {:.3} s",
                timespec::format_utc(last.unix_seconds),
                ByteSize::from_bytes(last.size_before).rounded(),
                ByteSize::from_bytes(last.size_after).rounded(),
                Duration::from_millis(last.took_ms).as_secs_f64()
            );
            rows.add(true, "defrag", &text, json!({ "last": last }));
        }
        Ok(None) => rows.add(true, "defrag", "not needed so far", json!({})),
        Err(error) => rows.add(false, "defrag", &error.with_advice(), json!({})),
    }
}
