//! Checks for the tools of a build before it starts, so that the user can install all missing ones at once.

use std::collections::BTreeSet;
use std::path::Path;

use provision_base::hint::Hint;
use provision_base::subprocess::SubprocessError;

use crate::support::architecture::Architecture;
use crate::support::error::ImageError;
use crate::support::programs::first_file;

/// The name of a program or the absolute path of a file, and its Debian package.
type Tool = (&'static str, &'static str);

pub(crate) fn for_base() -> Vec<Tool> {
    let mut tools = vec![
        ("mmdebstrap", "mmdebstrap"),
        ("dpkg-architecture", "dpkg-dev"),
        (
            "/usr/share/keyrings/debian-archive-keyring.gpg",
            "debian-archive-keyring",
        ),
        ("systemctl", "systemd"),
        ("mke2fs", "e2fsprogs"),
        ("sfdisk", "fdisk"),
        ("mformat", "mtools"),
        ("qemu-img", "qemu-utils"),
    ];
    if Architecture::HOST.has_bios() {
        tools.extend([
            ("grub-mkimage", "grub-common"),
            ("/usr/lib/grub/i386-pc/boot.img", "grub-pc-bin"),
        ]);
    }
    tools
}

/// The inputs also serve the cloud templates, which need no QEMU, and Packer may be installed later.
pub(crate) fn for_inputs() -> Vec<Tool> {
    let mut tools = for_base();
    tools.extend([("strip", "binutils"), ("ssh-keygen", "openssh-client")]);
    tools
}

pub(crate) fn for_bake() -> Vec<Tool> {
    let host = Architecture::HOST;
    let emulator = if host == Architecture::Arm64 {
        "qemu-system-arm"
    } else {
        "qemu-system-x86"
    };
    let mut tools = for_inputs();
    tools.extend([(host.qemu(), emulator), ("packer", "packer")]);
    tools.extend(host.required_firmware().map(|firmware| (firmware, "qemu-efi-aarch64")));
    tools
}

pub(crate) fn require(tools: &[Tool]) -> Result<(), ImageError> {
    // Subprocesses are also searched in /usr/sbin. Joining leaves an absolute path as it is.
    let is_missing = |name: &str| first_file(&[&Path::new("/usr/sbin").join(name)], name).is_none();
    let missing = tools.iter().filter(|(name, _)| is_missing(name));
    let packages: BTreeSet<_> = missing.map(|(_, package)| *package).collect();
    if packages.is_empty() {
        return Ok(());
    }
    let error = ImageError::from(SubprocessError::MissingPackages {
        packages: packages.into_iter().collect(),
    });
    Err(error.hint(Hint::text(
        "install the packages of these names with apt; HashiCorp also publishes Packer",
    )))
}
