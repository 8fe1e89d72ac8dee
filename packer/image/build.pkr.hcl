# Copies the two binaries and the configuration into the guest, and runs the provisioner, which does everything else.
build {
  sources = ["source.qemu.debian"]

  provisioner "shell" {
    inline = [
      "set -eu",
      "mkdir -p ${local.staging} /run/provision",
      # `provision image sysprep` resets a host only if this file marks it as an image build.
      "touch /run/provision/bake",
    ]
  }

  provisioner "file" {
    source      = local.holdfast_binary
    destination = "${local.staging}/holdfast"
  }

  provisioner "file" {
    source      = local.provision_binary
    destination = "${local.staging}/provision"
  }

  provisioner "file" {
    source      = local.provision_file
    destination = "${local.staging}/provision.toml"
  }

  provisioner "shell" {
    inline = [
      "set -eu",
      "install -m 0755 ${local.staging}/holdfast ${local.staging}/provision /usr/bin/",
      "install -D -m 0640 ${local.staging}/provision.toml /etc/holdfast/provision.toml",
      "provision apply --root /",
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
