//! Boots a cluster of guests on a private network, to test the parts of a cluster image that need real firmware and
//! disks. Each way of passing a host its identity configures one member. One member loses its data disk temporarily,
//! then is rebuilt from that disk alone. All other cluster behaviour is tested in containers, which are much faster.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::super::budget::BootTime;
use super::super::fault::{ImageError, file};
use super::super::guest::{Guest, KeyValueClient};
use super::super::machine::{Firmware, MoreDisk, PrivateNetwork, free_port};
use super::super::progress::Step;
use super::super::sealed::SealedImage;
use super::super::tool::Tool;
use super::{Started, Trial, failed};
use ground::clock;
use ground::paths;

const PART: &str = "cluster";
/// Enough names for the largest cluster that a description allows.
const NAMES: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];
/// Console message of an unconfigured host.
const UNCONFIGURED: &str = "This host has no configuration yet";
const KEY: &str = "image-trial/cluster";
const DATA_DISK_BYTES: u64 = 4 << 30;
/// The size of the data disk after it is enlarged while its host is off.
const GROWN_DISK_BYTES: u64 = 5 << 30;
const SEED_BYTES: u64 = 4 << 20;
/// Network configuration for an interface that the guest does not have.
const OTHER_NETWORK: &str = "version: 2\nethernets:\n  id0:\n    match: {macaddress: '52:54:00:99:99:99'}\n    addresses: [192.0.2.7/24]\n";
/// Long, because the members share a few CPUs.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);

/// Settings shared by all guests.
struct Ground {
    port: u16,
    kernel: PathBuf,
    configuration: String,
    /// The data disk of the second guest.
    data: PathBuf,
}

/// How a guest receives its identity.
enum Told {
    /// The guest boots unconfigured and is configured over SSH.
    Nothing,
    /// The hypervisor passes the configuration as a file and the token as a string; the name is on the kernel command
    /// line.
    Firmware { token: String },
    /// A disk called `cidata` is attached.
    Seed { token: String },
}

