//! The directory of the Packer template, which may be a copy that this or an earlier release has exported.

use std::fs;
use std::path::{Path, PathBuf};

use provision_base::hint::Hint;
use provision_base::progress::note;
use provision_base::shell_command;

use crate::description::built_in;
use crate::support::digest;
use crate::support::error::{ImageError, file_error};
use crate::support::remove::remove;

pub(super) const MAIN_FILE: &str = "build.pkr.hcl";
const PLUGINS_FILE: &str = "plugins.pkr.hcl";
/// The first Packer that accepts [`PLUGINS_FILE`].
const FIRST_WITH_PLUGINS: (u32, u32) = (1, 7);

/// Release 0.2.0 generated this file. Packer refuses a second declaration of a plugin.
const GENERATED_FILE: &str = "plugins.generated.pkr.hcl";
/// The template of release 0.2.0 passes this argument to a wrapper around QEMU, which no longer exists.
const WRAPPER_ARGUMENT: &str = "-holdfast-bake";
/// The SHA-256 of that template's [`text`].
const RELEASE_0_2_0: &str = "ba593514cea6a584d7d03763d187e5585962279bceab57ebe81a3447e3c35598";

fn files(template: &Path) -> Result<Vec<PathBuf>, ImageError> {
    let entries = fs::read_dir(template).map_err(file_error("list", template))?;
    let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    paths.retain(|path| path.is_file() && !path.ends_with(GENERATED_FILE));
    paths.sort();
    Ok(paths)
}

/// The concatenated files of a template.
pub(super) fn text(template: &Path) -> Result<String, ImageError> {
    let mut text = String::new();
    for path in files(template)? {
        let content = fs::read(&path).map_err(file_error("read", &path))?;
        text.push_str(&String::from_utf8_lossy(&content));
    }
    Ok(text)
}

/// What this version of Packer takes as its template: the directory, or for Packer 1.6 the main file.
pub(super) fn source_for(template: &Path, packer: (u32, u32)) -> Result<PathBuf, ImageError> {
    if packer >= FIRST_WITH_PLUGINS || !template.join(PLUGINS_FILE).exists() {
        return Ok(template.to_owned());
    }

    // The image would silently lack what a further file adds.
    let is_ignored = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.contains(".pkr") && ![MAIN_FILE, PLUGINS_FILE].contains(&&*name)
    };
    match files(template)?.into_iter().find(is_ignored) {
        Some(path) => Err(
            ImageError::invalid(&path, format!("Packer 1.6 can read only {MAIN_FILE} here"))
                .hint(Hint::text(format!("use a current Packer, or remove {PLUGINS_FILE}"))),
        ),
        None => Ok(template.join(MAIN_FILE)),
    }
}

/// Replaces an unchanged template of release 0.2.0, which `provision image inputs` has left in the current directory.
///
/// # Errors
/// If that template was changed. It is kept then.
pub(super) fn migrate(template: &Path) -> Result<(), ImageError> {
    let text = text(template)?;
    if text.contains(WRAPPER_ARGUMENT) {
        if digest::of_reader(text.as_bytes()).map_err(file_error("read", template))? != RELEASE_0_2_0 {
            let message = "is a changed template of release 0.2.0, which this release cannot run";
            let export = shell_command!["provision", "image", "export", "DIR"];
            return Err(
                ImageError::invalid(template, message).hint(Hint::run("repeat your changes in a new copy", export))
            );
        }
        files(template)?.iter().try_for_each(|path| remove(path))?;
        built_in::write_template(template)?;
        note(
            "inputs",
            format!(
                "Replaced the Packer template of release 0.2.0 in {}",
                template.display()
            ),
        );
    }

    let generated = template.join(GENERATED_FILE);
    if generated.exists() { remove(&generated) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packer_1_6_gets_the_main_file_unless_it_would_miss_another() {
        let dir = tempfile::tempdir().unwrap();
        built_in::write_template(dir.path()).unwrap();
        assert_eq!(source_for(dir.path(), (1, 6)).unwrap(), dir.path().join(MAIN_FILE));

        fs::write(dir.path().join("site.auto.pkrvars.hcl"), "").unwrap();
        assert!(source_for(dir.path(), (1, 6)).is_err());
        assert_eq!(source_for(dir.path(), (1, 15)).unwrap(), dir.path());
    }

    #[test]
    fn changed_template_of_release_0_2_0_is_refused_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(MAIN_FILE), WRAPPER_ARGUMENT).unwrap();
        assert!(migrate(dir.path()).unwrap_err().to_string().contains("release 0.2.0"));
        assert_eq!(text(dir.path()).unwrap(), WRAPPER_ARGUMENT);
    }
}
