locals {
  # A unique name for each build. Google does not allow dots in names.
  made_at    = formatdate("YYYYMMDD-hhmmss", timestamp())
  cloud_name = replace("${var.image_name}-${var.architecture}-${local.made_at}", ".", "-")

  # The staging directory in the guest; it is not part of the image.
  staging = "/tmp/bake"

  as_root = "chmod +x {{ .Path }}; sudo env {{ .Vars }} {{ .Path }}"
}
