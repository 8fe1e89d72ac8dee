# The files that are uploaded. The defaults are the outputs of `make image-inputs`. Paths are relative to the directory in
# which packer is called. Packer's functions resolve relative paths differently, so they get absolute ones.
# Packer may also be called in this directory. A validation cannot refer to path.root, so elsewhere the paths must be set.

variable "image" {
  type        = string
  description = "single, cluster, or the directory of another image description."
  default     = "single"
  validation {
    condition     = contains(["single", "cluster"], var.image) || try(fileexists(abspath("${var.image}/image.toml")), false)
    error_message = "The image must be single, cluster, or a directory with an image.toml."
  }
}

variable "inputs" {
  type        = string
  description = "The directory that `provision image inputs` has prepared. Without it, set image_name, and put provision-image in PATH."
  default     = "target/images/bake"
}

variable "holdfast_binary" {
  type        = string
  description = "The server, built for the image's release and stripped."
  default     = "target/images/bake/holdfast"
  validation {
    condition     = fileexists(abspath(var.holdfast_binary)) || fileexists("../../${var.holdfast_binary}")
    error_message = "The holdfast_binary is missing: run `make image-inputs` or `provision image inputs`, or set -var holdfast_binary=FILE."
  }
}

variable "provision_binary" {
  type        = string
  description = "The provisioner, built for the image's release and stripped."
  default     = "target/images/bake/provision"
  validation {
    condition     = fileexists(abspath(var.provision_binary)) || fileexists("../../${var.provision_binary}")
    error_message = "The provision_binary is missing: run `make image-inputs` or `provision image inputs`, or set -var provision_binary=FILE."
  }
}

variable "provision_file" {
  type        = string
  description = "Settings that add to those of the image, in place of a provision.toml beside its description."
  default     = ""
  validation {
    condition     = var.provision_file == "" || try(fileexists(abspath(var.provision_file)), false)
    error_message = "The provision_file is missing: name an existing file, or omit the variable."
  }
}

variable "image_name" {
  type        = string
  description = "Name of the image, without a file extension; by default the name that `provision image inputs` has read from its image.toml."
  default     = ""
  validation {
    condition     = regex_replace(var.image_name, "^[A-Za-z0-9][A-Za-z0-9+.-]*$", "") == ""
    error_message = "The image_name must start with a letter or digit, and may contain only letters, digits, '+', '-' and '.'."
  }
}
