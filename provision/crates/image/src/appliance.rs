//! A persistent local VM that is started from a built image. Its disk is kept between runs.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use super::accelerator::Accelerator;
use super::architecture::Architecture;
use super::boot_test::make_overlay;
use super::digest;
use super::error::{ImageError, file_error};
use super::guest::{Guest, KvClient, SshKey};
use super::health;
use super::lock::DirLock;
use super::machine::{Firmware, MachinePlan, PortForward, free_port};
use super::offline_image::OfflineImage;
use super::progress::{Step, print_line, skip};
use super::subprocess::Subprocess;
use provision_base::builder::AcceleratorChoice;
use provision_base::clock;

const NAME: &str = "appliance";
const CLIENT_PORT: u16 = 2379;
const SSH_PORT: u16 = 22;
/// The SSH port that is tried first, because it is easy to remember.
const PREFERRED_SSH_PORT: u16 = 2222;
const KEY: &str = "hello";
/// Timeout for the guest to power off. The server may take a minute to stop, and an emulated guest may take another
/// minute.
const POWER_OFF_TIMEOUT: Duration = Duration::from_secs(180);
/// Time for QEMU to exit after SIGTERM.
const QEMU_EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Settings for starting an appliance.
#[derive(Debug)]
pub(super) struct AppliancePlan {
    pub(super) image: PathBuf,
    /// The directory for the appliance's disk, SSH key and logs.
    pub(super) dir: PathBuf,
    /// The client for the smoke test: holdfast or etcdctl.
    pub(super) client: PathBuf,
    /// The command that stops this appliance, for hints.
    pub(super) stop_command: String,
    pub(super) accelerator: AcceleratorChoice,
    pub(super) memory_mib: u32,
}

/// The state of a running appliance, stored in its directory.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Appliance {
    pub(super) endpoint: String,
    /// Command line that logs in as root.
    pub(super) log_in: String,
    pub(super) process: i32,
    pub(super) disk: PathBuf,
    ssh_port: u16,
    client_port: u16,
}

/// Starts the appliance unless it is already running, then puts and gets a key as a smoke test.
pub(super) fn start(plan: &AppliancePlan) -> Result<Appliance, ImageError> {
    if !plan.image.is_file() {
        let remedy = "make it with `provision image build`";
        return Err(ImageError::missing("image", &plan.image, remedy));
    }
    let _lock = DirLock::acquire(&plan.dir)?;
    let dir = fs::canonicalize(&plan.dir).map_err(file_error("find", &plan.dir))?;
    let appliance = match running(&dir) {
        Some(appliance) => {
            let process = appliance.process;
            skip(
                "boot",
                format!("The appliance is already running as process {process}"),
            );
            if appliance.disk != disk_path(&plan.image, &dir)? {
                print_line("It is running an earlier image; stop it first to boot the new one.");
            }
            appliance
        }
        None => boot(plan, &dir)?,
    };
    smoke_test(plan, &appliance)?;
    Ok(appliance)
}

/// Powers the guest off, and terminates QEMU if that times out.
pub(super) fn stop(dir: &Path) -> Result<(), ImageError> {
    if !dir.exists() {
        skip("stop", "No appliance was ever started here");
        return Ok(());
    }
    let _lock = DirLock::acquire(dir)?;
    let dir = fs::canonicalize(dir).map_err(file_error("find", dir))?;
    let Some(appliance) = running(&dir) else {
        skip("stop", "No appliance is running");
        return Ok(());
    };
    let mut step = Step::start("stop", "Powering off the appliance");
    let key = SshKey::load_or_generate(&dir)?;
    let guest = Guest {
        ssh_port: appliance.ssh_port,
        key,
        transcript: None,
    };
    // The result is ignored: QEMU's exit shows whether the command worked.
    drop(guest.try_text(&["systemctl", "poweroff"]));
    let ended = clock::wait_for(POWER_OFF_TIMEOUT, || {
        step.tick(String::new);
        (!is_our_qemu(appliance.process, &dir)).then_some(())
    });
    if ended.is_none() && is_our_qemu(appliance.process, &dir) {
        // The process may exit between the check and the signal, so an error is ignored.
        let _ = kill(Pid::from_raw(appliance.process), Signal::SIGTERM);
        clock::wait_for(QEMU_EXIT_TIMEOUT, || {
            (!is_our_qemu(appliance.process, &dir)).then_some(())
        });
        step.done("timed out; QEMU was terminated");
    } else {
        step.done("");
    }
    for left_over in [pid_file(&dir), state_file(&dir)] {
        // QEMU may already have removed its PID file, so an error is ignored.
        let _ = fs::remove_file(left_over);
    }
    print_line(&format!(
        "Its disk and data are kept: {}",
        appliance.disk.display()
    ));
    Ok(())
}

