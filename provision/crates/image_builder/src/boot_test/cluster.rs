//! Boots a cluster of guests on a private network, to test the parts of a cluster image that need real firmware and
//! disks. Each way of passing a host its identity configures one member. One member loses its data disk temporarily,
//! then is rebuilt from that disk alone. All other cluster behaviour is tested in containers, which are much faster.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{BootTest, RunningGuest, failed};
use crate::artifacts::offline_image::OfflineImage;
use crate::description::budget::BootTime;
use crate::support::error::{ImageError, file_error};
use crate::vm::guest::{Guest, KvClient};
use crate::vm::machine::{ExtraDisk, Firmware, PrivateNetwork, free_port};
use provision_base::clock;
use provision_base::progress::Step;
use provision_base::subprocess::Subprocess;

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
const OTHER_NETWORK: &str =
    "version: 2\nethernets:\n  id0:\n    match: {macaddress: '52:54:00:99:99:99'}\n    addresses: [192.0.2.7/24]\n";
/// Kernel parameters from the image's `grub.cfg`, which a direct boot bypasses. Without the last one, the kernel can panic
/// on a busy host.
const AS_IN_BOOT_LOADER: &str = "cryptomgr.notests no5lvl no_timer_check";
/// The interval between polls of the members. It is long, because the members share a few CPUs.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Settings shared by all guests.
struct ClusterSetup {
    port: u16,
    kernel: PathBuf,
    initrd: PathBuf,
    configuration: String,
    /// The data disk of the second guest.
    data: PathBuf,
}

/// How a guest receives its identity.
enum IdentitySource {
    /// The guest boots unconfigured and is configured over SSH.
    Unconfigured,
    /// The hypervisor passes the configuration as a file and the token as a string; the name is on the kernel command
    /// line.
    Firmware { token: String },
    /// A disk called `cidata` is attached.
    Seed { token: String },
}

