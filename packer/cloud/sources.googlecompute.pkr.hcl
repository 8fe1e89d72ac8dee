source "googlecompute" "debian" {
  project_id              = var.google_project
  zone                    = var.google_zone
  machine_type            = var.google_machine_type
  source_image_family     = var.architecture == "arm64" ? "debian-${var.debian_release}-arm64" : "debian-${var.debian_release}"
  source_image_project_id = ["debian-cloud"]
  image_name              = local.cloud_name
  image_family            = replace("${var.image_name}-${var.architecture}", ".", "-")
  image_description       = "holdfast on Debian ${var.debian_release}, ${var.architecture}"
  disk_size               = var.disk_gib
  disk_type               = var.google_disk_type
  ssh_username            = "packer"

  image_labels = {
    image        = replace(var.image_name, ".", "-")
    architecture = var.architecture
  }
}
