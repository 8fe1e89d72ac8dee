//! The commands `start` and `start-cluster`.

use std::fs;
use std::path::{Path, PathBuf};

use provision_base::hint::{Hint, ShellCommand};
use provision_base::shell_command;

use provision_base::builder::{DEFAULT_APPLIANCE_DIR, DEFAULT_CLUSTER_DIR, StartArguments, StartClusterArguments};
use provision_base::output::Output;

use crate::support::error::ImageError;
use crate::support::paths::relative;
use crate::support::programs::{find_provisioner, first_file};
use crate::vm::appliance::{self, AppliancePlan};
use crate::vm::guest::find_etcdctl;
use crate::vm::local_cluster;

pub(crate) fn start(arguments: &StartArguments, output: &Output) -> Result<(), ImageError> {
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
    let appliance = appliance::start(&plan, arguments.seed.as_deref())?;
    let [client, client_env] = [&plan.client, &appliance.client_env].map(|path| Path::new(".").join(relative(path)));
    let (endpoint, log_in) = (&appliance.endpoint, &appliance.log_in);
    output.line(&format!(
        "\nThe appliance is running at {endpoint}.\n\
         \x20 use it     {}; {}\n\
         \x20 log in     {log_in}\n\
         \x20 stop it    {}\n\
         \x20 its disk   {}",
        shell_command![".", client_env.display()],
        shell_command![client.display(), "get", appliance.key],
        plan.stop_command,
        appliance.vm.disk.display()
    ));
    output.result(appliance);
    Ok(())
}

pub(crate) fn start_cluster(arguments: &StartClusterArguments, output: &Output) -> Result<(), ImageError> {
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
    output.result(cluster);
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

/// Whether the current directory has Holdfast's sources.
fn is_in_checkout() -> bool {
    fs::read_to_string("Cargo.lock").is_ok_and(|lock| lock.contains("name = \"holdfast\""))
}
