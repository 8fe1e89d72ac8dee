//! Executes the steps of a plan, each with a command of the host.

use std::time::Duration;

use super::DeployArguments;
use crate::checks::{FindingEvent, Verdict};
use crate::client::parallel_map;
use crate::clock::{self, Deadline};
use crate::config::{CheckId, Profile};
use crate::deploy::fleet::{Fleet, Progress, Remote, show};
use crate::deploy::outcome::Outcome;
use crate::deploy::package::Package;
use crate::deploy::{Action, DeployError, Input, Observed, SecretsDir, Step};
use crate::exit_code::Exit;
use crate::output::{Output, StepStatus};
use crate::pki::commands::token::CreatedToken;
use crate::pki::{CertDir, CertificateAuthority};
use crate::{paths, version};

/// The pause before a command is repeated that found a lock held.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// How long the signing service may take to listen after its unit has started.
const SIGNER_TIMEOUT: Duration = Duration::from_secs(20);
/// A token is revoked after its use; this limits it if the run is interrupted.
const TOKEN_TTL: &str = "10m";
/// Earlier releases of `provision upgrade` have no `--downgrade`, and go back without it.
const DOWNGRADE_FLAG_SINCE: &str = "0.2.0";
/// The key with which the cluster is tested.
const TEST_KEY: &str = "/provision/deploy/test";
/// Checks that only warn on a single host, whose peers may be set up later. Here all hosts must work together.
const REQUIRED_FOR_NEW_MEMBERS: [CheckId; 2] = [CheckId::NetReach, CheckId::NetFirewall];

/// The output is captured, because apt would die from writing to a lost connection.
const INSTALL: &str = r#"
    export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1;
    holder=$(lslocks --raw --output COMMAND,PATH 2>/dev/null | sed -n 's| /var/lib/dpkg/lock.*||p' | head -n 1);
    if [ -n "$holder" ]; then echo "Waiting for $holder to release the lock of dpkg, for up to 10 minutes" >&2; fi;
    if [ -n "$(dpkg --audit)" ]; then dpkg --configure --pending >"$1/log" 2>&1 || true; fi;
    apt-get install --yes --reinstall --allow-downgrades --no-install-recommends --no-remove
        -o DPkg::Lock::Timeout=600 "$1/holdfast.deb" >"$1/log" 2>&1 || { cat "$1/log" >&2; exit 1; }"#;