fn boot(plan: &AppliancePlan, dir: &Path) -> Result<Appliance, ImageError> {
    let disk = ensure_disk(&plan.image, dir)?;
    let accelerator = choose_accelerator(plan, dir)?;
    let key = SshKey::load_or_generate(dir)?;
    let (client_port, ssh_port) = (
        free_port(Some(CLIENT_PORT))?,
        free_port(Some(PREFERRED_SSH_PORT))?,
    );
    let machine = MachinePlan {
        name: NAME.to_owned(),
        disk: disk.clone(),
        architecture: Architecture::HOST,
        accelerator,
        firmware: Firmware::Bios,
        cpus: 2,
        memory_mib: plan.memory_mib,
        dir: dir.to_owned(),
        forwards: vec![
            PortForward {
                host: client_port,
                guest: CLIENT_PORT,
            },
            PortForward {
                host: ssh_port,
                guest: SSH_PORT,
            },
        ],
        authorized_key: key.public_line.clone(),
        network: None,
        disks: Vec::new(),
        credentials: Vec::new(),
        short_credentials: Vec::new(),
        volatile: false,
    };
    let mut step = Step::start("boot", format!("Starting {}", plan.image.display()));
    Subprocess::new(Architecture::HOST.qemu())
        .args(machine.arguments())
        .args(["-daemonize", "-pidfile"])
        .arg(pid_file(dir))
        .run()?;
    let process = read_pid(dir).ok_or_else(|| machine.error("QEMU wrote no PID file"))?;
    let guest = Guest {
        ssh_port,
        key,
        transcript: None,
    };
    let appliance = Appliance {
        endpoint: format!("http://127.0.0.1:{client_port}"),
        log_in: format!("ssh {}", guest.ssh_arguments().join(" ")),
        process,
        disk,
        ssh_port,
        client_port,
    };
    write_state(dir, &appliance)?;
    let responded = clock::wait_for(accelerator.boot_timeout(), || {
        step.tick(String::new);
        if health::is_healthy(client_port) {
            return Some(true);
        }
        (!is_our_qemu(process, dir)).then_some(false)
    });
    match responded {
        Some(true) => {
            step.done("the server is healthy");
            Ok(appliance)
        }
        Some(false) => Err(machine.error("QEMU exited before the server responded")),
        None => Err(machine.error(format!(
            "the server did not respond within {} s; `{}` stops the guest",
            accelerator.boot_timeout().as_secs(),
            plan.stop_command
        ))),
    }
}

fn smoke_test(plan: &AppliancePlan, appliance: &Appliance) -> Result<(), ImageError> {
    let step = Step::start("check", "Writing and reading a key");
    let client = KvClient::new(&plan.client, appliance.client_port);
    let value = format!("written at {}", timespec::format_utc(clock::unix_seconds()));
    client.put(KEY, &value)?;
    let got = client.get(KEY)?;
    if got != value {
        step.failed();
        let message = format!("put {value:?} and got {got:?}");
        return Err(ImageError::description(client.endpoint(), message));
    }
    step.done(format!("{KEY} = {got:?}"));
    Ok(())
}

/// Returns the overlay disk for this image, creating it if needed. Each overlay is backed by its own hard link to the
/// image, so that rebuilding the image never invalidates an older disk.
fn ensure_disk(image: &Path, dir: &Path) -> Result<PathBuf, ImageError> {
    let disk = disk_path(image, dir)?;
    if disk.exists() {
        skip("boot", format!("Reusing the data in {}", disk.display()));
        return Ok(disk);
    }
    for earlier in earlier_disks(dir)? {
        print_line(&format!(
            "Keeping the disk of an earlier image: {}",
            earlier.display()
        ));
    }
    let backing_file = dir.join(format!("image-{}.qcow2", short_digest(image)?));
    // Remove the backing file that an interrupted run may have left.
    let _ = fs::remove_file(&backing_file);
    if fs::hard_link(image, &backing_file).is_err() {
        // Hard links fail across file systems, so copy instead.
        fs::copy(image, &backing_file).map_err(file_error("copy", image))?;
    }
    make_overlay(&backing_file, &disk)?;
    Ok(disk)
}

