locals {
  cpu_model = var.accelerator == "kvm" ? "host" : var.emulated_cpu

  # Packer 1.6 has no option for it.
  firmware_arguments = var.firmware == "" ? [] : [["-bios", var.firmware]]

  # systemd writes this credential to /root/.ssh/authorized_keys at boot; sysprep removes the file.
  authorized_key = base64encode(file(abspath("${var.ssh_key}.pub")))

  # The staging directory in the guest; it is not part of the image.
  staging = "/tmp/bake"
}
