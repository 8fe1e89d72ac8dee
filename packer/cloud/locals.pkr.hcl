locals {
  prepared = try(jsondecode(try(file(abspath("${var.inputs}/inputs.json")), file("../../${var.inputs}/inputs.json"))), {})

  # Inputs that are not below the current directory are beside the directory packer.
  top              = fileexists(abspath("${var.inputs}/inputs.json")) ? "" : fileexists("../../${var.inputs}/inputs.json") ? "${path.root}/../../" : ""
  holdfast_binary  = fileexists(abspath(var.holdfast_binary)) ? var.holdfast_binary : "${path.root}/../../${var.holdfast_binary}"
  provision_binary = fileexists(abspath(var.provision_binary)) ? var.provision_binary : "${path.root}/../../${var.provision_binary}"

  # Inputs from before `provision image export` still name the built-in descriptions. This fails with the text in its message.
  is_superseded = fileexists(lookup(local.prepared, "superseded_by", "/nonexistent"))
  images_check  = local.is_superseded ? file("/ -- The inputs ignore your new directory images: run `provision image inputs` again") : ""

  images    = lookup(local.prepared, "images", "${path.root}/../../images")
  image_dir = contains(["single", "cluster"], var.image) ? "${local.images}/${var.image}" : var.image

  # Only the builder reads an image.toml. `stage` fails if its summary is out of date.
  summary_file   = abspath("${local.top}${var.inputs}/summaries/${basename(abspath(local.image_dir))}.json")
  summary        = jsondecode(fileexists(local.summary_file) ? file(local.summary_file) : "{}")
  image_name     = var.image_name != "" ? var.image_name : lookup(local.summary, "name", "")
  debian_release = var.debian_release != "" ? var.debian_release : lookup(local.summary, "system", "") == "debian-12" ? "12" : "13"

  # This fails before an instance is paid for.
  name_check = local.image_name == "" ? file("/ -- The inputs lack this image: run `provision image inputs --image DIR`") : ""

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
