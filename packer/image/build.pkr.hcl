# provision image inputs     # in a checkout: make image-inputs
# packer init packer/image   # only with Packer 1.10 or later
# packer build packer/image  # or: packer build -var image=cluster packer/image
#
# Earlier versions have the QEMU builder built in. For later ones, the first command writes `required_plugins` into a second file.

source "qemu" "debian" {
  iso_url          = local.base_image
  iso_checksum     = local.base_checksum
  disk_image       = true
  skip_resize_disk = true
  format           = "qcow2"
  output_directory = local.work_dir
  vm_name          = "${local.image_name}.qcow2"

  accelerator  = local.accelerator
  qemu_binary  = local.qemu_binary
  machine_type = local.machine_type
  memory       = var.memory_mib
  cpus         = var.cpus != 0 ? var.cpus : local.accelerator == "kvm" ? 2 : 1
  display      = "none"

  # An interrupted build starts over, so nothing has to be synced before its end.
  disk_cache         = "unsafe"
  disk_discard       = "unmap"
  disk_detect_zeroes = "unmap"
  disk_interface     = "virtio"
  skip_compaction    = true
  net_device         = "virtio-net-pci"
  disable_vnc        = true

  boot_wait              = "1s"
  communicator           = "ssh"
  ssh_username           = "root"
  ssh_private_key_file   = local.ssh_key
  ssh_timeout            = "30m"
  ssh_handshake_attempts = 300
  host_port_min          = 21160
  host_port_max          = 21260
  shutdown_command       = "systemctl poweroff"
  shutdown_timeout       = "30m"

  # Packer's own -netdev listens on every address, and its -vnc ignores disable_vnc, so both are overridden.
  qemuargs = concat(local.firmware_arguments, local.quick_boot, [
    ["-cpu", local.cpu_model],
    ["-display", "none"],
    ["-vnc", "none"],
    ["-serial", "file:${local.inputs}/${local.image_name}.serial.log"],
    ["-netdev", "user,id=user.0,hostfwd=tcp:127.0.0.1:{{ .SSHHostPort }}-:22"],
    ["-smbios", "type=11,value=io.systemd.credential.binary:ssh.authorized_keys.root=${local.authorized_key}"],
    ["-device", "virtio-net-pci,netdev=user.0"],

    # The binaries are attached as disks, because an upload through SSH is slow under emulation.
    ["-blockdev", "driver=file,read-only=on,node-name=holdfast,filename=${replace(local.holdfast_binary, ",", ",,")}"],
    ["-blockdev", "driver=file,read-only=on,node-name=provision,filename=${replace(local.provision_binary, ",", ",,")}"],
    ["-device", "virtio-blk-pci,drive=holdfast,serial=holdfast"],
    ["-device", "virtio-blk-pci,drive=provision,serial=provision"],
  ])
}

build {
  sources = ["source.qemu.debian"]

  # Copied inputs still name the original directory, whose image the bake would replace. Only the shell can tell a copy from a link.
  provisioner "shell-local" {
    environment_vars = ["FOUND=${local.found_in}", "INPUTS=${local.inputs}"]
    inline           = ["test \"$FOUND\" -ef \"$INPUTS\" || { echo \"The inputs are a copy of $INPUTS: run 'provision image inputs' again\"; exit 1; }"]
  }

  # Checks the image's description, and collects its configuration, packages, files and scripts in one archive.
  provisioner "shell-local" {
    environment_vars = local.environment
    inline = [
      "\"$BUILDER\" stage ${local.arguments} $${OWN_NAME:+--name=\"$OWN_NAME\"} $${CONFIG:+--provision-file \"$CONFIG\"} --archive \"$WORK/description.tar\" 2>&1",
      "stat --dereference --format %s \"$HOLDFAST\" >\"$WORK/holdfast.size\"",
      "stat --dereference --format %s \"$PROVISION\" >\"$WORK/provision.size\"",
      "tar --append --file \"$WORK/description.tar\" --directory \"$WORK\" holdfast.size provision.size",
    ]
  }

  provisioner "file" {
    source      = "${local.work_dir}/description.tar"
    destination = "/tmp/description.tar"
    generated   = true
  }

  # Packer would list these among its results.
  provisioner "shell-local" {
    environment_vars = local.environment
    inline           = ["rm \"$WORK/description.tar\" \"$WORK\"/*.size"]
  }

  provisioner "shell" {
    inline = [
      "set -eu",
      "mkdir ${local.staging}",
      "tar --extract --no-same-owner --touch --file /tmp/description.tar --directory ${local.staging}",
      # A disk is rounded up to whole sectors.
      "for name in holdfast provision; do",
      "  read -r size <${local.staging}/$name.size",
      "  dd if=/dev/disk/by-id/virtio-$name of=/usr/bin/$name bs=1M count=$size iflag=count_bytes status=none",
      "done",
      "chmod 0755 /usr/bin/holdfast /usr/bin/provision",
      "install -D -m 0640 ${local.staging}/provision.toml /etc/holdfast/provision.toml",
      "bash ${local.staging}/install.sh",
      "echo Installing Holdfast",
      "provision image install /etc/holdfast/provision.toml --name ${local.image_name} --yes",
    ]
  }

  post-processors {
    # Compresses the disk, and writes the manifest, the SBOM and the checksums. `provision image build` relies on it too.
    post-processor "shell-local" {
      environment_vars = local.environment
      inline           = ["\"$BUILDER\" finish ${local.arguments} --name \"$NAME\" --disk \"$WORK/$NAME.qcow2\" --out \"$OUT\" 2>&1"]
    }
    post-processor "artifice" {
      files = ["${local.output_dir}/${local.image_name}.qcow2"]
    }
  }
}

