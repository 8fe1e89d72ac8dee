//! What the Packer template needs: the prepared inputs, and the QEMU plugin.

use std::fs;
use std::path::{Path, PathBuf};

use provision_base::hint::Hint;
use provision_base::shell_command;
use provision_base::subprocess::Subprocess;
use serde::{Deserialize, Serialize};

use crate::description::ImageDescription;
use crate::support::error::{ImageError, file_error};
use crate::support::programs::needed_libc;
use crate::support::remove::remove;

/// The first Packer without a built-in QEMU builder.
pub(super) const FIRST_WITHOUT_QEMU: (u32, u32) = (1, 10);
const INPUTS_FILE: &str = "inputs.json";

/// The content of `inputs.json`, which the template and its post-processor read. Paths are absolute.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct PreparedInputs {
    /// The template refuses to start unless all of these exist.
    pub(crate) files: Vec<PathBuf>,
    /// The directory of the inputs.
    pub(crate) dir: PathBuf,
    /// This binary.
    pub(crate) builder: PathBuf,
    /// The directory with the descriptions `single` and `cluster`.
    pub(crate) images: PathBuf,
    /// If those are the built-in ones: the file that marks the user's own copy. The templates refuse to start once it
    /// exists, because they would ignore that copy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) superseded_by: Option<PathBuf>,
    pub(crate) out: PathBuf,
    /// The name of the system in `base_image`.
    pub(crate) system: String,
    pub(crate) base_image: PathBuf,
    pub(crate) base_checksum: String,
    /// The arguments with which QEMU boots `base_image` quickly, and only as far as a bake needs; may be empty.
    #[serde(default)]
    pub(crate) quick_boot: Vec<String>,
    pub(crate) accelerator: String,
    pub(crate) qemu_binary: String,
    pub(crate) machine_type: String,
    pub(crate) emulated_cpu: String,
    pub(crate) firmware: String,
    pub(crate) options: FinishOptions,
}

/// The options of the steps after Packer.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct FinishOptions {
    /// The formats to write beside qcow2.
    pub(crate) formats: Vec<provision_base::builder::ImageFormat>,
    /// Key that signs the checksums.
    pub(crate) signing_key: Option<PathBuf>,
}

impl PreparedInputs {
    pub(crate) fn read(dir: &Path) -> Result<Self, ImageError> {
        let path = dir.join(INPUTS_FILE);
        let text = fs::read_to_string(&path).map_err(file_error("read", &path))?;
        serde_json::from_str(&text).map_err(|error| {
            ImageError::invalid(&path, error.to_string())
                .hint(Hint::run("run again", shell_command!["provision", "image", "inputs"]))
        })
    }

    /// Marks the inputs in `dir` as incomplete until the next [`Self::write`].
    pub(crate) fn invalidate(dir: &Path) -> Result<(), ImageError> {
        remove(&dir.join(INPUTS_FILE))
    }

    /// The description in `image`, for a guest that boots `base`.
    ///
    /// # Errors
    /// If it is invalid, or needs another base system than the prepared one.
    pub(crate) fn description(&self, dir: &Path, image: &Path, base: &Path) -> Result<ImageDescription, ImageError> {
        let description = ImageDescription::read(image, &self.images)?;
        if base != self.base_image {
            return Ok(description);
        }
        let description = description.select_system(needed_libc(&[&dir.join("holdfast"), &dir.join("provision")]))?;
        if description.system.name != self.system {
            let message = format!(
                "needs the base system {}, but the inputs have {}",
                description.system.name, self.system
            );
            return Err(ImageError::invalid(image, message).hint(Hint::run(
                "run",
                shell_command!["provision", "image", "inputs", "--image", image.display()],
            )));
        }
        Ok(description)
    }

    pub(crate) fn write(&self, dir: &Path) -> Result<(), ImageError> {
        let path = dir.join(INPUTS_FILE);
        let text = serde_json::to_string_pretty(self).map_err(|error| ImageError::invalid(&path, error.to_string()))?;
        fs::write(&path, text).map_err(file_error("write", &path))
    }
}

/// Packer, without its telemetry and update check.
pub(crate) fn command() -> Subprocess {
    Subprocess::new("packer").env("CHECKPOINT_DISABLE", "1")
}

/// The major and minor version of the installed Packer. An unknown format counts as a current one.
pub(crate) fn version() -> Result<(u32, u32), ImageError> {
    let printed = command().arg("version").run()?.text();
    Ok(parse_version(&printed).unwrap_or(FIRST_WITHOUT_QEMU))
}

/// Parses "Packer v1.6.6".
fn parse_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split_once("Packer v")?.1.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Fails if Packer lacks the QEMU builder.
pub(crate) fn check_plugin() -> Result<(), ImageError> {
    if version()? >= FIRST_WITHOUT_QEMU {
        let installed = command().args(["plugins", "installed"]).run()?.text();
        if !installed.contains("packer-plugin-qemu") {
            return Err(ImageError::PluginNotInstalled);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_compare_as_numbers() {
        assert!(parse_version("Packer v1.6.6\n") < Some(FIRST_WITHOUT_QEMU));
        assert_eq!(parse_version("Packer v1.15.1-dev"), Some((1, 15)));
        assert_eq!(parse_version("usage: packer"), None);
    }
}
