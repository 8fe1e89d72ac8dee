# The inputs of the image build. The defaults are the outputs of `make image-inputs` and `make image-base`, so
#
#   packer build packer/image
#
# works in the root of the repository once they exist; an error names a missing one and the command that creates it.
# Inputs that all images share are in programs.pkr.hcl, other values in packer/vars.

variable "base_image" {
  type        = string
  description = "Bootable disk with the base system, from `provision image base`."
  default     = "target/images/debian-12-base.qcow2"
  validation {
    condition     = fileexists(abspath(var.base_image))
    error_message = "The base_image is missing: create it with `make image-base`, or set -var base_image=FILE."
  }
}

variable "base_checksum" {
  type        = string
  description = "sha256:HEX of the base_image, or none."
  default     = "none"
}

variable "ssh_key" {
  type        = string
  description = "Private key for this build only, with FILE.pub beside it. The finished image does not accept it."
  default     = "target/images/bake/key"
  validation {
    condition     = fileexists(abspath(var.ssh_key)) && fileexists(abspath("${var.ssh_key}.pub"))
    error_message = "The ssh_key or its .pub is missing: create both with `make image-inputs`, or set -var ssh_key=FILE."
  }
}

variable "output_dir" {
  type        = string
  description = "Directory for the finished disk. It must not exist, unless -force is set."
  default     = "target/images/bake/packer"
}

variable "accelerator" {
  type        = string
  description = "kvm or tcg. `provision image build` tests whether KVM works; an existing /dev/kvm is no proof."
  default     = "tcg"
  validation {
    condition     = var.accelerator == "tcg" || var.accelerator == "kvm"
    error_message = "The accelerator must be kvm or tcg."
  }
}

variable "memory_mib" {
  type        = number
  description = "Memory of the guest during the build, in MiB."
  default     = 1024
}

variable "cpus" {
  type        = number
  description = "CPUs of the guest during the build."
  default     = 2
}

variable "qemu_binary" {
  type        = string
  description = "QEMU for the guest's architecture."
  default     = "qemu-system-x86_64"
}

variable "machine_type" {
  type        = string
  description = "QEMU's machine type: q35, or virt for arm64."
  default     = "q35"
}

variable "emulated_cpu" {
  type        = string
  description = "CPU model without KVM."
  # cx16=off: Debian 13's kernels crash under QEMU's emulation of cmpxchg16b; other kernels do not need it.
  default = "max,cx16=off"
}

variable "firmware" {
  type        = string
  description = "UEFI firmware of the guest; empty for a BIOS."
  default     = ""
  validation {
    condition     = var.firmware == "" ? true : fileexists(var.firmware)
    error_message = "The firmware is missing: install qemu-efi-aarch64 for arm64 or ovmf for amd64, or set -var firmware=FILE."
  }
}