impl BootTest<'_> {
    /// Runs a step that all later steps depend on.
    fn step<T>(&mut self, name: &str, action: impl FnOnce() -> Result<(T, String), ImageError>) -> Option<T> {
        let start_time = clock::now();
        let step = Step::start(PART, format!("Testing: {name}"));
        let result = action();
        step.finish(&result);
        let (value, found) = match result {
            Ok((value, found)) => (Some(value), Ok(found)),
            Err(error) => (None, Err(error)),
        };
        self.record_result(PART, name, start_time, found);
        value
    }

    /// Runs the cluster test; stops at the first failed step.
    pub(super) fn test_cluster(&mut self) -> Option<()> {
        let setup = self.prepare_cluster()?;
        let first = self.boot_unconfigured(&setup)?;
        let token = self.create_ca_and_token(&first)?;
        let firmware = IdentitySource::Firmware { token: token.clone() };
        let mut members = vec![first, self.member(&setup, 1, firmware)?];
        for index in 2..self.members() {
            let seed = IdentitySource::Seed { token: token.clone() };
            members.push(self.member(&setup, index, seed)?);
        }
        self.wait_until_serving(&mut members)?;
        let log = members[1].machine.plan().serial_log();
        self.run_case(PART, "the initrd does not wait for the interface of ip=", || {
            let printed = fs::read(&log).map_err(file_error("read", &log))?;
            if String::from_utf8_lossy(&printed).contains("ipconfig:") {
                return Err(failed("the initrd", "has tried to configure the network"));
            }
            Ok(String::new())
        });
        self.check_replication(&members)?;
        self.test_disk_removal(&mut members[1])?;
        self.check_in_guest(&members[1]);
        self.test_rebuild_from_data_disk(&setup, &mut members, IdentitySource::Seed { token })?;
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

    fn prepare_cluster(&mut self) -> Option<ClusterSetup> {
        let (image, work) = (self.plan.image.clone(), self.work.clone());
        let configuration = configuration(self.members());
        self.step("extract the image's kernel", || {
            let sealed = OfflineImage::open(&image, &work)?;
            let kernel = sealed
                .extract_kernel(&work)?
                .ok_or_else(|| failed("/boot", "has no kernel"))?;
            let initrd = sealed
                .extract_boot_file("initrd.img", &work)?
                .ok_or_else(|| failed("/boot", "has no initrd"))?;
            let data = work.join("data.raw");
            fs::File::create(&data)
                .and_then(|file| file.set_len(DATA_DISK_BYTES))
                .map_err(file_error("make", &data))?;
            Subprocess::new("sfdisk")
                .arg("--quiet")
                .arg(&data)
                .input("label: gpt\n,\n")
                .run()?;
            let setup = ClusterSetup {
                port: free_port(None)?,
                kernel,
                initrd,
                configuration,
                data,
            };
            Ok((setup, String::new()))
        })
    }

    /// Boots the first guest with its own boot loader and no configuration.
    fn boot_unconfigured(&mut self, setup: &ClusterSetup) -> Option<RunningGuest> {
        let started = self.start_member(setup, 0, IdentitySource::Unconfigured);
        let mut started = self.record_start(PART, started)?;
        if !self.log_in(&mut started) {
            return None;
        }
        let guest = started.guest.clone();
        let log = started.machine.plan().serial_log();
        let step = Step::start(PART, "Reading the console");
        let limit = self.accelerator.boot_timeout();
        let console_result = started.machine.wait(&step, UNCONFIGURED, limit, || {
            let printed = fs::read(&log).unwrap_or_default();
            String::from_utf8_lossy(&printed)
                .contains(UNCONFIGURED)
                .then(String::new)
        });
        step.done("");
        let took = BootTime {
            elapsed: started.start_time.elapsed(),
            cpu_time: started.machine.cpu_time(),
        };
        self.record_result(
            PART,
            "without identity the console says what to do",
            started.start_time,
            console_result,
        );
        self.check_boot_time(took);
        self.run_case(PART, "without identity no server starts", || {
            let state = guest
                .run_unchecked(&["systemctl", "is-active", "holdfast"], &[])?
                .text();
            match state.as_str() {
                "inactive" => Ok(state),
                _ => Err(failed("holdfast.service", &format!("is {state}"))),
            }
        });
        self.step("set the host's identity over SSH", || {
            let network = format!(
                "[Match]\nName=eth1\n[Network]\nAddress={}/24\n",
                PrivateNetwork::address(0)
            );
            write(&guest, "/etc/systemd/network/10-private.network", &network)?;
            guest.run(&["networkctl", "reload"])?;
            let text = format!("{}[node]\nname = \"n1\"\n", setup.configuration);
            guest.run(&["mkdir", "-p", "/etc/holdfast/provision.d"])?;
            write(&guest, "/etc/holdfast/provision.d/50-site.toml", &text)?;
            guest.run(&["systemctl", "restart", "provision-first-boot"])?;
            Ok(((), String::new()))
        })?;
        Some(started)
    }

    fn create_ca_and_token(&mut self, first: &RunningGuest) -> Option<String> {
        let members = self.members();
        let guest = first.guest.clone();
        self.step("create the cluster's CA and a join token", || {
            guest.run(&["provision", "pki", "init"])?;
            // The first member needs no token, but the rebuilt host uses it a second time.
            let hosts = members.to_string();
            let mut command = vec!["provision", "--json", "token", "create", "--hosts", &hosts];
            command.extend(["--allow", "10.77.0.0/24"]);
            for name in &NAMES[1..members] {
                command.extend(["--allow", name]);
            }
            let printed = guest.run(&command)?.text();
            let token = printed
                .lines()
                .find_map(|line| {
                    let event: serde_json::Value = serde_json::from_str(line).ok()?;
                    Some(event["result"]["token"].as_str()?.to_owned())
                })
                .ok_or_else(|| failed("provision token create", &printed))?;
            Ok((format!("{token}@{}:2382", PrivateNetwork::address(0)), String::new()))
        })
    }

    fn member(&mut self, setup: &ClusterSetup, index: usize, identity: IdentitySource) -> Option<RunningGuest> {
        let started = self.start_member(setup, index, identity);
        self.record_start(PART, started)
    }

    fn start_member(
        &self,
        setup: &ClusterSetup,
        index: usize,
        identity: IdentitySource,
    ) -> Result<RunningGuest, ImageError> {
        let name = NAMES[index];
        let mut firmware = Firmware::Kernel {
            file: setup.kernel.clone(),
            initrd: setup.initrd.clone(),
            cmdline: format!(
                "root=/dev/nvme0n1p3 rootwait ro console=ttyS0 net.ifnames=0 panic=-1 quiet {AS_IN_BOOT_LOADER} \
                 ip={}:::255.255.255.0::eth1:off",
                PrivateNetwork::address(index)
            ),
        };
        let mut disks = Vec::new();
        let (mut credentials, mut short_credentials) = (Vec::new(), Vec::new());
        let mut text = setup.configuration.clone();
        if index == 1 {
            text.push_str(
                "[node]\ndata_disk = \"holdfast-data\"\nformat_blank = \"/dev/disk/by-id/virtio-data-part1\"\n",
            );
            disks.push(ExtraDisk {
                file: setup.data.clone(),
                serial: "data".to_owned(),
            });
        }
        match identity {
            IdentitySource::Unconfigured => firmware = Firmware::Bios,
            IdentitySource::Firmware { token } => {
                if let Firmware::Kernel { cmdline: words, .. } = &mut firmware {
                    words.push_str(&format!(" provision.name={name}"));
                }
                let path = self.work.join("provision.config");
                fs::write(&path, text).map_err(file_error("write", &path))?;
                credentials.push(("provision.config", path));
                short_credentials.push(("provision.token", token));
            }
            IdentitySource::Seed { token } => {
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
                disks.push(ExtraDisk {
                    file: seed,
                    serial: "seed".to_owned(),
                });
            }
        }
        let root = self.fresh_disk(name)?;
        self.boot(name, root, firmware, |plan| {
            // The CPUs of an emulated guest stall while they wait for each other, so each guest gets only one CPU.
            plan.cpus = 1;
            plan.network = Some(PrivateNetwork {
                port: setup.port,
                guest: index,
            });
            plan.disks = disks;
            plan.credentials = credentials;
            plan.short_credentials.extend(short_credentials);
        })
    }

    /// Waits until all members respond, using the first member's client certificate.
    fn wait_until_serving(&mut self, members: &mut [RunningGuest]) -> Option<()> {
        let dir = self.work.join("certificates");
        let first = members[0].guest.clone();
        let etcdctl = self.plan.etcdctl.clone();
        let limit = self.accelerator.boot_timeout() * 2;
        self.step("the members bootstrap a cluster with TLS", || {
            first.fetch_certificates(&dir)?;
            for member in members.iter_mut() {
                member.client = KvClient::with_tls(&etcdctl, member.client_port, &dir);
                wait_for_response(member, limit)?;
            }
            Ok(((), String::new()))
        })?;
        self.wait_for_first_boot(&mut members[1])
    }

    fn check_replication(&mut self, members: &[RunningGuest]) -> Option<()> {
        self.step("a put is replicated to every member", || {
            members[0].client.put(KEY, "of all")?;
            for member in members {
                expect_value(member, "of all")?;
            }
            Ok(((), String::new()))
        })?;
        let guest = members[1].guest.clone();
        self.step("the data is on the formerly blank partition", || {
            let found = guest
                .run(&["findmnt", "--noheadings", "--output", "LABEL", "/var/lib/holdfast"])?
                .text();
            match found.as_str() {
                "holdfast-data" => Ok(((), found)),
                _ => Err(failed("/var/lib/holdfast", &format!("is on {found:?}"))),
            }
        })
    }

    /// Detaches and reattaches the data disk while the guest runs.
    fn test_disk_removal(&mut self, member: &mut RunningGuest) -> Option<()> {
        const DETACH_DISK: &str = "set -e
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
            guest.run(&["sh", "-c", DETACH_DISK])?;
            let started = guest.run_unchecked(&["systemctl", "start", "holdfast"], &[])?;
            if started.success().is_ok() {
                return Err(failed("holdfast.service", "started without its disk"));
            }
            let left = guest.run(&["ls", "-A", "/var/lib/holdfast"])?.text();
            match left.as_str() {
                "" => Ok(((), String::new())),
                _ => Err(failed("/var/lib/holdfast", &format!("has {left:?} below the disk"))),
            }
        })?;
        let limit = self.accelerator.boot_timeout();
        self.step("the server starts once the disk is reattached", || {
            guest.run(&["sh", "-c", "echo 1 >/sys/bus/pci/rescan && udevadm settle"])?;
            guest.run(&["systemctl", "start", "holdfast"])?;
            wait_for_response(member, limit)?;
            expect_value(member, "of all")?;
            Ok(((), String::new()))
        })
    }

    /// Rebuilds a host from its data disk alone; the member must keep its identity.
    fn test_rebuild_from_data_disk(
        &mut self,
        setup: &ClusterSetup,
        members: &mut Vec<RunningGuest>,
        identity: IdentitySource,
    ) -> Option<()> {
        let lost = members.remove(1);
        let limit = self.accelerator.boot_timeout();
        let id = self.step("a host loses all but its data disk", || {
            let id = lost.client.member_id()?;
            // Dropping the guest kills it, which simulates a power failure.
            drop(lost);
            let grown = fs::File::options().write(true).open(&setup.data);
            grown
                .and_then(|file| file.set_len(GROWN_DISK_BYTES))
                .map_err(file_error("enlarge", &setup.data))?;
            Ok((id, format!("member {id:x}")))
        })?;
        let mut rebuilt = self.member(setup, 1, identity)?;
        let dir = self.work.join("certificates");
        let etcdctl = self.plan.etcdctl.clone();
        self.step("a new host with that disk is the same member", || {
            rebuilt.client = KvClient::with_tls(&etcdctl, rebuilt.client_port, &dir);
            wait_for_response(&mut rebuilt, limit * 2)?;
            expect_value(&rebuilt, "of all")?;
            match rebuilt.client.member_id()? {
                found if found == id => Ok(((), format!("member {id:x}"))),
                found => Err(failed("n2", &format!("is member {found:x}, not {id:x}"))),
            }
        })?;
        if !self.log_in(&mut rebuilt) {
            return None;
        }
        self.wait_for_first_boot(&mut rebuilt)?;
        let guest = rebuilt.guest.clone();
        self.step("partition and file system grow with the disk", || {
            let size = ["stat", "--file-system", "--format=%b %S", "/var/lib/holdfast"];
            let found = guest.run(&size)?.text();
            let numbers: Vec<u64> = found.split(' ').filter_map(|n| n.parse().ok()).collect();
            match numbers[..] {
                // File system metadata takes some of the space, so accept any size that is closer to the new disk size
                // than to the old one.
                [blocks, size] if blocks * size > (DATA_DISK_BYTES + GROWN_DISK_BYTES) / 2 => Ok(((), found)),
                _ => Err(failed("/var/lib/holdfast", &format!("has {found:?} blocks"))),
            }
        })?;
        members.insert(1, rebuilt);
        Some(())
    }
}

