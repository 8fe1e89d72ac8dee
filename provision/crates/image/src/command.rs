//! Subcommand dispatch and output.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

use serde_json::json;

use provision_base::builder::{
    BaseArguments, BuildArguments, BuilderCommand, CALLER_ENV, DEFAULT_IMAGE, DiffArguments,
    ExportArguments, OutputDirs, SignArguments, StartArguments, TestArguments, VerifyArguments,
};
use provision_base::elf::libc_version;
use provision_base::output::Output;

use super::appliance::{self, AppliancePlan};
use super::bake::{self, BakePlan};
use super::base;
use super::boot_test::{self, BootTestPlan};
use super::built_in;
use super::content::SystemContent;
use super::description::{BaseSystem, ImageDescription};
use super::diff::SystemDiff;
use super::error::{ImageError, file_error};
use super::guest::find_etcdctl;
use super::lock::DirLock;
use super::manifest::ImageFormat;
use super::progress::Step;
use super::provenance::{ImageArtifacts, VerifiedImage};

/// Linkers put the symbol names near the start of a binary, within this many bytes.
const SYMBOL_SCAN_BYTES: u64 = 16 << 20;

/// Executes a command. Results go to stdout, progress to stderr.
pub(super) fn run(command: &BuilderCommand, output: &Output) -> Result<(), ImageError> {
    match command {
        BuilderCommand::Build(arguments) => build(arguments, output),
        BuilderCommand::Test(arguments) => test(arguments, output),
        BuilderCommand::Start(arguments) => start(arguments, output),
        BuilderCommand::Stop(arguments) => appliance::stop(&arguments.folder),
        BuilderCommand::Export(arguments) => export(arguments, output),
        BuilderCommand::Sign(arguments) => sign(arguments, output),
        BuilderCommand::Verify(arguments) => verify(arguments, output),
        BuilderCommand::Diff(arguments) => diff(arguments, output),
        BuilderCommand::Base(arguments) => base(arguments, output),
        BuilderCommand::Inputs(arguments) => inputs(arguments, output),
    }
}

fn bake_plan(arguments: &BuildArguments) -> Result<BakePlan, ImageError> {
    let provisioner = match &arguments.provision {
        Some(path) => path.clone(),
        None => find_provisioner()?,
    };
    let store = built_in_store(&arguments.places);
    let server = match &arguments.holdfast {
        Some(path) => path.clone(),
        None => find_server(&provisioner),
    };
    let libc = [&server, &provisioner].map(|program| needed_libc(program));
    let description = ImageDescription::read(&built_in::resolve_dir(&arguments.image, &store)?)?;
    Ok(BakePlan {
        description: description.select_system(libc.into_iter().flatten().max())?,
        server,
        provisioner,
        template: built_in::resolve_dir(&arguments.template, &store)?,
        out: arguments.places.out.clone(),
        cache: arguments.places.cache.clone(),
        accelerator: arguments.accelerator,
        workspace: arguments.workspace.clone().or_else(current_workspace),
        force: arguments.force,
        raw: arguments.raw,
        signing_key: arguments.sign.clone(),
    })
}

/// The glibc version that a binary requires. A missing binary is reported later.
fn needed_libc(program: &Path) -> Option<(u32, u32)> {
    let mut start = Vec::new();
    let file = std::fs::File::open(program).ok()?;
    file.take(SYMBOL_SCAN_BYTES).read_to_end(&mut start).ok()?;
    libc_version(&start)
}

/// The directory into which built-in descriptions are extracted.
fn built_in_store(dirs: &OutputDirs) -> PathBuf {
    dirs.cache.join("built-in")
}

/// The current directory, if it is the Holdfast workspace.
fn current_workspace() -> Option<PathBuf> {
    let lock = fs::read_to_string("Cargo.lock").ok()?;
    lock.contains("name = \"holdfast\"")
        .then(|| PathBuf::from("."))
}

/// The calling `provision`, or else the one next to this binary or in PATH.
fn find_provisioner() -> Result<PathBuf, ImageError> {
    if let Some(caller) = std::env::var_os(CALLER_ENV) {
        return Ok(PathBuf::from(caller));
    }
    let own = std::env::current_exe().map_err(file_error("find", Path::new("this program")))?;
    let beside = own.with_file_name("provision");
    Ok(first_file(&[&beside], "provision").unwrap_or(beside))
}

/// The server binary in `target/release`, or else the installed server binary.
fn find_server(provisioner: &Path) -> PathBuf {
    let own = Path::new("target/release/holdfast");
    let installed = provisioner.with_file_name("holdfast");
    first_file(&[own, &installed], "holdfast").unwrap_or_else(|| own.to_owned())
}

/// The first of `candidates` that is a file, or else the program `name` in PATH.
fn first_file(candidates: &[&Path], name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_path = std::env::split_paths(&path).map(|dir| dir.join(name));
    let candidates = candidates.iter().map(|candidate| (*candidate).to_owned());
    let mut candidates = candidates.chain(in_path);
    candidates.find(|candidate| candidate.is_file())
}

fn export(arguments: &ExportArguments, output: &Output) -> Result<(), ImageError> {
    let written = built_in::export(&arguments.into)?;
    let into = arguments.into.display();
    output.line(&format!("{written} files written below {into}"));
    output.result(json!({ "folder": arguments.into, "written": written }));
    Ok(())
}

