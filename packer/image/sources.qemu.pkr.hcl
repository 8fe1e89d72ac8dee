source "qemu" "debian" {
  iso_url          = local.base_image
  iso_checksum     = local.base_checksum
  disk_image       = true
  skip_resize_disk = true
  format           = "qcow2"
  output_directory = local.work_dir
  vm_name          = "${local.image_name}.qcow2"

  accelerator  = local.accelerator
  qemu_binary  = abspath("${var.inputs}/qemu")
  machine_type = local.machine_type
  memory       = var.memory_mib
  cpus         = var.cpus != 0 ? var.cpus : local.accelerator == "kvm" ? 2 : 1
  headless     = true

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
  ssh_timeout            = "15m"
  ssh_handshake_attempts = 300
  host_port_min          = 21160
  host_port_max          = 21260
  shutdown_command       = "systemctl poweroff"
  shutdown_timeout       = "5m"

  # Packer's own -netdev listens on every address, and its -vnc ignores disable_vnc, so both are overridden.
  qemuargs = concat(local.firmware_arguments, [
    ["-holdfast-bake", local.request],
    ["-cpu", local.cpu_model],
    ["-display", "none"],
    ["-vnc", "none"],
    ["-serial", "file:${var.inputs}/${local.image_name}.serial.log"],
    ["-netdev", "user,id=user.0,hostfwd=tcp:127.0.0.1:{{ .SSHHostPort }}-:22"],
    ["-smbios", "type=11,value=io.systemd.credential.binary:ssh.authorized_keys.root=${local.authorized_key}"],
  ])
}
