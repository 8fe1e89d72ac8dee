//! A persistent local VM that is started from a built image. Its disk is kept between runs.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use provision_base::hint::{Hint, ShellCommand};
use provision_base::output::print_stderr;
use provision_base::progress::{Step, skip};
use provision_base::shell_command;
use schemars::JsonSchema;
use serde::Serialize;

use crate::support::accelerator::Accelerator;
use crate::support::architecture::Architecture;
use crate::support::error::{ImageError, file_error};
use crate::support::lock::DirLock;
use crate::support::sudo::create_private_dir;
use crate::vm::client_files::ClientFiles;
use crate::vm::guest::{KvClient, SshKey};
use crate::vm::local_vm::{CLIENT_PORT, LocalVm, choose_accelerator, disk_path, ensure_disk, power_off};
use crate::vm::machine::{Firmware, MachinePlan, free_port, kernel_panic, skip_speed_checks};
use crate::vm::seed::ApplianceSeed;
use provision_base::builder::AcceleratorChoice;
use provision_base::clock;

const NAME: &str = "appliance";
/// The SSH port that is tried first, because it is easy to remember.
const PREFERRED_SSH_PORT: u16 = 2222;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
pub(super) const KEY: &str = "hello";

/// Settings for starting an appliance or a local cluster.
#[derive(Debug)]
pub(crate) struct AppliancePlan {
    pub(crate) image: PathBuf,
    /// The directory for the appliance's disk, SSH key and logs.
    pub(crate) dir: PathBuf,
    /// The client for the smoke test: holdfast or etcdctl.
    pub(crate) client: PathBuf,
    /// The command that stops this appliance, for hints.
    pub(crate) stop_command: ShellCommand,
    pub(crate) accelerator: AcceleratorChoice,
    pub(crate) memory_mib: u32,
}

/// A running appliance.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Appliance {
    pub(crate) endpoint: String,
    /// The shell script with the variables for holdfast and etcdctl.
    pub(crate) client_env: PathBuf,
    /// The key that was put and got with them.
    pub(crate) key: String,
    /// Command line that logs in as root.
    pub(crate) log_in: String,
    #[serde(flatten)]
    pub(crate) vm: LocalVm,
}

/// Starts the appliance unless it is already running, fetches its clients' files, and puts and gets a key with them.
pub(crate) fn start(plan: &AppliancePlan, seed: Option<&Path>) -> Result<Appliance, ImageError> {
    if !plan.image.is_file() {
        let remedy = Hint::run("make it with", shell_command!["provision", "image", "build"]);
        return Err(ImageError::missing("image", &plan.image, remedy));
    }
    create_private_dir(&plan.dir)?;
    let _lock = DirLock::acquire(&plan.dir)?;
    let dir = fs::canonicalize(&plan.dir).map_err(file_error("find", &plan.dir))?;
    let key = SshKey::load_or_generate(&dir)?;

    let (running, disk) = (LocalVm::running(&dir), disk_path(&plan.image, &dir)?);
    let is_earlier_image = running.as_ref().is_some_and(|vm| vm.disk != disk);
    let seed = ApplianceSeed::new(seed, &disk)?;
    if !disk.exists() {
        seed.forget()?;
    }
    let stop_first = Hint::run("first run", plan.stop_command.clone());
    seed.refuse_if_too_late(running.is_some().then_some(stop_first))?;

    let (machine, vm) = match running {
        Some(vm) => {
            let process = vm.process;
            skip("boot", format!("The appliance is already running as process {process}"));
            if is_earlier_image {
                print_stderr("It is running an earlier image; stop it first to boot the new one.");
            }
            // Only its logs and its timeout are used, and that of emulation is the longer one.
            (machine_plan(plan, &dir, &key, vm.disk.clone(), Accelerator::Tcg), vm)
        }
        None => boot(plan, &dir, &key, &seed)?,
    };

    let files = match wait_until_serving(&machine, &vm, &key) {
        Ok(files) => files,
        Err(error) => {
            if matches!(error, ImageError::FirstBoot { .. }) && !is_earlier_image {
                seed.forget()?;
            }
            let log_in = shell_command!["ssh"].args(vm.guest(&key).ssh_arguments());
            return Err(error
                .hint(Hint::run("to log in", log_in))
                .hint(Hint::run("to stop the guest", plan.stop_command.clone())));
        }
    };
    if !is_earlier_image {
        seed.close()?;
    }

    let access = files.install(&dir, &plan.client, vm.client_port)?;
    let written = format!("{}{KEY}", access.prefix);
    smoke_test(&written, &access.client, &[&access.client])?;
    Ok(Appliance {
        endpoint: access.client.endpoint().to_owned(),
        client_env: access.client_env,
        key: written,
        log_in: format!("ssh {}", vm.guest(&key).ssh_arguments().join(" ")),
        vm,
    })
}

