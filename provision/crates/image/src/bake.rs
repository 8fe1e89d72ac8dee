//! Builds an image from its description: base system, Packer, compression, manifest.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::accelerator::Accelerator;
use super::architecture::Architecture;
use super::base;
use super::crates::{self, LinkedCrates};
use super::description::ImageDescription;
use super::digest;
use super::error::{ImageError, file_error};
use super::guest::SshKey;
use super::lock::DirLock;
use super::manifest::{self, BinaryInfo, ImageFile, ImageFormat, Manifest};
use super::offline_image::OfflineImage;
use super::progress::{Step, skip};
use super::provenance::ImageArtifacts;
use super::remove::remove;
use super::sbom;
use super::subprocess::Subprocess;
use provision_base::builder::AcceleratorChoice;
use provision_base::clock;

/// Timeout for Packer: ten times the duration of a build without KVM on an idle host.
const PACKER_TIMEOUT: Duration = Duration::from_secs(1500);
const COMPRESS_TIMEOUT: Duration = Duration::from_secs(300);
/// Part of the build stamp: increase it when the build procedure changes.
const RECIPE_VERSION: &str = "1";

/// The inputs and options of an image build.
#[derive(Debug)]
pub(super) struct BakePlan {
    pub(super) description: ImageDescription,
    pub(super) server: PathBuf,
    pub(super) provisioner: PathBuf,
    /// The source directory of both binaries, if known.
    pub(super) workspace: Option<PathBuf>,
    /// Directory of the Packer template.
    pub(super) template: PathBuf,
    pub(super) out: PathBuf,
    pub(super) cache: PathBuf,
    pub(super) accelerator: AcceleratorChoice,
    /// Rebuild even if the inputs are unchanged.
    pub(super) force: bool,
    /// Also write a raw image.
    pub(super) raw: bool,
    /// Key that signs the digests.
    pub(super) signing_key: Option<PathBuf>,
}

/// The binaries and SSH key that Packer uploads.
struct PackerInputs {
    dir: PathBuf,
    server: PathBuf,
    provisioner: PathBuf,
    key: SshKey,
}

/// Builds the image and its metadata files, unless they are up to date.
pub(super) fn build(plan: &BakePlan) -> Result<ImageArtifacts, ImageError> {
    let _lock = DirLock::acquire(&plan.out)?;
    let out = fs::canonicalize(&plan.out).map_err(file_error("find", &plan.out))?;
    let name = &plan.description.name;
    let artifacts = ImageArtifacts::new(&out, name);
    let (image, raw) = (
        artifacts.image(ImageFormat::Qcow2),
        artifacts.image(ImageFormat::Raw),
    );
    let base = base::build(&plan.description.system, &out, &plan.cache)?;
    let inputs = prepare(plan, &out)?;
    let stamp_file = out.join(format!("{name}.stamp"));
    let stamp = stamp(plan, &base, &inputs)?;
    let same = fs::read_to_string(&stamp_file).is_ok_and(|found| found == stamp);
    let is_up_to_date = same && !plan.force && image.exists();
    if is_up_to_date {
        skip("bake", format!("{}: up to date", image.display()));
    } else {
        remove(&artifacts.sums())?;
        let accelerator = Accelerator::choose(plan.accelerator, Some(&base.kernel));
        let disk = run_packer(plan, &base, &inputs, accelerator)?;
        remove(&stamp_file)?;
        compress(plan, &disk, &image)?;
        remove(&raw)?;
        fs::write(&stamp_file, stamp).map_err(file_error("write", &stamp_file))?;
        let output = inputs.dir.join("packer");
        fs::remove_dir_all(&output).map_err(file_error("remove", &output))?;
    }
    let wants_raw = plan.raw && !raw.exists();
    if wants_raw {
        remove(&artifacts.sums())?;
        unpack(&image, &raw)?;
    }
    if !is_up_to_date || wants_raw || !artifacts.is_complete() {
        write_provenance(plan, &inputs, &artifacts)?;
    }
    if let Some(key) = &plan.signing_key {
        let step = Step::start("bake", "signing the checksums");
        step.done(artifacts.sign(key)?.display());
    }
    Ok(artifacts)
}