impl Trial<'_> {
    /// Runs a step that all later steps depend on.
    fn step<T>(
        &mut self,
        name: &str,
        try_it: impl FnOnce() -> Result<(T, String), ImageError>,
    ) -> Option<T> {
        let began = clock::now();
        let step = Step::begin(PART, name);
        match try_it() {
            Ok((value, found)) => {
                step.done("");
                self.record_result(PART, name, began, Ok(found));
                Some(value)
            }
            Err(error) => {
                step.failed();
                self.record_result(PART, name, began, Err(error));
                None
            }
        }
    }

    /// Runs the cluster test; stops at the first failed step.
    pub(super) fn of_cluster(&mut self) -> Option<()> {
        let ground = self.ground()?;
        let first = self.without_identity(&ground)?;
        let token = self.found_authority(&first)?;
        let firmware = Told::Firmware {
            token: token.clone(),
        };
        let mut members = vec![first, self.member(&ground, 1, firmware)?];
        for index in 2..self.members() {
            let seed = Told::Seed {
                token: token.clone(),
            };
            members.push(self.member(&ground, index, seed)?);
        }
        self.serving(&mut members)?;
        self.used(&members)?;
        self.without_its_disk(&mut members[1])?;
        self.inside(&members[1]);
        self.made_anew_around_its_data(&ground, &mut members, Told::Seed { token })?;
        for member in members {
            let plan = member.machine.plan().clone();
            drop(member);
            let more = plan.disks.iter().map(|disk| &disk.file);
            for disk in more.chain([&plan.disk]) {
                // Keep the logs, but not the temporary disks.
                let _ = fs::remove_file(disk);
            }
        }
        Some(())
    }

    fn members(&self) -> usize {
        self.plan.description.members.min(NAMES.len())
    }

    fn ground(&mut self) -> Option<Ground> {
        let (image, work) = (self.plan.image.clone(), self.work.clone());
        let configuration = configuration(self.members());
        self.step("the image's kernel is taken out", || {
            let sealed = SealedImage::open(&image, &work)?;
            let kernel = sealed
                .kernel(&work)?
                .ok_or_else(|| failed("/boot", "has no kernel"))?;
            let data = work.join("data.raw");
            let blank = fs::File::create(&data).and_then(|file| file.set_len(DATA_DISK_BYTES));
            blank.map_err(file("make", &data))?;
            Tool::new("sfdisk")
                .arg("--quiet")
                .arg(&data)
                .input("label: gpt\n,\n")
                .run()?;
            let ground = Ground {
                port: free_port(None)?,
                kernel,
                configuration,
                data,
            };
            Ok((ground, String::new()))
        })
    }

    /// Boots the first guest with its own boot loader and no configuration.
    fn without_identity(&mut self, ground: &Ground) -> Option<Started> {
        let started = self.start_member(ground, 0, Told::Nothing);
        let mut started = self.started(PART, started)?;
        if !self.log_in(&mut started) {
            return None;
        }
        let guest = started.guest.clone();
        let log = started.machine.plan().serial_log();
        let mut step = Step::begin(PART, "looks at the console");
        let limit = self.accelerator.boot_limit();
        let said = started.machine.wait(&mut step, UNCONFIGURED, limit, || {
            let printed = fs::read(&log).unwrap_or_default();
            String::from_utf8_lossy(&printed)
                .contains(UNCONFIGURED)
                .then(String::new)
        });
        step.done("");
        let took = BootTime {
            elapsed: started.began.elapsed(),
            worked: started.machine.worked(),
        };
        self.record_result(
            PART,
            "without identity the console says what to do",
            started.began,
            said,
        );
        self.time_the_boot(took);
        self.case(PART, "without identity no server starts", || {
            let state = guest
                .outcome(&["systemctl", "is-active", "holdfast"], &[])?
                .text();
            match state.as_str() {
                "inactive" => Ok(state),
                _ => Err(failed("holdfast.service", &format!("is {state}"))),
            }
        });
        self.step("somebody logs in and says who it is", || {
            let network = format!("[Match]\nName=eth1\n[Network]\nAddress={}/24\n", address(0));
            write(&guest, "/etc/systemd/network/10-private.network", &network)?;
            guest.run(&["networkctl", "reload"])?;
            let text = format!("{}[node]\nname = \"n1\"\n", ground.configuration);
            guest.run(&["mkdir", "-p", "/etc/holdfast/provision.d"])?;
            write(&guest, "/etc/holdfast/provision.d/50-site.toml", &text)?;
            guest.run(&["systemctl", "restart", "provision-first-boot"])?;
            Ok(((), String::new()))
        })?;
        Some(started)
    }

    fn found_authority(&mut self, first: &Started) -> Option<String> {
        let members = self.members();
        let guest = first.guest.clone();
        self.step(
            "it founds the cluster's authority and makes a token",
            || {
                guest.run(&["provision", "pki", "init"])?;
                let hosts = (members - 1).to_string();
                let mut command = vec!["provision", "--json", "token", "create", "--hosts", &hosts];
                command.extend(["--allow", "10.77.0.0/24"]);
                for name in &NAMES[1..members] {
                    command.extend(["--allow", name]);
                }
                let printed = guest.run(&command)?.text();
                let token = printed.lines().find_map(|line| {
                    let event: serde_json::Value = serde_json::from_str(line).ok()?;
                    Some(event["result"]["token"].as_str()?.to_owned())
                });
                let token = token.ok_or_else(|| failed("provision token create", &printed))?;
                Ok((format!("{token}@{}:2382", address(0)), String::new()))
            },
        )
    }

    fn member(&mut self, ground: &Ground, index: usize, told: Told) -> Option<Started> {
        let started = self.start_member(ground, index, told);
        self.started(PART, started)
    }

    fn start_member(
        &self,
        ground: &Ground,
        index: usize,
        told: Told,
    ) -> Result<Started, ImageError> {
        let name = NAMES[index];
        let number = u8::try_from(11 + index).unwrap_or(u8::MAX);
        let mut firmware = Firmware::Kernel {
            file: ground.kernel.clone(),
            words: format!(
                "root=/dev/nvme0n1p3 rootwait ro console=ttyS0 net.ifnames=0 panic=-1 quiet \
                 ip={}:::255.255.255.0::eth1:off",
                address(index)
            ),
        };
        let mut disks = Vec::new();
        let (mut credentials, mut short_credentials) = (Vec::new(), Vec::new());
        let mut text = ground.configuration.clone();
        if index == 1 {
            text.push_str(
                "[node]\ndata_disk = \"holdfast-data\"\nformat_blank = \"/dev/disk/by-id/virtio-data-part1\"\n",
            );
            disks.push(MoreDisk {
                file: ground.data.clone(),
                serial: "data".to_owned(),
            });
        }
        match told {
            Told::Nothing => firmware = Firmware::Bios,
            Told::Firmware { token } => {
                if let Firmware::Kernel { words, .. } = &mut firmware {
                    words.push_str(&format!(" provision.name={name}"));
                }
                let path = self.work.join("provision.config");
                fs::write(&path, text).map_err(file("write", &path))?;
                credentials.push(("provision.config", path));
                short_credentials.push(("provision.token", token));
            }
            Told::Seed { token } => {
                let seed = self.work.join(format!("{name}-seed.raw"));
                let user_data = format!("#provision\n{text}");
                let meta_data = format!("instance-id: {name}\nlocal-hostname: {name}\n");
                make_seed(
                    &seed,
                    &[
                        ("user-data", &user_data),
                        ("meta-data", &meta_data),
                        ("network-config", OTHER_NETWORK),
                        ("provision.token", &token),
                    ],
                )?;
                disks.push(MoreDisk {
                    file: seed,
                    serial: "seed".to_owned(),
                });
            }
        }
        let root = self.fresh_disk(name)?;
        self.boot(name, root, firmware, |plan| {
            // With more, the CPUs of emulated guests stall waiting for each other.
            plan.processors = 1;
            plan.network = Some(PrivateNetwork {
                port: ground.port,
                guest: number,
            });
            plan.disks = disks;
            plan.credentials = credentials;
            plan.short_credentials = short_credentials;
        })
    }

    /// Waits until all members respond, using the first member's client certificate.
    fn serving(&mut self, members: &mut [Started]) -> Option<()> {
        let folder = self.work.join("certificates");
        let first = members[0].guest.clone();
        let etcdctl = self.plan.etcdctl.clone();
        let limit = self.accelerator.boot_limit() * 2;
        self.step("they found a cluster with TLS", || {
            take_certificates(&first, &folder)?;
            for member in members.iter_mut() {
                member.client = KeyValueClient::secure(&etcdctl, member.client_port, &folder);
                wait_for_answer(member, limit)?;
            }
            Ok(((), String::new()))
        })?;
        self.first_boot_ends(&mut members[1])
    }

    /// A member serves before its host has recorded the membership; until then `provision` is still running there.
    fn first_boot_ends(&mut self, member: &mut Started) -> Option<()> {
        let limit = self.accelerator.boot_limit() * 2;
        let guest = member.guest.clone();
        self.step("the first boot ends", || {
            let done = ["test", "-e", paths::FIRST_BOOT_DONE];
            let mut step = Step::begin(PART, "waits for its mark");
            let look = || guest.try_text(&done);
            let found = member
                .machine
                .wait(&mut step, "its first boot ended", limit, look)?;
            step.done("");
            Ok(((), found))
        })
    }

    fn used(&mut self, members: &[Started]) -> Option<()> {
        self.step("what one member takes, every member has", || {
            members[0].client.put(KEY, "of all")?;
            for member in members {
                expect(member, "of all")?;
            }
            Ok(((), String::new()))
        })?;
        let guest = members[1].guest.clone();
        self.step("its data lie on the partition that was blank", || {
            let found = guest
                .run(&[
                    "findmnt",
                    "--noheadings",
                    "--output",
                    "LABEL",
                    "/var/lib/holdfast",
                ])?
                .text();
            match found.as_str() {
                "holdfast-data" => Ok(((), found)),
                _ => Err(failed("/var/lib/holdfast", &format!("is on {found:?}"))),
            }
        })
    }

    /// Detaches and reattaches the data disk while the guest runs.
    fn without_its_disk(&mut self, member: &mut Started) -> Option<()> {
        const PULL: &str = "set -e
            systemctl stop holdfast var-lib-holdfast.mount
            # Nobody has to wait for it as long as for a disk that is slow.
            unit='/run/systemd/system/dev-disk-by\\x2dlabel-holdfast\\x2ddata.device.d'
            mkdir -p \"$unit\"
            printf '[Unit]\\nJobRunningTimeoutSec=5s\\n' >\"$unit/trial.conf\"
            systemctl daemon-reload
            disk=$(readlink -f /dev/disk/by-label/holdfast-data)
            device=$(readlink -f \"/sys/class/block/${disk##*/}\")
            echo 1 >\"${device%%/virtio*}/remove\"";
        let guest = member.guest.clone();
        self.step("without its data disk the server does not start", || {
            guest.run(&["sh", "-c", PULL])?;
            let started = guest.outcome(&["systemctl", "start", "holdfast"], &[])?;
            if started.success().is_ok() {
                return Err(failed("holdfast.service", "started without its disk"));
            }
            let left = guest.run(&["ls", "-A", "/var/lib/holdfast"])?.text();
            match left.as_str() {
                "" => Ok(((), String::new())),
                _ => Err(failed(
                    "/var/lib/holdfast",
                    &format!("has {left:?} below the disk"),
                )),
            }
        })?;
        let limit = self.accelerator.boot_limit();
        self.step("with the disk back it goes on", || {
            guest.run(&["sh", "-c", "echo 1 >/sys/bus/pci/rescan && udevadm settle"])?;
            guest.run(&["systemctl", "start", "holdfast"])?;
            wait_for_answer(member, limit)?;
            expect(member, "of all")?;
            Ok(((), String::new()))
        })
    }

    /// Rebuilds a host from its data disk alone; the member must keep its identity.
    fn made_anew_around_its_data(
        &mut self,
        ground: &Ground,
        members: &mut Vec<Started>,
        told: Told,
    ) -> Option<()> {
        let lost = members.remove(1);
        let limit = self.accelerator.boot_limit();
        let id = self.step("a host loses all but its data disk", || {
            let id = lost.client.member()?;
            // Simulates a power failure.
            drop(lost);
            let grown = fs::File::options().write(true).open(&ground.data);
            grown
                .and_then(|file| file.set_len(GROWN_DISK_BYTES))
                .map_err(file("enlarge", &ground.data))?;
            Ok((id, format!("member {id:x}")))
        })?;
        let mut rebuilt = self.member(ground, 1, told)?;
        let folder = self.work.join("certificates");
        let etcdctl = self.plan.etcdctl.clone();
        self.step("a new host with that disk is the same member", || {
            rebuilt.client = KeyValueClient::secure(&etcdctl, rebuilt.client_port, &folder);
            wait_for_answer(&mut rebuilt, limit * 2)?;
            expect(&rebuilt, "of all")?;
            match rebuilt.client.member()? {
                found if found == id => Ok(((), format!("member {id:x}"))),
                found => Err(failed("n2", &format!("is member {found:x}, not {id:x}"))),
            }
        })?;
        if !self.log_in(&mut rebuilt) {
            return None;
        }
        self.first_boot_ends(&mut rebuilt)?;
        let guest = rebuilt.guest.clone();
        self.step(
            "the disk has grown meanwhile, partition and file system too",
            || {
                let size = [
                    "stat",
                    "--file-system",
                    "--format=%b %S",
                    "/var/lib/holdfast",
                ];
                let found = guest.run(&size)?.text();
                let numbers: Vec<u64> = found.split(' ').filter_map(|n| n.parse().ok()).collect();
                match numbers[..] {
                    // File system metadata takes some of the space.
                    [blocks, size] if blocks * size > (DATA_DISK_BYTES + GROWN_DISK_BYTES) / 2 => {
                        Ok(((), found))
                    }
                    _ => Err(failed(
                        "/var/lib/holdfast",
                        &format!("has {found:?} blocks"),
                    )),
                }
            },
        )?;
        members.insert(1, rebuilt);
        Some(())
    }
}

