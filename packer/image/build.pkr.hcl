# Prints the mistakes of the description, beside the next build. That one refuses to start its guest, but cannot say why.
source "null" "description" {
  communicator = "none"
}

build {
  sources = ["source.null.description"]

  provisioner "shell-local" {
    environment_vars = ["BUILDER=${lookup(local.prepared, "builder", "")}", "REQUEST=${local.request}"]
    inline           = ["\"$BUILDER\" check-bake \"$REQUEST\" 2>&1"]
  }
}

# Copies the two binaries and the image's description into the guest, and runs the provisioner, which does everything else.
build {
  sources = ["source.qemu.debian"]

  # Collects the configuration, packages, files and scripts of the image's description in one archive.
  provisioner "shell-local" {
    environment_vars = [
      "BUILDER=${lookup(local.prepared, "builder", "")}",
      "INPUTS=${var.inputs}",
      "IMAGE=${local.image_dir}",
      "NAME=${local.image_name}",
      "BASE=${local.base_image}",
      "CONFIG=${var.provision_file}",
      "ARCHIVE=${local.work_dir}/description.tar",
    ]
    inline = [
      "\"$BUILDER\" stage --inputs \"$INPUTS\" --image \"$IMAGE\" --name \"$NAME\" --base \"$BASE\" $${CONFIG:+--provision-file \"$CONFIG\"} --archive \"$ARCHIVE\" 2>&1",
    ]
  }

  provisioner "file" {
    source      = "${local.work_dir}/description.tar"
    destination = "/tmp/description.tar"
    generated   = true
  }

  provisioner "shell" {
    inline = [
      "set -eu",
      "tar --extract --blocking-factor 2048 --touch --file /dev/disk/by-id/virtio-binaries --directory /usr/bin",
      "mkdir -p ${local.staging} /run/provision",
      "tar --extract --no-same-owner --touch --file /tmp/description.tar --directory ${local.staging}",
      "install -D -m 0640 ${local.staging}/provision.toml /etc/holdfast/provision.toml",
      "bash ${local.staging}/install.sh",
      "echo Installing Holdfast",
      "provision apply --root /",
      # `provision image sysprep` resets a host only if this file marks it as an image build.
      "touch /run/provision/bake",
      "provision image sysprep",
    ]
  }

  post-processors {
    # Compresses the disk, and writes the manifest, the SBOM and the checksums. `provision image build` relies on it too.
    post-processor "shell-local" {
      environment_vars = [
        "BUILDER=${lookup(local.prepared, "builder", "")}",
        "INPUTS=${var.inputs}",
        "IMAGE=${local.image_dir}",
        "NAME=${local.image_name}",
        "BASE=${local.base_image}",
        "DISK=${local.work_dir}/${local.image_name}.qcow2",
        "OUT=${local.output_dir}",
      ]
      inline = [
        "\"$BUILDER\" finish --inputs \"$INPUTS\" --image \"$IMAGE\" --name \"$NAME\" --base \"$BASE\" --disk \"$DISK\" --out \"$OUT\" 2>&1",
      ]
    }
    post-processor "artifice" {
      files = ["${local.output_dir}/${local.image_name}.qcow2"]
    }
  }
}
