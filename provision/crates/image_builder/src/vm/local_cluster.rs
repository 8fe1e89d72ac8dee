//! Three local VMs that form a cluster from the cluster image and the seeds of `provision seeds`. Their disks are kept
//! between runs.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use provision_base::hint::Hint;
use provision_base::output::print_stderr;
use provision_base::progress::{Step, note, skip};
use provision_base::shell_command;
use provision_base::subprocess::Subprocess;
use schemars::JsonSchema;
use serde::Serialize;

use crate::support::accelerator::Accelerator;
use crate::support::architecture::Architecture;
use crate::support::error::{ImageError, file_error};
use crate::support::lock::DirLock;
use crate::support::sudo::create_private_dir;
use crate::vm::appliance::{AppliancePlan, KEY, smoke_test};
use crate::vm::guest::{KvClient, SshKey};
use crate::vm::local_vm::{LocalVm, choose_accelerator, disk_path, ensure_disk, power_off};
use crate::vm::machine::{ExtraDisk, Firmware, MachinePlan, PrivateNetwork, free_port};
use provision_base::{clock, paths};

const NAMES: [&str; 3] = ["n1", "n2", "n3"];
/// The loopback ports that are tried first for n1; the other members get the following ones.
const PREFERRED_CLIENT_PORT: u16 = 23791;
const PREFERRED_SSH_PORT: u16 = 22221;
/// Each poll is an SSH login, which costs an emulated guest seconds of CPU time. So the pause after it is a multiple of
/// its duration, within these limits.
const POLL_PAUSE_FACTOR: u32 = 4;
const POLL_PAUSE_MIN: Duration = Duration::from_secs(2);
const POLL_PAUSE_MAX: Duration = Duration::from_secs(45);
/// How many boot timeouts the cluster gets: three guests share the CPUs, and wait for each other.
const TIMEOUT_FACTOR: u32 = 3;
const CLUSTER_FILE: &str = "cluster.toml";
const SEEDS_DIR: &str = "seeds";
const SHARED_SETTINGS: &str = r#"# The local cluster. To change it, edit this file and run: provision deploy cluster.toml
# VMs that share one machine's CPUs and disk fail the checks of "prod".
profile = "dev"

[storage]
quota = "256MiB"

# Emulated VMs on busy CPUs need seconds for a TLS handshake, whose timeout follows from these.
[timing]
heartbeat = "1s"
election = "10s"

[deploy]
ssh_config = "ssh_config"

[seed]
ssh_keys = ["key.pub"]
prefix_length = 24
"#;

/// How to reach a running cluster.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct LocalCluster {
    pub(crate) endpoints: Vec<String>,
    /// The cluster file, for `provision deploy`.
    pub(crate) file: PathBuf,
    pub(crate) ssh_config: PathBuf,
    /// The directory with `ca.crt`, `client.crt` and `client.key`.
    pub(crate) certificates: PathBuf,
}

/// Starts the VMs that are not running, then puts a key through the first member and gets it through the others.
pub(crate) fn start(plan: &AppliancePlan, provisioner: &Path) -> Result<LocalCluster, ImageError> {
    if !plan.image.is_file() {
        let remedy = Hint::run(
            "make it with",
            shell_command!["provision", "image", "build", "--image", "images/cluster"],
        );
        return Err(ImageError::missing("image", &plan.image, remedy));
    }
    create_private_dir(&plan.dir)?;
    let _lock = DirLock::acquire(&plan.dir)?;
    let dir = fs::canonicalize(&plan.dir).map_err(file_error("find", &plan.dir))?;
    let key = SshKey::load_or_generate(&dir)?;
    let accelerator = choose_accelerator(plan.accelerator, &plan.image, &dir)?;
    let members = boot(plan, provisioner, &dir, accelerator)?;

    let ssh_config = dir.join("ssh_config");
    let entries = members
        .iter()
        .map(|(machine, vm)| vm.guest(&key).ssh_config(&machine.name));
    fs::write(&ssh_config, entries.collect::<String>()).map_err(file_error("write", &ssh_config))?;
    let limit = accelerator.boot_timeout() * TIMEOUT_FACTOR;
    for (machine, vm) in &members {
        wait_until_serving(plan, machine, vm, &key, limit)?;
    }

    let certificates = dir.join("certificates");
    members[0].1.guest(&key).fetch_certificates(&certificates)?;
    let clients: Vec<KvClient> = members
        .iter()
        .map(|(_, vm)| KvClient::with_tls(&plan.client, vm.client_port, &certificates))
        .collect();
    note("check", "The put goes through n1, the gets through n2 and n3");
    smoke_test(KEY, &clients[0], &[&clients[1], &clients[2]])?;
    Ok(LocalCluster {
        endpoints: clients.iter().map(|client| client.endpoint().to_owned()).collect(),
        file: dir.join(CLUSTER_FILE),
        ssh_config,
        certificates,
    })
}

/// Powers the VMs off.
pub(crate) fn stop(dir: &Path) -> Result<(), ImageError> {
    if !dir.exists() {
        skip("stop", "No cluster was ever started here");
        return Ok(());
    }
    let _lock = DirLock::acquire(dir)?;
    let dir = fs::canonicalize(dir).map_err(file_error("find", dir))?;
    let vms: Vec<LocalVm> = running(&dir).into_iter().flatten().collect();
    if vms.is_empty() {
        skip("stop", "No cluster is running");
        return Ok(());
    }
    let step = Step::start("stop", "Powering off the cluster");
    power_off(&vms, &SshKey::load_or_generate(&dir)?, step);
    print_stderr(&format!("Its disks and data are kept in {}", dir.display()));
    Ok(())
}