/// Copies the client's certificates and key from a host.
fn take_certificates(guest: &Guest, folder: &Path) -> Result<(), ImageError> {
    fs::create_dir_all(folder).map_err(file("create", folder))?;
    for name in ["ca.crt", "client.crt", "client.key"] {
        let path = folder.join(name);
        let text = guest.run(&["cat", &format!("/etc/holdfast/pki/{name}")])?;
        fs::write(&path, text.output).map_err(file("write", &path))?;
    }
    Ok(())
}

fn address(index: usize) -> String {
    format!("10.77.0.{}", 11 + index)
}

/// The configuration shared by all hosts of the cluster.
fn configuration(members: usize) -> String {
    let members: String = (0..members)
        .map(|index| {
            format!(
                "  {{ name = \"{}\", peer = \"https://{}:2380\" }},\n",
                NAMES[index],
                address(index)
            )
        })
        .collect();
    // The production checks would only measure the load of neighbouring guests, and no settling time is needed.
    format!(
        "profile = \"dev\"\n[defrag]\nsettle = \"1s\"\n\
         [cluster]\nmode = \"static\"\nmembers = [\n{members}]\n"
    )
}

fn write(guest: &Guest, path: &str, text: &str) -> Result<(), ImageError> {
    let command = ["sh", "-c", &format!("cat > {path}")];
    guest
        .outcome(&command, text.as_bytes())?
        .success()
        .map(drop)
}

