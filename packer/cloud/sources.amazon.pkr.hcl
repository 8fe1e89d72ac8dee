source "amazon-ebs" "debian" {
  region          = var.amazon_region
  instance_type   = var.amazon_instance_type
  ami_name        = local.cloud_name
  ami_description = "holdfast on Debian ${var.debian_release}, ${var.architecture}"
  ena_support     = true
  encrypt_boot    = true
  kms_key_id      = var.amazon_kms_key
  ssh_username    = "admin"

  source_ami_filter {
    filters = {
      name                = "debian-${var.debian_release}-${var.architecture}-*"
      architecture        = var.architecture == "arm64" ? "arm64" : "x86_64"
      root-device-type    = "ebs"
      virtualization-type = "hvm"
    }
    # Debian's own account, see https://wiki.debian.org/Cloud/AmazonEC2Image
    owners      = ["136693071363"]
    most_recent = true
  }

  launch_block_device_mappings {
    device_name           = "/dev/xvda"
    volume_type           = "gp3"
    volume_size           = var.disk_gib
    iops                  = 3000
    throughput            = 125
    delete_on_termination = true
  }

  tags = {
    Name         = local.cloud_name
    Image        = var.image_name
    Architecture = var.architecture
    MadeFrom     = "{{ .SourceAMIName }}"
  }
}
