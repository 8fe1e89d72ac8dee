//! `provision pki rotate-ca --cluster`: replaces the CA and every key.
//!
//! One member creates the new CA. It reaches the others over ssh, and each then replaces its own keys, so a copy of their
//! old files cannot follow.

use std::path::Path;
use std::time::Duration;

use crate::clock::{self, Deadline};
use crate::cluster_file::ClusterFile;
use crate::command::guard::{self, Consent, Loss};
use crate::command::rerun::same_command;
use crate::command::{CommandError, ErrorKind, Hint, shell_command};
use crate::deploy::confirm;
use crate::deploy::context::{AbsentHosts, Context, Options};
use crate::deploy::converge::Run;
use crate::deploy::execute::{self, Credentials, read_authority_file, write_authority_file};
use crate::deploy::observe::{Host, observe};
use crate::deploy::plan::Intent;
use crate::deploy::plan::rotation::{self, Next};
use crate::deploy::requests::{AdvanceRotation, Change};
use crate::exit_code::Exit;
use crate::output::{Output, StepStatus};
use crate::pki::commands::rotate::RotateArguments;
use crate::pki::results::RotationResult;
use crate::pki::{CertDir, CertificateAuthority, Rotation, RotationPhase};
use crate::remote::{Readers, Script};

const PHASE: &str = "pki";
/// The longest run has no old key: it removes lost members, starts, distributes the trust, switches, installs the key,
/// replaces the keys, completes, and stores the result. One with the key may first finish the rotation of one host.
const ROUNDS_MAX: usize = 9;
/// Members let the calls on a connection with an old certificate finish for three seconds.
const DRAIN_TIME: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

struct Rotator<'a> {
    context: &'a Context<'a>,
    request: &'a RotateArguments,
    consents: Vec<Consent>,
    has_started: bool,
    has_installed_key: bool,
    is_done: bool,
}

pub(crate) fn run(path: &Path, request: &RotateArguments, output: &Output) -> Result<Exit, CommandError> {
    let options = Options {
        absent_hosts: AbsentHosts::Bare,
        ..Options::changing()
    };
    let context = &Context::open(ClusterFile::read(path)?, options, output)?;
    let mut rotator = Rotator {
        context,
        request,
        consents: request.allow.clone(),
        has_started: false,
        has_installed_key: false,
        is_done: false,
    };
    match rotator.run() {
        // Exit code 7 would invite a second rotation.
        Err(error) if rotator.is_done => {
            let error = error.with_kind(ErrorKind::Failed).and("The CA is replaced.");
            let deploy = shell_command!["provision", "deploy", context.file_argument()];
            Err(error.hint(Hint::run("to get the new files, run", deploy)))
        }
        Err(error) if context.changes() > 0 => {
            let error = error.with_kind(ErrorKind::PartlyDone).and("Old keys may still work.");
            Err(error.hint(Hint::run(
                "once the cause is fixed, the same command resumes",
                same_command(),
            )))
        }
        result => result,
    }
}

