# Like packer/image: copies the two binaries and the configuration into the guest, and runs the provisioner.
build {
  sources = [
    "source.amazon-ebs.debian",
    "source.googlecompute.debian",
  ]

  provisioner "shell" {
    execute_command = local.as_root
    inline = [
      "set -eu",
      # The first boot may still be installing keys and growing the disk.
      "cloud-init status --wait >/dev/null || true",
      "mkdir -p ${local.staging} /run/provision",
      "chmod 1777 ${local.staging}",
      # `provision image sysprep` resets a host only if this file marks it as an image build.
      "touch /run/provision/bake",
    ]
  }

  provisioner "file" {
    source      = var.holdfast_binary
    destination = "${local.staging}/holdfast"
  }

  provisioner "file" {
    source      = var.provision_binary
    destination = "${local.staging}/provision"
  }

  provisioner "file" {
    source      = var.provision_file
    destination = "${local.staging}/provision.toml"
  }

  provisioner "file" {
    source      = "${path.root}/../../images/debian-12/files/etc/systemd/system/provision-first-boot.service"
    destination = "${local.staging}/provision-first-boot.service"
  }

  provisioner "file" {
    source      = "${path.root}/../../images/debian-12/files/etc/profile.d/holdfast.sh"
    destination = "${local.staging}/holdfast.sh"
  }

  provisioner "file" {
    source      = "${path.root}/../../images/debian-12/files/usr/lib/holdfast/provision.d/10-node-exporter.toml"
    destination = "${local.staging}/10-node-exporter.toml"
  }

  provisioner "shell" {
    execute_command = local.as_root
    inline = [
      "set -eu",
      "apt-get update --quiet",
      "DEBIAN_FRONTEND=noninteractive apt-get install --quiet --yes --no-install-recommends prometheus-node-exporter",
      "install -m 0755 ${local.staging}/holdfast ${local.staging}/provision /usr/bin/",
      "install -D -m 0640 ${local.staging}/provision.toml /etc/holdfast/provision.toml",
      "install -m 0644 ${local.staging}/provision-first-boot.service /etc/systemd/system/",
      "install -m 0644 ${local.staging}/holdfast.sh /etc/profile.d/",
      "install -D -m 0644 -t /usr/lib/holdfast/provision.d ${local.staging}/10-node-exporter.toml",
      "printf '[node]\\nuse_local_disk = %s\\n[preflight]\\naccept_network_storage = %s\\n' ${var.use_local_disk} ${var.accept_network_storage} >/usr/lib/holdfast/provision.d/10-cloud.toml",
      "systemctl enable provision-first-boot.service",
      "provision apply --root /",
      "provision image sysprep",
    ]
  }

  post-processor "manifest" {
    output     = "target/images/${var.image_name}.cloud.json"
    strip_path = true
    custom_data = {
      architecture = var.architecture
    }
  }
}
