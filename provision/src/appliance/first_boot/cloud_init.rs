//! What cloud-init has done with the seed, read from its files. It has finished its `init` stage before the first boot
//! starts; its later stages, such as `runcmd`, report their own failures, through a drop-in of their units.

use std::path::Path;
use std::time::Duration;

use provision_base::subprocess::Subprocess;
use serde_json::Value;

use super::cloud_config::{SeedFile, UserData};
use super::inputs::{Seed, read_seed_file};
use super::parts::{Format, Part, unpack};
use crate::clock;
use crate::output::Output;

/// Exists if cloud-init has found a seed in this boot.
const STATUS: &str = "/run/cloud-init/status.json";
/// The data source that cloud-init uses if it could read no other.
const FALLBACK: &str = "DataSourceNone";
/// Exists once its last stage has ended.
const RESULT: &str = "/run/cloud-init/result.json";
const INSTANCE_DATA: &str = "/run/cloud-init/instance-data.json";
/// Whatever the data source, this has the data as it came (`user-data.txt`), as MIME with the included URLs
/// (`user-data.txt.i`), and its merged cloud-config (`cloud-config.txt`). The same goes for vendor data.
const INSTANCE_DIR: &str = "/var/lib/cloud/instance";
const LOG: &str = "/var/log/cloud-init.log";
/// Where netplan renders the seed's network configuration.
const RENDERED_NETWORKS: &str = "/run/systemd/network";
/// How long a configured interface may take to appear.
const INTERFACE_TIMEOUT: Duration = Duration::from_secs(20);
/// A mirror that does not respond must not keep the server from starting.
const PACKAGES_TIMEOUT: Duration = Duration::from_secs(600);
/// Starting Python takes many seconds in an emulated guest.
const RENDER_TIMEOUT: Duration = Duration::from_secs(120);
/// The console shows no more than this much of a warning.
const WARNING_CHARS_MAX: usize = 300;

pub(super) fn has_run() -> bool {
    Path::new(STATUS).exists()
}

/// Whether cloud-init has read a seed in this boot.
pub(super) fn has_data_source() -> bool {
    status().is_ok_and(|status| status["v1"]["datasource"].as_str().is_some_and(|name| name != FALLBACK))
}

/// False in an image from another base, which keeps its own settings.
pub(super) fn has_our_settings() -> bool {
    Path::new("/etc/cloud/cloud.cfg.d/10-holdfast.cfg").exists()
}

/// The parts of the seed's `user-data`, `vendor-data` or `vendor-data2`, as cloud-init has received them.
pub(super) fn stored_parts(name: &str) -> Vec<Part> {
    if !has_run() {
        return Vec::new();
    }

    let status = match status() {
        Ok(status) => status,
        Err(error) if name == "user-data" => {
            return vec![Part::undecodable(format!("cannot read {STATUS}: {error}"))];
        }
        // One refusal is enough.
        Err(_) => return Vec::new(),
    };

    // On our base, cloud-init runs only if the machine has a data source. Its fallback then means that it could not read it.
    if name == "user-data" && has_our_settings() && status["v1"]["datasource"] == FALLBACK {
        let why = format!("cloud-init could not read this machine's data source; see {LOG}, and reboot to try again");
        return vec![Part::undecodable(why)];
    }

    let path = format!("{INSTANCE_DIR}/{name}.txt");
    match read_seed_file(path.as_ref()) {
        Ok(Some(data)) => unpack(&data),
        Ok(None) if errors().is_empty() => Vec::new(),
        Ok(None) => vec![Part::undecodable(format!(
            "cloud-init failed before it stored it; see {LOG}"
        ))],
        Err(error) => vec![Part::undecodable(error.to_string())],
    }
}

/// Adds what only cloud-init knows: the included URLs, the launch index, and the variables of templates. A part that it
/// cannot resolve stays as it is.
pub(super) fn resolve(name: &str, mut parts: Vec<Part>) -> Vec<Part> {
    if !has_run() {
        return parts;
    }

    // A seed disk may have been changed since cloud-init read it.
    let has_include = parts.iter().any(|part| part.format == Format::Include);
    if has_include
        && stored_parts(name) == parts
        && let Some(fetched) = fetched_parts(name)
    {
        parts = fetched;
    }

    if let Some(own_index) = launch_index() {
        parts.retain(|part| launch_index_of(part).is_none_or(|index| index == own_index));
    }

    let render_template = |part: Part| {
        if part.format == Format::Template {
            render(&part.text).unwrap_or_else(|| vec![part])
        } else {
            vec![part]
        }
    };
    parts.into_iter().flat_map(render_template).collect()
}

