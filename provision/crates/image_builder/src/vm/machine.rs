//! A QEMU guest: its command line and its running process.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use procfs::process::Process;
use provision_base::progress::Step;
use provision_base::subprocess::{Subprocess, SubprocessError};

use crate::support::accelerator::Accelerator;
use crate::support::activity;
use crate::support::architecture::Architecture;
use crate::support::error::{ImageError, file_error};
use provision_base::clock;

/// Lines of the serial log that an error shows.
const SERIAL_LINES_MAX: usize = 25;
/// Only this many bytes at the end of the serial log are searched, in case a guest prints endlessly.
const SERIAL_BYTES_MAX: usize = 4 << 20;
/// The interval between polls of a guest. Each poll costs the guest CPU time.
const GUEST_POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The credential that lets a guest for tests and trials start on any disk: its speed is that of a busy or emulating
/// host.
pub(crate) fn skip_speed_checks() -> (&'static str, String) {
    let skips = ["disk.fsync_p99", "disk.fsync_iops", "disk.commit_p99"]
        .map(|name| format!("{{ name = \"{name}\", reason = \"a local VM\" }}"));
    let text = format!("[preflight]\nskip = [{}]\n", skips.join(", "));
    ("provision.config", text)
}

/// How the guest boots.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Firmware {
    /// The machine's default firmware.
    Bios,
    /// A UEFI firmware file.
    Uefi(PathBuf),
    /// UEFI with Secure Boot, and its variable store, which is not modified.
    SecureUefi { code: PathBuf, variables: PathBuf },
    /// Direct kernel boot of the image's own kernel, with a custom command line.
    Kernel {
        file: PathBuf,
        initrd: PathBuf,
        cmdline: String,
    },
}

/// A guest-only network, carried by a multicast group on the loopback interface.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct PrivateNetwork {
    pub(crate) port: u16,
    /// The guest's index, which determines its addresses.
    pub(crate) guest: usize,
}

impl PrivateNetwork {
    /// The last byte of the first guest's addresses.
    const FIRST: usize = 11;

    /// The IP address of a guest, in a network with a prefix of 24 bits.
    pub(crate) fn address(guest: usize) -> String {
        format!("10.77.0.{}", Self::FIRST + guest)
    }

    pub(crate) fn mac(guest: usize) -> String {
        format!("52:54:00:77:00:{:02x}", Self::FIRST + guest)
    }
}

/// A disk in addition to the root disk.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ExtraDisk {
    pub(crate) file: PathBuf,
    pub(crate) serial: String,
}

/// Forwards a loopback port of the host to a port of the guest.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct PortForward {
    pub(crate) host: u16,
    pub(crate) guest: u16,
}

