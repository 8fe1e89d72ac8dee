//! Tests a finished image: inspects the file, boots it with its own boot loader, uses it as a client and an operator
//! would, reboots it, and verifies that the file is unchanged.

mod cluster;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::accelerator::Accelerator;
use super::architecture::Architecture;
use super::budget::BootTime;
use super::description::Description;
use super::digest;
use super::fault::{ImageError, file};
use super::guest::{Guest, KeyValueClient, SshKey, Transcript};
use super::health;
use super::lock::FolderLock;
use super::machine::{Firmware, Forward, Machine, MachinePlan, free_port};
use super::progress::Step;
use super::report::{Case, Figures, Report};
use super::sealed::SealedImage;
use super::tool::Tool;
use ground::builder::AcceleratorChoice;
use ground::checks::{Checks, Verdict};
use ground::clock;

/// The server's client port in the guest.
const CLIENT_PORT: u16 = 2379;
const SSH_PORT: u16 = 22;
/// Log of all guest commands and their output, in the work directory.
const TRANSCRIPT: &str = "transcript.txt";
/// Written during the first boot and read during the second.
const KEY: &str = "image-trial/key";
const VALUE: &str = "kept on the disk";
/// Matches the smallest cloud instance types suitable for a server.
const PROCESSORS: u8 = 2;
/// An emulated guest stops its services within seconds; a server may take a minute to transfer leadership.
const POWER_OFF_LIMIT: Duration = Duration::from_secs(240);

/// The image under test and the test's settings.
#[derive(Debug)]
pub(super) struct TrialPlan {
    pub(super) image: PathBuf,
    /// The image's checks, and its size and boot time budgets.
    pub(super) description: Description,
    /// Folder for disks, logs and reports.
    pub(super) work: PathBuf,
    pub(super) etcdctl: PathBuf,
    pub(super) accelerator: AcceleratorChoice,
    /// Overrides the UEFI firmware of the second boot.
    pub(super) firmware: Option<PathBuf>,
    pub(super) memory_mib: u32,
    /// In CI a part that cannot run is a failure.
    pub(super) ci: bool,
}

/// Runs the whole boot test; the report is complete even if parts failed.
pub(super) fn run(plan: &TrialPlan) -> Result<Report, ImageError> {
    if !plan.image.is_file() {
        return Err(ImageError::Missing {
            what: "image",
            path: plan.image.clone(),
            remedy: "make it with `provision image build`".to_owned(),
        });
    }
    let _lock = FolderLock::take(&plan.work)?;
    let mut trial = Trial::prepare(plan)?;
    trial.weigh_the_file();
    trial.look_into_the_file()?;
    if plan.description.members > 1 {
        // Failures are recorded in the report.
        let _ = trial.of_cluster();
        trial.compare_the_file()?;
        return Ok(trial.report);
    }
    if let Some(disk) = trial.first_boot() {
        trial.second_boot(disk);
    }
    trial.compare_the_file()?;
    Ok(trial.report)
}

struct Trial<'a> {
    plan: &'a TrialPlan,
    work: PathBuf,
    checks_text: String,
    checks: Checks,
    accelerator: Accelerator,
    key: SshKey,
    report: Report,
}

/// A running guest, with its SSH and etcd clients.
struct Started {
    part: &'static str,
    machine: Machine,
    guest: Guest,
    client_port: u16,
    client: KeyValueClient,
    began: Instant,
}

impl<'a> Trial<'a> {
    fn prepare(plan: &'a TrialPlan) -> Result<Self, ImageError> {
        let folder = plan.description.folder.display().to_string();
        let checks_text = plan.description.checks()?;
        let checks = Checks::parse(&checks_text)
            .map_err(|message| failed(&format!("checks of {folder}"), &message))?;
        let work = fs::canonicalize(&plan.work).map_err(file("find", &plan.work))?;
        let figures = Figures {
            image_bytes: fs::metadata(&plan.image)
                .map_err(file("look at", &plan.image))?
                .len(),
            disk_bytes: virtual_size(&plan.image)?,
            sha256: digest::of_file(&plan.image)?,
            ..Figures::default()
        };
        let image = plan.image.display().to_string();
        let report = Report {
            image,
            figures,
            cases: Vec::new(),
            skipped: Vec::new(),
        };
        let key = SshKey::in_folder(&work)?;
        // Remove the transcript of the previous run.
        let _ = fs::remove_file(work.join(TRANSCRIPT));
        // Chosen after the image is inspected; emulation works everywhere.
        let accelerator = Accelerator::Tcg;
        Ok(Self {
            plan,
            work,
            checks_text,
            checks,
            accelerator,
            key,
            report,
        })
    }

