# Cloud images, built in the cloud from Debian's own image there, which handles the cloud's addresses, keys and disks:
#
#   packer init packer/plugins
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
  description = "The release of Debian's image; by default 13, or 12 if the key system of the image.toml selects it."
  default     = ""
  validation {
    condition     = contains(["", "12", "13"], var.debian_release)
    error_message = "The debian_release must be 12 or 13."
  }
}

variable "use_local_disk" {
  type        = bool
  description = "Sets node.use_local_disk: members of clusters keep their data on the instance's local SSD, if it has one. A stop of the instance erases that disk."
  default     = false
}

variable "accept_network_storage" {
  type        = bool
  description = "Sets preflight.accept_network_storage. If false, the server starts only with use_local_disk and a local SSD."
  default     = true
}

variable "disk_gib" {
  type        = number
  description = "Default disk size of an instance, in GiB."
  default     = 16
  validation {
    condition     = var.disk_gib >= 8
    error_message = "The disk_gib must be at least 8. The default of 16 also has space for the backups of a full store."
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

variable "amazon_vpc" {
  type        = string
  description = "VPC of the build machine; empty for that of the subnet, or the default VPC."
  default     = ""
}

variable "amazon_subnet" {
  type        = string
  description = "Subnet of the build machine; empty for one of the default VPC."
  default     = ""
}

variable "amazon_security_groups" {
  type        = list(string)
  description = "Security groups of the build machine, which must admit SSH; empty for a temporary one."
  default     = []
}

variable "amazon_instance_profile" {
  type        = string
  description = "IAM instance profile of the build machine."
  default     = ""
}

variable "amazon_ssh_interface" {
  type        = string
  description = "How Packer reaches the build machine. Only public_ip gives it a public address."
  default     = "public_ip"
  validation {
    condition     = contains(["public_ip", "private_ip"], var.amazon_ssh_interface)
    error_message = "The amazon_ssh_interface must be public_ip or private_ip."
  }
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

variable "google_network" {
  type        = string
  description = "Network of the build machine; empty for that of the subnetwork, or the default network."
  default     = ""
}

variable "google_subnetwork" {
  type        = string
  description = "Subnetwork of the build machine."
  default     = ""
}

variable "google_network_project" {
  type        = string
  description = "Host project of a Shared VPC; empty for google_project."
  default     = ""
}

variable "google_network_tags" {
  type        = list(string)
  description = "Network tags of the build machine, for a firewall rule that admits SSH."
  default     = []
}

variable "google_service_account" {
  type        = string
  description = "Service account of the build machine; empty for the project's default."
  default     = ""
}

variable "google_ssh_interface" {
  type        = string
  description = "How Packer reaches the build machine. Only public_ip gives it a public address."
  default     = "public_ip"
  validation {
    condition     = contains(["public_ip", "private_ip", "iap"], var.google_ssh_interface)
    error_message = "The google_ssh_interface must be public_ip, private_ip or iap."
  }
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
