# packer/cloud for arm64. Both binaries must be built for it: cargo build --release --target aarch64-unknown-linux-gnu
architecture         = "arm64"
amazon_instance_type = "t4g.medium"
google_machine_type  = "c4a-standard-1"
google_disk_type     = "hyperdisk-balanced"