    fn weigh_the_file(&mut self) {
        let bytes = self.report.figures.image_bytes;
        let Description { name, budget, .. } = &self.plan.description;
        let result = budget.allows_file(name, bytes);
        self.record_result("budget", "the file is small enough", clock::now(), result);
    }

    fn look_into_the_file(&mut self) -> Result<(), ImageError> {
        let step = Step::begin("sealed", "looks into the file");
        let sealed = SealedImage::open(&self.plan.image, &self.work)?;
        for check in self.checks.sealed.clone() {
            let began = clock::now();
            let verdict = check.verdict(&sealed);
            self.record("sealed", began, verdict);
        }
        let kernel = sealed.kernel(&self.work)?;
        step.done(format!("{} checks", self.checks.sealed.len()));
        self.accelerator = Accelerator::choose(self.plan.accelerator, kernel.as_deref());
        self.report.figures.accelerator = self.accelerator.name();
        Ok(())
    }

    /// A fresh overlay, so that the file itself is only read.
    fn fresh_disk(&self, part: &str) -> Result<PathBuf, ImageError> {
        let image = fs::canonicalize(&self.plan.image).map_err(file("find", &self.plan.image))?;
        let disk = self.work.join(format!("{part}.qcow2"));
        make_overlay(&image, &disk)?;
        Ok(disk)
    }

    /// Starts a guest; `customize` adjusts its plan first.
    fn boot(
        &self,
        part: &'static str,
        disk: PathBuf,
        firmware: Firmware,
        change: impl FnOnce(&mut MachinePlan),
    ) -> Result<Started, ImageError> {
        let (ssh_port, client_port) = (free_port(None)?, free_port(None)?);
        let mut plan = MachinePlan {
            name: part.to_owned(),
            disk,
            architecture: Architecture::HOST,
            accelerator: self.accelerator,
            firmware,
            processors: PROCESSORS,
            memory_mib: self.plan.memory_mib,
            folder: self.work.clone(),
            forwards: vec![
                Forward {
                    host: ssh_port,
                    guest: SSH_PORT,
                },
                Forward {
                    host: client_port,
                    guest: CLIENT_PORT,
                },
            ],
            authorized_key: self.key.public_line.clone(),
            network: None,
            disks: Vec::new(),
            credentials: Vec::new(),
            short_credentials: Vec::new(),
            volatile: true,
        };
        change(&mut plan);
        let began = clock::now();
        let machine = plan.start()?;
        let client = KeyValueClient::new(&self.plan.etcdctl, client_port);
        let guest = Guest {
            ssh_port,
            key: self.key.clone(),
            transcript: Some(Transcript {
                file: self.work.join(TRANSCRIPT),
                host: part,
            }),
        };
        Ok(Started {
            part,
            machine,
            guest,
            client_port,
            client,
            began,
        })
    }

    /// Runs the client and operator checks. Returns the disk if the guest shut down cleanly.
    fn first_boot(&mut self) -> Option<PathBuf> {
        let started = self
            .fresh_disk("bios")
            .and_then(|disk| self.boot("bios", disk, Firmware::Bios, |_| {}));
        let mut started = self.started("bios", started)?;
        let first_get = self.first_get(&mut started, "boots and answers a get")?;
        self.report.figures.first_get_seconds = Some(first_get.elapsed.as_secs_f64());
        self.report.figures.first_get_work_seconds = Some(first_get.worked.as_secs_f64());
        self.time_the_boot(first_get);
        self.put_and_get(&started);
        if !self.log_in(&mut started) {
            return None;
        }
        self.inside(&started);
        self.maintenance(&started);
        self.power_off(started)
    }

