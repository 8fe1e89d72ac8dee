//! Boots the guest of a bake only as far as the bake needs. None of these settings stays in the image.

use crate::base::BaseFiles;
use crate::description::BaseSystem;
use crate::support::architecture::Architecture;

/// A base system with this unit can boot just far enough for a bake.
const BAKE_TARGET: &str = "holdfast-bake.target";
/// The guest runs only the image's own code, as root. These settings halve its CPU time under emulation, mostly because
/// QEMU translates a library again for each random address.
const WITHOUT_HARDENING: &str =
    "norandmaps nokaslr no5lvl mitigations=off init_on_alloc=0 lsm=lockdown audit=0 cryptomgr.notests";
/// A busy host delays the guest's interrupts, for which the kernel would panic, and its units, which systemd would give up.
const FOR_BUSY_HOSTS: &str =
    "no_timer_check systemd.default_timeout_start_sec=1800 systemd.default_device_timeout_sec=1800";
/// Under emulation, each unit and each driver takes up to a second.
const UNUSED_UNITS: [&str; 9] = [
    "dev-hugepages.mount",
    "dev-mqueue.mount",
    "modprobe@.service",
    "sys-fs-fuse-connections.mount",
    "sys-kernel-config.mount",
    "sys-kernel-debug.mount",
    "sys-kernel-tracing.mount",
    "systemd-journal-flush.service",
    "systemd-random-seed.service",
];
/// No host needs these to boot, so they cannot be missed in an initrd that is built during the bake.
const UNUSED_DRIVERS: &str = "aesni_intel,evdev,lpc_ich,pcspkr,psmouse,serio_raw";
const WITHOUT_PC_DEVICES: [&str; 6] = ["-M", "sata=off,smbus=off", "-vga", "none", "-parallel", "none"];

/// Pairs of an option and its value; none if the system lacks [`BAKE_TARGET`].
pub(super) fn qemu_arguments(system: &BaseSystem, base: &BaseFiles) -> Vec<String> {
    if !system.file(&format!("etc/systemd/system/{BAKE_TARGET}")).exists() || !base.initrd.exists() {
        return Vec::new();
    }
    let masks = UNUSED_UNITS.map(|unit| format!("systemd.mask={unit}")).join(" ");
    let command_line = format!(
        "root=LABEL=root rw fsck.mode=skip console=ttyAMA0 console=ttyS0 net.ifnames=0 quiet {WITHOUT_HARDENING} \
         {FOR_BUSY_HOSTS} modprobe.blacklist={UNUSED_DRIVERS} {masks} systemd.unit={BAKE_TARGET}"
    );

    let [kernel, initrd] = [&base.kernel, &base.initrd].map(|path| path.display().to_string());
    let mut arguments = vec!["-kernel", &kernel, "-initrd", &initrd, "-append", &command_line];
    if Architecture::HOST == Architecture::Amd64 {
        arguments.extend(WITHOUT_PC_DEVICES);
    }
    arguments.into_iter().map(str::to_owned).collect()
}
