//! Builds an image from its description: prepares the inputs of the Packer template, and runs it.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use provision_base::builder::AcceleratorChoice;
use provision_base::hint::Hint;
use provision_base::progress::{Step, skip};
use provision_base::shell_command;
use provision_base::subprocess::Subprocess;

use crate::artifacts::additions::CustomizationRecord;
use crate::artifacts::crates;
use crate::artifacts::manifest::ImageFormat;
use crate::artifacts::provenance::ImageArtifacts;
use crate::bake::download::check_packages;
use crate::bake::finish;
use crate::bake::packer::{self, FinishOptions, PreparedInputs};
use crate::bake::quick_boot;
use crate::bake::review::review;
use crate::bake::template;
use crate::bake::time_zones;
use crate::base::{self, BaseFiles, tools};
use crate::description::{ImageDescription, lookup};
use crate::support::accelerator::Accelerator;
use crate::support::activity;
use crate::support::architecture::Architecture;
use crate::support::digest;
use crate::support::error::{ImageError, file_error};
use crate::support::lock::DirLock;
use crate::support::paths::absolute;
use crate::support::remove::remove;
use crate::support::sudo::create_dir_for_caller;
use crate::vm::guest::SshKey;
use crate::vm::machine::kernel_panic;

/// Timeout for Packer: sixty times the duration of a build without KVM on an idle host.
const PACKER_TIMEOUT: Duration = Duration::from_secs(3 * 3600);
/// Part of the build stamp: increase it when the build procedure changes.
const RECIPE_VERSION: &str = "3";

/// The inputs and options of an image build.
#[derive(Debug)]
pub(crate) struct BakePlan {
    pub(crate) description: ImageDescription,
    /// The directory with the descriptions `single` and `cluster`.
    pub(crate) images: PathBuf,
    pub(crate) server: PathBuf,
    pub(crate) provisioner: PathBuf,
    /// Directory of the Packer template.
    pub(crate) template: PathBuf,
    pub(crate) out: PathBuf,
    pub(crate) cache: PathBuf,
    pub(crate) accelerator: AcceleratorChoice,
    /// Rebuild even if the inputs are unchanged.
    pub(crate) force: bool,
    pub(crate) options: FinishOptions,
}

/// The directory of the inputs, and its content.
struct Inputs {
    dir: PathBuf,
    base: BaseFiles,
    /// The stripped `holdfast` and `provision`.
    binaries: [PathBuf; 2],
    prepared: PreparedInputs,
}

/// Builds the image and its metadata files, unless they are up to date.
pub(crate) fn build(plan: &BakePlan) -> Result<ImageArtifacts, ImageError> {
    tools::require(&tools::for_bake())?;
    let _lock = DirLock::acquire(&plan.out)?;
    packer::check_plugin()?;
    let inputs = prepare(plan)?;
    let name = &plan.description.name;
    let artifacts = ImageArtifacts::new(&inputs.prepared.out, name);
    let (image, stamp_file) = (artifacts.image(ImageFormat::Qcow2), artifacts.stamp());
    let stamp = stamp(plan, &inputs)?;
    let same = fs::read_to_string(&stamp_file).is_ok_and(|found| found == stamp);
    if same && !plan.force && image.exists() {
        skip("bake", format!("The image is up to date: {}", image.display()));
        let work = finish::work_dir(&inputs.dir, name);
        let _lock = DirLock::acquire(&work)?;
        finish::complete(&artifacts, &plan.options, &work)?;
        fs::write(&stamp_file, stamp).map_err(file_error("write", &stamp_file))?;
        return Ok(artifacts);
    }
    check_packages(&plan.description, &inputs.base.disk, &inputs.dir)?;
    remove(&finish::partial(&image))?;
    let sums = || fs::metadata(artifacts.sums()).and_then(|found| found.modified()).ok();
    let previous_sums = sums();
    let baked = run_packer(plan, &inputs);
    // Packer does not pass on the exit code of its post-processor.
    if baked.is_err() && finish::partial(&image).exists() {
        finish::check_budget(&plan.description, &image)?;
    }
    baked?;
    if sums() == previous_sums {
        let message = format!(
            "did not produce {}; its post-processor must run `provision-image finish`",
            artifacts.sums().display()
        );
        return Err(ImageError::invalid(&plan.template, message));
    }
    fs::write(&stamp_file, stamp).map_err(file_error("write", &stamp_file))?;
    Ok(artifacts)
}

/// Prepares everything that `packer build` needs, and returns the directory of the inputs.
pub(crate) fn prepare_inputs(plan: &BakePlan) -> Result<PathBuf, ImageError> {
    tools::require(&tools::for_inputs())?;
    let _lock = DirLock::acquire(&plan.out)?;
    let inputs = prepare(plan)?;
    check_packages(&plan.description, &inputs.base.disk, &inputs.dir)?;
    Ok(inputs.dir)
}

