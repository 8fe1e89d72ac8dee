# Every lookup has a fallback, so that a missing input gives only the message of its variable. No `try` may
# contain a local: Packer 1.6 evaluates them in random order, and repeats only those that fail.
locals {
  prepared = try(jsondecode(file(abspath("${var.inputs}/inputs.json"))), {})

  base_image       = var.base_image != "" ? var.base_image : lookup(local.prepared, "base_image", "none")
  base_checksum    = var.base_checksum != "" ? var.base_checksum : var.base_image != "" ? "none" : lookup(local.prepared, "base_checksum", "none")
  holdfast_binary  = var.holdfast_binary != "" ? var.holdfast_binary : "${var.inputs}/holdfast"
  provision_binary = var.provision_binary != "" ? var.provision_binary : "${var.inputs}/provision"
  ssh_key          = var.ssh_key != "" ? var.ssh_key : "${var.inputs}/key"
  output_dir       = var.output_dir != "" ? var.output_dir : lookup(local.prepared, "out", "")

  image_dir  = contains(["single", "cluster"], var.image) ? "${lookup(local.prepared, "images", "")}/${var.image}" : var.image
  image_toml = fileexists(abspath("${local.image_dir}/image.toml")) ? file(abspath("${local.image_dir}/image.toml")) : "name = 'none'"
  image_name = var.image_name != "" ? var.image_name : regex_replace(local.image_toml, "(?ms)\\A.*?^[ \\t]*name\\s*=\\s*[\"']([^\"']+).*", "$1")

  accelerator  = var.accelerator != "" ? var.accelerator : lookup(local.prepared, "accelerator", "tcg")
  qemu_binary  = var.qemu_binary != "" ? var.qemu_binary : lookup(local.prepared, "qemu_binary", "")
  machine_type = var.machine_type != "" ? var.machine_type : lookup(local.prepared, "machine_type", "")
  emulated_cpu = var.emulated_cpu != "" ? var.emulated_cpu : lookup(local.prepared, "emulated_cpu", "")
  firmware     = var.firmware != "" ? var.firmware : lookup(local.prepared, "firmware", "")
  cpu_model    = local.accelerator == "kvm" ? "host" : local.emulated_cpu

  # Packer 1.6 has no option for it.
  firmware_arguments = local.firmware == "" ? [] : [["-bios", local.firmware]]

  # systemd writes this credential to /root/.ssh/authorized_keys at boot; sysprep removes the file.
  authorized_key = fileexists(abspath("${local.ssh_key}.pub")) ? base64encode(file(abspath("${local.ssh_key}.pub"))) : ""

  # Packer refuses an existing directory, so each build gets a new one. The post-processor removes them all.
  work_dir = "${var.inputs}/packer/${local.image_name}/${uuidv4()}"

  # For the image builder, which checks the description and attaches the binaries before it starts QEMU.
  request = jsonencode({
    inputs         = var.inputs
    image          = local.image_dir
    base           = local.base_image
    provision_file = var.provision_file
    holdfast       = local.holdfast_binary
    provision      = local.provision_binary
    qemu           = local.qemu_binary
    work           = local.work_dir
  })

  # The staging directory in the guest; it is not part of the image.
  staging = "/tmp/bake"
}
