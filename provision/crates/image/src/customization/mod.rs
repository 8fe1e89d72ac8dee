//! The packages, files and scripts that an `image.toml` adds to the base system.
//!
//! The Packer template calls [`stage()`] on the build host, uploads the archive that it writes, and runs `install.sh` in
//! the guest. So `packer build` needs no preparation that depends on the image, the guest needs no network, and no
//! script of the user runs on the build host. The archive puts a [`CustomizationRecord`] into the image, from which the
//! manifest and the SBOM are written.

mod download;
mod inputs;
mod record;
mod stage;

pub(super) use download::check_packages;
pub(super) use inputs::{Customization, RawFile};
pub(super) use record::{CustomizationRecord, verify};
pub(super) use stage::{IMAGE_RELEASE, StageArguments, stage};
