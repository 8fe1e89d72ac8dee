//! What cloud-init has done with the seed, read from its files. It has finished its `init` stage before the first boot
//! starts; its later stages, such as `runcmd`, report their own failures, through a drop-in of their units.

use std::path::Path;
use std::time::Duration;

use provision_base::subprocess::Subprocess;
use serde_json::Value;

use super::inputs::Seed;
use crate::clock;
use crate::output::Output;

/// Exists if cloud-init has found a seed in this boot.
const STATUS: &str = "/run/cloud-init/status.json";
/// Exists once its last stage has ended.
const RESULT: &str = "/run/cloud-init/result.json";
const INSTANCE_DATA: &str = "/run/cloud-init/instance-data.json";
/// Has `user-data.txt` and `vendor-data.txt`, whatever the data source.
const INSTANCE_DIR: &str = "/var/lib/cloud/instance";
const LOG: &str = "/var/log/cloud-init.log";
/// Where netplan renders the seed's network configuration.
const RENDERED_NETWORKS: &str = "/run/systemd/network";
/// How long a configured interface may take to appear.
const INTERFACE_TIMEOUT: Duration = Duration::from_secs(20);
/// A mirror that does not respond must not keep the server from starting.
const PACKAGES_TIMEOUT: Duration = Duration::from_secs(600);
/// The console shows no more than this much of a warning.
const WARNING_CHARS_MAX: usize = 300;

pub(super) fn has_run() -> bool {
    Path::new(STATUS).exists()
}

/// False in an image from another base, which keeps its own settings.
pub(super) fn has_our_settings() -> bool {
    Path::new("/etc/cloud/cloud.cfg.d/10-holdfast.cfg").exists()
}

/// The seed's `user-data` or `vendor-data`.
pub(super) fn data(name: &str) -> Option<String> {
    let text = std::fs::read_to_string(format!("{INSTANCE_DIR}/{name}.txt"));
    text.ok().filter(|_| has_run())
}

/// The host's name in the seed, without its domain. Amazon's is only the address in other words.
pub(super) fn host_name() -> Option<String> {
    let data: Value = serde_json::from_slice(&std::fs::read(INSTANCE_DATA).ok()?).ok()?;
    let name = data["ds"]["meta_data"]["local-hostname"].as_str()?;
    let name = name.split('.').next().filter(|name| !name.is_empty())?;
    (data["v1"]["platform"] != "ec2").then(|| name.to_owned())
}

/// Waits while cloud-init installs packages, as Proxmox asks it to by default. That would distort the checks of the disk.
/// This does not wait for the later modules, because `runcmd` may itself wait for the server.
pub(super) fn wait_for_packages(seed: &Seed, output: &Output) {
    let installs_packages = ["package_upgrade", "apt_upgrade", "packages"]
        .iter()
        .any(|key| seed.has(key));
    let has_finished = || {
        let log = std::fs::read(LOG).unwrap_or_default();
        Path::new(RESULT).exists()
            || latest_boot(&String::from_utf8_lossy(&log)).contains("finish: modules-final/config-package")
    };
    if has_run() && installs_packages && !has_finished() {
        output.progress("Waiting for cloud-init to install the seed's packages");
        let deadline = clock::now() + PACKAGES_TIMEOUT;
        while !has_finished() && clock::now() < deadline {
            std::thread::sleep(Duration::from_secs(2));
        }
    }
}

fn latest_boot(log: &str) -> &str {
    log.rsplit("running 'init-local'").next().unwrap_or_default()
}

/// Everything that cloud-init could not apply so far.
pub(super) fn problems() -> Vec<String> {
    let log = std::fs::read(LOG).unwrap_or_default();
    let mut problems = warnings(&String::from_utf8_lossy(&log));
    let status = std::fs::read(STATUS).unwrap_or_default();
    let status: Value = serde_json::from_slice(&status).unwrap_or_default();
    for stage in ["init-local", "init"] {
        let errors = status["v1"][stage]["errors"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        problems.extend(errors.map(shorten));
    }
    problems.dedup();
    let mut unused = Vec::new();
    clock::wait_for(INTERFACE_TIMEOUT, || {
        unused = unused_networks();
        unused.is_empty().then_some(())
    });
    let unused = unused.iter();
    problems.extend(unused.map(|id| format!("network-config: no interface matches {id}")));
    problems
}

/// The warnings of the latest boot.
fn warnings(log: &str) -> Vec<String> {
    let messages = latest_boot(log)
        .lines()
        .filter_map(|line| Some(line.split_once("[WARNING]: ")?.1));
    // cloud-init does not know our format, and applies deprecated keys.
    messages
        .filter(|it| !it.contains("#provision") && !it.starts_with("DEPRECATED"))
        .map(shorten)
        .collect()
}

fn shorten(message: &str) -> String {
    let words = message.split_whitespace().collect::<Vec<_>>().join(" ");
    let start: String = words.chars().take(WARNING_CHARS_MAX).collect();
    format!("cloud-init: {start}")
}

/// The ids of the configured interfaces that systemd-networkd has not found. netplan does not report them.
fn unused_networks() -> Vec<String> {
    let names = std::fs::read_dir(RENDERED_NETWORKS)
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let id = |name: String| {
        let id = name.strip_prefix("10-netplan-")?.strip_suffix(".network")?;
        Some(id.to_owned())
    };
    let mut ids: Vec<String> = names.filter_map(id).collect();
    if ids.is_empty() {
        return ids;
    }
    let list = Subprocess::new("networkctl").args(["--json=short", "list"]);
    let Ok(list) = list.run() else {
        return Vec::new();
    };
    // The address in a seed of `provision seeds` replaces cloud-init's default, which is DHCP.
    if list.stdout_text().contains(super::static_address::FILE_NAME) {
        return Vec::new();
    }
    ids.retain(|id| !list.stdout_text().contains(&format!("/10-netplan-{id}.network")));
    ids
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_warnings_of_the_latest_boot_about_cloud_inits_formats_are_reported() {
        let log = "\
1 - util.py[DEBUG]: Cloud-init v. 22.4.2 running 'init-local' at Sat
2 - util.py[WARNING]: earlier boot
3 - util.py[DEBUG]: Cloud-init v. 22.4.2 running 'init-local' at Sun
4 - __init__.py[WARNING]: Unhandled non-multipart (text/x-not-multipart) userdata: 'b'#provision'...'
5 - ug_util.py[WARNING]: DEPRECATED: 'user' of type string is deprecated
6 - util.py[WARNING]: Running module write-files failed
";
        let expected = ["cloud-init: Running module write-files failed"];
        assert_eq!(warnings(log), expected);
    }
}
