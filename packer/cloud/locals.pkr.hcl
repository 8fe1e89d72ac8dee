locals {
  prepared = try(jsondecode(try(file(abspath("${var.inputs}/inputs.json")), file("../../${var.inputs}/inputs.json"))), {})

  # Inputs that are not below the current directory are beside the directory packer.
  top              = fileexists(abspath("${var.inputs}/inputs.json")) ? "" : fileexists("../../${var.inputs}/inputs.json") ? "${path.root}/../../" : ""
  holdfast_binary  = fileexists(abspath(var.holdfast_binary)) ? var.holdfast_binary : "${path.root}/../../${var.holdfast_binary}"
  provision_binary = fileexists(abspath(var.provision_binary)) ? var.provision_binary : "${path.root}/../../${var.provision_binary}"

  # Inputs from before `provision image export` still name the built-in descriptions. This fails with the text in its message.
  is_superseded = fileexists(lookup(local.prepared, "superseded_by", "/nonexistent"))
  images_check  = local.is_superseded ? file("/ -- The inputs ignore your new directory images: run `provision image inputs` again") : ""

  images     = lookup(local.prepared, "images", "${path.root}/../../images")
  image_dir  = contains(["single", "cluster"], var.image) ? "${local.images}/${var.image}" : var.image
  image_toml = fileexists(abspath("${local.image_dir}/image.toml")) ? file(abspath("${local.image_dir}/image.toml")) : "name = 'none'"
  image_name = var.image_name != "" ? var.image_name : regex_replace(local.image_toml, "(?ms)\\A.*?^[ \\t]*name\\s*=\\s*[\"']([^\"']+).*", "$1")

  selects_12     = regex_replace(local.image_toml, "(?m)^[ \\t]*system\\s*=.*debian-12", "") != local.image_toml
  debian_release = var.debian_release != "" ? var.debian_release : local.selects_12 ? "12" : "13"

  # A unique name for each build. Google allows only lower case letters, digits and dashes.
  plain_name = regex_replace(lower(local.image_name), "[+.]", "-")
  made_at    = formatdate("YYYYMMDD-hhmmss", timestamp())
  cloud_name = "${local.plain_name}-${var.architecture}-${local.made_at}"

  # Both clouds may be built at the same time, so each adds its name.
  archive = "${local.top}${var.inputs}/cloud-${uuidv4()}"

  # The staging directory in the guest; it is not part of the image.
  staging = "/tmp/bake"

  as_root = "chmod +x {{ .Path }}; sudo env {{ .Vars }} {{ .Path }}"
}
