//! Builds an image from its description: base system, Packer, compression, manifest.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::accelerator::Accelerator;
use super::architecture::Architecture;
use super::base;
use super::crates::{self, Linked};
use super::description::Description;
use super::digest;
use super::evidence::Evidence;
use super::fault::{ImageError, file};
use super::guest::SshKey;
use super::lock::FolderLock;
use super::manifest::{self, Format, ImageFile, Manifest, Program};
use super::progress::{Step, skip};
use super::remove::remove;
use super::sbom;
use super::sealed::SealedImage;
use super::tool::Tool;
use ground::builder::AcceleratorChoice;
use ground::clock;

/// Ten times the duration of a build without KVM on an idle host.
const PACKER_LIMIT: Duration = Duration::from_secs(1500);
const COMPRESS_LIMIT: Duration = Duration::from_secs(300);
/// Part of the build stamp: increase it when the build procedure changes.
const RECIPE_VERSION: &str = "1";

/// The inputs and options of an image build.
#[derive(Debug)]
pub(super) struct BakePlan {
    pub(super) description: Description,
    pub(super) server: PathBuf,
    pub(super) provisioner: PathBuf,
    /// The source directory of both binaries, if known.
    pub(super) workspace: Option<PathBuf>,
    /// Folder of the Packer template.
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
struct Inputs {
    folder: PathBuf,
    server: PathBuf,
    provisioner: PathBuf,
    key: SshKey,
}

/// Builds the image and its metadata files, unless they are up to date.
pub(super) fn build(plan: &BakePlan) -> Result<Evidence, ImageError> {
    let _lock = FolderLock::take(&plan.out)?;
    let out = fs::canonicalize(&plan.out).map_err(file("find", &plan.out))?;
    let name = &plan.description.name;
    let baked = Evidence::of(&out, name);
    let (image, raw) = (baked.image(Format::Qcow2), baked.image(Format::Raw));
    let base = base::build(&plan.description.system, &out, &plan.cache)?;
    let inputs = prepare(plan, &out)?;
    let stamp_file = out.join(format!("{name}.stamp"));
    let stamp = stamp(plan, &base, &inputs)?;
    let same = fs::read_to_string(&stamp_file).is_ok_and(|found| found == stamp);
    let is_made = same && !plan.force && image.exists();
    if is_made {
        skip(
            "bake",
            format!("{}: made of the same parts", image.display()),
        );
    } else {
        remove(&baked.sums())?;
        let accelerator = Accelerator::choose(plan.accelerator, Some(&base.kernel));
        let disk = run_packer(plan, &base, &inputs, accelerator)?;
        remove(&stamp_file)?;
        compress(plan, &disk, &image)?;
        remove(&raw)?;
        fs::write(&stamp_file, stamp).map_err(file("write", &stamp_file))?;
        let output = inputs.folder.join("packer");
        fs::remove_dir_all(&output).map_err(file("remove", &output))?;
    }
    let wants_raw = plan.raw && !raw.exists();
    if wants_raw {
        remove(&baked.sums())?;
        unpack(&image, &raw)?;
    }
    if !is_made || wants_raw || !baked.is_complete() {
        write_evidence(plan, &inputs, &baked)?;
    }
    if let Some(key) = &plan.signing_key {
        let step = Step::begin("bake", "signs the digests");
        step.done(baked.sign(key)?.display());
    }
    Ok(baked)
}

/// Prepares the files that Packer uploads: both binaries, stripped, and an SSH key for this build.
pub(super) fn prepare_inputs(plan: &BakePlan) -> Result<PathBuf, ImageError> {
    let _lock = FolderLock::take(&plan.out)?;
    let out = fs::canonicalize(&plan.out).map_err(file("find", &plan.out))?;
    Ok(prepare(plan, &out)?.folder)
}

fn prepare(plan: &BakePlan, out: &Path) -> Result<Inputs, ImageError> {
    let folder = out.join("bake");
    fs::create_dir_all(&folder).map_err(file("create", &folder))?;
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
        let to = folder.join(name);
        Tool::new("strip")
            .arg("-o")
            .arg(&to)
            .arg(from)
            .run()
            .map(|_| to)
    };
    let server = stripped(&plan.server, "holdfast")?;
    let provisioner = stripped(&plan.provisioner, "provision")?;
    let key = SshKey::in_folder(&folder)?;
    Ok(Inputs {
        folder,
        server,
        provisioner,
        key,
    })
}