    /// Boots the same disk again, with UEFI if available.
    fn second_boot(&mut self, disk: PathBuf) {
        let firmware = self.uefi().unwrap_or_else(|missing| {
            let path = missing.display();
            self.skip("uefi", format!("no firmware at {path}: install ovmf"));
            Firmware::Bios
        });
        let is_secure = matches!(firmware, Firmware::SecureUefi { .. });
        let started = self.boot("uefi", disk, firmware, |_| {});
        let Some(mut started) = self.started("uefi", started) else {
            return;
        };
        let Some(second_get) = self.first_get(&mut started, "boots again and answers a get") else {
            return;
        };
        self.report.figures.second_get_seconds = Some(second_get.elapsed.as_secs_f64());
        self.case(started.part, "the value is still there", || {
            expect_value(&started.client)
        });
        if !self.log_in(&mut started) {
            return;
        }
        self.case(
            started.part,
            "systemctl is-system-running after the second boot",
            || is_running(&started.guest),
        );
        if is_secure {
            self.case(
                started.part,
                "Secure Boot is on, and the kernel keeps to it",
                || is_locked_down(&started.guest),
            );
        }
        if let Some(disk) = self.power_off(started) {
            // Keep the logs, but not the temporary disk.
            let _ = fs::remove_file(disk);
        }
    }

    /// The firmware of the second boot, or the file that is missing.
    fn uefi(&self) -> Result<Firmware, PathBuf> {
        let there = |path: &Path| match path.is_file() {
            true => Ok(path.to_owned()),
            false => Err(path.to_owned()),
        };
        match (&self.plan.firmware, Architecture::HOST.secure_firmware()) {
            (Some(given), _) => there(given).map(Firmware::Uefi),
            (None, Some((code, variables))) => Ok(Firmware::SecureUefi {
                code: there(Path::new(code))?,
                variables: there(Path::new(variables))?,
            }),
            (None, None) => {
                let needed = Architecture::HOST.needed_firmware();
                there(Path::new(needed.unwrap_or("/usr/share/ovmf/OVMF.fd"))).map(Firmware::Uefi)
            }
        }
    }

    fn started(
        &mut self,
        part: &'static str,
        started: Result<Started, ImageError>,
    ) -> Option<Started> {
        match started {
            Ok(started) => Some(started),
            Err(error) => {
                self.record_result(part, "starts", clock::now(), Err(error));
                None
            }
        }
    }

    fn first_get(&mut self, started: &mut Started, name: &str) -> Option<BootTime> {
        let Started {
            part,
            machine,
            client_port,
            client,
            began,
            ..
        } = started;
        let (part, port, began) = (*part, *client_port, *began);
        let mut step = Step::begin(part, name);
        let limit = self.accelerator.boot_limit();
        let got = machine
            .wait(&mut step, "the server answered /health", limit, || {
                health::is_healthy(port).then_some(())
            })
            .and_then(|()| client.get(KEY));
        let took = BootTime {
            elapsed: began.elapsed(),
            worked: machine.worked(),
        };
        let answered = got.is_ok();
        if answered {
            step.done("");
        } else {
            step.failed();
        }
        self.record_result(
            part,
            name,
            began,
            got.map(|_| format!("after {:.1} s", took.elapsed.as_secs_f64())),
        );
        answered.then_some(took)
    }

    fn time_the_boot(&mut self, took: BootTime) {
        let Description { name, budget, .. } = &self.plan.description;
        let result = budget.allows_boot(name, self.accelerator, took);
        self.record_result("budget", "the boot is quick enough", clock::now(), result);
    }

    fn put_and_get(&mut self, started: &Started) {
        self.case(started.part, "etcdctl puts and gets", || {
            started.client.put(KEY, VALUE)?;
            expect_value(&started.client)
        });
    }

    /// Waits for SSH, which may come up after the server.
    fn log_in(&mut self, started: &mut Started) -> bool {
        let mut step = Step::begin(started.part, "waits for SSH");
        let began = clock::now();
        let (guest, limit) = (&started.guest, self.accelerator.boot_limit());
        let logged_in = started.machine.wait(&mut step, "SSH let us in", limit, || {
            guest.try_text(&["true"])
        });
        let is_in = logged_in.is_ok();
        if is_in {
            step.done("");
        } else {
            step.failed();
        }
        self.record_result(
            started.part,
            "SSH takes the credential's key",
            began,
            logged_in,
        );
        is_in
    }