const MOVE_ASIDE: &str = r#"if [ -e "$1" ]; then mv -T "$1" "$1.orig-$(date +%s)"; fi"#;
const KEEP_COPY: &str = r#"cp -p "$1" "$1.orig-$(date +%s)""#;
const MOVE_DROP_INS_ASIDE: &str = r#"
    for file in "$1"/*.toml; do if [ -e "$file" ]; then mv "$file" "$file.orig-$(date +%s)"; fi; done"#;
const WRITE_CA: &str = r#"
    mkdir -p -m 0750 "$1"; umask 077; mkdir -p "$1/authority"; cd "$1/authority";
    cat >ca.key.part; grep -q 'END CERTIFICATE' ca.key.part; sync ca.key.part; mv ca.key.part ca.key"#;
const READ_FILE: &str = r#"cat "$1""#;
const BACK_UP: &str = "systemctl start holdfast-backup.service";
const CLIENT: &str = r#"exec holdfast "$@""#;

pub(super) struct Executor<'a> {
    pub(super) fleet: &'a Fleet<'a>,
    pub(super) hosts: &'a [Observed<'a>],
    pub(super) secrets: &'a SecretsDir,
    pub(super) arguments: &'a DeployArguments,
    pub(super) output: &'a Output,
}

impl Executor<'_> {
    /// The phase of an action, and what it does on a host.
    pub(super) fn describe(&self, action: &Action, index: usize) -> (&'static str, String) {
        let host = &self.hosts[index];
        let package = self.fleet.hosts[index].package.as_ref();
        let version = package.map_or("", |package| &package.version);
        let restart = match (host.needs_restart, host.state.is_leader() && self.hosts.len() > 1) {
            (false, _) => "",
            (true, false) => ", restart the member",
            (true, true) => ", hand leadership over, restart the member",
        };
        let apply = if host.has_manual_config {
            format!("replace provision.toml, keeping a copy{restart}")
        } else {
            format!("apply the configuration{restart}")
        };
        let (phase, text) = match action {
            Action::Check => ("check", "check the host and its network to the others"),
            Action::Install => ("package", &*format!("install version {version}")),
            Action::InstallSecrets => ("backup", "copy the files for the access to the bucket"),
            Action::Adopt => ("adopt", "replace etcd with holdfast, on the same data"),
            Action::DiscardCertificates => ("pki", "move the certificates of another CA aside"),
            Action::RestoreCa => {
                let path = self.secrets.ca_path();
                ("pki", &*format!("install the CA from {}", path.display()))
            }
            Action::InitCa if host.state.pki.authority.is_some() => ("pki", "issue certificates"),
            Action::InitCa => ("pki", "set up the CA, issue certificates"),
            Action::GetCertificates { signer, .. } => {
                let signer = self.hosts[*signer].name();
                ("pki", &*format!("get certificates from {signer}"))
            }
            Action::Bootstrap if host.state.member.is_some() => ("config", &*apply),
            Action::Bootstrap if host.state.has_data => ("start", "start the member"),
            Action::Bootstrap => ("start", "start as a first member, with its timers"),
            Action::FinishRecovery => ("start", "start the timers of the recovered member"),
            Action::RemoveLost(name) => ("members", &*format!("remove the lost member {name}")),
            Action::Remove(name) => ("members", &*format!("remove the member {name}")),
            Action::Replace if host.state.has_data => ("members", "move the data aside, join as a learner, then vote"),
            Action::Join | Action::Replace => ("members", "join as a learner, then vote"),
            Action::Upgrade => (
                "upgrade",
                &*format!(
                    "restart with version {version}; roll back unless healthy within {}",
                    self.arguments.trial
                ),
            ),
            Action::Apply { .. } => ("config", &*apply),
        };
        (phase, text.to_owned())
    }

    pub(super) fn endpoints(&self) -> Vec<String> {
        self.fleet
            .file
            .hosts
            .iter()
            .map(|it| it.client_url().to_string())
            .collect()
    }

    /// Prints a line about a host.
    pub(super) fn show(&self, status: StepStatus, index: usize, phase: &str, text: &str) {
        show(self.output, status, self.hosts[index].name(), phase, text, None);
    }

    /// Runs the steps in order. Counts in `changes` those that may have changed a host.
    pub(super) fn execute_all(&self, steps: &[Step], changes: &mut usize) -> Result<(), DeployError> {
        for step in steps {
            let result = self.execute(step);
            let is_refused = |error: &DeployError| error.exit == Exit::RefusedForSafety;
            let is_unchanged = step.hosts.len() == 1 && result.as_ref().is_err_and(is_refused);
            *changes += usize::from(step.action != Action::Check && !is_unchanged);
            result?;
        }
        Ok(())
    }

    /// Runs the step on its hosts in parallel, and waits for all of them.
    pub(super) fn execute(&self, step: &Step) -> Result<(), DeployError> {
        let (phase, _) = self.describe(&step.action, step.hosts[0]);
        let table = self.output.progress_table(phase);
        let results = parallel_map(&step.hosts, |&index| {
            let (start_time, row) = (clock::now(), table.row(self.hosts[index].name()));
            row.show(&self.describe(&step.action, index).1);
            let warnings = self.execute_on(&step.action, index, &|text| row.show(text));
            (warnings, start_time.elapsed())
        });
        drop(table);
        let report = |(&index, (warnings, elapsed)): (&usize, (Result<Vec<String>, _>, _))| {
            let (name, (phase, text)) = (self.hosts[index].name(), self.describe(&step.action, index));
            let status = match (&warnings, &step.action) {
                (Err(_), _) => StepStatus::Failed,
                (Ok(_), Action::Check) => StepStatus::Ok,
                (Ok(_), _) => StepStatus::Changed,
            };
            show(self.output, status, name, phase, &text, Some(elapsed));
            for warning in warnings? {
                self.show(StepStatus::Warning, index, phase, &warning);
            }
            Ok(())
        };
        DeployError::collect(step.hosts.iter().zip(results).map(report)).map(drop)
    }

    /// Returns the warnings of the action.
    fn execute_on(&self, action: &Action, index: usize, progress: Progress<'_>) -> Result<Vec<String>, DeployError> {
        let (remote, arguments) = (&self.fleet.hosts[index], self.arguments);
        let tls_dir = remote.entry.spec.tls.dir.as_str();
        let wait = format!("--wait={}", arguments.wait);
        let move_drop_ins_aside = || {
            remote
                .script(MOVE_DROP_INS_ASIDE, &[paths::CONFIG_LAYERS], Input::None, progress)
                .map(drop)
        };
        let staged = |line: &[&str]| {
            self.repeat_while_locked(remote, progress, || remote.provision(line, Input::None, progress))
                .map(drop)
        };
        let as_configured = |line: &[&str], flag: Option<&str>| {
            let line = [line, flag.as_slice()].concat();
            self.repeat_while_locked(remote, progress, || {
                remote.provision_as_configured(&line, Input::None, progress)
            })
            .map(drop)
        };
        // The planner has refused any drift that the operator did not give up.
        let overwrite = (!self.hosts[index].drifted.is_empty()).then_some("--overwrite-drift");
        // The plan has checked the empty hosts, and the running members whose settings change. A second check could
        // fail after other hosts were changed.
        let state = &self.hosts[index].state;
        let checked = (!state.has_data || state.member.is_some()).then_some("--checked");
        let configure = |line: &[&str]| {
            if self.hosts[index].has_manual_config && overwrite.is_none() {
                remote.script(KEEP_COPY, &[paths::CONFIG_FILE], Input::None, progress)?;
            }
            staged(&[line, overwrite.as_slice()].concat())?;
            move_drop_ins_aside()
        };
        match action {
            Action::Check => return self.check(index, progress),
            Action::Install => {
                let dir = remote.staged_package().unwrap_or_default();
                remote.script(INSTALL, &[&dir], Input::None, progress)?;
            }
            Action::InstallSecrets => remote.install_secrets(progress)?,
            Action::Adopt => {
                let unmanaged = arguments.unmanaged.then_some("--unmanaged");
                let pause = format!("--pause={}", remote.entry.spec.rolling_pause);
                let mut line = vec!["adopt", "--yes", &wait];
                // The host may run an earlier release. One that accepts this key also has the flag.
                if remote.entry.settings.get("rolling.pause").is_some() {
                    line.push(&pause);
                }
                as_configured(&line, unmanaged)?;
            }
            Action::DiscardCertificates => {
                remote.script(MOVE_ASIDE, &[tls_dir], Input::None, progress)?;
            }
            Action::RestoreCa => {
                let key = self.secrets.ca_path();
                remote.script(WRITE_CA, &[tls_dir], Input::File(&key), progress)?;
            }
            Action::InitCa => {
                staged(&["pki", "init"])?;
                self.save_ca(index)?;
            }
            Action::GetCertificates { signer, address } => {
                self.get_certificates(index, *signer, address, progress)?;
            }
            Action::Bootstrap => configure(&[&["bootstrap", &wait], checked.as_slice()].concat())?,
            Action::FinishRecovery => configure(&["bootstrap", &wait, "--checked"])?,
            Action::Apply { now: false } => configure(&["apply", &wait])?,
            Action::Apply { now: true } => configure(&["apply", "--now"])?,
            Action::RemoveLost(name) => as_configured(&["replace", "--yes", "--", name], None)?,
            Action::Remove(name) => as_configured(&["remove", "--yes", "--", name], None)?,
            Action::Join | Action::Replace => {
                if overwrite.is_some() {
                    // The two commands cannot overwrite files.
                    configure(&["apply", "--now"])?;
                }
                match action {
                    Action::Join => staged(&[&["join"], checked.as_slice()].concat())?,
                    _ => {
                        let name = ["--yes", "--", remote.entry.name.as_str()];
                        staged(&[&["replace"], checked.as_slice(), &name].concat())?;
                    }
                }
                move_drop_ins_aside()?;
            }
            Action::Upgrade => {
                // The package is installed last, so that a restart never starts a server that has not been tried.
                let staged = remote.staged_package();
                let root = staged.as_ref().map(|dir| format!("{dir}/root"));
                let server = format!("{}{}", root.unwrap_or_default(), paths::SERVER_BINARY);
                let trial = format!("--trial={}", arguments.trial);
                let mut line = vec!["upgrade", &server, "--rolling", &wait, &trial];
                // The package's own `provision` runs this command.
                let has_flag = |it: &Package| !version::is_older(&it.version, DOWNGRADE_FLAG_SINCE);
                if arguments.downgrade && remote.package.as_ref().is_some_and(has_flag) {
                    line.push("--downgrade");
                }
                as_configured(&line, arguments.again.then_some("--again")).map_err(suggest_old_package)?;
                if let Some(dir) = staged {
                    remote.script(INSTALL, &[&dir], Input::None, progress)?;
                    // Points the unit to the installed binary, without a restart.
                    as_configured(&["upgrade"], None)?;
                }
            }
        }
        Ok(Vec::new())
    }

    /// Runs a command until no lock defers it. A timer may hold one, or a host that has just died.
    pub(super) fn repeat_while_locked(
        &self,
        remote: &Remote<'_>,
        progress: Progress<'_>,
        command: impl Fn() -> Result<Outcome, DeployError>,
    ) -> Result<Outcome, DeployError> {
        let deadline = Deadline::within(self.arguments.wait.as_duration());
        loop {
            let outcome = command()?;
            if outcome.exit == Exit::Deferred && !deadline.remaining().is_zero() {
                progress(&outcome.error);
                std::thread::sleep(RETRY_PAUSE);
                continue;
            }
            // Some commands check the host again.
            let failed: Vec<String> = outcome
                .findings()?
                .iter()
                .filter(|finding| finding.status == Verdict::Fail)
                .map(finding_text)
                .collect();
            return outcome.success().map_err(|mut error| {
                let name = &remote.entry.name;
                error
                    .problems
                    .extend(failed.iter().map(|text| format!("{name}: {text}")));
                error
            });
        }
    }

    fn check(&self, index: usize, progress: Progress<'_>) -> Result<Vec<String>, DeployError> {
        let (remote, host) = (&self.fleet.hosts[index], &self.hosts[index]);
        let findings = remote
            .provision(&["check"], Input::None, progress)?
            .success_or(Exit::CheckFailed)?
            .findings()?;
        let is_strict = !host.state.has_data && host.entry.spec.profile == Profile::Prod;
        let is_required = |check: &str| is_strict && REQUIRED_FOR_NEW_MEMBERS.iter().any(|id| id.name() == check);
        let (failed, warnings): (Vec<_>, Vec<_>) = findings
            .iter()
            .filter(|finding| matches!(finding.status, Verdict::Fail | Verdict::Warn))
            .partition(|finding| finding.status == Verdict::Fail || is_required(&finding.check));
        if failed.is_empty() {
            return Ok(warning_texts(&warnings, host.state.member.is_some()));
        }
        let problem = |finding: &FindingEvent| {
            format!(
                "{}: {}. To accept it, add to [preflight]: skip = [{{ name = {:?}, reason = \"...\" }}]",
                host.name(),
                finding_text(finding),
                finding.check
            )
        };
        Err(DeployError {
            exit: Exit::CheckFailed,
            problems: failed.into_iter().map(problem).collect(),
        })
    }

    /// Creates a token for the host's names, uses it, and revokes it. The token is passed on standard input.
    fn get_certificates(
        &self,
        index: usize,
        signer: usize,
        address: &str,
        progress: Progress<'_>,
    ) -> Result<(), DeployError> {
        let rotation = self.hosts[signer].state.pki.rotation.as_ref();
        let mut join = vec!["pki", "join", "-"];
        join.extend(rotation.is_some_and(|it| it.replaces_keys).then_some("--new-keys"));
        let (remote, signer) = (&self.fleet.hosts[index], &self.fleet.hosts[signer]);
        let allowed: Vec<String> = self.hosts[index]
            .state
            .pki
            .names
            .iter()
            .map(|name| format!("--allow={name}"))
            .collect();
        let mut create = vec!["token", "create", "--ttl", TOKEN_TTL];
        create.extend(allowed.iter().map(String::as_str));
        let created: CreatedToken = signer.provision(&create, Input::None, progress)?.success()?.result()?;
        let target = format!("{}@{address}", created.token);
        let deadline = Deadline::within(SIGNER_TIMEOUT);
        let joined = self.repeat_while_locked(remote, progress, || {
            loop {
                let outcome = remote.provision(&join, Input::Text(&target), progress)?;
                if outcome.exit != Exit::Failed || deadline.remaining().is_zero() {
                    return Ok(outcome);
                }
                std::thread::sleep(RETRY_PAUSE);
            }
        });
        let revoked = signer.provision(&["token", "revoke", &created.id], Input::None, progress);
        joined.and(revoked.map(drop))
    }

    /// Copies the CA from the host that has it, unless the operator's machine has this one or wants none.
    pub(super) fn save_ca(&self, index: usize) -> Result<(), DeployError> {
        if !self.fleet.file.keep_ca_copy {
            return Ok(());
        }
        let remote = &self.fleet.hosts[index];
        let path = CertDir::for_host(&remote.entry.spec.tls).authority_path("ca.key");
        let text = remote.script(READ_FILE, &[&path.to_string_lossy()], Input::None, &|_| {})?;
        let ca = CertificateAuthority::read(None, &text)
            .map_err(|why| remote.error(Exit::Failed, &format!("{}: {why}", path.display())))?;
        let save = || match self.secrets.ca()? {
            Some(saved) if saved.fingerprint() == ca.fingerprint() => Ok(()),
            _ => self.secrets.save_ca(&ca),
        };
        save().map_err(|error| DeployError::new(Exit::Failed, error.to_string()))
    }

    /// Runs the backup unit of a new cluster once, so that a wrong directory or bucket shows now and not at night.
    pub(super) fn make_first_backup(&self, index: usize) {
        let remote = &self.fleet.hosts[index];
        if !remote.entry.spec.backup.enabled {
            return;
        }
        let (status, text) = match remote.script(BACK_UP, &[], Input::None, &|_| {}) {
            Ok(_) => (StepStatus::Changed, "made the first backup"),
            Err(_) => (
                StepStatus::Warning,
                "the first backup failed; see on that host: journalctl -u holdfast-backup",
            ),
        };
        self.show(status, index, "backup", text);
    }

    /// Writes a key through the first member, reads it through all, and deletes it.
    pub(super) fn write_and_read_key(&self) -> Result<(), DeployError> {
        // The value is in the key, so that concurrent runs do not disturb each other.
        let value = clock::unix_time().as_nanos().to_string();
        let key = format!("{TEST_KEY}/{value}");
        let client = |remote: &Remote<'_>, line: &[&str]| remote.script(CLIENT, line, Input::None, &|_| {});
        let first = &self.fleet.hosts[0];
        client(first, &["put", &key, &value])?;
        let read = parallel_map(&self.fleet.hosts, |remote| {
            if client(remote, &["get", &key])?.contains(&value) {
                return Ok(());
            }
            let text = format!("its member lacks the key {key}, which was just written");
            Err(remote.error(Exit::VerificationFailed, &text))
        });
        client(first, &["del", &key])?;
        DeployError::collect(read)?;
        self.show(
            StepStatus::Ok,
            0,
            "test",
            "wrote a key, and read it through every member",
        );
        Ok(())
    }
}

/// A new host gets each warning with its advice. A member is checked for every change, so it gets only one line.
fn warning_texts(warnings: &[&FindingEvent], is_member: bool) -> Vec<String> {
    if is_member && !warnings.is_empty() {
        let names: Vec<&str> = warnings.iter().map(|it| it.check.as_str()).collect();
        return vec![format!(
            "warnings of {}; provision check --cluster has the details",
            names.join(", ")
        )];
    }
    warnings
        .iter()
        .map(|it| match it.fix.as_str() {
            "" => format!("{}: {}", it.check, it.value),
            advice => format!("{}: {}; {advice}", it.check, it.value),
        })
        .collect()
}

/// A finding of `provision check`, with its advice.
fn finding_text(finding: &FindingEvent) -> String {
    format!(
        "check {} found {} (wanted: {}); {}",
        finding.check, finding.value, finding.threshold, finding.fix
    )
}

fn suggest_old_package(mut error: DeployError) -> DeployError {
    if matches!(error.exit, Exit::VerificationFailed | Exit::RefusedForSafety) {
        let text = "To keep the previous version, name its package in deploy.packages.";
        error.problems.push(text.to_owned());
    }
    error
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn new_host_gets_advice_and_member_gets_one_line() {
        let finding = |check: &str, fix: &str| -> FindingEvent {
            let event = json!({ "check": check, "status": "warn", "value": "bad", "threshold": "good", "fix": fix });
            serde_json::from_value(event).expect("a finding")
        };
        let warnings = [&finding("a", "turn it off"), &finding("b", "")];
        assert_eq!(warning_texts(&warnings, false), ["a: bad; turn it off", "b: bad"]);
        assert_eq!(
            warning_texts(&warnings, true),
            ["warnings of a, b; provision check --cluster has the details"]
        );
        assert!(warning_texts(&[], true).is_empty());
    }
}
