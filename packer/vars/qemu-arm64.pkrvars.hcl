# packer/image on an arm64 host. `provision image inputs` selects the same values there.
qemu_binary  = "qemu-system-aarch64"
machine_type = "virt"
emulated_cpu = "max"
firmware     = "/usr/share/qemu-efi-aarch64/QEMU_EFI.fd"
