# Only `packer init packer/plugins` reads this directory. packer/cloud needs that step. The block is not in that
# template, because Debian 12's Packer 1.6.6 would then report a syntax error in place of the version that is needed.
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