/// Creates a NoCloud seed disk. It uses FAT, because an ISO image would need another tool.
fn make_seed(seed: &Path, files: &[(&str, &str)]) -> Result<(), ImageError> {
    fs::File::create(seed)
        .and_then(|file| file.set_len(SEED_BYTES))
        .map_err(file("make", seed))?;
    Tool::new("mkfs.vfat")
        .args(["-n", "CIDATA"])
        .arg(seed)
        .run()?;
    for (name, text) in files {
        Tool::new("mcopy")
            .arg("-i")
            .arg(seed)
            .args(["-", &format!("::{name}")])
            .input(*text)
            .run()?;
    }
    Ok(())
}

fn wait_for_answer(member: &mut Started, limit: Duration) -> Result<(), ImageError> {
    let client = member.client.clone();
    let mut step = Step::begin(PART, format!("waits for {}", member.part));
    member
        .machine
        .wait(&mut step, "the member answered", limit, || {
            let answer = client.get(KEY).ok();
            if answer.is_none() {
                std::thread::sleep(LOOK_INTERVAL);
            }
            answer.map(drop)
        })?;
    step.done("");
    Ok(())
}

fn expect(member: &Started, value: &str) -> Result<(), ImageError> {
    let found = member.client.get(KEY)?;
    match found == value {
        true => Ok(()),
        false => Err(failed(
            member.part,
            &format!("has {found:?} instead of {value:?}"),
        )),
    }
}