impl Rotator<'_> {
    fn run(&mut self) -> Result<Exit, CommandError> {
        let context = self.context;
        context.secrets.create()?;
        for _ in 0..ROUNDS_MAX {
            let hosts = observe(context)?;
            let intent = Intent {
                consents: Vec::from_iter(self.request.remove.iter().cloned().map(Consent::Remove)),
                ..Run::default().intent(context)?
            };
            match rotation::next(&hosts, &intent, self.has_installed_key)? {
                Next::Execute(steps) => execute::steps(context, &steps)?,
                Next::Start(signer) if self.is_done => return self.finish(&hosts, signer),
                Next::Start(signer) => {
                    signer.remote.send(&Change::StartRotation)?;
                    self.report(signer, "created a new CA, and new keys for this host");
                    self.has_started = true;
                }
                Next::StartWithoutKey(signer) => self.start_without_key(signer)?,
                Next::Distribute { signer, to } => self.distribute(signer, &to)?,
                Next::Switch {
                    signer,
                    rotation,
                    losses,
                } => {
                    context.count_change();
                    self.update_credentials(&hosts, signer)?;
                    if !self.may_switch(&losses) {
                        self.pause(rotation, &losses);
                        return Ok(Exit::PartlyDone);
                    }
                    self.switch(&hosts, signer, rotation)?;
                }
                Next::InstallKey(signer) => self.install_key(signer)?,
                Next::Complete {
                    signer,
                    rotation,
                    losses,
                } => {
                    if !losses.is_empty() && !self.may_switch(&losses) {
                        self.pause(rotation, &losses);
                        return Ok(Exit::PartlyDone);
                    }
                    self.complete(&hosts, signer, rotation)?;
                }
            }
        }
        let text = "the hosts do not keep their new certificates";
        Err(CommandError::of_hosts(Exit::PartlyDone, text).hint(Hint::run(
            "see",
            shell_command!["provision", "status", "--cluster", self.context.file_argument()],
        )))
    }

    fn report(&self, host: &Host, change: &str) {
        self.context.count_change();
        self.context.show(StepStatus::Changed, host.name(), PHASE, change);
    }

    fn update_credentials(&self, hosts: &[Host], signer: &Host) -> Result<(), CommandError> {
        Credentials::new(self.context, hosts, Some(signer)).map_or(Ok(()), |it| it.update().map(drop))
    }

    fn start_without_key(&mut self, signer: &Host) -> Result<(), CommandError> {
        let ca = CertificateAuthority::generate(self.context.file.name.as_str(), clock::unix_seconds())?;
        write_authority_file(signer, "next.key", &ca.key_pem())?;
        let rotation = Rotation {
            phase: RotationPhase::BundleHasBoth,
            old: String::new(),
            new: ca.fingerprint(),
            replaces_keys: true,
        };
        write_rotation(signer, &rotation)?;
        self.report(signer, "created a new CA, because no host has the key of the old one");
        self.has_started = true;
        Ok(())
    }

    fn distribute(&self, signer: &Host, hosts: &[&Host]) -> Result<(), CommandError> {
        let ca = read_authority_file(signer, "next.key")?;
        for host in hosts {
            let path = CertDir::for_host(&host.spec().tls).bundle_path();
            let bundle = format!("{}{}", ca.pem(), host.state.pki.bundle);
            host.remote
                .write_file(&path.to_string_lossy(), &bundle, Readers::Everyone)?;
            self.report(host, "trusts the new CA beside the old one");
        }
        Ok(())
    }

    fn may_switch(&mut self, losses: &[Loss]) -> bool {
        if self.request.now {
            true
        } else if self.has_started {
            // Nobody has had the time to copy the new files.
            self.context.file.clients.is_empty() && guard::without_consent(losses, &self.consents).is_empty()
        } else {
            confirm::require_consent(self.context, losses, &mut self.consents).is_ok()
        }
    }

    fn pause(&self, rotation: &Rotation, losses: &[Loss]) {
        let Context { output, secrets, .. } = self.context;
        let open = guard::without_consent(losses, &self.consents);
        for loss in &open {
            self.context.warn(PHASE, &loss.text);
        }
        output.result(RotationResult {
            rotated: false,
            phase: Some(rotation.phase),
            waiting: None,
        });
        output.line(&format!(
            "Paused: old and new keys both work. Next: copy the new files in {} to the applications, or issue files with \
             provision pki issue --cluster. Then restart the applications, and run this command again.",
            secrets.applications_path().display()
        ));
        if !open.is_empty() {
            output.line(&format!(
                "To lock these clients out instead: {}",
                guard::consenting_command(&open)
            ));
        }
    }

    fn switch(&mut self, hosts: &[Host], signer: &Host, rotation: &Rotation) -> Result<(), CommandError> {
        // The backup records the new CA, so that no later restore or repair takes a copy of the old one for current.
        if signer.spec().backup.enabled {
            match signer.remote.run(&Script::RunBackupUnit) {
                Ok(_) => self.report(signer, "made a backup that records the new CA"),
                Err(_) => self.context.warn(
                    PHASE,
                    &format!(
                        "the backup on {} failed (see there: journalctl -u holdfast-backup). Until a backup records the \
                         new CA, a restore could bring back the old one. Run: {}",
                        signer.name(),
                        shell_command!["provision", "backup", "create", "--cluster", self.context.file_argument()]
                    ),
                ),
            }
        }
        if !rotation.lacks_old_key() {
            return self.complete(hosts, signer, rotation);
        }
        write_rotation(
            signer,
            &Rotation {
                phase: RotationPhase::LeavesReissued,
                ..rotation.clone()
            },
        )
    }

    fn install_key(&mut self, signer: &Host) -> Result<(), CommandError> {
        self.context.count_change();
        write_authority_file(signer, "ca.key", &read_authority_file(signer, "next.key")?.key_pem())?;
        execute::save_ca(self.context, signer)?;
        signer.remote.send(&Change::ReplaceKeys)?;
        self.report(signer, "the new CA issues certificates, and this host has new keys");
        self.has_installed_key = true;
        Ok(())
    }

    /// Takes the remaining steps on the signing host, and lets the others follow each.
    fn complete(&mut self, hosts: &[Host], signer: &Host, rotation: &Rotation) -> Result<(), CommandError> {
        self.context.count_change();
        let others: Vec<&Host> = rotation::members(hosts)
            .into_iter()
            .filter(|host| *host != signer)
            .collect();
        let mut deadline = Deadline::within(self.request.wait.as_duration());
        loop {
            let_follow(signer, &others)?;
            let outcome = signer.remote.send_once(&AdvanceRotation, &|_| {});
            let (reached, pending): (Vec<_>, Vec<_>) = outcome
                .steps
                .into_iter()
                .partition(|step| step.status == StepStatus::Changed);
            self.is_done = matches!(outcome.result, Ok(true)) && rotation.replaces_keys;
            for step in &reached {
                self.report(signer, &step.detail);
                execute::save_ca(self.context, signer)?;
                deadline = Deadline::within(self.request.wait.as_duration());
            }
            let has_time = !reached.is_empty() || !deadline.remaining().is_zero();
            let is_deferred = matches!(&outcome.result, Err(error) if error.exit() == Exit::Deferred);
            if !(is_deferred && has_time) && outcome.result? {
                break;
            }
            if !has_time {
                let details: Vec<String> = pending.into_iter().map(|step| step.detail).collect();
                return Err(CommandError::of_hosts(Exit::PartlyDone, details.join("\n")));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        // Without the old key, the signing host cannot test whether the others have dropped the old CA, and does not wait.
        let_follow(signer, &others)
    }

    fn finish(&self, hosts: &[Host], signer: &Host) -> Result<Exit, CommandError> {
        let Context { output, file, .. } = self.context;
        self.update_credentials(hosts, signer)?;
        std::thread::sleep(DRAIN_TIME);
        output.result(RotationResult::COMPLETE);
        output.line(
            "The CA and all keys are replaced. No earlier certificate works, also none from provision pki issue.",
        );
        if self.context.secrets.ca()?.is_some() {
            let path = self.context.secrets.ca_path();
            output.line(&format!(
                "Store the new {} safely: a restore on new hosts needs it.",
                path.display()
            ));
        }
        let may_renew = !signer.state.pki.applications.validities.is_empty();
        if rotation::members(hosts).len() < file.hosts.len() || (!may_renew && !file.clients.is_empty()) {
            output.line(&format!(
                "Next: {}",
                shell_command!["provision", "deploy", self.context.file_argument()]
            ));
        }
        Ok(Exit::Done)
    }
}

fn let_follow(signer: &Host, others: &[&Host]) -> Result<(), CommandError> {
    others
        .iter()
        .try_for_each(|host| execute::copy_authority(signer, host, &Change::RenewCertificates))
}

fn write_rotation(signer: &Host, rotation: &Rotation) -> Result<(), CommandError> {
    write_authority_file(signer, "rotation.json", &rotation.to_json())
}