fn disk_path(image: &Path, dir: &Path) -> Result<PathBuf, ImageError> {
    Ok(dir.join(format!("disk-{}.qcow2", short_digest(image)?)))
}

/// A short digest that identifies the image in file names.
fn short_digest(image: &Path) -> Result<String, ImageError> {
    Ok(digest::of_file(image)?[..12].to_owned())
}

fn earlier_disks(dir: &Path) -> Result<Vec<PathBuf>, ImageError> {
    let entries = fs::read_dir(dir).map_err(file_error("list", dir))?;
    let is_disk = |path: &PathBuf| {
        path.file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with("disk-"))
    };
    Ok(entries
        .flatten()
        .map(|entry| entry.path())
        .filter(is_disk)
        .collect())
}

fn choose_accelerator(plan: &AppliancePlan, dir: &Path) -> Result<Accelerator, ImageError> {
    // Extract the kernel from the image only if KVM might work.
    if plan.accelerator != AcceleratorChoice::Auto || !Path::new("/dev/kvm").exists() {
        return Ok(Accelerator::choose(plan.accelerator, None));
    }
    let kernel = OfflineImage::open(&plan.image, dir)?.extract_kernel(dir)?;
    Ok(Accelerator::choose(plan.accelerator, kernel.as_deref()))
}

/// The appliance of this directory, if its process is alive.
fn running(dir: &Path) -> Option<Appliance> {
    let text = fs::read_to_string(state_file(dir)).ok()?;
    let appliance: Appliance = serde_json::from_str(&text).ok()?;
    is_our_qemu(appliance.process, dir).then_some(appliance)
}

/// Whether a process is this directory's QEMU. The PID alone is not enough, because PIDs are reused.
fn is_our_qemu(process: i32, dir: &Path) -> bool {
    let command = fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default();
    let pid_path = pid_file(dir).display().to_string();
    String::from_utf8_lossy(&command)
        .split('\0')
        .any(|word| word == pid_path)
}

fn read_pid(dir: &Path) -> Option<i32> {
    fs::read_to_string(pid_file(dir)).ok()?.trim().parse().ok()
}

fn write_state(dir: &Path, appliance: &Appliance) -> Result<(), ImageError> {
    let path = state_file(dir);
    let text = serde_json::to_string_pretty(appliance).expect("it has only plain values");
    fs::write(&path, text).map_err(file_error("write", &path))
}

fn pid_file(dir: &Path) -> PathBuf {
    dir.join("qemu.pid")
}

fn state_file(dir: &Path) -> PathBuf {
    dir.join("appliance.json")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_image_gets_a_disk_that_survives_rebuilds() {
        prerequisites::require!("qemu-img");
        let dir = tempfile::tempdir().expect("a directory can be made");
        let image = dir.path().join("baked.qcow2");
        let create = |path: &Path, size: &str| {
            let tool = Subprocess::new("qemu-img").args(["create", "-q", "-f", "qcow2"]);
            tool.arg(path).arg(size).run().expect("qemu-img runs");
        };
        create(&image, "1M");
        let first = ensure_disk(&image, dir.path()).expect("it can be made");
        assert_eq!(ensure_disk(&image, dir.path()).expect("it is there"), first);
        fs::remove_file(&image).expect("it is there");
        create(&image, "2M");
        let second = ensure_disk(&image, dir.path()).expect("it can be made");
        assert_ne!(first, second);
        for disk in [first, second] {
            Subprocess::new("qemu-img")
                .arg("check")
                .arg(disk)
                .run()
                .expect("its backing file exists");
        }
    }

    #[test]
    fn unrelated_process_is_not_taken_for_qemu() {
        let dir = tempfile::tempdir().expect("a directory can be made");
        let own = i32::try_from(std::process::id()).expect("it is small");
        assert!(!is_our_qemu(own, dir.path()));
        assert!(running(dir.path()).is_none());
    }
}
