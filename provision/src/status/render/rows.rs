//! The rows and the JSON result of `provision status` on a host.

use provision_base::text::pluralize;
use serde_json::{Value, json};

use super::HostStatus;
use crate::client::MemberHealth;
use crate::config::ByteSize;
use crate::desired::REPAIR_TIMER;
use crate::diagnosis::observation::{Conditions, ETCD_VERSION_PREFIX, Observed, Response, Unit};
use crate::diagnosis::{DiskLoss, Observation, State};
use crate::host::maintenance::describe_last_reclaim;
use crate::maintenance::fragmentation;
use crate::output::{StepEvent, StepStatus};
use crate::paths::SERVER_UNIT;
use crate::status::results::StatusResult;
use crate::version;

/// More clients than this are summarized.
const CLIENT_ROWS_MAX: usize = 10;

impl HostStatus {
    pub(in crate::status) fn rows(&self) -> Vec<StepEvent<Value>> {
        let observation = self.observation();
        let mut rows = Rows {
            status: self,
            observation,
            rows: Vec::new(),
        };
        let conditions = observation
            .response()
            .map(|response| response.conditions.clone())
            .unwrap_or_default();
        rows.versions();
        rows.configuration();
        rows.units();
        rows.member();
        rows.repair();
        rows.conditions(&conditions);
        rows.certificates(&conditions);
        rows.cluster();
        rows.experience();
        rows.maintenance();
        rows.rows
    }

    pub(in crate::status) fn result(&self) -> StatusResult {
        let observation = self.observation();
        let extended = &observation.extended;
        let has_drift = extended
            .drift
            .as_ref()
            .is_some_and(|drift| !drift.as_ref().is_ok_and(|drift| drift.describe().is_none()));
        let is_refusing_or_damaged = |conditions: &Conditions| {
            conditions.damage.is_some()
                || !conditions.differing_members.is_empty()
                || conditions.filling.iter().any(|prefix| prefix.is_refused)
        };
        StatusResult {
            in_sync: observation
                .units
                .is_some()
                .then_some(!has_drift && extended.pending_version.is_none()),
            units: observation
                .units
                .as_ref()
                .map(|units| units.is_ok() && observation.units().all(Unit::is_as_wanted)),
            healthy: observation
                .probe
                .as_ref()
                .is_none_or(|probe| probe.health() == MemberHealth::Healthy),
            conditions_healthy: observation.damage_to_repair().is_none()
                && !observation
                    .response()
                    .is_some_and(|response| is_refusing_or_damaged(&response.conditions)),
            cluster_healthy: self.probes().len() <= 1 || self.do_all_respond_with_leader(),
            archive_healthy: extended.bucket.iter().chain(&extended.archive).all(Result::is_ok),
            slow_disks: self
                .diagnosis
                .find(State::SlowDisk)
                .map(|finding| finding.hosts.clone())
                .unwrap_or_default(),
            disk_loss: DiskLoss::of_host(observation),
            diagnosis: self.diagnosis.json(),
            observation: observation.clone(),
        }
    }

    fn do_all_respond_with_leader(&self) -> bool {
        self.leader().is_some() && self.probes().iter().all(|(_, probe)| probe.client.is_ok())
    }

    /// The state of the backups; an error if there is a finding about them.
    pub(super) fn backups(&self) -> Observed<String> {
        let Some(backups) = &self.observation().backups else {
            return Ok("disabled in the configuration".to_owned());
        };
        let mut text = match backups.newest.clone()? {
            None => "none yet; create one with: provision backup create".to_owned(),
            Some(newest) => format!(
                "{}, the newest from {} ({}, revision {})",
                pluralize(backups.count, "backup"),
                timespec::format_utc(newest.unix_seconds),
                newest.size.rounded(),
                newest.revision
            ),
        };
        if backups.has_last_run_failed {
            text.push_str("; the last run failed, see: journalctl -u holdfast-backup");
        }
        let states = [State::BackupFailed, State::DrillFailed, State::NoRecentBackup];
        if backups.has_last_run_failed || states.iter().any(|state| self.diagnosis.find(*state).is_some()) {
            Err(text)
        } else {
            Ok(text)
        }
    }
}