fn running(dir: &Path) -> [Option<LocalVm>; 3] {
    NAMES.map(|name| LocalVm::running(&dir.join(name)))
}

fn boot(
    plan: &AppliancePlan,
    provisioner: &Path,
    dir: &Path,
    accelerator: Accelerator,
) -> Result<Vec<(MachinePlan, LocalVm)>, ImageError> {
    let running = running(dir);
    let disk_name = disk_path(&plan.image, Path::new(""))?;
    if running.iter().flatten().any(|vm| !vm.disk.ends_with(&disk_name)) {
        let message = "the cluster is running an earlier image";
        return Err(
            ImageError::description(plan.dir.display().to_string(), message).hint(Hint::run(
                "to boot a new, empty cluster from this image, first run",
                plan.stop_command.clone(),
            )),
        );
    }
    // Each image has its own disks, and new disks are a new cluster.
    if !NAMES.iter().any(|name| dir.join(name).join(&disk_name).exists()) {
        write_seeds(provisioner, dir)?;
    }
    let port = match running.iter().flatten().find_map(|vm| vm.network_port) {
        Some(port) => port,
        None => free_port(None)?,
    };
    let mut members = Vec::new();
    for ((guest, running), offset) in running.into_iter().enumerate().zip(0..) {
        let name = NAMES[guest];
        let own_dir = dir.join(name);
        fs::create_dir_all(&own_dir).map_err(file_error("create", &own_dir))?;
        let machine = MachinePlan {
            name: name.to_owned(),
            disk: ensure_disk(&plan.image, &own_dir)?,
            architecture: Architecture::HOST,
            accelerator,
            firmware: Firmware::Bios,
            // The CPUs of an emulated guest stall while they wait for each other.
            cpus: 1,
            memory_mib: plan.memory_mib,
            dir: own_dir,
            forwards: Vec::new(),
            authorized_key: None,
            network: Some(PrivateNetwork { port, guest }),
            disks: vec![ExtraDisk {
                file: dir.join(SEEDS_DIR).join(format!("{name}.img")),
                serial: "seed".to_owned(),
            }],
            credentials: Vec::new(),
            short_credentials: accelerator.tuning(),
            volatile: false,
        };
        let vm = if let Some(vm) = running {
            skip("boot", format!("{name} is already running as process {}", vm.process));
            vm
        } else {
            let client_port = free_port(Some(PREFERRED_CLIENT_PORT + offset))?;
            LocalVm::start(&machine, client_port, free_port(Some(PREFERRED_SSH_PORT + offset))?)?
        };
        members.push((machine, vm));
    }
    Ok(members)
}

/// Writes new seeds, and the cluster file unless the user may have edited it.
fn write_seeds(provisioner: &Path, dir: &Path) -> Result<(), ImageError> {
    let file = dir.join(CLUSTER_FILE);
    if !file.exists() {
        fs::write(&file, cluster_file()).map_err(file_error("write", &file))?;
        note(
            "seeds",
            "Using profile \"dev\": VMs that share a machine fail the checks of \"prod\"",
        );
    }
    let step = Step::start("seeds", format!("Writing the seeds of {}", file.display()));
    let seeds = Subprocess::new(provisioner)
        .arg("seeds")
        .arg(&file)
        .args(["--replace", "--out"])
        .arg(dir.join(SEEDS_DIR));
    seeds.run_step(step)?;
    Ok(())
}

fn cluster_file() -> String {
    let mut text = SHARED_SETTINGS.to_owned();
    for (guest, name) in NAMES.iter().enumerate() {
        let (address, mac) = (PrivateNetwork::address(guest), PrivateNetwork::mac(guest));
        text.push_str(&format!(
            "\n[[hosts]]\nname = \"{name}\"\naddress = \"{address}\"\nssh = \"{name}\"\nseed.mac = \"{mac}\"\n"
        ));
    }
    text
}

/// Waits until the first boot has ended and the member serves. Fails at once if the first boot cannot succeed.
fn wait_until_serving(
    plan: &AppliancePlan,
    machine: &MachinePlan,
    vm: &LocalVm,
    key: &SshKey,
    limit: Duration,
) -> Result<(), ImageError> {
    // The first boot repeats failed checks without end, but the disk of a local VM stays the same.
    let script = format!(
        "if [ -e {done} ]; then holdfast get hello >/dev/null && echo serving; \
         elif grep -qs '^disk[.]' {message} || systemctl is-failed -q provision-first-boot; then cat {message} || true; \
         else false; fi",
        done = paths::FIRST_BOOT_DONE,
        message = paths::MOTD_FILE,
    );
    let step = Step::start("boot", format!("Waiting for {}", machine.name));
    let guest = vm.guest(key);
    let result = clock::wait_for(limit, || {
        step.set_activity(&machine.boot_stage());
        if let Some(why) = super::appliance::boot_failure(machine, vm) {
            return Some(Err(why.to_owned()));
        }
        let poll_start = clock::now();
        match guest.try_text(&["sh", "-c", &script]).as_deref() {
            Some("serving") => Some(Ok(())),
            Some(reason) => Some(Err(format!("its first boot failed\n{reason}").trim_end().to_owned())),
            None => {
                let pause = poll_start.elapsed() * POLL_PAUSE_FACTOR;
                std::thread::sleep(pause.clamp(POLL_PAUSE_MIN, POLL_PAUSE_MAX));
                None
            }
        }
    })
    .unwrap_or_else(|| Err(format!("it did not serve within {} s", limit.as_secs())));
    step.finish(&result);
    result.map_err(|why| {
        machine
            .error(why)
            .hint(Hint::run("to stop the guests", plan.stop_command.clone()))
            .hint(Hint::text(format!(
                "removing {} afterwards starts over",
                plan.dir.display()
            )))
    })
}
