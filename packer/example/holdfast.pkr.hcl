# Bakes Holdfast into your own base, such as Debian's "genericcloud" image. Needs Packer 1.9.5 or later; see docs/guides/own-template.md.
#   packer plugins install github.com/hashicorp/qemu    # from Packer 1.10 on
#   ssh-keygen -t ed25519 -N "" -f build-key
#   packer build -var base=debian.qcow2 -var package=holdfast.deb packer/example

variable "base" { type = string }
variable "package" { type = string }
variable "configuration" { default = "cluster" } # or single, or the path of an uploaded provision.toml
variable "accelerator" { default = "kvm" }       # tcg emulates the CPU

# Only this block depends on the platform. Any source will do whose user may run sudo without a password.
source "qemu" "base" {
  iso_url      = var.base
  iso_checksum = "none" # for a download: "file:https://.../SHA512SUMS"
  disk_image   = true
  disk_size    = "16G"
  disk_discard = "unmap"
  vm_name      = "holdfast.qcow2"
  accelerator  = var.accelerator
  memory       = 1024
  headless     = true
  qemuargs     = [["-netdev", "user,id=user.0,hostfwd=tcp:127.0.0.1:{{ .SSHHostPort }}-:22"]] # SSH only on loopback

  # This seed lets Packer log in. The finished image does not accept the key.
  cd_label             = "cidata"
  cd_content           = { user-data = "#cloud-config\n{}", meta-data = jsonencode({ public-keys = file(abspath("build-key.pub")) }) }
  ssh_username         = "debian"
  ssh_private_key_file = "build-key"
  ssh_timeout          = "20m"
  shutdown_command     = "sudo systemctl poweroff"
}

build {
  sources = ["source.qemu.base"]

  # Step 1: upload the package.
  provisioner "file" {
    source      = var.package
    destination = "/tmp/holdfast.deb"
  }

  # Step 2: install it. Your own provisioners go before this one, which removes the guest's identity and SSH keys.
  provisioner "shell" {
    inline = [
      "sudo cloud-init status --wait || true", # it may still be using apt
      "sudo apt-get install --yes -o DPkg::Lock::Timeout=600 /tmp/holdfast.deb",
      "sudo provision image install ${var.configuration} --yes",
    ]
  }
}
