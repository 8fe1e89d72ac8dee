//! A VM that outlives the command that starts it. Its directory holds its disk, logs and state.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use provision_base::output::print_stderr;
use provision_base::progress::{Step, skip};
use provision_base::subprocess::Subprocess;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::artifacts::offline_image::OfflineImage;
use crate::support::accelerator::Accelerator;
use crate::support::digest;
use crate::support::error::{ImageError, file_error};
use crate::vm::guest::{Guest, SshKey};
use crate::vm::machine::make_overlay;
use crate::vm::machine::{MachinePlan, PortForward};
use provision_base::builder::AcceleratorChoice;
use provision_base::clock;

pub(crate) const CLIENT_PORT: u16 = 2379;
const SSH_PORT: u16 = 22;
/// Timeout for the guest to power off. The server may take a minute to stop, and an emulated guest may take another
/// minute.
const POWER_OFF_TIMEOUT: Duration = Duration::from_secs(180);
/// Time for QEMU to exit after SIGTERM.
const QEMU_EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// The state of a running VM.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct LocalVm {
    pub(crate) process: i32,
    pub(crate) disk: PathBuf,
    pub(crate) ssh_port: u16,
    pub(crate) client_port: u16,
    /// The port of the private network, if the VM has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) network_port: Option<u16>,
    #[serde(skip)]
    dir: PathBuf,
}

impl LocalVm {
    /// Starts QEMU as a daemon, with these loopback ports forwarded to the guest. `machine.dir` must be absolute.
    pub(crate) fn start(machine: &MachinePlan, client_port: u16, ssh_port: u16) -> Result<LocalVm, ImageError> {
        let forwards = [(client_port, CLIENT_PORT), (ssh_port, SSH_PORT)];
        let machine = MachinePlan {
            forwards: forwards.map(|(host, guest)| PortForward { host, guest }).to_vec(),
            ..machine.clone()
        };
        let dir = &machine.dir;
        Subprocess::new(machine.architecture.qemu())
            .args(machine.arguments())
            .args(["-daemonize", "-pidfile"])
            .arg(pid_file(dir))
            .run()?;
        let vm = LocalVm {
            process: read_pid(dir).ok_or_else(|| machine.error("QEMU wrote no PID file"))?,
            disk: machine.disk.clone(),
            ssh_port,
            client_port,
            network_port: machine.network.map(|network| network.port),
            dir: dir.clone(),
        };
        let path = state_file(dir);
        let text = serde_json::to_string_pretty(&vm).expect("it has only plain values");
        fs::write(&path, text).map_err(file_error("write", &path))?;
        Ok(vm)
    }

    /// The VM of this absolute directory, if its process is alive.
    pub(crate) fn running(dir: &Path) -> Option<LocalVm> {
        let text = fs::read_to_string(state_file(dir)).ok()?;
        let vm = LocalVm {
            dir: dir.to_owned(),
            ..serde_json::from_str(&text).ok()?
        };
        vm.is_alive().then_some(vm)
    }

    pub(crate) fn is_alive(&self) -> bool {
        is_our_qemu(self.process, &self.dir)
    }

    pub(crate) fn guest(&self, key: &SshKey) -> Guest {
        Guest {
            ssh_port: self.ssh_port,
            key: key.clone(),
            transcript: None,
        }
    }
}

/// Powers the guests off at the same time, and terminates each QEMU for which that times out.
pub(crate) fn power_off(vms: &[LocalVm], key: &SshKey, step: Step) {
    std::thread::scope(|scope| {
        for vm in vms {
            // The result is ignored: QEMU's exit shows whether the command worked.
            scope.spawn(|| drop(vm.guest(key).try_text(&["systemctl", "poweroff"])));
        }
    });
    let have_ended = || (!vms.iter().any(LocalVm::is_alive)).then_some(());
    let ended = clock::wait_for(POWER_OFF_TIMEOUT, have_ended);
    if ended.is_none() {
        for vm in vms.iter().filter(|vm| vm.is_alive()) {
            // The process may exit between the check and the signal, so an error is ignored.
            let _ = kill(Pid::from_raw(vm.process), Signal::SIGTERM);
        }
        clock::wait_for(QEMU_EXIT_TIMEOUT, have_ended);
        step.done("timed out; QEMU was terminated");
    } else {
        step.done("");
    }
    for vm in vms.iter().filter(|vm| !vm.is_alive()) {
        for left_over in [pid_file(&vm.dir), state_file(&vm.dir)] {
            // QEMU may already have removed its PID file, so an error is ignored.
            let _ = fs::remove_file(left_over);
        }
    }
}

/// Returns the overlay disk for this image, creating it if needed. Each overlay is backed by its own copy of the
/// image, so that a newer image never invalidates an older disk. A hard link would not do, because `curl` and `cp`
/// overwrite a file in place.
pub(crate) fn ensure_disk(image: &Path, dir: &Path) -> Result<PathBuf, ImageError> {
    let disk = disk_path(image, dir)?;
    if disk.exists() {
        skip("boot", format!("Reusing the data in {}", disk.display()));
        return Ok(disk);
    }
    for earlier in earlier_disks(dir)? {
        print_stderr(&format!("Keeping the disk of an earlier image: {}", earlier.display()));
    }
    let backing_file = dir.join(format!("image-{}.qcow2", short_digest(image)?));
    // Remove the backing file that an interrupted run may have left.
    let _ = fs::remove_file(&backing_file);
    fs::copy(image, &backing_file)
        .and_then(|_| fs::File::open(&backing_file)?.sync_all())
        .map_err(file_error("copy", image))?;
    make_overlay(&backing_file, &disk)?;

    // The disk will have the guest's keys, and the directory may be one that others can read.
    fs::set_permissions(&disk, PermissionsExt::from_mode(0o600)).map_err(file_error("set the mode of", &disk))?;
    Ok(disk)
}

pub(crate) fn disk_path(image: &Path, dir: &Path) -> Result<PathBuf, ImageError> {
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
    Ok(entries.flatten().map(|entry| entry.path()).filter(is_disk).collect())
}

pub(crate) fn choose_accelerator(
    choice: AcceleratorChoice,
    image: &Path,
    dir: &Path,
) -> Result<Accelerator, ImageError> {
    // Extract the kernel from the image only if KVM might work.
    if choice != AcceleratorChoice::Auto || Accelerator::check_host().is_err() {
        return Ok(Accelerator::choose(choice, None));
    }
    let extract = || OfflineImage::open(image, dir)?.extract_kernel(dir);
    let kernel = Step::run("guest", "Extracting the kernel to test KVM", extract)?;
    Ok(Accelerator::choose(choice, kernel.as_deref()))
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
    #[ignore = "needs qemu-img"]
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
        assert!(LocalVm::running(dir.path()).is_none());
    }

    #[test]
    #[ignore = "needs qemu-img"]
    fn disk_survives_a_download_over_its_image() {
        prerequisites::require!("qemu-img");
        let qemu_img = |arguments: &[&str], file: &Path| {
            let output = std::process::Command::new("qemu-img")
                .args(arguments)
                .arg(file)
                .output();
            assert!(output.expect("it runs").status.success(), "qemu-img {arguments:?}");
        };
        let dir = tempfile::tempdir().expect("temporary directory");
        let image = dir.path().join("downloaded.qcow2");
        qemu_img(&["create", "-f", "qcow2", "-o", "size=1M"], &image);
        let disk = ensure_disk(&image, dir.path()).expect("a disk");

        fs::write(&image, "another release").expect("written in place");
        qemu_img(&["check"], &disk);
    }
}
