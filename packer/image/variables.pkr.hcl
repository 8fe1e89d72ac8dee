# make image-inputs          # without the sources: provision image inputs
# packer init packer/image   # not with Packer 1.6
# packer build packer/image  # or: packer build -var image=cluster packer/image
#
# A variable with an empty default takes its value from the prepared inputs (locals.pkr.hcl). Paths are relative to the
# directory in which packer is called. Packer's functions resolve relative paths differently, so they get absolute ones.

variable "image" {
  type        = string
  description = "single, cluster, or the directory of another image description."
  default     = "single"
  validation {
    condition     = contains(["single", "cluster"], var.image) || try(fileexists(abspath("${var.image}/image.toml")), false)
    error_message = "The image must be single, cluster, or a directory with an image.toml."
  }
}

variable "inputs" {
  type        = string
  description = "The directory that `provision image inputs` has prepared."
  default     = "target/images/bake"
  validation {
    condition     = try(length([for file in jsondecode(file(abspath("${var.inputs}/inputs.json"))).files : file if ! fileexists(file)]) == 0, false)
    error_message = "The inputs are missing: run `make image-inputs`, or `provision image inputs` without the sources."
  }
}

variable "output_dir" {
  type        = string
  description = "Directory for the image, its manifest, SBOM and checksums; by default target/images."
  default     = ""
}

variable "image_name" {
  type        = string
  description = "Name of the image, without a file extension; by default the name in its image.toml."
  default     = ""
  validation {
    condition     = regex_replace(var.image_name, "^[A-Za-z0-9][A-Za-z0-9+.-]*$", "") == ""
    error_message = "The image_name must start with a letter or digit, and may contain only letters, digits, '+', '-' and '.'."
  }
}

variable "provision_file" {
  type        = string
  description = "The configuration that the provisioner applies in the guest; by default the image's provision.toml."
  default     = ""
  validation {
    condition     = var.provision_file == "" || try(fileexists(abspath(var.provision_file)), false)
    error_message = "The provision_file is missing: name an existing file, or omit the variable."
  }
}

variable "holdfast_binary" {
  type        = string
  description = "The server, built for the image's release and stripped."
  default     = ""
  validation {
    condition     = var.holdfast_binary == "" || try(fileexists(abspath(var.holdfast_binary)), false)
    error_message = "The holdfast_binary is missing: name an existing file, or omit the variable."
  }
}

variable "provision_binary" {
  type        = string
  description = "The provisioner, built for the image's release and stripped."
  default     = ""
  validation {
    condition     = var.provision_binary == "" || try(fileexists(abspath(var.provision_binary)), false)
    error_message = "The provision_binary is missing: name an existing file, or omit the variable."
  }
}

variable "base_image" {
  type        = string
  description = "Bootable disk with the base system, from `provision image base`."
  default     = ""
  validation {
    condition     = var.base_image == "" || try(fileexists(abspath(var.base_image)), false)
    error_message = "The base_image is missing: name an existing file, or omit the variable."
  }
}

variable "base_checksum" {
  type        = string
  description = "sha256:HEX of the base_image, or none."
  default     = ""
}

variable "ssh_key" {
  type        = string
  description = "Private key for this build only, with FILE.pub beside it. The finished image does not accept it."
  default     = ""
  validation {
    condition     = var.ssh_key == "" || try(fileexists(abspath(var.ssh_key)) && fileexists(abspath("${var.ssh_key}.pub")), false)
    error_message = "The ssh_key or its .pub is missing: name an existing file, or omit the variable."
  }
}

variable "accelerator" {
  type        = string
  description = "kvm, or tcg for emulation; by default kvm if a test guest booted with it."
  default     = ""
  validation {
    condition     = contains(["", "kvm", "tcg"], var.accelerator)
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
  description = "CPUs of the guest during the build; by default 2 with KVM, and 1 under emulation, where CPUs wait for each other."
  default     = 0
}

variable "qemu_binary" {
  type        = string
  description = "QEMU for the guest's architecture."
  default     = ""
}

variable "machine_type" {
  type        = string
  description = "QEMU's machine type; by default q35, or virt on arm64."
  default     = ""
}

variable "emulated_cpu" {
  type        = string
  description = "CPU model without KVM."
  default     = ""
}

variable "firmware" {
  type        = string
  description = "UEFI firmware of the guest; by default a BIOS on amd64."
  default     = ""
  validation {
    condition     = var.firmware == "" || try(fileexists(abspath(var.firmware)), false)
    error_message = "The firmware is missing: install qemu-efi-aarch64 for arm64 or ovmf for amd64, or set -var firmware=FILE."
  }
}
