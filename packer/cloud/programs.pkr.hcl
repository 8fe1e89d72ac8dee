# The files that are uploaded. The defaults are the outputs of `make image-inputs`. Paths are relative to the directory in
# which packer is called. Packer's functions resolve relative paths differently, so they get absolute ones.

variable "holdfast_binary" {
  type        = string
  description = "The server, built for the image's release and stripped."
  default     = "target/images/bake/holdfast"
  validation {
    condition     = fileexists(abspath(var.holdfast_binary))
    error_message = "The holdfast_binary is missing: run `make image-inputs` or `provision image inputs`, or set -var holdfast_binary=FILE."
  }
}

variable "provision_binary" {
  type        = string
  description = "The provisioner, built for the image's release and stripped."
  default     = "target/images/bake/provision"
  validation {
    condition     = fileexists(abspath(var.provision_binary))
    error_message = "The provision_binary is missing: run `make image-inputs` or `provision image inputs`, or set -var provision_binary=FILE."
  }
}

variable "provision_file" {
  type        = string
  description = "The configuration that the provisioner applies in the guest."
  default     = "images/single/provision.toml"
  validation {
    condition     = fileexists(abspath(var.provision_file))
    error_message = "The provision_file is missing: use the one in the image's directory, or set -var provision_file=FILE."
  }
}

variable "image_name" {
  type        = string
  description = "Name of the image, without a file extension."
  default     = "holdfast-single"
  validation {
    condition     = regex_replace(var.image_name, "[^a-z0-9.-]", "") == var.image_name
    error_message = "The image_name may hold only lower case letters, digits, dots and dashes."
  }
}