fn stamp(plan: &BakePlan, base: &base::BaseFiles, inputs: &Inputs) -> Result<String, ImageError> {
    let made_of = fs::read_to_string(&base.stamp).map_err(file("read", &base.stamp))?;
    let mut parts = vec![RECIPE_VERSION.to_owned(), made_of];
    for path in [
        &inputs.server,
        &inputs.provisioner,
        &plan.description.provision_file(),
    ] {
        parts.push(digest::of_file(path)?);
    }
    let mut templates: Vec<PathBuf> = fs::read_dir(&plan.template)
        .map_err(file("list", &plan.template))?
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
    inputs: &Inputs,
    accelerator: Accelerator,
) -> Result<PathBuf, ImageError> {
    let output = inputs.folder.join("packer");
    let name = &plan.description.name;
    let provision_file = plan.description.provision_file();
    let provision_file =
        fs::canonicalize(&provision_file).map_err(file("find", &provision_file))?;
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
    let mut packer = Tool::new("packer").args(["build", "-color=false", "-force"]);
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
        .log(&inputs.folder.join("packer.log"))
        .limit(PACKER_LIMIT)
        .run_as(Step::begin(
            "bake",
            format!("Packer bakes {name} by {}", accelerator.name()),
        ))?;
    Ok(output.join(format!("{name}.qcow2")))
}

/// An image that exceeds its size budget is left as a `.part` file for inspection.
fn compress(plan: &BakePlan, disk: &Path, image: &Path) -> Result<(), ImageError> {
    let part = image.with_extension("part");
    Tool::new("qemu-img")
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
        .limit(COMPRESS_LIMIT)
        .run_as(Step::begin("bake", "compresses the image"))?;
    let description = &plan.description;
    description
        .budget
        .allows_file(&description.name, length(&part)?)?;
    // Rename instead of overwriting: a guest may still be running from the old file.
    fs::rename(&part, image).map_err(file("rename", &part))
}

fn unpack(image: &Path, raw: &Path) -> Result<(), ImageError> {
    let part = raw.with_extension("part");
    Tool::new("qemu-img")
        .args(["convert", "-O", "raw"])
        .arg(image)
        .arg(&part)
        .limit(COMPRESS_LIMIT)
        .run_as(Step::begin("bake", "unpacks the image to its raw form"))?;
    fs::rename(&part, raw).map_err(file("rename", &part))
}

fn write_evidence(plan: &BakePlan, inputs: &Inputs, baked: &Evidence) -> Result<(), ImageError> {
    let step = Step::begin("bake", "writes down what is in the image");
    let image = baked.image(Format::Qcow2);
    let sealed = SealedImage::open(&image, &inputs.folder)?;
    let packages = manifest::packages(&sealed.read_text("/var/lib/dpkg/status")?);
    drop(sealed);
    let target = Architecture::HOST.rust_target();
    let programs = ["holdfast", "provision"];
    let linked = match &plan.workspace {
        Some(workspace) => crates::linked(workspace, target, &programs)?,
        // Installed binaries come without sources.
        None => programs.iter().map(|_| Linked::unknown()).collect(),
    };
    let [server, provisioner] = &linked[..] else {
        unreachable!("one for each program");
    };
    let mut files = Vec::new();
    for format in [Format::Qcow2, Format::Raw] {
        let path = baked.image(format);
        if path.exists() {
            files.push(ImageFile {
                file: format!("{}.{}", plan.description.name, format.name()),
                format,
                sha256: digest::of_file(&path)?,
                bytes: length(&path)?,
            });
        }
    }
    let sums: Vec<(PathBuf, String)> = files
        .iter()
        .map(|image| (baked.image(image.format), image.sha256.clone()))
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
        (baked.manifest(), manifest.json()),
        (baked.sbom(), sbom.json()),
    ] {
        fs::write(&path, text).map_err(file("write", &path))?;
    }
    baked.write_sums(&sums)?;
    let bytes = length(&image)?;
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

fn program(path: &Path) -> Result<Program, ImageError> {
    let said = Tool::new(path).arg("--version").run()?.text();
    Ok(Program {
        version: said.lines().next().unwrap_or_default().to_owned(),
        sha256: digest::of_file(path)?,
        bytes: length(path)?,
    })
}

fn length(path: &Path) -> Result<u64, ImageError> {
    Ok(fs::metadata(path).map_err(file("look at", path))?.len())
}

fn absolute(path: &Path) -> Result<String, ImageError> {
    Ok(fs::canonicalize(path)
        .map_err(file("find", path))?
        .display()
        .to_string())
}
