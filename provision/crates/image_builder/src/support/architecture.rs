//! The CPU architecture of an image, which is always that of the build host.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Architecture {
    Amd64,
    Arm64,
}

impl Architecture {
    /// The architecture of the build host.
    pub(crate) const HOST: Self = if cfg!(target_arch = "aarch64") {
        Self::Arm64
    } else {
        Self::Amd64
    };

    /// The Debian architecture name.
    pub(crate) fn debian(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// The Rust target triple.
    #[cfg(test)]
    pub(crate) fn rust_target(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64-unknown-linux-gnu",
            Self::Arm64 => "aarch64-unknown-linux-gnu",
        }
    }

    /// The path of glibc's dynamic loader, which the ABI fixes.
    pub(crate) fn loader(self) -> &'static str {
        match self {
            Self::Amd64 => "/lib64/ld-linux-x86-64.so.2",
            Self::Arm64 => "/lib/ld-linux-aarch64.so.1",
        }
    }

    /// The GPT type of the root partition. systemd-repart grows only a partition of the machine's own type.
    pub(crate) fn root_partition_type(self) -> &'static str {
        match self {
            Self::Amd64 => "4F68BCE3-E8CD-4DB1-96E7-FBCAF984B709",
            Self::Arm64 => "B921B045-1DF0-41C3-AF44-4C6F280D3FAE",
        }
    }

    /// The QEMU system emulator binary.
    pub(crate) fn qemu(self) -> &'static str {
        match self {
            Self::Amd64 => "qemu-system-x86_64",
            Self::Arm64 => "qemu-system-aarch64",
        }
    }

    /// The QEMU machine type.
    pub(crate) fn machine(self) -> &'static str {
        match self {
            Self::Amd64 => "q35",
            Self::Arm64 => "virt",
        }
    }

    /// The emulated CPU model for running an image. The emulation of newer instructions makes a boot slower.
    pub(crate) fn emulated_cpu(self) -> &'static str {
        match self {
            Self::Amd64 => "qemu64,cx16=off,ssse3=on,sse4.1=on,sse4.2=on,popcnt=on",
            Self::Arm64 => "max",
        }
    }

    /// The emulated CPU model for a bake, in which an image's script may run any program. Debian 13 kernels crash under
    /// emulation without cx16=off. The other features are slow to emulate, and no program requires them.
    pub(crate) fn emulated_cpu_for_bake(self) -> &'static str {
        match self {
            Self::Amd64 => "max,cx16=off,erms=off,fsrm=off,pku=off,smap=off,svm=off",
            Self::Arm64 => "max",
        }
    }

    /// The firmware that a guest needs to boot; on amd64, QEMU's bundled BIOS suffices.
    pub(crate) fn required_firmware(self) -> Option<&'static str> {
        match self {
            Self::Amd64 => None,
            Self::Arm64 => Some("/usr/share/qemu-efi-aarch64/QEMU_EFI.fd"),
        }
    }

    /// GRUB's UEFI target name.
    pub(crate) fn grub_uefi(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64-efi",
            Self::Arm64 => "arm64-efi",
        }
    }

    /// The architecture suffix in the names of UEFI executables.
    pub(crate) fn uefi(self) -> &'static str {
        match self {
            Self::Amd64 => "x64",
            Self::Arm64 => "aa64",
        }
    }

    /// The Secure Boot firmware, and its variable store with the standard keys enrolled.
    pub(crate) fn secure_firmware(self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::Amd64 => Some((
                "/usr/share/OVMF/OVMF_CODE_4M.secboot.fd",
                "/usr/share/OVMF/OVMF_VARS_4M.ms.fd",
            )),
            Self::Arm64 => None,
        }
    }

    /// Whether machines of this architecture can boot from a BIOS.
    pub(crate) fn has_bios(self) -> bool {
        self == Self::Amd64
    }
}