fn build(arguments: &BuildArguments, output: &Output) -> Result<(), ImageError> {
    let baked = bake::build(&bake_plan(arguments)?)?;
    let manifest = baked.manifest();
    let text = fs::read_to_string(&manifest).map_err(file_error("read", &manifest))?;
    output.line(&baked.image(ImageFormat::Qcow2).display().to_string());
    output.result(serde_json::from_str(&text).unwrap_or_default());
    Ok(())
}

fn sign(arguments: &SignArguments, output: &Output) -> Result<(), ImageError> {
    let signature = ImageArtifacts::from_path(&arguments.image_file)?.sign(&arguments.key)?;
    output.line(&signature.display().to_string());
    output.result(json!({ "signature": signature }));
    Ok(())
}

fn verify(arguments: &VerifyArguments, output: &Output) -> Result<(), ImageError> {
    let evidence = ImageArtifacts::from_path(&arguments.image_file)?;
    let VerifiedImage { files, signer } = evidence.verify(arguments.signers.as_deref())?;
    for name in &files {
        output.line(&format!("ok    {name}"));
    }
    match &signer {
        Some(signer) => output.line(&format!("signed by {signer}")),
        None => output.line("the signature was not checked"),
    }
    output.result(json!({ "files": files, "signer": signer }));
    Ok(())
}

fn diff(arguments: &DiffArguments, output: &Output) -> Result<(), ImageError> {
    let _lock = DirLock::acquire(&arguments.work)?;
    let read = |system: &Path| {
        let step = Step::start("diff", format!("Reading {}", system.display()));
        let content = SystemContent::read(system, &arguments.work)?;
        step.done(format!("{} files", content.entries.len()));
        Ok(content)
    };
    let (first, second) = (read(&arguments.first)?, read(&arguments.second)?);
    let difference = SystemDiff::between(&first, &second);
    for line in difference.lines() {
        output.line(&line);
    }
    output.result(json!(difference));
    if difference.is_empty() {
        return Ok(());
    }
    Err(ImageError::Different {
        first: arguments.first.display().to_string(),
        second: arguments.second.display().to_string(),
    })
}

fn base(arguments: &BaseArguments, output: &Output) -> Result<(), ImageError> {
    let store = built_in_store(&arguments.places);
    let system = if let Some(dir) = &arguments.system {
        BaseSystem::read(&built_in::resolve_dir(dir, &store)?)?
    } else {
        // The other binaries may still be compiling. They are linked against the same glibc as this one.
        let libc = needed_libc(Path::new("/proc/self/exe"));
        let image = built_in::resolve_dir(Path::new(DEFAULT_IMAGE), &store)?;
        ImageDescription::read(&image)?.select_system(libc)?.system
    };
    let OutputDirs { out, cache } = &arguments.places;
    let made = base::build(&system, out, cache)?;
    output.line(&made.disk.display().to_string());
    output.result(json!({ "disk": made.disk, "kernel": made.kernel }));
    Ok(())
}

fn inputs(arguments: &BuildArguments, output: &Output) -> Result<(), ImageError> {
    let dir = bake::prepare_inputs(&bake_plan(arguments)?)?;
    output.line(&dir.display().to_string());
    output.result(json!({ "folder": dir }));
    Ok(())
}

fn test(arguments: &TestArguments, output: &Output) -> Result<(), ImageError> {
    let plan = BootTestPlan {
        image: arguments.image_file.clone(),
        description: ImageDescription::read(&built_in::resolve_dir(
            &arguments.image,
            &arguments.work.join("built-in"),
        )?)?,
        work: arguments.work.clone(),
        etcdctl: find_etcdctl(arguments.etcdctl.as_deref())?,
        accelerator: arguments.accelerator,
        firmware: arguments.firmware.clone(),
        memory_mib: arguments.memory,
        ci: std::env::var("CI").is_ok_and(|value| value == "true"),
    };
    let report = boot_test::run(&plan)?;
    for (name, text) in [
        ("report.json", report.json()),
        ("report.junit.xml", report.junit()),
    ] {
        let path = plan.work.join(name);
        fs::write(&path, text).map_err(file_error("write", &path))?;
    }
    output.line(report.table().trim_end());
    output.result(json!(report));
    let failures = report.failures();
    if failures.is_empty() {
        return Ok(());
    }
    let names: Vec<&str> = failures.iter().map(|case| case.name.as_str()).collect();
    Err(ImageError::Verification {
        image: report.image.clone(),
        failed: names.len(),
        total: report.cases.len(),
        names: names.join(", "),
    })
}

fn start(arguments: &StartArguments, output: &Output) -> Result<(), ImageError> {
    let plan = AppliancePlan {
        image: arguments.image_file.clone(),
        dir: arguments.place.folder.clone(),
        etcdctl: find_etcdctl(arguments.etcdctl.as_deref())?,
        accelerator: arguments.accelerator,
        memory_mib: arguments.memory,
    };
    let appliance = appliance::start(&plan)?;
    let etcdctl = plan.etcdctl.display();
    let (endpoint, log_in) = (&appliance.endpoint, &appliance.log_in);
    output.line(&format!(
        "\nThe appliance is running.\n\
         \x20 reach it   ETCDCTL_API=3 {etcdctl} --endpoints {endpoint} get --prefix \"\"\n\
         \x20 health     curl {endpoint}/health\n\
         \x20 log in     {log_in}\n\
         \x20 stop it    make appliance-stop\n\
         \x20 its disk   {}",
        appliance.disk.display()
    ));
    output.result(json!(appliance));
    Ok(())
}
