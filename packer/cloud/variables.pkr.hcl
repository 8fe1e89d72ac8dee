# Cloud images, built in the cloud from Debian's own image there, which handles the cloud's addresses, keys and disks:
#
#   packer build -only=amazon-ebs.debian -var amazon_region=eu-central-1 packer/cloud
#   packer build -only=googlecompute.debian -var google_project=PROJECT packer/cloud
#
# Credentials come from the same sources as for the cloud's own tools: AWS_PROFILE, AWS_ACCESS_KEY_ID and others,
# GOOGLE_APPLICATION_CREDENTIALS or `gcloud auth application-default login`. Other values are in packer/vars.

variable "architecture" {
  type        = string
  description = "Debian's name for the architecture of the image. Both binaries must be built for it."
  default     = "amd64"
  validation {
    condition     = var.architecture == "amd64" || var.architecture == "arm64"
    error_message = "The architecture must be amd64 or arm64."
  }
}

variable "debian_release" {
  type        = string
  description = "The release of Debian's image: 13 for binaries that were built on Debian 13 or Ubuntu 24.04."
  default     = "12"
  validation {
    condition     = var.debian_release == "12" || var.debian_release == "13"
    error_message = "The debian_release must be 12 or 13."
  }
}

variable "use_local_disk" {
  type        = bool
  description = "Sets node.use_local_disk: members of clusters keep their data on the instance's local SSD, if it has one."
  default     = true
}

variable "accept_network_storage" {
  type        = bool
  description = "Sets preflight.accept_network_storage. If false, an instance without a local SSD does not start its server."
  default     = true
}

variable "disk_gib" {
  type        = number
  description = "Default disk size of an instance, in GiB."
  default     = 16
  validation {
    condition     = var.disk_gib >= 8
    error_message = "The disk_gib must be at least 8: the system and a database of the default quota."
  }
}

variable "amazon_region" {
  type        = string
  description = "AWS region in which the image is built and stored."
  default     = "eu-central-1"
}

variable "amazon_instance_type" {
  type        = string
  description = "Machine type for the build; it must have the image's architecture."
  default     = "t3.medium"
}

variable "amazon_kms_key" {
  type        = string
  description = "KMS key that encrypts the image's disk; empty for the account's default key."
  default     = ""
}

variable "google_project" {
  type        = string
  description = "Google project in which the image is built and stored."
  default     = "set-google-project"
  validation {
    condition     = regex_replace(var.google_project, "^[a-z][a-z0-9:.-]{4,}[a-z0-9]$", "") == ""
    error_message = "The google_project must be a project id, as shown by `gcloud projects list`."
  }
}

variable "google_zone" {
  type        = string
  description = "Google zone for the build machine."
  default     = "europe-west3-a"
}

variable "google_machine_type" {
  type        = string
  description = "Machine type for the build; it must have the image's architecture."
  default     = "e2-standard-2"
}

variable "google_disk_type" {
  type        = string
  description = "Disk type of the build machine; not every machine type supports every disk type."
  default     = "pd-ssd"
}