/// Prepares the files that Packer uploads: both binaries, stripped, and an SSH key for this build.
pub(super) fn prepare_inputs(plan: &BakePlan) -> Result<PathBuf, ImageError> {
    let _lock = DirLock::acquire(&plan.out)?;
    let out = fs::canonicalize(&plan.out).map_err(file_error("find", &plan.out))?;
    Ok(prepare(plan, &out)?.dir)
}

fn prepare(plan: &BakePlan, out: &Path) -> Result<PackerInputs, ImageError> {
    let dir = out.join("bake");
    fs::create_dir_all(&dir).map_err(file_error("create", &dir))?;
    let stripped = |from: &Path, name: &str| {
        if !from.is_file() {
            return Err(ImageError::Missing {
                what: "program",
                path: from.to_owned(),
                remedy: format!(
                    "install it, build it with `cargo build --release -p {name}`, or name another with --{name}"
                ),
            });
        }
        let to = dir.join(name);
        Subprocess::new("strip")
            .arg("-o")
            .arg(&to)
            .arg(from)
            .run()
            .map(|_| to)
    };
    let server = stripped(&plan.server, "holdfast")?;
    let provisioner = stripped(&plan.provisioner, "provision")?;
    let key = SshKey::load_or_generate(&dir)?;
    Ok(PackerInputs {
        dir,
        server,
        provisioner,
        key,
    })
}

fn stamp(
    plan: &BakePlan,
    base: &base::BaseFiles,
    inputs: &PackerInputs,
) -> Result<String, ImageError> {
    let base_stamp = fs::read_to_string(&base.stamp).map_err(file_error("read", &base.stamp))?;
    let mut parts = vec![RECIPE_VERSION.to_owned(), base_stamp];
    for path in [
        &inputs.server,
        &inputs.provisioner,
        &plan.description.provision_file(),
    ] {
        parts.push(digest::of_file(path)?);
    }
    let mut templates: Vec<PathBuf> = fs::read_dir(&plan.template)
        .map_err(file_error("list", &plan.template))?
        .flatten()
        .map(|entry| entry.path())
        .collect();
    templates.sort();
    for template in templates {
        parts.push(digest::of_file(&template)?);
    }
    Ok(digest::of_parts(parts))
}

fn run_packer(
    plan: &BakePlan,
    base: &base::BaseFiles,
    inputs: &PackerInputs,
    accelerator: Accelerator,
) -> Result<PathBuf, ImageError> {
    let output = inputs.dir.join("packer");
    let name = &plan.description.name;
    let provision_file = plan.description.provision_file();
    let provision_file =
        fs::canonicalize(&provision_file).map_err(file_error("find", &provision_file))?;
    let variables = [
        ("base_image", absolute(&base.disk)?),
        (
            "base_checksum",
            format!("sha256:{}", digest::of_file(&base.disk)?),
        ),
        ("holdfast_binary", inputs.server.display().to_string()),
        ("provision_binary", inputs.provisioner.display().to_string()),
        ("provision_file", provision_file.display().to_string()),
        ("ssh_key", inputs.key.private.display().to_string()),
        ("output_dir", output.display().to_string()),
        ("image_name", name.clone()),
        ("accelerator", accelerator.name().to_owned()),
    ];
    let mut packer = Subprocess::new("packer").args(["build", "-color=false", "-force"]);
    if Architecture::HOST == Architecture::Arm64 {
        let values = plan.template.join("../vars/qemu-arm64.pkrvars.hcl");
        packer = packer.arg(format!("-var-file={}", values.display()));
    }
    for (variable, value) in variables {
        packer = packer.arg("-var").arg(format!("{variable}={value}"));
    }
    packer
        .arg(&plan.template)
        // Disables Packer's telemetry and update check.
        .env("CHECKPOINT_DISABLE", "1")
        .env("PACKER_CACHE_DIR", plan.cache.join("packer"))
        .log(&inputs.dir.join("packer.log"))
        .timeout(PACKER_TIMEOUT)
        .run_step(Step::start(
            "bake",
            format!("Packer is building {name} with {}", accelerator.name()),
        ))?;
    Ok(output.join(format!("{name}.qcow2")))
}

