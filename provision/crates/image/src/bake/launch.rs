//! The start of the guest of a bake.
//!
//! Packer runs no command before its guest is up, so the template names a wrapper as its QEMU binary. The wrapper starts
//! QEMU only for a valid description, and attaches the two binaries as a disk, which is far quicker than an upload.
//! Packer hides the wrapper's output, so a second build of the template repeats the check and prints its error.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

use clap::Args;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getppid};
use provision_base::paths::{CONFIG_FILE, CONFIG_LAYERS, IMAGE_LAYERS};
use provision_base::subprocess::{Subprocess, SubprocessError};
use provision_base::text::shell_quote;
use serde::Deserialize;

use crate::artifacts::additions::CustomizationRecord;
use crate::bake::download::check_packages;
use crate::bake::packer::PreparedInputs;
use crate::base::BaseFiles;
use crate::description::{BaseSystem, ImageDescription};
use crate::support::architecture::Architecture;
use crate::support::error::{ImageError, file_error};
use crate::support::remove::remove;

/// The argument of QEMU whose value is the [`BakeRequest`].
const REQUEST_FLAG: &str = "-holdfast-bake";
/// In the directory of the inputs: why the wrapper has last refused to start QEMU.
const ERROR_FILE: &str = "launch.log";
/// A base system with this unit can boot just far enough for a bake.
const BAKE_TARGET: &str = "holdfast-bake.target";
/// The guest of a bake runs only the image's own code, as root, and none of these settings stays in the image. They halve
/// its CPU time under emulation, mostly because QEMU translates a library again for each random address.
const WITHOUT_HARDENING: &str =
    "norandmaps nokaslr no5lvl mitigations=off init_on_alloc=0 lsm=lockdown audit=0 cryptomgr.notests";

/// The template's `local.request`.
#[derive(Debug, Deserialize)]
struct BakeRequest {
    inputs: PathBuf,
    image: PathBuf,
    base: PathBuf,
    /// Empty for the description's own.
    provision_file: PathBuf,
    holdfast: PathBuf,
    provision: PathBuf,
    qemu: PathBuf,
    work: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct CheckArguments {
    /// The template's request, as JSON
    request: String,
}

#[derive(Debug, Args)]
pub(crate) struct LaunchArguments {
    /// The arguments of QEMU
    #[arg(last = true)]
    qemu: Vec<OsString>,
}

impl BakeRequest {
    fn parse(json: &str) -> Result<Self, ImageError> {
        serde_json::from_str(json).map_err(|error| ImageError::description("the template's request", error.to_string()))
    }

    /// Reports the mistakes of the description, including packages that do not exist.
    fn check(&self, prepared: &PreparedInputs) -> Result<(), ImageError> {
        let description = prepared.description(&self.inputs, &self.image, &self.base)?;
        let config = if self.provision_file.as_os_str().is_empty() {
            description.provision_file()
        } else {
            self.provision_file.clone()
        };
        check_configuration(&description, &config, &self.inputs.join("provision"))?;
        CustomizationRecord::of_inputs(&description.customization)?;
        check_packages(&description, &self.base, &self.inputs)
    }
}

pub(crate) fn check(arguments: &CheckArguments) -> Result<(), ImageError> {
    let request = BakeRequest::parse(&arguments.request)?;
    request.check(&PreparedInputs::read(&request.inputs)?)
}

/// Replaces this process with QEMU.
pub(crate) fn run(arguments: &LaunchArguments) -> Result<(), ImageError> {
    let mut arguments = arguments.qemu.clone();
    // Packer first asks for the version, without a request.
    let Some(flag) = arguments.windows(2).position(|pair| pair[0] == REQUEST_FLAG) else {
        return Err(exec(Architecture::HOST.qemu().as_ref(), &arguments));
    };
    let request = BakeRequest::parse(&arguments[flag + 1].to_string_lossy())?;
    arguments.drain(flag..flag + 2);
    let builder = getppid();
    let error = match further_arguments(&request) {
        Ok(further) => exec(&request.qemu, &[arguments, further].concat()),
        Err(error) => error,
    };
    end_build(builder, &request, &error);
    Err(error)
}

/// Checks the request, and returns what QEMU needs beyond Packer's arguments.
fn further_arguments(request: &BakeRequest) -> Result<Vec<OsString>, ImageError> {
    let prepared = PreparedInputs::read(&request.inputs)?;
    request.check(&prepared)?;
    let mut arguments = binaries_disk(request)?.to_vec();
    if request.base == prepared.base_image {
        arguments.extend(prepared.quick_boot);
    }
    Ok(arguments.into_iter().map(OsString::from).collect())
}

fn exec(qemu: &Path, arguments: &[OsString]) -> ImageError {
    let error = std::process::Command::new(qemu).args(arguments).exec();
    SubprocessError::from_spawn(qemu, error).into()
}

/// Packer notices the end of QEMU only in its first two seconds, and would otherwise wait for SSH until its timeout. So
/// this ends the process of Packer's builder, which has started the wrapper, and removes that builder's disk.
fn end_build(builder: Pid, request: &BakeRequest, error: &ImageError) {
    let name = fs::read_to_string(format!("/proc/{builder}/comm")).unwrap_or_default();
    if name.starts_with("packer") && getppid() == builder {
        // The build fails in any case, and the next one removes what is left.
        let _ = fs::write(request.inputs.join(ERROR_FILE), format!("{error}\n"));
        let _ = remove(&request.work);
        let _ = kill(builder, Signal::SIGKILL);
    }
}

/// QEMU's arguments for a disk that is a tar archive of both binaries.
fn binaries_disk(request: &BakeRequest) -> Result<[String; 4], ImageError> {
    let dir = request.work.join("binaries");
    fs::create_dir_all(&dir).map_err(file_error("create", &dir))?;
    for (name, binary) in [("holdfast", &request.holdfast), ("provision", &request.provision)] {
        let link = dir.join(name);
        std::os::unix::fs::symlink(crate::support::paths::absolute(binary)?, &link)
            .map_err(file_error("link", &link))?;
    }
    let archive = dir.with_extension("tar");
    Subprocess::new("tar")
        .args([
            "--create",
            "--dereference",
            "--mode=0755",
            "--owner=0",
            "--group=0",
            "--file",
        ])
        .args([archive.as_os_str(), "--directory".as_ref(), dir.as_os_str()])
        .args(["holdfast", "provision"])
        .run()?;
    let file = archive.display().to_string().replace(',', ",,");
    Ok([
        "-drive".to_owned(),
        format!("file={file},format=raw,if=none,id=binaries,readonly=on"),
        "-device".to_owned(),
        "virtio-blk-pci,drive=binaries,serial=binaries".to_owned(),
    ])
}

/// Writes the wrapper into the directory of the inputs.
pub(crate) fn write_wrapper(inputs: &Path, builder: &Path) -> Result<PathBuf, ImageError> {
    let path = inputs.join("qemu");
    let builder = shell_quote(&builder.to_string_lossy());
    fs::write(&path, format!("#!/bin/sh\nexec {builder} launch -- \"$@\"\n")).map_err(file_error("write", &path))?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).map_err(file_error("set the mode of", &path))?;
    Ok(path)
}

