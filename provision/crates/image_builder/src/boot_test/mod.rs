//! Tests a finished image: inspects the file, boots it with its own boot loader, uses it as a client and an operator
//! would, reboots it, and verifies that the file is unchanged.

mod cluster;
pub(crate) mod commands;
pub(crate) mod report;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::artifacts::offline_image::OfflineImage;
use crate::boot_test::report::{Measurements, TestCase, TestReport};
use crate::description::ImageDescription;
use crate::description::budget::BootTime;
use crate::support::accelerator::Accelerator;
use crate::support::architecture::Architecture;
use crate::support::digest;
use crate::support::error::{ImageError, file_error};
use crate::support::lock::DirLock;
use crate::support::sudo::create_private_dir;
use crate::vm::client_files::{Access, ClientFiles};
use crate::vm::guest::{Guest, KvClient, SshKey, Transcript};
use crate::vm::machine::make_overlay;
use crate::vm::machine::{Firmware, Machine, MachinePlan, PortForward, free_port, skip_speed_checks};
use provision_base::builder::AcceleratorChoice;
use provision_base::checks::{CheckResult, Checks};
use provision_base::clock;
use provision_base::hint::Hint;
use provision_base::hint::with_hints;
use provision_base::paths;
use provision_base::progress::Step;
use provision_base::shell_command;
use provision_base::subprocess::Subprocess;

/// The server's client port in the guest.
const CLIENT_PORT: u16 = 2379;
const SSH_PORT: u16 = 22;
/// Log of all guest commands and their output, in the work directory.
const TRANSCRIPT: &str = "transcript.txt";
/// The key that is written during the first boot and read during the second.
const KEY: &str = "image-trial/key";
/// The key that a client without a certificate tries to write.
const STRANGERS_KEY: &str = "image-trial/stranger";
const VALUE: &str = "kept on the disk";
/// The number of CPUs of a guest, as in the smallest cloud instance types suitable for a server.
const CPUS: u8 = 2;
/// Timeout for a guest to power off. An emulated guest stops its services within seconds, but a server may take a
/// minute to transfer leadership.
const POWER_OFF_TIMEOUT: Duration = Duration::from_secs(240);

/// The image under test and the test's settings.
#[derive(Debug)]
pub(crate) struct BootTestPlan {
    pub(crate) image: PathBuf,
    /// The image's checks, and its size and boot time budgets.
    pub(crate) description: ImageDescription,
    /// Directory for disks, logs and reports.
    pub(crate) work: PathBuf,
    pub(crate) etcdctl: PathBuf,
    pub(crate) accelerator: AcceleratorChoice,
    /// Overrides the UEFI firmware of the second boot.
    pub(crate) firmware: Option<PathBuf>,
    pub(crate) memory_mib: u32,
    /// Whether this is a CI run, in which a test part that cannot run counts as a failure.
    pub(crate) ci: bool,
}

/// Runs the whole boot test; the report is complete even if parts failed.
pub(crate) fn run(plan: &BootTestPlan) -> Result<TestReport, ImageError> {
    if !plan.image.is_file() {
        let remedy = Hint::run("make it with", shell_command!["provision", "image", "build"]);
        return Err(ImageError::missing("image", &plan.image, remedy));
    }
    create_private_dir(&plan.work)?;
    let _lock = DirLock::acquire(&plan.work)?;
    let mut test = BootTest::prepare(plan)?;
    test.check_image_size();
    test.inspect_image()?;
    if plan.description.members > 1 {
        // Failures are recorded in the report, so the return value is not needed.
        let _ = test.test_cluster();
        test.check_image_unchanged()?;
        return Ok(test.report);
    }
    if let Some(disk) = test.first_boot() {
        test.second_boot(disk);
    }
    test.check_image_unchanged()?;
    Ok(test.report)
}

struct BootTest<'a> {
    plan: &'a BootTestPlan,
    work: PathBuf,
    checks_text: String,
    checks: Checks,
    accelerator: Accelerator,
    key: SshKey,
    report: TestReport,
}