/// Compresses `disk` into `image`. An image that exceeds its size budget is left as a `.part` file for inspection.
fn compress(plan: &BakePlan, disk: &Path, image: &Path) -> Result<(), ImageError> {
    let part = image.with_extension("part");
    Subprocess::new("qemu-img")
        .args([
            "convert",
            "-c",
            "-O",
            "qcow2",
            "-o",
            "compression_type=zstd",
        ])
        .arg(disk)
        .arg(&part)
        .timeout(COMPRESS_TIMEOUT)
        .run_step(Step::start("bake", "compressing the image"))?;
    let description = &plan.description;
    description
        .budget
        .check_file_size(&description.name, file_size(&part)?)?;
    // Rename instead of overwriting: a guest may still be running from the old file.
    fs::rename(&part, image).map_err(file_error("rename", &part))
}

fn unpack(image: &Path, raw: &Path) -> Result<(), ImageError> {
    let part = raw.with_extension("part");
    Subprocess::new("qemu-img")
        .args(["convert", "-O", "raw"])
        .arg(image)
        .arg(&part)
        .timeout(COMPRESS_TIMEOUT)
        .run_step(Step::start("bake", "converting the image to raw"))?;
    fs::rename(&part, raw).map_err(file_error("rename", &part))
}

fn write_provenance(
    plan: &BakePlan,
    inputs: &PackerInputs,
    artifacts: &ImageArtifacts,
) -> Result<(), ImageError> {
    let step = Step::start("bake", "writing the manifest and SBOM");
    let image = artifacts.image(ImageFormat::Qcow2);
    let sealed = OfflineImage::open(&image, &inputs.dir)?;
    let packages = manifest::packages(&sealed.read_text("/var/lib/dpkg/status")?);
    drop(sealed);
    let target = Architecture::HOST.rust_target();
    let programs = ["holdfast", "provision"];
    let linked = match &plan.workspace {
        Some(workspace) => crates::resolve_linked(workspace, target, &programs)?,
        // Installed binaries come without sources, so their crates cannot be determined.
        None => programs.iter().map(|_| LinkedCrates::unknown()).collect(),
    };
    let [server, provisioner] = &linked[..] else {
        unreachable!("one for each program");
    };
    let mut files = Vec::new();
    for format in [ImageFormat::Qcow2, ImageFormat::Raw] {
        let path = artifacts.image(format);
        if path.exists() {
            files.push(ImageFile {
                file: format!("{}.{}", plan.description.name, format.name()),
                format,
                sha256: digest::of_file(&path)?,
                bytes: file_size(&path)?,
            });
        }
    }
    let sums: Vec<(PathBuf, String)> = files
        .iter()
        .map(|image| (artifacts.image(image.format), image.sha256.clone()))
        .collect();
    let manifest = Manifest {
        schema: 2,
        name: plan.description.name.clone(),
        files,
        disk_bytes: plan.description.system.disk_bytes,
        suite: plan.description.system.suite.clone(),
        architecture: Architecture::HOST.debian().to_owned(),
        created: clock::unix_seconds(),
        server: program(&inputs.server)?,
        provisioner: program(&inputs.provisioner)?,
        packages,
    };
    let sbom = sbom::describe(&manifest, server, provisioner);
    for (path, text) in [
        (artifacts.manifest(), manifest.json()),
        (artifacts.sbom(), sbom.json()),
    ] {
        fs::write(&path, text).map_err(file_error("write", &path))?;
    }
    artifacts.write_sums(&sums)?;
    let bytes = file_size(&image)?;
    step.done(format!(
        "{}, {:.1} MiB, {} packages, {} and {} crates",
        image.display(),
        f64::from(u32::try_from(bytes >> 10).unwrap_or(u32::MAX)) / 1024.0,
        manifest.packages.len(),
        server.crates.len(),
        provisioner.crates.len()
    ));
    Ok(())
}

fn program(path: &Path) -> Result<BinaryInfo, ImageError> {
    let version_output = Subprocess::new(path).arg("--version").run()?.text();
    Ok(BinaryInfo {
        version: version_output.lines().next().unwrap_or_default().to_owned(),
        sha256: digest::of_file(path)?,
        bytes: file_size(path)?,
    })
}

fn file_size(path: &Path) -> Result<u64, ImageError> {
    Ok(fs::metadata(path)
        .map_err(file_error("look at", path))?
        .len())
}

fn absolute(path: &Path) -> Result<String, ImageError> {
    Ok(fs::canonicalize(path)
        .map_err(file_error("find", path))?
        .display()
        .to_string())
}