/// QEMU's arguments that bypass the boot loader and the services that a bake does not need, if the system allows that.
pub(crate) fn quick_boot(system: &BaseSystem, base: &BaseFiles) -> Vec<String> {
    if !system.file(&format!("etc/systemd/system/{BAKE_TARGET}")).exists() || !base.initrd.exists() {
        return Vec::new();
    }
    let command_line = format!(
        "root=LABEL=root rw fsck.mode=skip console=ttyAMA0 console=ttyS0 net.ifnames=0 quiet {WITHOUT_HARDENING} \
         systemd.unit={BAKE_TARGET}"
    );
    let [kernel, initrd] = [&base.kernel, &base.initrd].map(|path| path.display().to_string());
    let arguments = ["-kernel", &kernel, "-initrd", &initrd, "-append", &command_line];
    arguments.map(str::to_owned).to_vec()
}

/// Lets `provisioner` validate `config` together with the other configuration files that the image gets.
pub(crate) fn check_configuration(
    description: &ImageDescription,
    config: &Path,
    provisioner: &Path,
) -> Result<(), ImageError> {
    let overlay = description.system.overlay()?;
    let of_system = overlay.keys().map(|target| {
        let source = description.system.file(&target.to_string_lossy());
        (Path::new("/").join(target), source)
    });
    let mut files: Vec<(PathBuf, PathBuf)> = of_system.chain(description.customization.files()).collect();
    files.retain(|(target, _)| target.starts_with(IMAGE_LAYERS) || target.starts_with(CONFIG_LAYERS));
    files.push((CONFIG_FILE.into(), config.to_owned()));
    in_scratch_dir(|dir| {
        let copy_of = |target: &Path| dir.join("root").join(target.strip_prefix("/").unwrap_or(target));
        for (target, source) in &files {
            let copy = copy_of(target);
            fs::create_dir_all(copy.parent().unwrap_or(dir)).map_err(file_error("create", dir))?;
            fs::copy(source, &copy).map_err(file_error("read", source))?;
        }
        let render = Subprocess::new(provisioner)
            .args(["render", "--root"])
            .arg(dir.join("root"));
        let rendered = render.arg("--out").arg(dir.join("out")).run_unchecked()?;
        if rendered.status.success() {
            return Ok(());
        }
        let mut message = rendered.message();
        for (target, source) in files.iter().rev() {
            message = message.replace(&*copy_of(target).to_string_lossy(), &source.to_string_lossy());
        }
        let message = message.strip_prefix("error: ").unwrap_or(&message);
        Err(ImageError::description("invalid configuration", message))
    })
}

fn in_scratch_dir(work: impl FnOnce(&Path) -> Result<(), ImageError>) -> Result<(), ImageError> {
    let mktemp = Subprocess::new("mktemp").arg("--directory");
    let dir = PathBuf::from(mktemp.run()?.text());
    work(&dir).and(remove(&dir))
}
