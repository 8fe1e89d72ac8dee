//! Writes the archive that the template uploads to the guest.
//!
//! ```text
//! provision.toml     the configuration
//! install.sh         installs the rest
//! packages/N.deb
//! files/N            the content of each file, the record included
//! files.list         mode and destination of each, separated by NUL bytes
//! scripts/N/NAME
//! ```

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use provision_base::progress::Step;
use provision_base::subprocess::Subprocess;

use super::download;
use super::inputs::Customization;
use super::record::{CustomizationRecord, RECORD_PATH};
use crate::description::ImageDescription;
use crate::error::{ImageError, file_error};
use crate::packer::PreparedInputs;
use crate::remove::remove;

const INSTALL_SCRIPT: &str = include_str!("install.sh");
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(900);

/// What the template passes.
#[derive(Debug, Args)]
pub(crate) struct StageArguments {
    /// The directory of the prepared inputs
    #[arg(long)]
    inputs: PathBuf,
    /// The directory of the image description
    #[arg(long)]
    image: PathBuf,
    /// The disk that Packer started from
    #[arg(long)]
    base: PathBuf,
    /// Replaces the configuration of the description
    #[arg(long)]
    provision_file: Option<PathBuf>,
    /// The archive to write
    #[arg(long)]
    archive: PathBuf,
}

pub(crate) fn stage(arguments: &StageArguments) -> Result<(), ImageError> {
    let prepared = PreparedInputs::read(&arguments.inputs)?;
    let description = ImageDescription::read(&arguments.image, &prepared.images)?;
    let customization = &description.customization;
    let work = arguments.archive.with_extension("parts");
    remove(&work)?;
    let tree = work.join("tree");
    let config = (arguments.provision_file.clone()).unwrap_or_else(|| description.provision_file());
    copy(&config, &tree.join("provision.toml"))?;
    write(&tree.join("install.sh"), INSTALL_SCRIPT)?;
    if !customization.packages.is_empty() || !customization.package_files.is_empty() {
        let download = || download::packages(customization, &arguments.base, &work.join("apt"));
        for (index, file) in Step::run("bake", "Downloading the packages", download)?
            .iter()
            .enumerate()
        {
            copy(file, &tree.join(format!("packages/{index}.deb")))?;
        }
    }
    if !customization.is_empty() {
        stage_files_and_scripts(customization, &tree)?;
    }
    Subprocess::new("tar")
        .args(["--create".as_ref(), "--file".as_ref(), arguments.archive.as_os_str()])
        .args(["--directory".as_ref(), tree.as_os_str(), ".".as_ref()])
        .timeout(ARCHIVE_TIMEOUT)
        .run()?;
    remove(&work)
}

fn stage_files_and_scripts(customization: &Customization, tree: &Path) -> Result<(), ImageError> {
    let record = CustomizationRecord::of_inputs(customization)?;
    write(&tree.join("files/0"), &record.json())?;
    // Only root may read the record: the digest of a short secret gives the secret away.
    let mut list = format!("600\0{RECORD_PATH}\0");
    for ((destination, file), number) in customization.files.iter().zip(1..) {
        copy(&file.source, &tree.join(format!("files/{number}")))?;
        list += &format!("{:o}\0{destination}\0", file.mode);
    }
    write(&tree.join("files.list"), &list)?;
    for (index, (script, recorded)) in customization.scripts.iter().zip(&record.scripts).enumerate() {
        copy(script, &tree.join(format!("scripts/{index}/{}", recorded.name)))?;
    }
    Ok(())
}

fn copy(from: &Path, to: &Path) -> Result<(), ImageError> {
    create_parent(to)?;
    fs::copy(from, to).map(drop).map_err(file_error("copy", from))
}

fn write(path: &Path, text: &str) -> Result<(), ImageError> {
    create_parent(path)?;
    fs::write(path, text).map_err(file_error("write", path))
}

fn create_parent(path: &Path) -> Result<(), ImageError> {
    let parent = path.parent().unwrap_or(path);
    fs::create_dir_all(parent).map_err(file_error("create", parent))
}
