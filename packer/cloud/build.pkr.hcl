# Like packer/image: copies the two binaries and the image's description into the guest, and runs the provisioner.
build {
  sources = [
    "source.amazon-ebs.debian",
    "source.googlecompute.debian",
  ]

  # Copied inputs still name the descriptions in the original directory. Only the shell can tell a copy from a link.
  provisioner "shell-local" {
    environment_vars = ["FOUND=${local.top}${var.inputs}", "INPUTS=${lookup(local.prepared, "dir", "")}"]
    inline = [
      "test -n \"$INPUTS\" || exit 0",
      "test \"$FOUND\" -ef \"$INPUTS\" || { echo \"The inputs are a copy of $INPUTS: run 'provision image inputs' again\"; exit 1; }",
    ]
  }

  # Collects the configuration, packages, files and scripts of the image's description in one archive.
  provisioner "shell-local" {
    environment_vars = [
      "BUILDER=${lookup(local.prepared, "builder", "provision-image")}",
      "IMAGES=${local.images}",
      "IMAGE=${local.image_dir}",
      "OWN_NAME=${var.image_name == "" ? local.image_name : ""}",
      "SYSTEM=${var.debian_release == "" ? "debian-${local.debian_release}" : ""}",
      "CONFIG=${var.provision_file}",
      "ARCHIVE=${local.archive}-${source.type}.tar",
    ]
    inline = [
      "\"$BUILDER\" stage --images \"$IMAGES\" --image \"$IMAGE\" $${OWN_NAME:+--name \"$OWN_NAME\"} $${SYSTEM:+--system \"$SYSTEM\"} $${CONFIG:+--provision-file \"$CONFIG\"} --archive \"$ARCHIVE\" 2>&1",
    ]
  }

  provisioner "shell" {
    execute_command = local.as_root
    inline = [
      "set -eu",
      # The first boot may still be installing keys and growing the disk.
      "cloud-init status --wait >/dev/null || true",
      "mkdir -p ${local.staging}",
      "chmod 1777 ${local.staging}",
    ]
  }

  provisioner "file" {
    source      = "${local.archive}-${source.type}.tar"
    destination = "${local.staging}/description.tar"
    generated   = true
  }

  provisioner "shell-local" {
    environment_vars = ["ARCHIVE=${local.archive}-${source.type}.tar"]
    inline           = ["rm \"$ARCHIVE\""]
  }

  provisioner "file" {
    source      = local.holdfast_binary
    destination = "${local.staging}/holdfast"
  }

  provisioner "file" {
    source      = local.provision_binary
    destination = "${local.staging}/provision"
  }

  provisioner "shell" {
    execute_command  = local.as_root
    environment_vars = ["NAME=${local.image_name}", "STAGING=${local.staging}", "USE_LOCAL_DISK=${var.use_local_disk}", "ACCEPT_NETWORK_STORAGE=${var.accept_network_storage}"]
    script           = "${path.root}/install.sh"
  }

  post-processor "manifest" {
    output     = "${local.top}target/images/${local.image_name}.cloud.json"
    strip_path = true
    custom_data = {
      architecture = var.architecture
    }
  }
}
