# Earlier versions ignore the plugins that `packer init packer/plugins` has installed, and their built-in builder for
# Amazon cannot require IMDSv2.
packer {
  required_version = ">= 1.8.1"
}