/// A running guest, with its SSH and etcd clients.
struct RunningGuest {
    part: &'static str,
    machine: Machine,
    guest: Guest,
    client_port: u16,
    client: KvClient,
    start_time: Instant,
}

impl<'a> BootTest<'a> {
    fn prepare(plan: &'a BootTestPlan) -> Result<Self, ImageError> {
        let dir = plan.description.dir.display().to_string();
        let checks_text = plan.description.checks()?;
        let checks =
            Checks::parse(&checks_text).map_err(|message| failed(&format!("checks of {dir}"), &message.to_string()))?;
        let work = fs::canonicalize(&plan.work).map_err(file_error("find", &plan.work))?;
        let figures = Measurements {
            image_bytes: fs::metadata(&plan.image)
                .map_err(file_error("look at", &plan.image))?
                .len(),
            disk_bytes: virtual_size(&plan.image)?,
            sha256: digest::of_file(&plan.image)?,
            ..Measurements::default()
        };
        let image = plan.image.display().to_string();
        let report = TestReport {
            image,
            figures,
            cases: Vec::new(),
            skipped: Vec::new(),
        };
        let key = SshKey::load_or_generate(&work)?;
        // Remove the transcript of the previous run.
        let _ = fs::remove_file(work.join(TRANSCRIPT));
        // The accelerator is chosen later, after the image is inspected. Until then use emulation, which works
        // everywhere.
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

    fn check_image_size(&mut self) {
        let bytes = self.report.figures.image_bytes;
        let ImageDescription { name, budget, .. } = &self.plan.description;
        let result = budget.check_file_size(name, bytes);
        self.run_case("budget", "the image is within its size budget", || result);
    }

    fn inspect_image(&mut self) -> Result<(), ImageError> {
        let step = Step::start("sealed", "Inspecting the image");
        let sealed = OfflineImage::open(&self.plan.image, &self.work)?;
        for check in self.checks.sealed.clone() {
            let start_time = clock::now();
            let verdict = check.evaluate(&sealed);
            self.record("sealed", start_time, verdict);
        }
        let kernel = sealed.extract_kernel(&self.work)?;
        step.done(format!("{} checks", self.checks.sealed.len()));
        self.accelerator = Accelerator::choose(self.plan.accelerator, kernel.as_deref());
        self.report.figures.accelerator = self.accelerator.name();
        Ok(())
    }

    /// Creates a fresh overlay disk, so that the image file is never written.
    fn fresh_disk(&self, part: &str) -> Result<PathBuf, ImageError> {
        let image = fs::canonicalize(&self.plan.image).map_err(file_error("find", &self.plan.image))?;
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
        customize: impl FnOnce(&mut MachinePlan),
    ) -> Result<RunningGuest, ImageError> {
        let (ssh_port, client_port) = (free_port(None)?, free_port(None)?);
        let mut plan = MachinePlan {
            name: part.to_owned(),
            disk,
            architecture: Architecture::HOST,
            accelerator: self.accelerator,
            firmware,
            cpus: CPUS,
            memory_mib: self.plan.memory_mib,
            dir: self.work.clone(),
            forwards: vec![
                PortForward {
                    host: ssh_port,
                    guest: SSH_PORT,
                },
                PortForward {
                    host: client_port,
                    guest: CLIENT_PORT,
                },
            ],
            authorized_key: Some(self.key.public_line.clone()),
            network: None,
            disks: Vec::new(),
            credentials: Vec::new(),
            short_credentials: self.accelerator.tuning(),
            volatile: true,
        };
        customize(&mut plan);
        let start_time = clock::now();
        let machine = plan.start()?;
        let client = KvClient::new(&self.plan.etcdctl, client_port);
        let guest = Guest {
            ssh_port,
            key: self.key.clone(),
            transcript: Some(Transcript {
                file: self.work.join(TRANSCRIPT),
                host: part,
            }),
        };
        Ok(RunningGuest {
            part,
            machine,
            guest,
            client_port,
            client,
            start_time,
        })
    }

    /// Runs the client and operator checks. Returns the disk if the guest shut down cleanly.
    fn first_boot(&mut self) -> Option<PathBuf> {
        let started = self.fresh_disk("bios").and_then(|disk| {
            let customize = |plan: &mut MachinePlan| plan.short_credentials.push(skip_speed_checks());
            self.boot("bios", disk, Firmware::Bios, customize)
        });
        let mut started = self.record_start("bios", started)?;
        let (access, first_get) = self.first_get(&mut started, "boots and serves a get")?;
        self.report.figures.first_get_seconds = Some(first_get.elapsed.as_secs_f64());
        self.report.figures.first_get_work_seconds = Some(first_get.cpu_time.as_secs_f64());
        self.check_boot_time(first_get);
        self.put_and_get(&started, &access);
        self.try_strangers(&started, &access);
        self.check_in_guest(&started);
        self.check_maintenance_services(&started);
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
        // Without the tuning, so that one boot has exactly the image's own settings.
        let started = self.boot("uefi", disk, firmware, |plan| plan.short_credentials.clear());
        let Some(mut started) = self.record_start("uefi", started) else {
            return;
        };
        let Some((access, second_get)) = self.first_get(&mut started, "reboots and serves a get") else {
            return;
        };
        self.report.figures.second_get_seconds = Some(second_get.elapsed.as_secs_f64());
        self.run_case(started.part, "the value is still there", || expect_value(&access));
        self.run_case(
            started.part,
            "systemctl is-system-running after the second boot",
            || is_running(&started.guest),
        );
        if is_secure {
            self.run_case(started.part, "Secure Boot is on, and the kernel is locked down", || {
                is_locked_down(&started.guest)
            });
        }
        if let Some(disk) = self.power_off(started) {
            // Keep the logs, but not the temporary disk.
            let _ = fs::remove_file(disk);
        }
    }

    /// Returns the UEFI firmware for the second boot. The error is the path of a missing firmware file.
    fn uefi(&self) -> Result<Firmware, PathBuf> {
        let existing = |path: &Path| {
            if path.is_file() {
                Ok(path.to_owned())
            } else {
                Err(path.to_owned())
            }
        };
        match (&self.plan.firmware, Architecture::HOST.secure_firmware()) {
            (Some(given), _) => existing(given).map(Firmware::Uefi),
            (None, Some((code, variables))) => Ok(Firmware::SecureUefi {
                code: existing(Path::new(code))?,
                variables: existing(Path::new(variables))?,
            }),
            (None, None) => {
                let needed = Architecture::HOST.required_firmware();
                existing(Path::new(needed.unwrap_or("/usr/share/ovmf/OVMF.fd"))).map(Firmware::Uefi)
            }
        }
    }

    fn record_start(&mut self, part: &'static str, started: Result<RunningGuest, ImageError>) -> Option<RunningGuest> {
        match started {
            Ok(started) => Some(started),
            Err(error) => {
                self.record_result(part, "starts", clock::now(), Err(error));
                None
            }
        }
    }

    /// Waits over SSH, and gets a key with the files that the guest has for its clients.
    fn first_get(&mut self, started: &mut RunningGuest, name: &str) -> Option<(Access, BootTime)> {
        let step = Step::start(started.part, "Starting the virtual machine");
        let limit = self.accelerator.boot_timeout();
        let fetch = || ClientFiles::fetch(&started.guest, limit);
        let got = started
            .machine
            .wait(&step, "the server was ready", limit, fetch)
            .and_then(|files| {
                let access = files?.install(&self.work.join("clients"), &self.plan.etcdctl, started.client_port)?;
                access.client.get(&format!("{}{KEY}", access.prefix))?;
                Ok(access)
            });
        let took = BootTime {
            elapsed: started.start_time.elapsed(),
            cpu_time: started.machine.cpu_time(),
        };
        step.finish(&got);

        let (access, result) = match got {
            Ok(access) => (Some(access), Ok(format!("after {:.1} s", took.elapsed.as_secs_f64()))),
            Err(error) => (None, Err(error)),
        };
        self.record_result(started.part, name, started.start_time, result);
        Some((access?, took))
    }

    fn check_boot_time(&mut self, took: BootTime) {
        let ImageDescription { name, budget, .. } = &self.plan.description;
        let result = budget.check_boot_time(name, self.accelerator, took);
        self.run_case("budget", "the boot is within its time budget", || result);
    }

    fn put_and_get(&mut self, started: &RunningGuest, access: &Access) {
        self.run_case(started.part, "etcdctl puts and gets", || {
            access.client.put(&format!("{}{KEY}", access.prefix), VALUE)?;
            expect_value(access)
        });
    }

    /// A store is closed to clients without a certificate, unless its settings accept them.
    fn try_strangers(&mut self, started: &RunningGuest, access: &Access) {
        let strangers = KvClient::strangers(&self.plan.etcdctl, started.client_port);
        let (key, strangers_key) = (
            format!("{}{KEY}", access.prefix),
            format!("{}{STRANGERS_KEY}", access.prefix),
        );
        if access.is_open_by_choice {
            self.run_case(started.part, "the settings accept strangers", || {
                let is_served = strangers.iter().any(|stranger| stranger.get(&key).is_ok());
                // With TLS, the setting alone opens nothing.
                if !is_served && access.client.endpoint().starts_with("http:") {
                    return Err(failed(
                        access.client.endpoint(),
                        "refuses a client without a certificate",
                    ));
                }
                Ok(if is_served { "served" } else { "refused by TLS" }.to_owned())
            });
            return;
        }

        // etcdctl retries a refused connection until its timeout, so the attempts run side by side.
        let served: Vec<&str> = std::thread::scope(|scope| {
            let attempts = strangers.each_ref().map(|stranger| {
                let read = scope.spawn(|| stranger.get(&key).is_ok());
                let write = scope.spawn(|| stranger.put(&strangers_key, VALUE).is_ok());
                [read, write].map(|attempt| (stranger.endpoint(), attempt))
            });
            let attempts = attempts.into_iter().flatten();
            attempts
                .filter_map(|(endpoint, attempt)| attempt.join().expect("it does not panic").then_some(endpoint))
                .collect()
        });
        self.run_case(
            started.part,
            "a stranger is refused, with and without TLS",
            || match served.first() {
                Some(endpoint) => Err(failed(endpoint, "serves a client without a certificate")),
                // The server responds, so the attempts have not just timed out.
                None if access.client.get(&strangers_key)?.is_empty() => Ok("neither read nor written".to_owned()),
                None => Err(failed(&strangers_key, "was written by a client without a certificate")),
            },
        );
    }

    /// Waits for SSH, which may come up after the server.
    fn log_in(&mut self, started: &mut RunningGuest) -> bool {
        let step = Step::start(started.part, "Waiting for SSH");
        let start_time = clock::now();
        let (guest, limit) = (&started.guest, self.accelerator.boot_timeout());
        let logged_in = started
            .machine
            .wait(&step, "SSH login succeeded", limit, || guest.try_text(&["true"]));
        let is_in = logged_in.is_ok();
        step.finish(&logged_in);
        let name = "SSH accepts the credential's key";
        self.record_result(started.part, name, start_time, logged_in);
        is_in
    }

    /// Waits for the first boot to finish. A member serves before its host has recorded the membership, and until then
    /// `provision` is still running on that host.
    fn wait_for_first_boot(&mut self, member: &mut RunningGuest) -> Option<()> {
        let limit = self.accelerator.boot_timeout() * 2;
        let guest = member.guest.clone();
        let (step, start_time) = (
            Step::start(member.part, "Waiting for the first boot to finish"),
            clock::now(),
        );
        let poll = || guest.try_text(&["test", "-e", paths::FIRST_BOOT_DONE]);
        let ended = member.machine.wait(&step, "its first boot ended", limit, poll);
        step.finish(&ended);
        let has_ended = ended.is_ok();
        self.record_result(member.part, "the first boot ends", start_time, ended);
        has_ended.then_some(())
    }

    fn check_in_guest(&mut self, started: &RunningGuest) {
        let step = Step::start(started.part, "Running the checks in the guest");
        let guest = &started.guest;
        self.run_case(started.part, "systemctl is-system-running", || is_running(guest));
        if let Some(analysis) = guest.try_text(&["systemd-analyze"]) {
            self.report.figures.multi_user = Some(analysis.lines().collect::<Vec<_>>().join("; "));
        }
        let start_time = clock::now();
        match self.run_guest_checks(guest) {
            Ok(verdicts) => {
                let share = start_time.elapsed() / u32::try_from(verdicts.len().max(1)).unwrap_or(1);
                for verdict in verdicts {
                    self.record_with_duration(started.part, share, verdict);
                }
            }
            Err(error) => {
                self.record_result(started.part, "checks in the guest", start_time, Err(error));
            }
        }
        step.done("");
    }

    fn run_guest_checks(&self, guest: &Guest) -> Result<Vec<CheckResult>, ImageError> {
        let command = ["provision", "image", "check", "--json", "-"];
        let outcome = guest.run_unchecked(&command, self.checks_text.as_bytes())?;
        parse_verdicts(&outcome.text()).ok_or_else(|| {
            let message = format!("gave no verdicts:\n{}", outcome.tail());
            failed("provision image check in the guest", &message)
        })
    }

    /// Runs each timer-triggered service once, to verify that it works.
    fn check_maintenance_services(&mut self, started: &RunningGuest) {
        let step = Step::start(started.part, "Running the maintenance services");
        let guest = &started.guest;
        for unit in ["holdfast-defrag.service", "holdfast-backup.service"] {
            self.run_case(started.part, &format!("{unit} runs and logs to the journal"), || {
                run_service(guest, unit)
            });
        }
        self.run_case(started.part, "a backup file exists", || {
            let listing = guest.run(&["ls", "-A", "/var/backups/holdfast"])?.text();
            if listing.is_empty() {
                return Err(failed("/var/backups/holdfast", "is empty"));
            }
            Ok(listing.lines().collect::<Vec<_>>().join(", "))
        });
        step.done("");
    }

    /// Powers the guest off, and returns its disk if it shut down cleanly.
    fn power_off(&mut self, mut started: RunningGuest) -> Option<PathBuf> {
        let start_time = clock::now();
        let step = Step::start(started.part, "Powering off");
        // The SSH connection may close before the exit status arrives, so the result is ignored.
        drop(started.guest.run_unchecked(&["systemctl", "poweroff"], &[]));
        let ended = started.machine.wait_for_power_off(POWER_OFF_TIMEOUT);
        step.finish(&ended);
        let disk = ended.is_ok().then(|| started.machine.plan().disk.clone());
        let result = ended.map(|()| String::new());
        self.record_result(started.part, "powers off cleanly", start_time, result);
        disk
    }

    fn check_image_unchanged(&mut self) -> Result<(), ImageError> {
        let start_time = clock::now();
        let after = digest::of_file(&self.plan.image)?;
        let found = if after == self.report.figures.sha256 {
            Ok("same sha256".to_owned())
        } else {
            Err(format!("now {after}"))
        };
        let name = "the file was not changed by its boots".to_owned();
        self.record("sealed", start_time, CheckResult::new(name, found));
        Ok(())
    }

    fn run_case(&mut self, part: &'static str, name: &str, check: impl FnOnce() -> Result<String, ImageError>) {
        let start_time = clock::now();
        let result = check();
        self.record_result(part, name, start_time, result);
    }

    fn skip(&mut self, part: &'static str, reason: String) {
        if self.plan.ci {
            let verdict = CheckResult::new("can run on this host".to_owned(), Err(reason));
            self.record(part, clock::now(), verdict);
        } else {
            self.report.skipped.push(format!("{part}: {reason}"));
        }
    }

    fn record_result(
        &mut self,
        part: &'static str,
        name: &str,
        start_time: Instant,
        result: Result<String, ImageError>,
    ) {
        let found = result.map_err(|error| with_hints(&error, &error.hints()));
        self.record(part, start_time, CheckResult::new(name.to_owned(), found));
    }

    fn record(&mut self, part: &'static str, start_time: Instant, verdict: CheckResult) {
        self.record_with_duration(part, start_time.elapsed(), verdict);
    }

    fn record_with_duration(&mut self, part: &'static str, time: Duration, verdict: CheckResult) {
        self.report.cases.push(TestCase {
            part,
            name: verdict.name,
            passed: verdict.passed,
            found: verdict.found,
            seconds: time.as_secs_f64(),
        });
    }
}

fn virtual_size(image: &Path) -> Result<u64, ImageError> {
    let output = Subprocess::new("qemu-img")
        .args(["info", "--output=json"])
        .arg(image)
        .run()?
        .text();
    let info: serde_json::Value = serde_json::from_str(&output).unwrap_or_default();
    info["virtual-size"]
        .as_u64()
        .ok_or_else(|| ImageError::invalid(image, "qemu-img does not report its size"))
}

fn expect_value(access: &Access) -> Result<String, ImageError> {
    let value = access.client.get(&format!("{}{KEY}", access.prefix))?;
    if value == VALUE {
        Ok(value)
    } else {
        Err(failed(KEY, &format!("has the value {value:?}")))
    }
}

fn is_locked_down(guest: &Guest) -> Result<String, ImageError> {
    let state = guest.run(&["cat", "/sys/kernel/security/lockdown"])?.text();
    if state.contains("[integrity]") {
        Ok(state)
    } else {
        Err(failed("the kernel's lockdown", &format!("is {state:?}")))
    }
}

fn is_running(guest: &Guest) -> Result<String, ImageError> {
    let state = guest
        .run_unchecked(&["systemctl", "is-system-running", "--wait"], &[])?
        .text();
    if state == "running" {
        return Ok(state);
    }
    let units = guest
        .run(&["systemctl", "--failed", "--no-pager", "--plain", "--no-legend"])?
        .text();
    Err(failed("the system", &format!("is {state}; failed units:\n{units}")))
}

fn run_service(guest: &Guest, unit: &str) -> Result<String, ImageError> {
    let run = guest.run_unchecked(&["systemctl", "start", unit], &[])?;
    let invocation = guest.run(&["systemctl", "show", "-P", "InvocationID", unit])?.text();
    let filter = format!("_SYSTEMD_INVOCATION_ID={invocation}");
    let journal = ["journalctl", "--no-pager", "-o", "cat", &filter];
    let lines = guest.run(&journal)?.text();
    if !run.status.success() {
        return Err(failed(unit, &format!("failed; its journal:\n{lines}")));
    }
    match lines.lines().last() {
        Some(last) => Ok(last.to_owned()),
        None => Err(failed(unit, "left no line in the journal")),
    }
}

/// Extracts the verdicts from the output of `provision image check --json`: JSON lines, one of which is the result.
fn parse_verdicts(printed: &str) -> Option<Vec<CheckResult>> {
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
    fn parse_verdicts_skips_other_events() {
        let printed = "{\"v\":1,\"phase\":\"x\"}\n\
            {\"v\":1,\"result\":[{\"name\":\"port 1\",\"passed\":false,\"found\":\"nobody\"}]}\n\
            {\"v\":1,\"error\":\"1 of 1 failed\"}";
        let found = parse_verdicts(printed).expect("there are some");
        assert_eq!(found.len(), 1);
        assert!(!found[0].passed);
        assert_eq!(parse_verdicts("sh: provision: not found"), None);
    }
}