/// The configuration shared by all hosts of the cluster.
fn configuration(members: usize) -> String {
    let members: String = (0..members)
        .map(|index| {
            format!(
                "  {{ name = \"{}\", peer = \"https://{}:2380\" }},\n",
                NAMES[index],
                PrivateNetwork::address(index)
            )
        })
        .collect();
    // Use the dev profile, because the production checks would only measure the load of neighbouring guests.
    // Defragmentation needs no settling time in this test. The default quota does not fit the guests.
    format!(
        "profile = \"dev\"\n[defrag]\nsettle = \"1s\"\n[storage]\nquota = \"256MiB\"\n\
         [cluster]\nmode = \"static\"\nmembers = [\n{members}]\n"
    )
}

fn write(guest: &Guest, path: &str, text: &str) -> Result<(), ImageError> {
    let command = ["sh", "-c", &format!("cat > {path}")];
    guest.run_unchecked(&command, text.as_bytes())?.success()?;
    Ok(())
}

/// Creates a NoCloud seed disk. It uses FAT, because an ISO image would need another tool.
fn make_seed(seed: &Path, files: &[(&str, &str)]) -> Result<(), ImageError> {
    fs::File::create(seed)
        .and_then(|file| file.set_len(SEED_BYTES))
        .map_err(file_error("make", seed))?;
    Subprocess::new("mkfs.vfat").args(["-n", "CIDATA"]).arg(seed).run()?;
    for (name, text) in files {
        Subprocess::new("mcopy")
            .arg("-i")
            .arg(seed)
            .args(["-", &format!("::{name}")])
            .input(*text)
            .run()?;
    }
    Ok(())
}

fn wait_for_response(member: &mut RunningGuest, limit: Duration) -> Result<(), ImageError> {
    let client = member.client.clone();
    let step = Step::start(PART, format!("Waiting for {}", member.part));
    member.machine.wait(&step, "the member answered", limit, || {
        let response = client.get(KEY).ok();
        if response.is_none() {
            std::thread::sleep(POLL_INTERVAL);
        }
        response.map(drop)
    })?;
    step.done("");
    Ok(())
}

fn expect_value(member: &RunningGuest, value: &str) -> Result<(), ImageError> {
    let found = member.client.get(KEY)?;
    if found == value {
        Ok(())
    } else {
        Err(failed(member.part, &format!("has {found:?} instead of {value:?}")))
    }
}
