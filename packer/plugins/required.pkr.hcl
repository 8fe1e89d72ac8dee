# Only `packer init packer/plugins` reads this directory, with Packer 1.7 or later. Debian 12's Packer 1.6.6 has the
# builders built in and rejects this block, so it is not in packer/cloud, which needs this step.
packer {
  required_plugins {
    qemu = {
      source  = "github.com/hashicorp/qemu"
      version = ">= 1.0.9"
    }
    amazon = {
      source  = "github.com/hashicorp/amazon"
      version = ">= 1.2.9"
    }
    googlecompute = {
      source  = "github.com/hashicorp/googlecompute"
      version = ">= 1.0.0"
    }
  }
}