/// Powers the guest off, and terminates QEMU if that times out.
pub(crate) fn stop(dir: &Path) -> Result<(), ImageError> {
    if !dir.exists() {
        skip("stop", "No appliance was ever started here");
        return Ok(());
    }
    let _lock = DirLock::acquire(dir)?;
    let dir = fs::canonicalize(dir).map_err(file_error("find", dir))?;
    let Some(vm) = LocalVm::running(&dir) else {
        skip("stop", "No appliance is running");
        return Ok(());
    };
    let disk = vm.disk.clone();
    let step = Step::start("stop", "Powering off the appliance");
    power_off(&[vm], &SshKey::load_or_generate(&dir)?, step);
    print_stderr(&format!("Its disk and data are kept: {}", disk.display()));
    Ok(())
}

fn boot(
    plan: &AppliancePlan,
    dir: &Path,
    key: &SshKey,
    seed: &ApplianceSeed,
) -> Result<(MachinePlan, LocalVm), ImageError> {
    let disk = ensure_disk(&plan.image, dir)?;
    let accelerator = choose_accelerator(plan.accelerator, &plan.image, dir)?;
    let machine = MachinePlan {
        disks: Vec::from_iter(seed.prepare()?),
        ..machine_plan(plan, dir, key, disk, accelerator)
    };
    let (client_port, ssh_port) = (free_port(Some(CLIENT_PORT))?, free_port(Some(PREFERRED_SSH_PORT))?);
    let vm = LocalVm::start(&machine, client_port, ssh_port)?;
    Ok((machine, vm))
}

fn machine_plan(
    plan: &AppliancePlan,
    dir: &Path,
    key: &SshKey,
    disk: PathBuf,
    accelerator: Accelerator,
) -> MachinePlan {
    MachinePlan {
        name: NAME.to_owned(),
        disk,
        architecture: Architecture::HOST,
        accelerator,
        firmware: Firmware::Bios,
        // The CPUs of an emulated guest share one thread, and stall while they wait for each other.
        cpus: if accelerator == Accelerator::Kvm { 2 } else { 1 },
        memory_mib: plan.memory_mib,
        dir: dir.to_owned(),
        forwards: Vec::new(),
        authorized_key: Some(key.public_line.clone()),
        network: None,
        disks: Vec::new(),
        credentials: Vec::new(),
        short_credentials: [vec![skip_speed_checks()], accelerator.tuning()].concat(),
        volatile: false,
    }
}

/// Fails at once, with the guest's reason, if its first boot or its server fails.
fn wait_until_serving(machine: &MachinePlan, vm: &LocalVm, key: &SshKey) -> Result<ClientFiles, ImageError> {
    let step = Step::start("boot", "Waiting for the appliance");
    let (guest, limit) = (vm.guest(key), machine.accelerator.boot_timeout());

    // A login lasts until the server is ready, and meanwhile this thread reports the progress.
    let result = clock::wait_for(limit, || {
        let fetched = std::thread::scope(|scope| {
            let login = scope.spawn(|| ClientFiles::fetch(&guest, limit));
            while !login.is_finished() {
                step.set_activity(&machine.boot_stage());
                std::thread::sleep(PROGRESS_INTERVAL);
            }
            login.join().expect("the login does not panic")
        });
        fetched.or_else(|| boot_failure(machine, vm).map(|why| Err(machine.error(why))))
    });

    let timeout = || machine.error(format!("the server did not respond within {} s", limit.as_secs()));
    let result = result.unwrap_or_else(|| Err(timeout()));
    step.finish(&result);
    result
}

/// Why the server of a booting guest will never respond, if that is certain.
pub(super) fn boot_failure(machine: &MachinePlan, vm: &LocalVm) -> Option<&'static str> {
    if !vm.is_alive() {
        return Some("QEMU exited before the server responded");
    }
    kernel_panic(&machine.serial_log()).map(|_| "its kernel panicked")
}

/// Puts `key` through `writer`, and gets it through each of `readers`.
pub(crate) fn smoke_test(key: &str, writer: &KvClient, readers: &[&KvClient]) -> Result<(), ImageError> {
    let step = Step::start("check", "Writing and reading a key");
    let value = format!("written at {}", timespec::format_utc(clock::unix_seconds()));
    writer.put(key, &value)?;
    for reader in readers {
        let got = reader.get(key)?;
        if got != value {
            step.failed();
            let message = format!("put {value:?} and got {got:?}");
            return Err(ImageError::description(reader.endpoint(), message));
        }
    }
    step.done(format!("{key} = {value:?}"));
    Ok(())
}
