//! Who has written a drop-in: `provision`, the image, a package, or somebody on the host.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use provision_base::image_release::{ImageRelease, OS_RELEASE};
use provision_base::subprocess::Subprocess;

use super::DESCRIPTION_DROP_IN;
use super::unit_files::{UNIT_DIRS, parse_directives, read_text};
use crate::host::disk::data_move;
use crate::host::records::state::Sha256Hex;
use crate::host::records::state_file;
use crate::host::server::{binaries, etcd_drop_in};
use crate::host::{HostError, Target, file_error};

/// Has the hash of each drop-in of an image, by its path.
pub(crate) const IMAGE_RECORD: &str = "/usr/lib/holdfast/image-drop-ins.json";
/// Generators are programs of packages. systemd empties their directories at each reload.
pub(crate) const GENERATED: &str = "/run/systemd/generator";
/// The name of the drop-in with which an image keeps a job from running before the first boot has finished.
pub(crate) const UNTIL_FIRST_BOOT: &str = "10-image.conf";
const DPKG: &str = "/usr/bin/dpkg";
const RPM: &str = "/usr/bin/rpm";

pub(crate) enum Origin {
    /// The file is as `provision`, the image or a package has written it.
    Intact,
    /// It has changed since this source has written it.
    Edited(String),
    Manual,
}

type Hashes = BTreeMap<String, Sha256Hex>;

/// Whether `provision` has written the drop-in, outside a plan.
pub(crate) fn is_own(path: &str, text: &str) -> bool {
    let is_description = path == DESCRIPTION_DROP_IN && parse_directives(text).iter().all(|it| it.key == "Description");
    is_description
        || binaries::is_own_drop_in(path, text)
        || etcd_drop_in::is_own(path, text)
        || data_move::is_guard(path, text)
}

/// Whether the drop-in can make systemd skip its unit, other than before the first boot.
pub(crate) fn adds_condition(path: &str, text: &str) -> bool {
    let is_condition = |key: &str| key.starts_with("Condition") || key.starts_with("Assert") || key == "ExecCondition";
    let directives = parse_directives(text);
    !Path::new(path).ends_with(UNTIL_FIRST_BOOT) && directives.iter().any(|directive| is_condition(&directive.key))
}

pub(crate) fn find(target: &Target, path: &str, text: &str) -> Result<Origin, HostError> {
    if is_own(path, text) || path.starts_with(GENERATED) {
        return Ok(Origin::Intact);
    }

    let in_image = in_image(target, path, text)?;
    if matches!(in_image, Origin::Intact) || *target != Target::Live {
        return Ok(in_image);
    }

    // An update of a package may have changed the file that the image had.
    Ok(in_package(path)?.unwrap_or(in_image))
}

/// The content of [`IMAGE_RECORD`]. It covers all units, because a host's settings decide which ones it has.
pub(crate) fn image_record(target: &Target) -> Result<String, HostError> {
    let entries = |dir: &str, suffix: &str| -> Result<Vec<String>, HostError> {
        let names = state_file::list(&target.path(dir))?.unwrap_or_default();
        let matching = names.iter().filter(|name| name.ends_with(suffix));
        Ok(matching.map(|name| format!("{dir}/{name}")).collect())
    };

    let mut hashes = Hashes::new();
    for unit_dir in UNIT_DIRS.into_iter().filter(|dir| !dir.starts_with("/run/")) {
        for dir in entries(unit_dir, ".d")? {
            for path in entries(&dir, ".conf")? {
                if let Some(text) = read_text(target, &path)? {
                    hashes.insert(path, Sha256Hex::of(text.as_bytes()));
                }
            }
        }
    }
    Ok(serde_json::to_string_pretty(&hashes).expect("strings serialize") + "\n")
}

fn in_image(target: &Target, path: &str, text: &str) -> Result<Origin, HostError> {
    let Some(hashes) = state_file::read::<Hashes>(&target.path(IMAGE_RECORD))? else {
        // The images of release 0.5.0 and earlier have no record.
        return Ok(if predates_image(target, path)? {
            Origin::Intact
        } else {
            Origin::Manual
        });
    };
    Ok(match hashes.get(path) {
        Some(hash) if *hash == Sha256Hex::of(text.as_bytes()) => Origin::Intact,
        Some(_) => Origin::Edited("the image".to_owned()),
        None => Origin::Manual,
    })
}

fn predates_image(target: &Target, path: &str) -> Result<bool, HostError> {
    let Some(image) = read_text(target, OS_RELEASE)?.as_deref().and_then(ImageRelease::parse) else {
        return Ok(false);
    };
    let metadata = target.path(path).symlink_metadata().map_err(file_error("read", path))?;
    let modified = timespec::format_utc(metadata.mtime().try_into().unwrap_or_default());
    let at_that_time = ImageRelease::new(&image.id, &modified).version;

    // Other builders have other versions, which are no times.
    Ok(image.version.len() == at_that_time.len() && at_that_time <= image.version)
}

/// `None` if no package has the file.
fn in_package(path: &str) -> Result<Option<Origin>, HostError> {
    // A package may list a file in `/usr/lib` under `/lib`.
    let alias = path.strip_prefix("/usr").filter(|rest| rest.starts_with("/lib/"));
    for path in std::iter::once(path).chain(alias) {
        let Some((package, verify)) = owner(path)? else {
            continue;
        };

        // Both tools print a line for each file that differs, and fail because of it.
        let finished = verify.args(["--", package.as_str()]).run_unchecked()?;
        let differences = finished.stdout_text();
        if !finished.status.success() && differences.is_empty() {
            return Err(finished.into_error().into());
        }
        let has_other_digest = |line: &str| line.ends_with(&format!(" {path}")) && line.get(2..3) == Some("5");
        return Ok(Some(if differences.lines().any(has_other_digest) {
            Origin::Edited(format!("the package {package}"))
        } else {
            Origin::Intact
        }));
    }
    Ok(None)
}

/// The package that has the file, and the command that verifies it.
fn owner(path: &str) -> Result<Option<(String, Subprocess)>, HostError> {
    if Path::new(DPKG).exists() {
        let found = Subprocess::new(DPKG)
            .args(["--search", path])
            .run_unchecked()?
            .stdout_text();
        let suffix = format!(": {path}");
        let mut packages = found.lines().filter_map(|line| line.strip_suffix(&suffix));

        // The lines about diversions are sentences.
        let package = packages.find(|package| !package.contains(' '));
        return Ok(package.map(|package| (package.to_owned(), Subprocess::new(DPKG).arg("--verify"))));
    }
    if Path::new(RPM).exists() {
        let found = Subprocess::new(RPM).args(["--query", "--file", path]).run_unchecked()?;
        let verify = Subprocess::new(RPM).args(["--verify", "--nodeps", "--noscripts"]);
        let package = found.stdout_text().lines().next().unwrap_or_default().to_owned();
        return Ok(found.status.success().then_some((package, verify)));
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_condition_of_the_operator_counts() {
        let condition = "[Unit]\nConditionPathExists=/a\n";
        assert!(adds_condition("/a.service.d/nas.conf", condition));
        assert!(!adds_condition("/a.service.d/nice.conf", "[Service]\nNice=1\n"));
        assert!(!adds_condition(&format!("/a.service.d/{UNTIL_FIRST_BOOT}"), condition));
    }
}