# Every lookup has a fallback, so that a missing input gives only one message. No `try` may
# contain a local: Packer 1.6 evaluates them in random order, and repeats only those that fail.
locals {
  prepared = try(jsondecode(try(file(abspath("${var.inputs}/inputs.json")), file("../../${var.inputs}/inputs.json"))), {})
  inputs   = lookup(local.prepared, "dir", var.inputs)
  found_in = fileexists(abspath("${var.inputs}/inputs.json")) ? var.inputs : abspath("${path.root}/../../${var.inputs}")

  # A validation block cannot find files relative to the template. This fails instead, with the text in its message.
  has_inputs = distinct([for name in lookup(local.prepared, "files", ["/nonexistent"]) : fileexists(name)]) == distinct([true])
  assertion  = local.has_inputs ? "" : file("/ -- The inputs are missing: run `provision image inputs`, or `make image-inputs` in a checkout")

  # Inputs from before `provision image export` still name the built-in descriptions.
  is_superseded = fileexists(lookup(local.prepared, "superseded_by", "/nonexistent"))
  images_check  = local.is_superseded ? file("/ -- The inputs ignore your new directory images: run `provision image inputs` again") : ""

  base_image       = var.base_image != "" ? var.base_image : lookup(local.prepared, "base_image", "none")
  base_checksum    = var.base_checksum != "" ? var.base_checksum : var.base_image != "" ? "none" : lookup(local.prepared, "base_checksum", "none")
  holdfast_binary  = var.holdfast_binary != "" ? var.holdfast_binary : "${local.inputs}/holdfast"
  provision_binary = var.provision_binary != "" ? var.provision_binary : "${local.inputs}/provision"
  ssh_key          = var.ssh_key != "" ? var.ssh_key : "${local.inputs}/key"
  output_dir       = var.output_dir != "" ? var.output_dir : lookup(local.prepared, "out", "")

  image_dir = contains(["single", "cluster"], var.image) ? "${lookup(local.prepared, "images", "")}/${var.image}" : var.image

  # Only the builder reads an image.toml. An image of which it has no summary is presumed to have the name of its
  # directory. `stage` fails if the name is another one.
  dir_name     = basename(abspath(local.image_dir))
  summary_file = abspath("${local.inputs}/summaries/${local.dir_name}.json")
  summary      = jsondecode(fileexists(local.summary_file) ? file(local.summary_file) : "{}")
  image_name   = var.image_name != "" ? var.image_name : lookup(local.summary, "name", local.dir_name)

  accelerator  = var.accelerator != "" ? var.accelerator : lookup(local.prepared, "accelerator", "tcg")
  qemu_binary  = var.qemu_binary != "" ? var.qemu_binary : lookup(local.prepared, "qemu_binary", "")
  machine_type = var.machine_type != "" ? var.machine_type : lookup(local.prepared, "machine_type", "")
  emulated_cpu = var.emulated_cpu != "" ? var.emulated_cpu : lookup(local.prepared, "emulated_cpu", "")
  firmware     = var.firmware != "" ? var.firmware : lookup(local.prepared, "firmware", "")
  cpu_model    = local.accelerator == "kvm" ? "host" : local.emulated_cpu

  # Packer 1.6 has no option for it.
  firmware_arguments = local.firmware == "" ? [] : [["-bios", local.firmware]]

  # These boot the prepared base system only as far as a bake needs.
  quick_boot = [for pair in chunklist(compact(lookup(local.prepared, "quick_boot", [])), 2) : pair if var.base_image == ""]

  # systemd writes this credential to /root/.ssh/authorized_keys at boot; `provision image install` removes the file.
  authorized_key = fileexists(abspath("${local.ssh_key}.pub")) ? base64encode(file(abspath("${local.ssh_key}.pub"))) : ""

  # Packer refuses an existing directory, so each build gets a new one. The post-processor removes the earlier ones.
  work_dir = "${local.inputs}/packer/${local.image_name}/${uuidv4()}"

  # For the steps on this host. The shell takes the paths from its environment, so they may have any characters.
  environment = [
    "BUILDER=${lookup(local.prepared, "builder", "")}",
    "INPUTS=${local.inputs}",
    "IMAGE=${local.image_dir}",
    "NAME=${local.image_name}",
    "OWN_NAME=${var.image_name == "" ? local.image_name : ""}",
    "BASE=${local.base_image}",
    "CONFIG=${var.provision_file}",
    "HOLDFAST=${local.holdfast_binary}",
    "PROVISION=${local.provision_binary}",
    "WORK=${local.work_dir}",
    "OUT=${local.output_dir}",
  ]
  arguments = "--inputs \"$INPUTS\" --image \"$IMAGE\" --base \"$BASE\""

  # The staging directory in the guest; it is not part of the image.
  staging = "/tmp/bake"
}

# A variable with an empty default takes its value from the prepared inputs. Paths are relative to the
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
  description = "The directory that `provision image inputs` has prepared. A relative one may also be beside the directory packer."
  default     = "target/images/bake"
}

variable "output_dir" {
  type        = string
  description = "Directory for the image, its manifest, SBOM and checksums; by default target/images."
  default     = ""
}

variable "image_name" {
  type        = string
  description = "Name of the image, without a file extension; by default the name that `provision image inputs` has read from its image.toml."
  default     = ""
  validation {
    condition     = regex_replace(var.image_name, "^[A-Za-z0-9][A-Za-z0-9+.-]*$", "") == ""
    error_message = "The image_name must start with a letter or digit, and may contain only letters, digits, '+', '-' and '.'."
  }
}

variable "provision_file" {
  type        = string
  description = "Settings that add to those of the image, in place of a provision.toml beside its description."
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
