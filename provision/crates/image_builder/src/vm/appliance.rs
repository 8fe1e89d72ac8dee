//! A persistent local VM that is started from a built image. Its disk is kept between runs.

use std::fs;
use std::path::{Path, PathBuf};

use provision_base::hint::{Hint, ShellCommand};
use provision_base::output::print_stderr;
use provision_base::progress::{Step, skip};
use provision_base::shell_command;
use schemars::JsonSchema;
use serde::Serialize;

use crate::support::architecture::Architecture;
use crate::support::error::{ImageError, file_error};
use crate::support::lock::DirLock;
use crate::vm::guest::{KvClient, SshKey};
use crate::vm::health;
use crate::vm::local_vm::{CLIENT_PORT, LocalVm, choose_accelerator, disk_path, ensure_disk, power_off};
use crate::vm::machine::{Firmware, MachinePlan, free_port, kernel_panic, skip_speed_checks};
use provision_base::builder::AcceleratorChoice;
use provision_base::clock;

const NAME: &str = "appliance";
/// The SSH port that is tried first, because it is easy to remember.
const PREFERRED_SSH_PORT: u16 = 2222;
const KEY: &str = "hello";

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
    /// Command line that logs in as root.
    pub(crate) log_in: String,
    #[serde(flatten)]
    pub(crate) vm: LocalVm,
}

/// Starts the appliance unless it is already running, then puts and gets a key as a smoke test.
pub(crate) fn start(plan: &AppliancePlan) -> Result<Appliance, ImageError> {
    if !plan.image.is_file() {
        let remedy = Hint::run("make it with", shell_command!["provision", "image", "build"]);
        return Err(ImageError::missing("image", &plan.image, remedy));
    }
    let _lock = DirLock::acquire(&plan.dir)?;
    let dir = fs::canonicalize(&plan.dir).map_err(file_error("find", &plan.dir))?;
    let key = SshKey::load_or_generate(&dir)?;
    let vm = match LocalVm::running(&dir) {
        Some(vm) => {
            let process = vm.process;
            skip("boot", format!("The appliance is already running as process {process}"));
            if vm.disk != disk_path(&plan.image, &dir)? {
                print_stderr("It is running an earlier image; stop it first to boot the new one.");
            }
            vm
        }
        None => boot(plan, &dir, &key)?,
    };
    let client = KvClient::new(&plan.client, vm.client_port);
    smoke_test(&client, &[&client])?;
    Ok(Appliance {
        endpoint: client.endpoint().to_owned(),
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

fn boot(plan: &AppliancePlan, dir: &Path, key: &SshKey) -> Result<LocalVm, ImageError> {
    let disk = ensure_disk(&plan.image, dir)?;
    let accelerator = choose_accelerator(plan.accelerator, &plan.image, dir)?;
    let (client_port, ssh_port) = (free_port(Some(CLIENT_PORT))?, free_port(Some(PREFERRED_SSH_PORT))?);
    let machine = MachinePlan {
        name: NAME.to_owned(),
        disk,
        architecture: Architecture::HOST,
        accelerator,
        firmware: Firmware::Bios,
        cpus: 2,
        memory_mib: plan.memory_mib,
        dir: dir.to_owned(),
        forwards: Vec::new(),
        authorized_key: Some(key.public_line.clone()),
        network: None,
        disks: Vec::new(),
        credentials: Vec::new(),
        short_credentials: vec![skip_speed_checks()],
        volatile: false,
    };
    let step = Step::start("boot", format!("Starting {}", plan.image.display()));
    let vm = LocalVm::start(&machine, client_port, ssh_port)?;
    let limit = accelerator.boot_timeout();
    let result = clock::wait_for(limit, || {
        step.set_activity(&machine.boot_stage());
        if health::is_healthy(client_port) {
            return Some(Ok(()));
        }
        boot_failure(&machine, &vm).map(|why| Err(why.to_owned()))
    });

    match result.unwrap_or_else(|| Err(format!("the server did not respond within {} s", limit.as_secs()))) {
        Ok(()) => {
            step.done("the server is healthy");
            Ok(vm)
        }
        Err(why) => Err(machine
            .error(why)
            .hint(Hint::run("to stop the guest", plan.stop_command.clone()))),
    }
}

/// Why the server of a booting guest will never respond, if that is certain.
pub(super) fn boot_failure(machine: &MachinePlan, vm: &LocalVm) -> Option<&'static str> {
    if !vm.is_alive() {
        return Some("QEMU exited before the server responded");
    }
    kernel_panic(&machine.serial_log()).map(|_| "its kernel panicked")
}

/// Puts a key through `writer`, and gets it through each of `readers`.
pub(crate) fn smoke_test(writer: &KvClient, readers: &[&KvClient]) -> Result<(), ImageError> {
    let step = Step::start("check", "Writing and reading a key");
    let value = format!("written at {}", timespec::format_utc(clock::unix_seconds()));
    writer.put(KEY, &value)?;
    for reader in readers {
        let got = reader.get(KEY)?;
        if got != value {
            step.failed();
            let message = format!("put {value:?} and got {got:?}");
            return Err(ImageError::description(reader.endpoint(), message));
        }
    }
    step.done(format!("{KEY} = {value:?}"));
    Ok(())
}