/// `None` if cloud-init has failed to fetch a URL.
fn fetched_parts(name: &str) -> Option<Vec<Part>> {
    let (raw, fetched) = (
        format!("{INSTANCE_DIR}/{name}.txt"),
        format!("{INSTANCE_DIR}/{name}.txt.i"),
    );

    // Each boot writes the two files in this order, so an older one is from an earlier boot.
    let modified = |path: &str| std::fs::metadata(path).and_then(|it| it.modified()).ok();
    if modified(&fetched)? < modified(&raw)? {
        return None;
    }
    match read_seed_file(fetched.as_ref()) {
        Ok(data) => Some(unpack(&data?)),
        Err(error) => Some(vec![Part::undecodable(error.to_string())]),
    }
}

/// cloud-init does not keep a rendered template, unless it is in one of its own formats.
fn render(template: &str) -> Option<Vec<Part>> {
    let command = Subprocess::new("cloud-init").args(["devel", "render", "/dev/stdin"]);
    let rendered = command.input(template).timeout(RENDER_TIMEOUT).run().ok()?;
    Some(unpack(&rendered.stdout))
}

/// This instance's number among those that were launched together, on Amazon and OpenStack.
fn launch_index() -> Option<u64> {
    let data: Value = serde_json::from_slice(&std::fs::read(INSTANCE_DATA).ok()?).ok()?;
    let number = |key: &&str| {
        let index = &data["ds"]["meta_data"][*key];
        index.as_u64().or_else(|| index.as_str()?.parse().ok())
    };
    ["ami-launch-index", "launch-index", "launch_index"]
        .iter()
        .find_map(number)
}

fn launch_index_of(part: &Part) -> Option<u64> {
    if part.launch_index.is_none() && part.format == Format::CloudConfig {
        UserData::parse(&part.text).ok()?.launch_index
    } else {
        part.launch_index
    }
}

/// Whether cloud-init has written this file of the seed. That the file exists is not enough: the image may have it.
pub(super) fn has_written(file: &SeedFile) -> bool {
    // Only one list takes effect: that of the first of these that has one.
    let merged = ["cloud-config", "vendor2-cloud-config", "vendor-cloud-config"]
        .iter()
        .filter_map(|name| std::fs::read_to_string(format!("{INSTANCE_DIR}/{name}.txt")).ok())
        .find(|text| text.contains("\nwrite_files:"));
    let is_listed = merged.is_some_and(|text| text.contains(&format!(" path: {}\n", file.path)));

    let has_had_its_turn = !file.is_deferred || Path::new(RESULT).exists();
    let has_failed = errors().iter().any(|it| it.replace('-', "_").contains("write_files"));
    has_run() && is_listed && has_had_its_turn && !has_failed && Path::new(&file.path).exists()
}

fn status() -> std::io::Result<Value> {
    Ok(serde_json::from_slice(&std::fs::read(STATUS)?)?)
}

/// The errors of the stages that precede the first boot.
fn errors() -> Vec<String> {
    let status = match status() {
        Ok(status) => status,
        Err(error) => return vec![format!("cannot read {STATUS}: {error}")],
    };
    let lists = ["init-local", "init"].map(|stage| status["v1"][stage]["errors"].as_array());
    let errors = lists.into_iter().flatten().flatten().filter_map(Value::as_str);
    errors.map(str::to_owned).collect()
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
    problems.extend(errors().iter().map(|error| shorten(error)));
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
    // cloud-init does not know our format, also as the result of a template, and applies deprecated keys.
    messages
        .filter(|it| !it.ends_with("sub-handler for type None"))
        .filter(|it| !it.to_ascii_lowercase().contains("#provision") && !it.starts_with("DEPRECATED"))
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
