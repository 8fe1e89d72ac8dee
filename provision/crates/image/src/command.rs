//! Subcommand dispatch and output.

use std::fs;
use std::path::{Path, PathBuf};

use provision_base::hint::{Hint, ShellCommand};
use provision_base::progress::{Step, note};
use provision_base::shell_command;
use serde_json::json;

use provision_base::builder::{
    BaseArguments, BuildArguments, BuilderCommand, CALLER_ENV, DEFAULT_APPLIANCE_DIR, DEFAULT_CLUSTER_DIR,
    DEFAULT_IMAGE, DiffArguments, ExportArguments, OutputDirs, SignArguments, StartArguments, StartClusterArguments,
    TestArguments, VerifyArguments,
};
use provision_base::output::{Output, print_stderr};

use super::appliance::{self, AppliancePlan};
use super::bake::{self, BakePlan, absolute, needed_libc};
use super::base;
use super::boot_test::{self, BootTestPlan};
use super::built_in;
use super::content::SystemContent;
use super::description::{self, BaseSystem, ImageDescription};
use super::diff::SystemDiff;
use super::error::{ImageError, file_error};
use super::guest::find_etcdctl;
use super::local_cluster;
use super::lock::DirLock;
use super::manifest::ImageFormat;
use super::packer::{self, FinishOptions};
use super::provenance::{ImageArtifacts, VerifiedImage};

/// Executes a command. Results go to stdout, progress to stderr.
pub(super) fn run(command: &BuilderCommand, output: &Output) -> Result<(), ImageError> {
    match command {
        BuilderCommand::Build(arguments) => build(arguments, output),
        BuilderCommand::Test(arguments) => test(arguments, output),
        BuilderCommand::Start(arguments) => start(arguments, output),
        BuilderCommand::Stop(arguments) => appliance::stop(&arguments.folder),
        BuilderCommand::StartCluster(arguments) => start_cluster(arguments, output),
        BuilderCommand::StopCluster(arguments) => local_cluster::stop(&arguments.folder),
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
    let libc = needed_libc(&[&server, &provisioner]);
    let description = read_description(&arguments.image, &store)?;
    Ok(BakePlan {
        description: description.select_system(libc)?,
        images: released_images(&store)?,
        server,
        provisioner,
        template: built_in::resolve_dir(&arguments.template, &store)?,
        out: arguments.places.out.clone(),
        cache: arguments.places.cache.clone(),
        accelerator: arguments.accelerator,
        force: arguments.force,
        options: FinishOptions {
            formats: (arguments.format.iter().copied())
                .chain(arguments.raw.then_some(ImageFormat::Raw))
                .collect(),
            signing_key: arguments.sign.as_deref().map(absolute).transpose()?,
        },
    })
}

fn read_description(dir: &Path, store: &Path) -> Result<ImageDescription, ImageError> {
    ImageDescription::read(&find_description(dir, store)?, &released_images(store)?)
}

/// The directory of an image or a base system, which may be named as in an `image.toml`.
fn find_description(named: &Path, store: &Path) -> Result<PathBuf, ImageError> {
    let dir = description::resolve(named, Path::new(""), Path::new("images"));
    built_in::resolve_dir(&dir, store)
}

/// The directory with the descriptions `single` and `cluster`.
fn released_images(store: &Path) -> Result<PathBuf, ImageError> {
    Ok(built_in::resolve_dir(Path::new(DEFAULT_IMAGE), store)?.join(".."))
}

/// The directory into which built-in descriptions are extracted.
fn built_in_store(dirs: &OutputDirs) -> PathBuf {
    dirs.cache.join("built-in")
}

/// Whether the current directory has Holdfast's sources.
fn is_in_checkout() -> bool {
    fs::read_to_string("Cargo.lock").is_ok_and(|lock| lock.contains("name = \"holdfast\""))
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
    candidates
        .iter()
        .map(|candidate| (*candidate).to_owned())
        .chain(in_path)
        .find(|candidate| candidate.is_file())
}

fn export(arguments: &ExportArguments, output: &Output) -> Result<(), ImageError> {
    let written = built_in::export(&arguments.into, Path::new(""))?;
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
        Ok::<_, ImageError>(content)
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
        BaseSystem::read(&find_description(dir, &store)?)?
    } else {
        // The other binaries may still be compiling. They are linked against the same glibc as this one.
        let libc = needed_libc(&[Path::new("/proc/self/exe")]);
        read_description(Path::new(DEFAULT_IMAGE), &store)?
            .select_system(libc)?
            .system
    };
    let OutputDirs { out, cache } = &arguments.places;
    let made = base::build(&system, out, cache)?;
    output.line(&made.disk.display().to_string());
    output.result(json!({ "disk": made.disk, "kernel": made.kernel }));
    Ok(())
}