    fn inside(&mut self, started: &Started) {
        let step = Step::begin(started.part, "looks around in the guest");
        let guest = &started.guest;
        self.case(started.part, "systemctl is-system-running", || {
            is_running(guest)
        });
        if let Some(account) = guest.try_text(&["systemd-analyze"]) {
            self.report.figures.multi_user = Some(account.lines().collect::<Vec<_>>().join("; "));
        }
        let began = clock::now();
        match self.ask_guest_for_verdicts(guest) {
            Ok(verdicts) => {
                let share = began.elapsed() / u32::try_from(verdicts.len().max(1)).unwrap_or(1);
                for verdict in verdicts {
                    self.record_share(started.part, share, verdict);
                }
            }
            Err(error) => {
                self.record_result(started.part, "checks in the guest", began, Err(error));
            }
        }
        step.done("");
    }

    fn ask_guest_for_verdicts(&self, guest: &Guest) -> Result<Vec<Verdict>, ImageError> {
        let command = ["provision", "image", "check", "--json", "-"];
        let outcome = guest.outcome(&command, self.checks_text.as_bytes())?;
        verdicts_in(&outcome.text()).ok_or_else(|| {
            let message = format!("gave no verdicts:\n{}", outcome.tail());
            failed("provision image check in the guest", &message)
        })
    }

    /// Runs each timer-triggered service once, to verify that it works.
    fn maintenance(&mut self, started: &Started) {
        let step = Step::begin(started.part, "runs the maintenance services");
        let guest = &started.guest;
        for unit in ["holdfast-defrag.service", "holdfast-backup.service"] {
            self.case(
                started.part,
                &format!("{unit} runs and tells the journal"),
                || run_service(guest, unit),
            );
        }
        self.case(started.part, "a backup lies in its folder", || {
            let listing = guest.run(&["ls", "-A", "/var/backups/holdfast"])?.text();
            if listing.is_empty() {
                return Err(failed("/var/backups/holdfast", "is empty"));
            }
            Ok(listing.lines().collect::<Vec<_>>().join(", "))
        });
        step.done("");
    }

    /// Returns the disk if the guest shut down cleanly.
    fn power_off(&mut self, mut started: Started) -> Option<PathBuf> {
        let began = clock::now();
        let mut step = Step::begin(started.part, "powers off");
        // The connection may close before the exit status arrives.
        drop(started.guest.outcome(&["systemctl", "poweroff"], &[]));
        let ended = started.machine.wait_for_end(&mut step, POWER_OFF_LIMIT);
        match &ended {
            Ok(()) => {
                step.done("");
            }
            Err(_) => step.failed(),
        }
        let disk = ended.is_ok().then(|| started.machine.plan().disk.clone());
        self.record_result(
            started.part,
            "powers off by itself",
            began,
            ended.map(|()| String::new()),
        );
        disk
    }

    fn compare_the_file(&mut self) -> Result<(), ImageError> {
        let began = clock::now();
        let after = digest::of_file(&self.plan.image)?;
        let same = after == self.report.figures.sha256;
        let found = if same {
            "same sha256".to_owned()
        } else {
            format!("now {after}")
        };
        let name = "the file was not changed by its boots".to_owned();
        self.record(
            "sealed",
            began,
            Verdict {
                name,
                passed: same,
                found,
            },
        );
        Ok(())
    }

    fn case(
        &mut self,
        part: &'static str,
        name: &str,
        try_it: impl FnOnce() -> Result<String, ImageError>,
    ) {
        let began = clock::now();
        let result = try_it();
        self.record_result(part, name, began, result);
    }

    fn skip(&mut self, part: &'static str, reason: String) {
        if self.plan.ci {
            let verdict = Verdict {
                name: "can be tried here".to_owned(),
                passed: false,
                found: reason,
            };
            self.record(part, clock::now(), verdict);
        } else {
            self.report.skipped.push(format!("{part}: {reason}"));
        }
    }

    fn record_result(
        &mut self,
        part: &'static str,
        name: &str,
        began: Instant,
        result: Result<String, ImageError>,
    ) {
        let (passed, found) = match result {
            Ok(found) => (true, found),
            Err(error) => (false, error.to_string()),
        };
        self.record(
            part,
            began,
            Verdict {
                name: name.to_owned(),
                passed,
                found,
            },
        );
    }

