# For `packer init`. Packer 1.6 has the QEMU builder built in, and rejects this block; its error shows the comment below.
packer {
  required_plugins { # With Packer 1.6, name the other file: packer build packer/image/build.pkr.hcl
    qemu = {
      source  = "github.com/hashicorp/qemu"
      version = ">= 1.0.9"
    }
  }
}
