# packer/image on an arm64 host, which builds the base system and the binaries for arm64.
qemu_binary  = "qemu-system-aarch64"
machine_type = "virt"
emulated_cpu = "max"
firmware     = "/usr/share/qemu-efi-aarch64/QEMU_EFI.fd"