struct Rows<'a> {
    status: &'a HostStatus,
    observation: &'a Observation,
    rows: Vec<StepEvent<Value>>,
}

impl Rows<'_> {
    fn add(&mut self, is_good: bool, phase: &str, detail: &str, facts: Value) {
        let status = if is_good { StepStatus::Ok } else { StepStatus::Warning };
        self.rows.push(StepEvent {
            phase: phase.to_owned(),
            status,
            detail: detail.to_owned(),
            facts,
        });
    }

    fn warn(&mut self, phase: &str, detail: &str) {
        self.add(false, phase, detail, json!({}));
    }

    fn add_result(&mut self, phase: &str, result: &Observed<String>, facts: Value) {
        let (Ok(text) | Err(text)) = result;
        self.add(result.is_ok(), phase, text, facts);
    }

    fn versions(&mut self) {
        let Observation {
            extended,
            image,
            kernel_problem,
            ..
        } = self.observation;
        let (server, provision) = (&extended.server_version, version::current());
        let text = match server {
            Some(server) if server == provision => format!("holdfast and provision {provision}"),
            Some(etcd) if etcd.starts_with(ETCD_VERSION_PREFIX) => format!("{etcd}, provision {provision}"),
            Some(server) => format!("holdfast {server}, provision {provision}"),
            None => format!("provision {provision}"),
        };
        self.add(
            true,
            "version",
            &text,
            json!({ "server_version": server, "provision_version": provision }),
        );

        if let Some(image) = image {
            self.add(
                true,
                "image",
                &image.to_string(),
                json!({ "image_id": image.id, "image_version": image.version }),
            );
        }
        if let Some(problem) = kernel_problem {
            self.warn("kernel", problem);
        }
        if let Some(version) = &extended.pending_version {
            let text = format!(
                "the server does not run the installed version {version} yet; run: provision upgrade --rolling"
            );
            self.add(false, "upgrade", &text, json!({ "installed_version": version }));
        }
    }

    fn configuration(&mut self) {
        let extended = &self.observation.extended;
        match &extended.drift {
            Some(Ok(drift)) => {
                let text = match drift.describe() {
                    None => Ok("in sync with the configuration".to_owned()),
                    Some(drift) => Err(format!("{drift}; see: provision plan")),
                };
                self.add_result(
                    "config",
                    &text,
                    json!({ "pending": drift.steps, "conflicts": drift.conflicts }),
                );
            }
            Some(Err(invalid)) => {
                let text = format!("the edited configuration cannot be applied: {}", invalid.error);
                self.add(false, "config", &text, json!({ "invalid": true }));
            }
            None => {}
        }
        for found in &extended.overrides {
            self.add(false, found.phase.phase(), &found.text, found.facts.clone());
        }
        if let Some((text, hints)) = &extended.missing_store {
            self.add(false, "data", text, json!({ "hints": hints }));
        }
    }

    fn units(&mut self) {
        match &self.observation.units {
            None => self.add(
                false,
                "units",
                "systemd is not running on this host, so there are no units",
                json!({ "systemd": false }),
            ),
            Some(Err(error)) => self.warn("units", error),
            Some(Ok(_)) => {}
        }
        for unit @ Unit { state, .. } in self.observation.units() {
            // The server has its own row for this.
            let is_outdated = state.is_outdated && state.name != SERVER_UNIT;
            let facts = json!({
                "unit": state.name,
                "active": state.is_active,
                "enabled": state.is_enabled,
                "trouble": unit.problem(),
                "outdated": is_outdated,
            });
            let outdated = if is_outdated {
                "; it runs a replaced binary; run: provision apply"
            } else {
                ""
            };
            self.add(
                unit.is_as_wanted() && !is_outdated,
                "units",
                &(describe_unit(unit) + outdated),
                facts,
            );
        }
    }

    fn member(&mut self) {
        let Some(probe) = &self.observation.probe else {
            return;
        };
        let Response { url, status, .. } = match &probe.client {
            Ok(response) => response,
            Err(error) => return self.add(false, "member", &error.message, json!({ "healthy": false })),
        };

        let (health, role) = (probe.health(), status.role().unwrap_or("without a leader"));
        let word = match &health {
            MemberHealth::Healthy => "healthy".to_owned(),
            MemberHealth::OutOfSpace => "out of space (ALARM NOSPACE)".to_owned(),
            MemberHealth::Unhealthy(why) | MemberHealth::Unreachable(why) => format!("unhealthy ({why})"),
        };
        let text = format!(
            "{url} {word}, member {} of cluster {}, {role}, etcd {}, term {}, applied {}, revision {}",
            status.member_id, status.cluster_id, status.version, status.term, status.applied_index, status.revision
        );
        let facts = json!({
            "healthy": health == MemberHealth::Healthy,
            "only_out_of_space": health == MemberHealth::OutOfSpace,
            "role": role,
            "revision": status.revision,
        });
        self.add(health == MemberHealth::Healthy, "member", &text, facts);

        let text = format!(
            "file size {}, {} in use ({:.0} % free), {:.1} % of the quota of {}",
            status.size.rounded(),
            status.in_use.rounded(),
            fragmentation(status) * 100.0,
            self.observation.percent_of_quota(status),
            self.observation.quota_of(status).rounded()
        );
        let facts = json!({ "size": status.size.bytes(), "in_use": status.in_use.bytes() });
        self.add(!self.observation.is_database_large(status), "database", &text, facts);
    }

    fn repair(&mut self) {
        let observation = self.observation;
        if let Some(damage) = observation.damage_to_repair() {
            let failure = observation
                .unit(REPAIR_TIMER)
                .and_then(|unit| unit.job_failure.as_deref());
            let state = failure.unwrap_or("see journalctl -u holdfast-repair");
            self.warn(
                "repair",
                &format!("{damage}. Its repair is tried every five minutes: {state}"),
            );
        } else if let Some(last) = &observation.last_repair
            && let Some(finished) = last.finished
        {
            let text = format!("rebuilt at {}, after: {}", timespec::format_utc(finished), last.damage);
            self.add(!last.is_recent(observation.unix_seconds), "repair", &text, json!({}));
        }
    }

    fn conditions(&mut self, conditions: &Conditions) {
        if let Some(damage) = &conditions.damage {
            self.warn("scrub", &format!("{damage}; this member keeps running"));
        } else if let Some(time) = conditions.scrubbed {
            self.add(
                true,
                "scrub",
                &format!("found no damage at {}", timespec::format_utc(time)),
                json!({}),
            );
        }
        for (name, difference) in &conditions.differing_members {
            self.warn("scrub", &format!("{name} runs etcd, and has other data: {difference}"));
        }
        for filling in &conditions.filling {
            self.warn("space", &filling.describe());
        }
        for budget in &conditions.budgets {
            self.add(!budget.is_nearly_full(), "budget", &budget.describe(), json!({}));
        }
    }

    fn certificates(&mut self, conditions: &Conditions) {
        let Observation {
            certificates,
            extended,
            settings,
            ..
        } = self.observation;
        let readable = certificates
            .iter()
            .filter_map(|file| Some((file.path.clone(), *file.validity.as_ref().ok()?)));
        let first = readable.min_by_key(|(_, validity)| validity.not_after);
        for (subject, validity) in first.iter().chain(conditions.clients.iter().take(CLIENT_ROWS_MAX)) {
            let expiry = self.observation.expiry(*validity);
            let (Ok(text) | Err(text)) = &expiry;
            self.add(expiry.is_ok(), "tls", &format!("{subject} {text}"), json!({}));
        }
        if conditions.clients.len() > CLIENT_ROWS_MAX {
            self.add(
                true,
                "tls",
                &format!("{} more expire later", conditions.clients.len() - CLIENT_ROWS_MAX),
                json!({}),
            );
        }

        if let Some(Err(error)) = &extended.signer {
            self.warn("tls", &format!("a renewal would fail: {error}"));
        }
        for text in extended.rotation.iter().chain(&settings.shared_ca) {
            self.warn("tls", text);
        }
    }

    /// The other hosts show the requests and the links of their own members.
    fn experience(&mut self) {
        let situation = &self.status.situation;
        for line in situation.experience() {
            if line.member.is_none_or(|member| member == situation.members[0].name) {
                self.add(line.is_good, line.topic, &line.text, json!({}));
            }
        }
    }

    fn cluster(&mut self) {
        let (probes, leader) = (self.status.probes(), self.status.leader());
        let silent: Vec<&str> = probes
            .iter()
            .filter(|(_, probe)| probe.client.is_err())
            .map(|(name, _)| *name)
            .collect();

        // A single member already has its own row.
        if probes.len() > 1 {
            let leads = leader.map_or("none of them is the leader".to_owned(), |leader| {
                format!("{leader} is the leader")
            });
            let mut text = format!("{} answer, {leads}", self.status.responding_count());
            if !silent.is_empty() {
                text = format!("{text}; no response from {}", silent.join(", "));
            }
            let facts = json!({ "members": probes.len(), "answering": probes.len() - silent.len(), "leader": leader });
            self.add(self.status.do_all_respond_with_leader(), "cluster", &text, facts);
        }
        if let Some(quotas) = self.status.situation.unequal_quotas() {
            self.warn("quota", &quotas);
        }
        for (member, response) in self.status.situation.responses() {
            if let Some(bytes) = response.slow_disk_bytes {
                let text = format!(
                    "the disk of {} is slow, and {} wait for it",
                    member.name,
                    ByteSize::from_bytes(bytes).rounded()
                );
                self.add(
                    false,
                    "disk",
                    &text,
                    json!({ "member": member.name, "unsynced_bytes": bytes }),
                );
            }
        }
    }

    fn maintenance(&mut self) {
        let Observation {
            backups,
            extended,
            last_defrag,
            ..
        } = self.observation;
        let listed = backups.as_ref().filter(|backups| backups.newest.is_ok());
        self.add_result(
            "backup",
            &self.status.backups(),
            listed.map_or(json!({}), |backups| json!({ "count": backups.count })),
        );
        if let Some(bucket) = &extended.bucket {
            self.add_result(
                "bucket",
                &bucket.clone().map(|url| format!("{url} responds")),
                json!({}),
            );
        }
        if let Some(archive) = &extended.archive {
            let text = archive.as_ref().unwrap_or_else(|error| error);
            self.add(
                archive.is_ok() && extended.archive_pause.is_none(),
                "archive",
                text,
                json!({}),
            );
        } else if extended.loss_without_members.is_some() {
            let text = "turned off, so a mistake can be undone only within the members' history, or from a backup";
            self.add(true, "archive", text, json!({}));
        }
        if extended.loss_without_members.is_some() {
            let loss = DiskLoss::of_host(self.observation);
            self.add(
                loss.has_copy(),
                "loss",
                &loss.describe([self.observation].into_iter()),
                json!({}),
            );
        }

        let response = self.observation.response();
        let record = response.map(|response| response.last_reclaim).unwrap_or_default();
        match last_defrag {
            Some(Ok(last)) => {
                let text = format!(
                    "{}; last run {}: {} to {}, took {:.3} s",
                    describe_last_reclaim(record, Some(*last)),
                    timespec::format_utc(last.unix_seconds),
                    ByteSize::from_bytes(last.size_before).rounded(),
                    ByteSize::from_bytes(last.size_after).rounded(),
                    last.took_ms as f64 / 1000.0
                );
                self.add(true, "defrag", &text, json!({ "last": last }));
            }
            Some(Err(error)) => self.warn("defrag", &format!("{}; {error}", describe_last_reclaim(record, None))),
            None => self.add(true, "defrag", &describe_last_reclaim(record, None), json!({})),
        }
    }
}

fn describe_unit(unit: &Unit) -> String {
    let state = &unit.state;
    format!(
        "{}: {}, {}{}{}",
        state.name,
        if state.is_active { "active" } else { "not active" },
        if state.is_enabled { "enabled" } else { "disabled" },
        state
            .next
            .as_ref()
            .map(|next| format!(", next {next}"))
            .unwrap_or_default(),
        unit.problem().map(|problem| format!("; {problem}")).unwrap_or_default(),
    )
}