    fn record(&mut self, part: &'static str, began: Instant, verdict: Verdict) {
        self.record_share(part, began.elapsed(), verdict);
    }

    fn record_share(&mut self, part: &'static str, time: Duration, verdict: Verdict) {
        let Verdict {
            name,
            passed,
            found,
        } = verdict;
        let seconds = time.as_secs_f64();
        self.report.cases.push(Case {
            part,
            name,
            passed,
            found,
            seconds,
        });
    }
}

/// Creates a fresh copy-on-write overlay of the image.
pub(super) fn make_overlay(image: &Path, disk: &Path) -> Result<(), ImageError> {
    // An earlier run may have left one.
    let _ = fs::remove_file(disk);
    Tool::new("qemu-img")
        .args(["create", "-q", "-f", "qcow2", "-F", "qcow2", "-b"])
        .arg(image)
        .arg(disk)
        .run()
        .map(drop)
}

fn virtual_size(image: &Path) -> Result<u64, ImageError> {
    let said = Tool::new("qemu-img")
        .args(["info", "--output=json"])
        .arg(image)
        .run()?
        .text();
    let info: serde_json::Value = serde_json::from_str(&said).unwrap_or_default();
    info["virtual-size"].as_u64().ok_or_else(|| {
        ImageError::description(
            image.display().to_string(),
            "qemu-img does not say its size",
        )
    })
}

fn expect_value(client: &KeyValueClient) -> Result<String, ImageError> {
    let value = client.get(KEY)?;
    if value == VALUE {
        Ok(value)
    } else {
        Err(failed(KEY, &format!("has the value {value:?}")))
    }
}

fn is_locked_down(guest: &Guest) -> Result<String, ImageError> {
    let state = guest.run(&["cat", "/sys/kernel/security/lockdown"])?.text();
    match state.contains("[integrity]") {
        true => Ok(state),
        false => Err(failed("the kernel's lockdown", &format!("is {state:?}"))),
    }
}

fn is_running(guest: &Guest) -> Result<String, ImageError> {
    let state = guest
        .outcome(&["systemctl", "is-system-running", "--wait"], &[])?
        .text();
    if state == "running" {
        return Ok(state);
    }
    let units = guest
        .run(&[
            "systemctl",
            "--failed",
            "--no-pager",
            "--plain",
            "--no-legend",
        ])?
        .text();
    Err(failed(
        "the system",
        &format!("is {state}; failed units:\n{units}"),
    ))
}

fn run_service(guest: &Guest, unit: &str) -> Result<String, ImageError> {
    let run = guest.outcome(&["systemctl", "start", unit], &[])?;
    let invocation = guest
        .run(&["systemctl", "show", "-P", "InvocationID", unit])?
        .text();
    let lines = guest
        .run(&[
            "journalctl",
            "--no-pager",
            "-o",
            "cat",
            &format!("_SYSTEMD_INVOCATION_ID={invocation}"),
        ])?
        .text();
    if !run.status.success() {
        return Err(failed(unit, &format!("failed; its journal:\n{lines}")));
    }
    match lines.lines().last() {
        Some(last) => Ok(last.to_owned()),
        None => Err(failed(unit, "left no line in the journal")),
    }
}

/// Extracts the verdicts from the output of `provision image check --json`: JSON lines, one of which is the result.
fn verdicts_in(printed: &str) -> Option<Vec<Verdict>> {
    printed.lines().find_map(|line| {
        let event: serde_json::Value = serde_json::from_str(line).ok()?;
        serde_json::from_value(event.get("result")?.clone()).ok()
    })
}

fn failed(subject: &str, message: &str) -> ImageError {
    ImageError::description(subject, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdicts_are_found_among_other_events() {
        let printed = "{\"v\":1,\"phase\":\"x\"}\n\
            {\"v\":1,\"result\":[{\"name\":\"port 1\",\"passed\":false,\"found\":\"nobody\"}]}\n\
            {\"v\":1,\"error\":\"1 of 1 failed\"}";
        let found = verdicts_in(printed).expect("there are some");
        assert_eq!(found.len(), 1);
        assert!(!found[0].passed);
        assert_eq!(verdicts_in("sh: provision: not found"), None);
    }
}
