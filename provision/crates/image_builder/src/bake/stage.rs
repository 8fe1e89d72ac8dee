//! Writes the archive that a template uploads to the guest.
//!
//! So `packer build` bakes the description as it is at that time, the guest needs no network, and no script of the user
//! runs on the build host.
//!
//! ```text
//! provision.toml     the configuration
//! install.sh         installs the rest
//! mirror.sh          points apt at the mirror, if the description has one
//! packages/N.deb
//! packages.list      for a cloud: the packages that the guest downloads
//! files/N            the content of each file, the record included
//! files.list         mode and destination of each, separated by NUL bytes
//! units.list         the units to enable, one a line
//! scripts/N/NAME
//! ```

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use provision_base::hint::Hint;
use provision_base::image_review::ReviewedSetting;
use provision_base::progress::Step;
use provision_base::shell_command;
use provision_base::subprocess::Subprocess;

use super::{download, time_zones};
use crate::artifacts::additions::{CustomizationRecord, RECORD_PATH};
use crate::bake::packer::PreparedInputs;
use crate::bake::review::review;
use crate::base::check_mirror;
use crate::description::ImageDescription;
use crate::description::customization::Customization;
use crate::description::units::{self, Activation};
use crate::support::error::{ImageError, file_error};
use crate::support::programs::{find_provisioner, find_server};
use crate::support::remove::remove;

const INSTALL_SCRIPT: &str = include_str!("install.sh");

/// What the templates pass.
#[derive(Debug, Args)]
pub(crate) struct StageArguments {
    /// The directory of the prepared inputs
    #[arg(long, required_unless_present = "images", requires = "base")]
    inputs: Option<PathBuf>,
    /// The disk that Packer started from. Without it the guest is a cloud's image, which downloads packages itself
    #[arg(long)]
    base: Option<PathBuf>,
    /// Without inputs: the directory of the released descriptions
    #[arg(long)]
    images: Option<PathBuf>,
    /// Fail unless the description has this name
    #[arg(long)]
    name: Option<String>,
    /// Fail unless the description has this base system
    #[arg(long)]
    system: Option<String>,
    /// The directory of the image description
    #[arg(long)]
    image: PathBuf,
    /// Further settings, in place of a provision.toml beside the description
    #[arg(long)]
    provision_file: Option<PathBuf>,
    /// The archive to write
    #[arg(long)]
    archive: PathBuf,
}

pub(crate) fn stage(arguments: &StageArguments) -> Result<(), ImageError> {
    let (description, settings) = read_description(arguments)?;
    check_summary(arguments, &description)?;
    let customization = &description.customization;
    let work = arguments.archive.with_extension("parts");
    remove(&work)?;
    if let Some(base) = &arguments.base {
        time_zones::check(&description, &settings, base, &work)?;
    }

    let tree = work.join("tree");
    write(&tree.join("provision.toml"), description.configuration.content()?)?;
    write(&tree.join("install.sh"), INSTALL_SCRIPT)?;
    if let Some(mirror) = &description.customization.mirror {
        write(&tree.join("mirror.sh"), mirror.script())?;
    }

    let package_files = match &arguments.base {
        Some(_) if !customization.has_packages() => Vec::new(),
        Some(base) => {
            let download = || download::packages(customization, base, &work.join("apt"));
            Step::run("bake", "Downloading the packages", download)?
        }
        None => {
            write(&tree.join("packages.list"), customization.packages.join("\n"))?;
            customization.package_files.clone()
        }
    };
    for (index, file) in package_files.iter().enumerate() {
        copy(file, &tree.join(format!("packages/{index}.deb")))?;
    }
    if !customization.is_empty() {
        stage_files_and_scripts(customization, &tree)?;
        stage_units(&description, &tree)?;
    }
    Subprocess::new("tar")
        .args(["--create".as_ref(), "--file".as_ref(), arguments.archive.as_os_str()])
        .args(["--directory".as_ref(), tree.as_os_str(), ".".as_ref()])
        .run()?;
    remove(&work)
}

/// Fails if the template has another name or base system for the image than its description has now.
fn check_summary(arguments: &StageArguments, description: &ImageDescription) -> Result<(), ImageError> {
    for (what, presumed, own, variable) in [
        ("name", &arguments.name, &description.name, "image_name"),
        (
            "base system",
            &arguments.system,
            &description.system.name,
            "debian_release",
        ),
    ] {
        if let Some(presumed) = presumed
            && presumed != own
        {
            let message = format!("its {what} is {own}, but Packer has started with {presumed}");
            let prepare = shell_command!["provision", "image", "inputs", "--image", arguments.image.display()];
            return Err(ImageError::invalid(&arguments.image, message)
                .hint(Hint::run("first run", prepare))
                .hint(Hint::text(format!("or set the variable {variable}"))));
        }
    }
    Ok(())
}

/// Also checks the description: with prepared inputs against their base system and their binaries, and otherwise with the
/// installed binaries.
fn read_description(arguments: &StageArguments) -> Result<(ImageDescription, Vec<ReviewedSetting>), ImageError> {
    let (mut description, provisioner, server) = match (&arguments.inputs, &arguments.base) {
        (Some(inputs), Some(base)) => {
            let description = PreparedInputs::read(inputs)?.description(inputs, &arguments.image, base)?;
            check_mirror(&description, base)?;
            (description, inputs.join("provision"), inputs.join("holdfast"))
        }
        _ => {
            let description = ImageDescription::read(&arguments.image, &arguments.images.clone().unwrap_or_default())?;
            let provisioner = find_provisioner()?;
            let server = find_server(&provisioner);
            (description, provisioner, server)
        }
    };

    if let Some(file) = &arguments.provision_file {
        description.configuration.add_variant(file, &description.dir);
    }
    let settings = review(&description, &provisioner, &server)?;
    Ok((description, settings))
}

fn stage_files_and_scripts(customization: &Customization, tree: &Path) -> Result<(), ImageError> {
    let record = CustomizationRecord::of_inputs(customization)?;
    write(&tree.join("files/0"), record.json())?;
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

fn stage_units(description: &ImageDescription, tree: &Path) -> Result<(), ImageError> {
    let units = units::read(description)?;
    let enabled = units
        .iter()
        .filter(|unit| unit.activation(&units) == Activation::Enabled);
    let lines = Vec::from_iter(enabled.map(|unit| format!("{}\n", unit.name)));
    write(&tree.join("units.list"), lines.concat())
}

fn copy(from: &Path, to: &Path) -> Result<(), ImageError> {
    create_parent(to)?;
    fs::copy(from, to).map(drop).map_err(file_error("copy", from))
}

fn write(path: &Path, text: impl AsRef<[u8]>) -> Result<(), ImageError> {
    create_parent(path)?;
    fs::write(path, text).map_err(file_error("write", path))
}

fn create_parent(path: &Path) -> Result<(), ImageError> {
    let parent = path.parent().unwrap_or(path);
    fs::create_dir_all(parent).map_err(file_error("create", parent))
}