/// The configuration of a guest that boots from its own disk and boot loader.
#[derive(Debug, Clone)]
pub(crate) struct MachinePlan {
    pub(crate) name: String,
    pub(crate) disk: PathBuf,
    pub(crate) architecture: Architecture,
    pub(crate) accelerator: Accelerator,
    pub(crate) firmware: Firmware,
    pub(crate) cpus: u8,
    pub(crate) memory_mib: u32,
    /// Where `serial.log` and `qemu.log` go.
    pub(crate) dir: PathBuf,
    pub(crate) forwards: Vec<PortForward>,
    /// Public key that may log in as root; absent if a seed has the key.
    pub(crate) authorized_key: Option<String>,
    pub(crate) network: Option<PrivateNetwork>,
    pub(crate) disks: Vec<ExtraDisk>,
    /// systemd credentials: their names, and the files that hold them.
    pub(crate) credentials: Vec<(&'static str, PathBuf)>,
    /// Further credentials, passed as SMBIOS strings.
    pub(crate) short_credentials: Vec<(&'static str, String)>,
    /// Whether writes may be lost if the host crashes; suitable only for tests.
    pub(crate) volatile: bool,
}

impl MachinePlan {
    pub(crate) fn serial_log(&self) -> PathBuf {
        self.dir.join(format!("{}.serial.log", self.name))
    }

    /// How far the guest has booted, according to its console.
    pub(crate) fn boot_stage(&self) -> String {
        let printed = fs::read(self.serial_log()).unwrap_or_default();
        activity::of_console(&strip_control_sequences(&String::from_utf8_lossy(&printed))).to_owned()
    }

    /// QEMU's arguments.
    pub(crate) fn arguments(&self) -> Vec<String> {
        let machine = match self.firmware {
            // Enable System Management Mode (SMM), which protects the UEFI variables.
            Firmware::SecureUefi { .. } => format!("{},smm=on", self.architecture.machine()),
            _ => self.architecture.machine().to_owned(),
        };
        let mut arguments: Vec<String> = ["-name", &self.name, "-M", &machine, "-nodefaults", "-display", "none"]
            .map(str::to_owned)
            .to_vec();
        let mut add = |name: &str, value: String| arguments.extend([name.to_owned(), value]);
        let [accel, accelerator, cpu, model] = self.accelerator.arguments(self.architecture);
        add(accel, accelerator.to_owned());
        add(cpu, model.to_owned());
        add("-smp", self.cpus.to_string());
        add("-m", self.memory_mib.to_string());
        match &self.firmware {
            Firmware::Uefi(firmware) => add("-bios", firmware.display().to_string()),
            Firmware::SecureUefi { code, variables } => {
                add("-global", "driver=cfi.pflash01,property=secure,value=on".to_owned());
                for (unit, file, how) in [(0, code, "readonly=on"), (1, variables, "snapshot=on")] {
                    let file = escaped(&file.display().to_string());
                    add("-drive", format!("if=pflash,format=raw,unit={unit},{how},file={file}"));
                }
            }
            Firmware::Bios => {
                if let Some(firmware) = self.architecture.required_firmware() {
                    add("-bios", firmware.to_owned());
                }
            }
            Firmware::Kernel { file, initrd, cmdline } => {
                add("-kernel", file.display().to_string());
                add("-initrd", initrd.display().to_string());
                add("-append", cmdline.clone());
            }
        }
        add("-serial", format!("file:{}", self.serial_log().display()));
        let cache = if self.volatile { "unsafe" } else { "writeback" };
        let disk = escaped(&self.disk.display().to_string());
        add(
            "-drive",
            format!("file={disk},format=qcow2,if=none,id=root,discard=unmap,cache={cache}"),
        );
        add(
            "-device",
            match &self.firmware {
                Firmware::Kernel { .. } => "nvme,serial=root,drive=root".to_owned(),
                _ => "virtio-blk-pci,drive=root,bootindex=0".to_owned(),
            },
        );
        let forwards: String = self
            .forwards
            .iter()
            .map(|forward| format!(",hostfwd=tcp:127.0.0.1:{}-:{}", forward.host, forward.guest))
            .collect();
        add("-netdev", format!("user,id=net{forwards}"));
        add("-device", "virtio-net-pci,netdev=net,romfile=".to_owned());
        if let Some(network) = self.network {
            let group = format!("mcast=230.0.0.1:{},localaddr=127.0.0.1", network.port);
            add("-netdev", format!("socket,id=private,{group}"));
            let mac = PrivateNetwork::mac(network.guest);
            add("-device", format!("virtio-net-pci,netdev=private,mac={mac},romfile="));
        }
        for ExtraDisk { file, serial } in &self.disks {
            let file = escaped(&file.display().to_string());
            add(
                "-drive",
                format!("file={file},format=raw,if=none,id={serial},cache={cache}"),
            );
            add("-device", format!("virtio-blk-pci,drive={serial},serial={serial}"));
        }
        for (name, file) in &self.credentials {
            let file = escaped(&file.display().to_string());
            add("-fw_cfg", format!("name=opt/io.systemd.credentials/{name},file={file}"));
        }
        add("-device", "virtio-rng-pci".to_owned());
        let key = self.authorized_key.as_ref().map(|key| format!("{}\n", key.trim()));
        let short = self.short_credentials.iter().map(|(name, text)| (*name, text));
        for (name, text) in short.chain(key.iter().map(|key| ("ssh.authorized_keys.root", key))) {
            let text = BASE64_STANDARD.encode(text.as_bytes());
            add(
                "-smbios",
                format!("type=11,value=io.systemd.credential.binary:{name}={text}"),
            );
        }
        arguments
    }

    /// Starts the guest. It is killed on drop, or when this process exits.
    pub(crate) fn start(self) -> Result<Machine, ImageError> {
        let qemu = self.architecture.qemu();
        // Run QEMU directly first. If QEMU is not installed, this gives a clearer error than `setpriv` would.
        Subprocess::new(qemu).arg("--version").run()?;
        let log = self.dir.join(format!("{}.qemu.log", self.name));
        let output = File::create(&log).map_err(file_error("create", &log))?;
        let errors = output.try_clone().map_err(file_error("open", &log))?;
        let child = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", qemu])
            .args(self.arguments())
            .stdin(Stdio::null())
            .stdout(output)
            .stderr(errors)
            .spawn()
            .map_err(|source| SubprocessError::from_spawn("setpriv", source))?;
        Ok(Machine { plan: self, child })
    }

    /// An error about this guest, with the tail of its logs.
    pub(crate) fn error(&self, message: impl Into<String>) -> ImageError {
        let log = self.serial_log();
        let printed = fs::read(&log).unwrap_or_default();
        let qemu = fs::read(self.dir.join(format!("{}.qemu.log", self.name)));
        let mut tail = last_lines(&String::from_utf8_lossy(&printed), SERIAL_LINES_MAX);
        for line in String::from_utf8_lossy(&qemu.unwrap_or_default()).lines().take(3) {
            tail.push_str(&format!("\n  qemu: {line}"));
        }
        ImageError::Guest {
            machine: self.name.clone(),
            message: message.into(),
            log,
            tail,
        }
    }
}

/// A running guest.
pub(crate) struct Machine {
    plan: MachinePlan,
    child: Child,
}

impl Machine {
    pub(crate) fn plan(&self) -> &MachinePlan {
        &self.plan
    }

    /// Calls `poll` until it returns a value. Fails immediately if the guest exits or its kernel panics.
    pub(crate) fn wait<T>(
        &mut self,
        step: &Step,
        what: &str,
        limit: Duration,
        mut poll: impl FnMut() -> Option<T>,
    ) -> Result<T, ImageError> {
        let deadline = clock::now() + limit;
        let failure = loop {
            if let Some(seen) = poll() {
                return Ok(seen);
            }
            if let Some(status) = self.child.try_wait().ok().flatten() {
                break format!("QEMU exited with {status} before {what}");
            }
            if kernel_panic(&self.plan.serial_log()).is_some() {
                break format!("its kernel panicked before {what}");
            }
            if clock::now() >= deadline {
                break format!("timed out after {} s: {what}", limit.as_secs());
            }
            step.set_activity(&self.plan.boot_stage());
            std::thread::sleep(GUEST_POLL_INTERVAL);
        };
        Err(self.plan.error(failure))
    }

    /// Waits until the guest has powered itself off.
    pub(crate) fn wait_for_power_off(&mut self, limit: Duration) -> Result<(), ImageError> {
        let deadline = clock::now() + limit;
        while clock::now() < deadline {
            if let Some(status) = self.child.try_wait().ok().flatten() {
                if status.success() {
                    return Ok(());
                }
                return Err(self.plan.error(format!("QEMU exited with {status}")));
            }
            std::thread::sleep(clock::POLL_INTERVAL);
        }
        Err(self
            .plan
            .error(format!("did not power off within {} s", limit.as_secs())))
    }

    /// The host CPU time that this guest has used so far.
    pub(crate) fn cpu_time(&self) -> Duration {
        let stat = Process::new(self.child.id().cast_signed()).and_then(|qemu| qemu.stat());
        let ticks = stat.map_or(0, |stat| stat.utime + stat.stime);
        Duration::from_millis(ticks * 1000 / procfs::ticks_per_second())
    }
}

/// The kernel's message, if the end of a console's log shows a panic.
pub(crate) fn kernel_panic(serial_log: &Path) -> Option<String> {
    let printed = fs::read(serial_log).ok()?;
    let end = String::from_utf8_lossy(&printed[printed.len().saturating_sub(SERIAL_BYTES_MAX)..]);
    end.lines()
        .find(|line| line.contains("Kernel panic"))
        .map(str::to_owned)
}

impl Drop for Machine {
    fn drop(&mut self) {
        // QEMU may have exited already, so an error is ignored.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A free loopback port: the preferred one if available, else one that the system chooses.
pub(crate) fn free_port(preferred: Option<u16>) -> Result<u16, ImageError> {
    let listener = preferred
        .and_then(|port| TcpListener::bind(("127.0.0.1", port)).ok())
        .map_or_else(|| TcpListener::bind(("127.0.0.1", 0)), Ok);
    let address = listener.and_then(|listener| listener.local_addr());
    address
        .map(|address| address.port())
        .map_err(file_error("find a free port on", Path::new("127.0.0.1")))
}

/// The last non-empty lines, indented, without terminal control sequences.
fn last_lines(text: &str, count: usize) -> String {
    let plain = strip_control_sequences(text);
    let lines: Vec<&str> = plain.lines().filter(|line| !line.trim().is_empty()).collect();
    let first = lines.len().saturating_sub(count);
    lines[first..]
        .iter()
        .map(|line| format!("  {}", line.trim_end()))
        .collect::<Vec<_>>()
        .join("\n")
}

/// Drops control characters and sequences like `ESC [ 1 ; 1 H`, which boot loaders print.
fn strip_control_sequences(text: &str) -> String {
    let mut plain = String::new();
    let mut letters = text.chars().peekable();
    while let Some(letter) = letters.next() {
        if letter == '\x1b' && letters.next_if_eq(&'[').is_some() {
            while letters.next_if(|next| !('@'..='~').contains(next)).is_some() {}
            letters.next();
        } else if letter == '\n' || !letter.is_control() {
            plain.push(letter);
        }
    }
    plain
}

/// Escapes a QEMU option value by doubling its commas.
fn escaped(value: &str) -> String {
    value.replace(',', ",,")
}

/// Creates a fresh copy-on-write overlay of the image.
pub(crate) fn make_overlay(image: &Path, disk: &Path) -> Result<(), ImageError> {
    // Remove the overlay that an earlier run may have left.
    let _ = fs::remove_file(disk);
    Subprocess::new("qemu-img")
        .args(["create", "-q", "-f", "qcow2", "-F", "qcow2", "-b"])
        .arg(image)
        .arg(disk)
        .run()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan() -> MachinePlan {
        MachinePlan {
            name: "bios".to_owned(),
            disk: PathBuf::from("/work,1/disk.qcow2"),
            architecture: Architecture::Amd64,
            accelerator: Accelerator::Tcg,
            firmware: Firmware::Bios,
            cpus: 2,
            memory_mib: 512,
            dir: PathBuf::from("/logs"),
            forwards: vec![
                PortForward { host: 40001, guest: 22 },
                PortForward {
                    host: 40002,
                    guest: 2379,
                },
            ],
            authorized_key: Some("ssh-ed25519 AAAA x".to_owned()),
            network: None,
            disks: Vec::new(),
            credentials: Vec::new(),
            short_credentials: Vec::new(),
            volatile: true,
        }
    }

    fn value_of(arguments: &[String], name: &str) -> Vec<String> {
        arguments
            .windows(2)
            .filter(|pair| pair[0] == name)
            .map(|pair| pair[1].clone())
            .collect()
    }

    #[test]
    fn guest_boots_from_disk_and_forwards_only_loopback() {
        let arguments = plan().arguments();
        assert_eq!(
            value_of(&arguments, "-drive"),
            ["file=/work,,1/disk.qcow2,format=qcow2,if=none,id=root,discard=unmap,cache=unsafe"]
        );
        assert_eq!(
            value_of(&arguments, "-netdev"),
            ["user,id=net,hostfwd=tcp:127.0.0.1:40001-:22,hostfwd=tcp:127.0.0.1:40002-:2379"]
        );
        assert!(value_of(&arguments, "-cpu")[0].contains("cx16=off"));
        assert!(
            !arguments
                .iter()
                .any(|argument| argument == "-kernel" || argument == "-bios")
        );
    }

    #[test]
    fn cluster_guests_share_a_private_network() {
        let mut changed = plan();
        changed.network = Some(PrivateNetwork { port: 4001, guest: 1 });
        changed.credentials = vec![("provision.name", PathBuf::from("/a,b"))];
        let arguments = changed.arguments();
        assert_eq!(
            value_of(&arguments, "-netdev")[1],
            "socket,id=private,mcast=230.0.0.1:4001,localaddr=127.0.0.1"
        );
        assert!(
            value_of(&arguments, "-device")
                .contains(&"virtio-net-pci,netdev=private,mac=52:54:00:77:00:0c,romfile=".to_owned())
        );
        assert_eq!(
            value_of(&arguments, "-fw_cfg"),
            ["name=opt/io.systemd.credentials/provision.name,file=/a,,b"]
        );
    }

    #[test]
    fn ssh_key_is_passed_as_a_credential() {
        let smbios = value_of(&plan().arguments(), "-smbios").remove(0);
        let (_, credential) = smbios.split_once("root=").expect("it is the last field");
        assert_eq!(credential, "c3NoLWVkMjU1MTkgQUFBQSB4Cg==");
    }

    #[test]
    fn qemu_gets_bios_and_accel_arguments_for_uefi_guest_with_kvm() {
        let mut changed = plan();
        changed.firmware = Firmware::Uefi(PathBuf::from("/firmware.fd"));
        changed.accelerator = Accelerator::Kvm;
        changed.volatile = false;
        let arguments = changed.arguments();
        assert_eq!(value_of(&arguments, "-bios"), ["/firmware.fd"]);
        assert_eq!(value_of(&arguments, "-accel"), ["kvm"]);
        assert!(value_of(&arguments, "-drive")[0].ends_with("cache=writeback"));
    }

    #[test]
    fn secure_boot_enables_smm_and_pflash() {
        let mut changed = plan();
        changed.firmware = Firmware::SecureUefi {
            code: PathBuf::from("/code.fd"),
            variables: PathBuf::from("/keys.fd"),
        };
        let arguments = changed.arguments();
        assert_eq!(value_of(&arguments, "-M"), ["q35,smm=on"]);
        let drives = value_of(&arguments, "-drive");
        assert!(drives[0].ends_with("unit=0,readonly=on,file=/code.fd"));
        assert!(drives[1].ends_with("unit=1,snapshot=on,file=/keys.fd"));
    }

    #[test]
    fn arm64_guest_uses_virt_machine_and_uefi() {
        let mut changed = plan();
        changed.architecture = Architecture::Arm64;
        let arguments = changed.arguments();
        assert_eq!(value_of(&arguments, "-M"), ["virt"]);
        assert_eq!(value_of(&arguments, "-cpu"), ["max"]);
        assert!(value_of(&arguments, "-bios")[0].contains("aarch64"));
    }

    #[test]
    fn log_tail_strips_control_sequences() {
        let log = "one\r\n\x1b[2J\x1b[01;01Htwo\x1b\n\n  \n\x1b[H\x1b[J\nthree [x]\n\x1b[";
        assert_eq!(last_lines(log, 2), "  two\n  three [x]");
        assert_eq!(last_lines("", 2), "");
    }

    #[test]
    fn free_port_skips_a_port_in_use() {
        let holder = TcpListener::bind("127.0.0.1:0").expect("there is a free one");
        let taken = holder.local_addr().expect("it is bound").port();
        assert_ne!(free_port(Some(taken)).expect("another is free"), taken);
    }
}
