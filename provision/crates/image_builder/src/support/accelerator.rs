//! Chooses between hardware virtualisation (KVM) and emulation (TCG).
//!
//! `/dev/kvm` may exist, open, and even create a VM that then hangs without output. So KVM is used only if a small
//! probe guest has actually printed something.

use std::fs::{self, OpenOptions};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::support::architecture::Architecture;
use provision_base::builder::AcceleratorChoice;
use provision_base::{clock, progress};

/// Timeout for the probe guest's first output. A kernel under working KVM prints its first line in well under a second.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The start of the Linux boot banner.
const KERNEL_BANNER: &str = "Linux version";

/// Why guests are emulated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KvmUnavailable {
    #[error("the CPU offers no hardware virtualisation")]
    NoCpuSupport,
    #[error("/dev/kvm cannot be opened: {error}")]
    Device { error: std::io::Error },
    #[error("there is no kernel to probe KVM with")]
    NoKernel,
    #[error("{program} cannot be run: {error}")]
    Qemu { program: String, error: std::io::Error },
    #[error("a test guest did not start with KVM")]
    GuestFailed,
}

/// The QEMU accelerator for guests.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Accelerator {
    Kvm,
    Tcg,
}

impl Accelerator {
    /// Resolves `choice`. For `Auto`, boots `kernel` as a probe if the host appears to support KVM.
    pub(crate) fn choose(choice: AcceleratorChoice, kernel: Option<&Path>) -> Self {
        let (chosen, note) = match choice {
            AcceleratorChoice::Kvm => (Self::Kvm, "Using KVM".to_owned()),
            AcceleratorChoice::Tcg => (Self::Tcg, "Using emulation".to_owned()),
            AcceleratorChoice::Auto => match probe(kernel) {
                Ok(()) => (Self::Kvm, "Using KVM".to_owned()),
                Err(reason) => (
                    Self::Tcg,
                    format!("Using emulation, which is slower than KVM: {reason}"),
                ),
            },
        };
        progress::note("guest", note);
        chosen
    }

    /// Fails, with the reason, if KVM cannot work on this host.
    pub(crate) fn check_host() -> Result<(), KvmUnavailable> {
        let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        // arm64 CPUs have no virtualisation flag in cpuinfo, so only the probe boot decides there.
        if Architecture::HOST == Architecture::Amd64 && !can_virtualise(&cpuinfo) {
            return Err(KvmUnavailable::NoCpuSupport);
        }
        OpenOptions::new()
            .read(true)
            .write(true)
            .open("/dev/kvm")
            .map_err(|error| KvmUnavailable::Device { error })?;
        Ok(())
    }

    /// The name that QEMU and Packer use.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Kvm => "kvm",
            Self::Tcg => "tcg",
        }
    }

    /// QEMU's arguments.
    pub(crate) fn arguments(self, architecture: Architecture) -> [&'static str; 4] {
        match self {
            Self::Kvm => ["-accel", "kvm", "-cpu", "host"],
            // With a thread for each CPU, QEMU 7.2 can run an outdated translation of code that the guest's kernel has
            // just patched. The kernel then panics with "Oops: int3", during an otherwise normal boot.
            Self::Tcg => ["-accel", "tcg,thread=single", "-cpu", architecture.emulated_cpu()],
        }
    }

    /// The systemd credentials that make a guest for trials faster. They last for one boot.
    pub(crate) fn tuning(self) -> Vec<(&'static str, String)> {
        match self {
            Self::Kvm => Vec::new(),
            // With ASLR, QEMU translates a program and its libraries again for each process.
            Self::Tcg => vec![("sysctl.extra", "kernel.randomize_va_space = 0\n".to_owned())],
        }
    }

    /// Timeout for a guest to boot and respond: ten times what an idle host needs, because tests share the host.
    pub(crate) fn boot_timeout(self) -> Duration {
        match self {
            Self::Kvm => Duration::from_secs(120),
            Self::Tcg => Duration::from_secs(1800),
        }
    }
}

fn probe(kernel: Option<&Path>) -> Result<(), KvmUnavailable> {
    Accelerator::check_host()?;
    let kernel = kernel.ok_or(KvmUnavailable::NoKernel)?;
    probe_boot(kernel)
}

fn can_virtualise(cpuinfo: &str) -> bool {
    cpuinfo
        .lines()
        .filter(|line| line.starts_with("flags"))
        .any(|line| line.split_whitespace().any(|flag| flag == "vmx" || flag == "svm"))
}

fn probe_boot(kernel: &Path) -> Result<(), KvmUnavailable> {
    let log = std::env::temp_dir().join(format!("kvm-probe-{}.log", std::process::id()));
    let host = Architecture::HOST;
    let mut child = Command::new(host.qemu())
        .args([
            "-M",
            host.machine(),
            "-nodefaults",
            "-display",
            "none",
            "-m",
            "256",
            "-no-reboot",
        ])
        .args(Accelerator::Kvm.arguments(host))
        .arg("-serial")
        .arg(format!("file:{}", log.display()))
        .arg("-kernel")
        .arg(kernel)
        .args(["-append", "console=ttyAMA0 console=ttyS0 panic=-1"])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map_err(|error| KvmUnavailable::Qemu {
            program: host.qemu().to_owned(),
            error,
        })?;
    let seen = clock::wait_for(PROBE_TIMEOUT, || poll_banner(&log, &mut child)).unwrap_or(false);
    // The probe guest may have exited already, so an error is ignored.
    let _ = child.kill();
    let _ = child.wait();
    let _ = fs::remove_file(&log);
    if seen { Ok(()) } else { Err(KvmUnavailable::GuestFailed) }
}

fn poll_banner(log: &Path, child: &mut Child) -> Option<bool> {
    let ended = child.try_wait().ok().flatten().is_some();
    let printed = fs::read(log).unwrap_or_default();
    if String::from_utf8_lossy(&printed).contains(KERNEL_BANNER) {
        return Some(true);
    }
    ended.then_some(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtualisation_is_detected_from_cpu_flags_only() {
        assert!(can_virtualise("model name: x\nflags\t\t: fpu vmx sse\n"));
        assert!(can_virtualise("flags\t\t: svm\n"));
        assert!(!can_virtualise("flags\t\t: fpu sse\nmodel name\t: vmx svm\n"));
        assert!(!can_virtualise("flags\t\t: vmxnet\n"));
        assert!(!can_virtualise(""));
    }
}