fn inputs(arguments: &BuildArguments, output: &Output) -> Result<(), ImageError> {
    let template = &arguments.template;
    if !template.exists() && built_in::export(Path::new(""), template)? > 0 {
        note("inputs", format!("Wrote the Packer template to {}", template.display()));
    }
    let dir = bake::prepare_inputs(&bake_plan(arguments)?)?;
    let template = template.display();
    let mut variables = Vec::new();
    if relative(&dir) != Path::new("target/images/bake") {
        variables.push(format!("-var inputs={} ", relative(&dir).display()));
    }
    if arguments.image == Path::new("images/cluster") {
        variables.push("-var image=cluster ".to_owned());
    } else if arguments.image != Path::new(DEFAULT_IMAGE) && arguments.image != Path::new("single") {
        variables.push(format!("-var image={} ", arguments.image.display()));
    }
    output.line(&dir.display().to_string());
    output.result(json!({ "folder": dir }));
    print_stderr("The inputs are ready. Next:");
    if packer::needs_plugin().unwrap_or(true) {
        print_stderr(&format!("  packer init {template}"));
    }
    print_stderr(&format!("  packer build {}{template}", variables.concat()));
    Ok(())
}

/// `path` without the current directory, for hints.
fn relative(path: &Path) -> &Path {
    let current = std::env::current_dir().unwrap_or_default();
    path.strip_prefix(current).unwrap_or(path)
}

fn test(arguments: &TestArguments, output: &Output) -> Result<(), ImageError> {
    let plan = BootTestPlan {
        image: arguments.image_file.clone(),
        description: read_description(&arguments.image, &arguments.work.join("built-in"))?,
        work: arguments.work.clone(),
        etcdctl: find_etcdctl(arguments.etcdctl.as_deref())?,
        accelerator: arguments.accelerator,
        firmware: arguments.firmware.clone(),
        memory_mib: arguments.memory,
        ci: std::env::var("CI").is_ok_and(|value| value == "true"),
    };
    let report = boot_test::run(&plan)?;
    for (name, text) in [("report.json", report.json()), ("report.junit.xml", report.junit())] {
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
    let dir = &arguments.place.folder;
    let plan = AppliancePlan {
        image: arguments.image_file.clone(),
        dir: dir.clone(),
        client: find_client(arguments.etcdctl.as_deref())?,
        stop_command: stop_command(
            dir,
            DEFAULT_APPLIANCE_DIR,
            shell_command!["provision", "image", "stop"],
            "appliance-stop",
        ),
        accelerator: arguments.accelerator,
        memory_mib: arguments.memory,
    };
    let appliance = appliance::start(&plan)?;
    let client = Path::new(".").join(relative(&plan.client));
    let (endpoint, log_in) = (&appliance.endpoint, &appliance.log_in);
    output.line(&format!(
        "\nThe appliance is running.\n\
         \x20 read a key {} get hello --endpoints {endpoint}\n\
         \x20 health     curl {endpoint}/health\n\
         \x20 log in     {log_in}\n\
         \x20 stop it    {}\n\
         \x20 its disk   {}",
        client.display(),
        plan.stop_command,
        appliance.vm.disk.display()
    ));
    output.result(json!(appliance));
    Ok(())
}

fn start_cluster(arguments: &StartClusterArguments, output: &Output) -> Result<(), ImageError> {
    let dir = &arguments.place.folder;
    let plan = AppliancePlan {
        image: arguments.image_file.clone(),
        dir: dir.clone(),
        client: find_client(None)?,
        stop_command: stop_command(
            dir,
            DEFAULT_CLUSTER_DIR,
            shell_command!["provision", "image", "stop-cluster"],
            "cluster-stop",
        ),
        accelerator: arguments.accelerator,
        memory_mib: arguments.memory,
    };
    let provisioner = find_provisioner()?;
    let cluster = local_cluster::start(&plan, &provisioner)?;
    let [client, provision] = [&plan.client, &provisioner].map(|path| Path::new(".").join(relative(path)));
    let [file, ssh_config, certificates] =
        [&cluster.file, &cluster.ssh_config, &cluster.certificates].map(|path| relative(path).display());
    output.line(&format!(
        "\nThe cluster is running, with mutual TLS.\n\
         \x20 read a key {} get hello --endpoints {} \\\n\
         \x20                --cacert {certificates}/ca.crt --cert {certificates}/client.crt --key {certificates}/client.key\n\
         \x20 status     {provision} status --cluster {file}\n\
         \x20 change it  edit {file}, then: {provision} deploy {file}\n\
         \x20 log in     ssh -F {ssh_config} n1    # or n2, n3\n\
         \x20 stop it    {}",
        client.display(),
        cluster.endpoints.join(","),
        plan.stop_command,
        provision = provision.display(),
    ));
    output.result(json!(cluster));
    Ok(())
}

/// The given etcdctl, or else the `holdfast` that was built with this binary.
fn find_client(etcdctl: Option<&Path>) -> Result<PathBuf, ImageError> {
    if etcdctl.is_some() {
        return find_etcdctl(etcdctl);
    }
    let beside = find_provisioner()?.with_file_name("holdfast");
    first_file(&[&beside, Path::new("target/release/holdfast")], "holdfast").ok_or_else(|| {
        ImageError::missing(
            "client",
            &beside,
            Hint::text("install it, or name an etcdctl with --etcdctl"),
        )
    })
}

/// The subcommand, or in a checkout the make target, that stops the guests of `dir`.
fn stop_command(dir: &Path, default_dir: &str, command: ShellCommand, target: &str) -> ShellCommand {
    if dir != Path::new(default_dir) {
        command.args(["--folder", &dir.to_string_lossy()])
    } else if is_in_checkout() {
        shell_command!["make", target]
    } else {
        command
    }
}
