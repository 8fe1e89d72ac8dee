//! Finds out whether installed updates need a reboot to take effect.

use std::fs;
use std::path::Path;

use provision_base::subprocess::Subprocess;

use super::kernel_fallback;
use crate::host::{HostError, file_error, main_pid};
use crate::paths::SERVER_UNIT;

/// The file with which packages request a reboot. On Debian few of them do.
const REBOOT_REQUIRED: &str = "/run/reboot-required";

/// Why the host needs a reboot; `None` if it does not. Only root outside a sandbox can see replaced libraries.
pub(crate) fn find() -> Option<String> {
    let server = || main_pid(SERVER_UNIT).ok().flatten();
    // The boot loader does not try a kernel again that has failed.
    newer_kernel()
        .filter(|_| kernel_fallback::problem().is_none())
        .or_else(|| uses_replaced_library("the server", server()?))
        .or_else(|| uses_replaced_library("systemd", 1))
        .or_else(|| {
            let is_requested = Path::new(REBOOT_REQUIRED).exists();
            is_requested.then(|| format!("{REBOOT_REQUIRED} exists"))
        })
}

/// Like [`find`], after `packages` were installed. Records the result for the sandboxed `provision check`.
pub(crate) fn record(packages: &[String]) -> Result<Option<String>, HostError> {
    // An update without a change of the ABI replaces the running kernel under the same name.
    let reason = running_kernel()
        .filter(|release| packages.contains(&format!("linux-image-{release}")))
        .map(|release| format!("the running kernel {release} was replaced"))
        .or_else(find);
    if reason.is_some() && !Path::new(REBOOT_REQUIRED).exists() {
        fs::write(REBOOT_REQUIRED, "*** System restart required ***\n")
            .map_err(file_error("write", REBOOT_REQUIRED))?;
    }
    Ok(reason)
}

/// The release of the running kernel; `None` in a container, which cannot boot another one.
fn running_kernel() -> Option<String> {
    let detect = Subprocess::new("systemd-detect-virt").args(["--container", "--quiet"]);
    if detect.run().is_ok() {
        return None;
    }
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").ok()?;
    Some(release.trim().to_owned())
}

fn newer_kernel() -> Option<String> {
    let running = running_kernel()?;
    let names: Vec<_> = fs::read_dir("/boot")
        .ok()?
        .flatten()
        .flat_map(|it| it.file_name().into_string())
        .collect();
    let newest = newest_kernel_after(&running, &names)?;
    Some(format!("kernel {newest} is installed, but {running} runs"))
}

/// The newest release among the files of `/boot` that has the flavour of `running`, if it is newer.
fn newest_kernel_after<'a>(running: &str, files: &'a [String]) -> Option<&'a str> {
    let (version, flavour) = parse_release(running);
    files
        .iter()
        .filter_map(|it| it.strip_prefix("vmlinuz-"))
        .filter(|release| {
            let (other_version, other_flavour) = parse_release(release);
            other_flavour == flavour && other_version > version
        })
        .max_by_key(|release| parse_release(release).0)
}

/// Splits `6.1.0-40-cloud-amd64` into `[6, 1, 0, 40]` and `["cloud", "amd64"]`.
fn parse_release(release: &str) -> (Vec<u64>, Vec<&str>) {
    let is_version = |part: &&str| part.starts_with(|first: char| first.is_ascii_digit());
    let numbers = release
        .split('-')
        .take_while(is_version)
        .flat_map(|part| part.split(|character: char| !character.is_ascii_digit()))
        .filter_map(|number| number.parse().ok());
    let flavour = release.split('-').skip_while(is_version);
    (numbers.collect(), flavour.collect())
}

fn uses_replaced_library(name: &str, process: u32) -> Option<String> {
    let maps = fs::read_to_string(format!("/proc/{process}/maps")).ok()?;
    let library = replaced_library(&maps)?;
    Some(format!("{name} still uses the previous {library}"))
}

/// The first shared library in a process's memory map whose file no longer exists.
fn replaced_library(maps: &str) -> Option<&str> {
    let mut deleted = maps.lines().filter_map(|line| {
        let line = line.strip_suffix(" (deleted)")?;
        line.get(line.find('/')?..)
    });
    let is_library = |path: &&str| (path.starts_with("/usr/lib") || path.starts_with("/lib")) && path.contains(".so");
    deleted.find(is_library)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_kernel_of_the_same_flavour_counts() {
        let check = |running: &str, installed: &[&str], expected: Option<&str>| {
            let files: Vec<_> = installed
                .iter()
                .map(|it| format!("vmlinuz-{it}"))
                .chain(["config-9.9.9-1-amd64".to_owned()])
                .collect();
            assert_eq!(newest_kernel_after(running, &files), expected);
        };
        let debian = ["6.1.0-9-amd64", "6.1.0-40-amd64", "6.1.0-10-amd64"];
        check("6.1.0-9-amd64", &debian, Some("6.1.0-40-amd64"));
        check("6.1.0-40-amd64", &debian, None);
        check("6.1.0-9-cloud-amd64", &debian, None);
        let trixie = "6.12.43+deb13-cloud-amd64";
        check("6.12.9+deb13-cloud-amd64", &[trixie], Some(trixie));
        let noble = ["6.8.0-100-generic", "6.8.0-101-generic.dpkg-tmp"];
        check("6.8.0-99-generic", &noble, Some("6.8.0-100-generic"));
    }

    #[test]
    fn only_deleted_libraries_count() {
        let maps = "\
55d0-55d1 r-xp 00000000 fe:01 11   /usr/bin/holdfast (deleted)
7f00-7f01 rw-s 00000000 00:01 12   /memfd:a.so (deleted)
7f02-7f03 r--p 00000000 fe:01 13   /usr/lib/locale/locale-archive (deleted)
7f04-7f05 r-xp 00000000 fe:01 14   /usr/lib/x86_64-linux-gnu/libm.so.6
7f06-7f07 rw-p 00000000 00:00 0
";
        assert_eq!(replaced_library(maps), None);
        let libc = "/usr/lib/x86_64-linux-gnu/libc.so.6";
        let maps = format!("{maps}7f08-7f09 r-xp 00000000 fe:01 15   {libc} (deleted)\n");
        assert_eq!(replaced_library(&maps), Some(libc));
    }
}
