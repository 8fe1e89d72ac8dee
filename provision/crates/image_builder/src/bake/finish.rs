//! The steps after Packer: compression, manifest, SBOM, checksums and signature.
//!
//! The template's post-processor runs them, so `packer build` and `provision image build` have the same result.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use provision_base::clock;
use provision_base::image_release::ImageRelease;
use provision_base::progress::Step;
use provision_base::subprocess::Subprocess;

use crate::artifacts::additions::{self, CustomizationRecord};
use crate::artifacts::content::IMAGE_RELEASE;
use crate::artifacts::crates;
use crate::artifacts::manifest::{self, BinaryInfo, ImageFile, ImageFormat, Manifest};
use crate::artifacts::offline_image::OfflineImage;
use crate::artifacts::provenance::ImageArtifacts;
use crate::artifacts::sbom;
use crate::bake::packer::{FinishOptions, PreparedInputs};
use crate::base::BOOT_LOADER_PACKAGES;
use crate::description::ImageDescription;
use crate::support::architecture::Architecture;
use crate::support::binary::Binary;
use crate::support::digest;
use crate::support::error::{ImageError, file_error};
use crate::support::lock::DirLock;
use crate::support::paths::absolute;
use crate::support::remove::remove;

/// What the template passes to its post-processor.
#[derive(Debug, Args)]
pub(crate) struct FinishArguments {
    /// The directory of the prepared inputs
    #[arg(long)]
    pub(crate) inputs: PathBuf,
    /// The directory of the image description
    #[arg(long)]
    pub(crate) image: PathBuf,
    /// The name of the image
    #[arg(long)]
    pub(crate) name: String,
    /// The disk that Packer started from
    #[arg(long)]
    pub(crate) base: PathBuf,
    /// The disk that Packer built
    #[arg(long)]
    pub(crate) disk: PathBuf,
    /// The directory for the results
    #[arg(long)]
    pub(crate) out: PathBuf,
}

/// Turns Packer's disk into an image with its metadata files.
pub(crate) fn run(arguments: &FinishArguments) -> Result<(), ImageError> {
    let FinishArguments { inputs, name, out, .. } = arguments;
    let prepared = PreparedInputs::read(inputs)?;
    let description = prepared.description(inputs, &arguments.image, &arguments.base)?;
    let work = work_dir(inputs, name);
    let _lock = DirLock::acquire(&work)?;
    additions::verify(&description, &arguments.disk, &work)?;
    let artifacts = ImageArtifacts::new(out, name);
    artifacts.replace_with(|staged| {
        let part = compress(&description, &arguments.disk, &artifacts.image(ImageFormat::Qcow2))?;
        fs::rename(&part, staged.image(ImageFormat::Qcow2)).map_err(file_error("rename", &part))?;
        add_other_files(staged, &prepared.options, &work)
    })?;

    // This includes the disks of builds that were killed.
    for entry in fs::read_dir(&work).map_err(file_error("list", &work))?.flatten() {
        if entry.path().is_dir() {
            remove(&entry.path())?;
        }
    }

    // Packer lists the disk's directory among its results, so a link there leads to the image.
    let (disk, image) = (&arguments.disk, absolute(&artifacts.image(ImageFormat::Qcow2))?);
    if let Some(dir) = disk.parent()
        && !dir.exists()
    {
        fs::create_dir_all(dir).map_err(file_error("create", dir))?;
        std::os::unix::fs::symlink(image, disk).map_err(file_error("link", disk))?;
    }
    Ok(())
}

/// The scratch directory for an image. The template keeps its disks in subdirectories.
pub(crate) fn work_dir(inputs: &Path, name: &str) -> PathBuf {
    inputs.join("packer").join(name)
}

/// Adds what `options` ask for to an image that is up to date.
pub(crate) fn complete(artifacts: &ImageArtifacts, options: &FinishOptions, work: &Path) -> Result<(), ImageError> {
    let exists = |format: &ImageFormat| artifacts.image(*format).exists();
    if artifacts.is_complete() && options.formats.iter().all(exists) {
        return sign(artifacts, options);
    }
    artifacts.replace_with(|staged| {
        for format in ImageFormat::ALL.into_iter().filter(exists) {
            let (from, to) = (artifacts.image(format), staged.image(format));
            let linked = fs::hard_link(&from, &to).or_else(|_| fs::copy(&from, &to).map(drop));
            linked.map_err(file_error("copy", &from))?;
        }
        add_other_files(staged, options, work)
    })
}

/// Adds to a compressed image its other formats, its metadata and the signature.
fn add_other_files(artifacts: &ImageArtifacts, options: &FinishOptions, work: &Path) -> Result<(), ImageError> {
    for format in &options.formats {
        if !artifacts.image(*format).exists() {
            convert(artifacts, *format)?;
        }
    }
    write_provenance(artifacts, work)?;
    sign(artifacts, options)
}

