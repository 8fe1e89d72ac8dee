source "amazon-ebs" "debian" {
  region          = var.amazon_region
  instance_type   = var.amazon_instance_type
  ami_name        = local.cloud_name
  ami_description = "holdfast on Debian ${local.debian_release}, ${var.architecture}"
  ena_support     = true
  encrypt_boot    = true
  kms_key_id      = var.amazon_kms_key
  ssh_username    = "admin"

  vpc_id                      = var.amazon_vpc
  subnet_id                   = var.amazon_subnet
  security_group_ids          = var.amazon_security_groups
  iam_instance_profile        = var.amazon_instance_profile
  associate_public_ip_address = var.amazon_ssh_interface == "public_ip"
  ssh_interface               = var.amazon_ssh_interface

  # User data has the token of a seed, so the image's instances and the build's own require IMDSv2.
  imds_support = "v2.0" # If Packer does not know this, run: packer init packer/plugins
  metadata_options {
    http_endpoint               = "enabled"
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
  }

  source_ami_filter {
    filters = {
      name                = "debian-${local.debian_release}-${var.architecture}-*"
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
    Image        = local.image_name
    Architecture = var.architecture
    MadeFrom     = "{{ .SourceAMIName }}"
  }
}
