//! The directory of the Packer template, which may be a copy that this or an earlier release has exported.

use std::fs;
use std::path::{Path, PathBuf};

use provision_base::hint::Hint;
use provision_base::progress::{note, warn};
use provision_base::shell_command;

use crate::description::built_in::{self, GENERATED_FILE};
use crate::support::digest;
use crate::support::error::{ImageError, file_error};
use crate::support::remove::remove;

/// The first Packer that accepts [`PLUGIN_BLOCK`]. Earlier ones have the QEMU builder built in.
const FIRST_WITH_PLUGINS: (u32, u32) = (1, 7);
const PLUGIN_BLOCK: &str = r#"# Written by `provision image inputs`, for `packer init`.
packer {
  required_plugins { # With Packer 1.6, prepare the inputs again, which removes this file.
    qemu = {
      source  = "github.com/hashicorp/qemu"
      version = ">= 1.0.9"
    }
  }
}
"#;

/// The name and the SHA-256 of the file in which release 0.3.0 exported that block.
const PLUGINS_OF_0_3_0: (&str, &str) = (
    "plugins.pkr.hcl",
    "8c2df98b3728274f005869fb80748b93992358d73b9bbbb9c22f5be248709516",
);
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

/// Whether this version of Packer has `packer init`. One that is not installed yet counts as a current one.
pub(super) fn has_init(packer: Option<(u32, u32)>) -> bool {
    packer.is_none_or(|version| version >= FIRST_WITH_PLUGINS)
}

/// Declares the QEMU plugin in the template if this version of Packer accepts that, and removes the declaration otherwise.
pub(super) fn fit_to_packer(template: &Path, packer: Option<(u32, u32)>) -> Result<(), ImageError> {
    let exported = template.join(PLUGINS_OF_0_3_0.0);
    if !has_init(packer) && digest::of_file(&exported).is_ok_and(|found| found == PLUGINS_OF_0_3_0.1) {
        remove(&exported)?;
    }

    // Packer refuses a second declaration of a plugin.
    let generated = template.join(GENERATED_FILE);
    if !has_init(packer) || text(template)?.contains("/qemu\"") {
        return if generated.exists() { remove(&generated) } else { Ok(()) };
    }

    // A template in a read-only directory still works once the plugin is installed.
    if !generated.exists()
        && let Err(error) = fs::write(&generated, PLUGIN_BLOCK)
    {
        warn(
            "inputs",
            format!(
                "`packer init` needs {}, which cannot be written: {error}",
                generated.display()
            ),
        );
    }
    Ok(())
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
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAIN_FILE: &str = "build.pkr.hcl";

    #[test]
    fn plugin_is_declared_once_unless_packer_is_too_old() {
        let dir = tempfile::tempdir().unwrap();
        built_in::write_template(dir.path()).unwrap();
        let is_generated = |packer| {
            fit_to_packer(dir.path(), packer).unwrap();
            dir.path().join(GENERATED_FILE).exists()
        };
        assert_eq!(
            [None, Some((1, 6)), Some((1, 15))].map(is_generated),
            [true, false, true]
        );

        fs::write(dir.path().join("own.pkr.hcl"), PLUGIN_BLOCK).unwrap();
        assert!(!is_generated(Some((1, 15))));
    }

    #[test]
    fn changed_template_of_release_0_2_0_is_refused_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(MAIN_FILE), WRAPPER_ARGUMENT).unwrap();
        assert!(migrate(dir.path()).unwrap_err().to_string().contains("release 0.2.0"));
        assert_eq!(text(dir.path()).unwrap(), WRAPPER_ARGUMENT);
    }
}
