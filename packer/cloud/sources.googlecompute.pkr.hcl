source "googlecompute" "debian" {
  project_id              = var.google_project
  zone                    = var.google_zone
  machine_type            = var.google_machine_type
  source_image_family     = var.architecture == "arm64" ? "debian-${local.debian_release}-arm64" : "debian-${local.debian_release}"
  source_image_project_id = ["debian-cloud"]
  image_name              = local.cloud_name
  image_family            = "${local.plain_name}-${var.architecture}"
  image_description       = "holdfast on Debian ${local.debian_release}, ${var.architecture}"
  disk_size               = var.disk_gib
  disk_type               = var.google_disk_type
  ssh_username            = "packer"

  network_project_id    = var.google_network_project
  network               = var.google_network
  subnetwork            = var.google_subnetwork
  tags                  = var.google_network_tags
  service_account_email = var.google_service_account
  omit_external_ip      = var.google_ssh_interface != "public_ip"
  use_internal_ip       = var.google_ssh_interface != "public_ip"
  use_iap               = var.google_ssh_interface == "iap"

  image_labels = {
    image        = local.plain_name
    architecture = var.architecture
  }
}