fn prepare(plan: &BakePlan) -> Result<Inputs, ImageError> {
    // Before the inputs are replaced, so that a mistake leaves them usable.
    let settings = review(&plan.description, &plan.provisioner, &plan.server)?;

    template::fit_to_packer(&plan.template, packer::version().ok())?;
    let out = absolute(&plan.out)?;
    let dir = out.join("bake");
    create_dir_for_caller(&dir)?;
    PreparedInputs::invalidate(&dir)?;
    let binaries = Step::run("bake", "Preparing the binaries", || {
        let binaries = [
            strip(&plan.server, &dir, "holdfast")?,
            strip(&plan.provisioner, &dir, "provision")?,
        ];
        // Report a problem with the SBOM now, and not minutes later in Packer's log.
        crates::of_binaries(&binaries).map(|_| binaries)
    })?;
    let key = SshKey::load_or_generate(&dir)?;
    let base = base::build(&plan.description.system, &out, &plan.cache)?;
    let accelerator = Accelerator::choose(plan.accelerator, Some(&base.kernel));
    let builder = std::env::current_exe().map_err(file_error("find", Path::new("this program")))?;
    let images = absolute(&plan.images)?;
    template::write_summaries(&dir, &plan.description.dir, &images)?;
    let mut files = vec![builder.clone(), base.disk.clone(), images.join("single/image.toml")];

    files.extend([key.private.clone(), key.private.with_extension("pub")]);
    files.extend(binaries.clone());
    let host = Architecture::HOST;
    let prepared = PreparedInputs {
        files,
        dir: dir.clone(),
        builder,
        images,
        superseded_by: lookup::missing_own_copy()?,
        out,
        system: plan.description.system.name.clone(),
        base_image: base.disk.clone(),
        base_checksum: format!("sha256:{}", digest::of_file(&base.disk)?),
        quick_boot: quick_boot::qemu_arguments(&plan.description.system, &base),
        accelerator: accelerator.name().to_owned(),
        qemu_binary: host.qemu().to_owned(),
        machine_type: host.machine().to_owned(),
        emulated_cpu: host.emulated_cpu_for_bake().to_owned(),
        firmware: host.required_firmware().unwrap_or_default().to_owned(),
        options: plan.options.clone(),
    };
    prepared.write(&dir)?;
    time_zones::check(&plan.description, &settings, &base.disk, &dir)?;
    Ok(Inputs {
        dir,
        base,
        binaries,
        prepared,
    })
}

/// Copies a binary into `dir` without its symbols.
fn strip(from: &Path, dir: &Path, name: &str) -> Result<PathBuf, ImageError> {
    if !from.is_file() {
        let remedy = Hint::run(
            format!("install it, name another with --{name}, or build it with"),
            shell_command!["cargo", "build", "--release", "-p", name],
        );
        return Err(ImageError::missing("program", from, remedy));
    }
    let to = dir.join(name);
    Subprocess::new("strip").arg("-o").arg(&to).arg(from).run()?;
    Ok(to)
}

fn stamp(plan: &BakePlan, inputs: &Inputs) -> Result<String, ImageError> {
    let base = &inputs.base.stamp;
    let mut parts = vec![
        RECIPE_VERSION.to_owned(),
        plan.description.name.clone(),
        fs::read_to_string(base).map_err(file_error("read", base))?,
        template::text(&plan.template)?,
        String::from_utf8_lossy(&plan.description.configuration.content()?).into_owned(),
        CustomizationRecord::of_inputs(&plan.description.customization)?.json(),
    ];
    for binary in &inputs.binaries {
        parts.push(digest::of_file(binary)?);
    }
    Ok(digest::of_parts(parts))
}

fn run_packer(plan: &BakePlan, inputs: &Inputs) -> Result<(), ImageError> {
    let name = &plan.description.name;
    let image = absolute(&plan.description.dir)?;

    // Packer does not read the console, and would wait for SSH until its timeout.
    let console = inputs.dir.join(format!("{name}.serial.log"));
    remove(&console)?;
    let explain = |error| match kernel_panic(&console) {
        Some(tail) => ImageError::Guest {
            machine: name.clone(),
            message: "its kernel panicked".to_owned(),
            log: console.clone(),
            tail,
        },
        None => ImageError::from(error),
    };

    packer::command()
        .args(["build", "-color=false"])
        .arg(format!("-var=inputs={}", inputs.dir.display()))
        .arg(format!("-var=image={}", image.display()))
        .arg(format!("-var=image_name={name}"))
        .arg(&plan.template)
        .env("PACKER_CACHE_DIR", plan.cache.join("packer"))
        .log(&inputs.dir.join("packer.log"))
        .timeout(PACKER_TIMEOUT)
        .run_step_until(
            Step::start("bake", format!("Baking {name} with Packer")),
            activity::of_packer,
            || kernel_panic(&console).is_some(),
        )
        .map_err(explain)?;
    Ok(())
}