fn sign(artifacts: &ImageArtifacts, options: &FinishOptions) -> Result<(), ImageError> {
    match &options.signing_key {
        Some(key) => Step::run("bake", "Signing the checksums", || artifacts.sign(key)).map(drop),
        None => Ok(()),
    }
}

/// The name of `image` while it is written.
pub(crate) fn partial(image: &Path) -> PathBuf {
    image.with_extension("part")
}

/// Fails if the [`partial`] file of `image` exceeds the size budget.
pub(crate) fn check_budget(description: &ImageDescription, image: &Path) -> Result<(), ImageError> {
    let bytes = file_size(&partial(image))?;
    let checked = description.budget.check_file_size(&description.name, bytes);
    checked.map(drop)
}

/// Compresses `disk` into the [`partial`] file of `image`, which stays for inspection if it exceeds its size budget.
fn compress(description: &ImageDescription, disk: &Path, image: &Path) -> Result<PathBuf, ImageError> {
    let part = partial(image);
    Subprocess::new("qemu-img")
        .args(["convert", "-c", "-O", "qcow2", "-o", "compression_type=zstd"])
        .arg(disk)
        .arg(&part)
        .run_step(Step::start("bake", "Compressing the image"))?;
    check_budget(description, image)?;
    Ok(part)
}

fn convert(artifacts: &ImageArtifacts, format: ImageFormat) -> Result<(), ImageError> {
    let options: &[&str] = match format {
        ImageFormat::Qcow2 | ImageFormat::Raw => &[],
        ImageFormat::Vmdk => &["-o", "subformat=streamOptimized,adapter_type=lsilogic"],
        // Microsoft recommends this block size for Linux, and it keeps the file small.
        ImageFormat::Vhdx => &["-o", "subformat=dynamic,block_size=1M"],
    };
    let step = Step::start("bake", format!("Converting the image to {}", format.name()));
    Subprocess::new("qemu-img")
        .args(["convert", "-O", format.name()])
        .args(options)
        .arg(artifacts.image(ImageFormat::Qcow2))
        .arg(artifacts.image(format))
        .run_step(step)?;
    Ok(())
}

/// Describes the content of the image itself, because the template's variables can replace any input.
fn write_provenance(artifacts: &ImageArtifacts, work: &Path) -> Result<(), ImageError> {
    let step = Step::start("bake", "Writing the manifest and the SBOM");
    let image = artifacts.image(ImageFormat::Qcow2);
    let content = OfflineImage::open(&image, work)?;
    let binaries = [
        content.extract_program("holdfast", work)?,
        content.extract_program("provision", work)?,
    ];
    let [server, provisioner] = crates::of_binaries(&binaries)?;
    let mut files = Vec::new();
    let mut sums = Vec::new();
    for format in ImageFormat::ALL {
        let path = artifacts.image(format);
        if path.exists() {
            let sha256 = digest::of_file(&path)?;
            files.push(ImageFile {
                file: format!("{}.{}", artifacts.name(), format.name()),
                format,
                sha256: sha256.clone(),
                bytes: file_size(&path)?,
            });
            sums.push((path, sha256));
        }
    }
    let release = ImageRelease::parse(&content.read_text(IMAGE_RELEASE)?);
    let (image_id, image_version) = release.map(|release| (release.id, release.version)).unzip();
    let manifest = Manifest {
        schema: 2,
        image_id,
        image_version,
        name: artifacts.name().to_owned(),
        files,
        disk_bytes: content.disk_bytes()?,
        suite: content.suite()?,
        architecture: Architecture::HOST.debian().to_owned(),
        created: clock::unix_seconds(),
        server: program(&binaries[0])?,
        provisioner: program(&binaries[1])?,
        packages: manifest::packages(&content.read_text("/var/lib/dpkg/status")?),
        boot_loader: manifest::packages(&content.read_text(BOOT_LOADER_PACKAGES)?),
        customization: CustomizationRecord::of_image(&content)?,
    };
    binaries.iter().try_for_each(|binary| remove(binary))?;
    let sbom = sbom::describe(&(&manifest).into(), &server, &provisioner);
    for (path, text) in [(artifacts.manifest(), manifest.json()), (artifacts.sbom(), sbom.json())] {
        fs::write(&path, text).map_err(file_error("write", &path))?;
    }
    artifacts.write_sums(&sums)?;
    step.done(format!(
        "{} packages, {} crates in holdfast, {} in provision",
        manifest.packages.len(),
        server.crates.len(),
        provisioner.crates.len()
    ));
    Ok(())
}

pub(crate) fn program(path: &Path) -> Result<BinaryInfo, ImageError> {
    let version_output = Binary::open(path)?.version_output()?;
    Ok(BinaryInfo {
        version: version_output.lines().next().unwrap_or_default().to_owned(),
        sha256: digest::of_file(path)?,
        bytes: file_size(path)?,
    })
}

fn file_size(path: &Path) -> Result<u64, ImageError> {
    Ok(fs::metadata(path).map_err(file_error("look at", path))?.len())
}
