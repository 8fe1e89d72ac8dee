//! The directory of the Packer template, which may be a copy that `provision image export` has written, and the
//! summaries from which the templates learn about an image.

use std::fs;
use std::path::{Path, PathBuf};

use provision_base::progress::warn;
use serde::Serialize;

use crate::bake::packer::FIRST_WITHOUT_QEMU;
use crate::description::ImageDescription;
use crate::description::built_in::GENERATED_FILE;
use crate::support::error::{ImageError, file_error};
use crate::support::paths::absolute;
use crate::support::remove::remove;
use crate::support::sudo::create_dir_for_caller;

/// Packer 1.6 rejects this block. With it, 1.7 to 1.9 would download a plugin in place of their built-in builder.
const PLUGIN_BLOCK: &str = r#"# Written by `provision image inputs`, for `packer init`.
packer {
  required_plugins { # With a Packer before 1.10, prepare the inputs again, which removes this file.
    qemu = {
      source  = "github.com/hashicorp/qemu"
      version = ">= 1.0.9"
    }
  }
}
"#;

/// What a template must know about an image before it can run the builder.
#[derive(Serialize)]
struct Summary<'a> {
    name: &'a str,
    system: &'a str,
}

/// Writes the summaries of the released images in `images`, and of the image in `dir`. Those of other images stay, so
/// that one directory of `inputs` serves several images.
pub(super) fn write_summaries(inputs: &Path, dir: &Path, images: &Path) -> Result<(), ImageError> {
    for released in ["single", "cluster"] {
        // A mistake in the user's copy of another image must not stop this one. Its own bake reports the mistake.
        if let Ok(description) = ImageDescription::read(&images.join(released), images) {
            write_summary(inputs, &description)?;
        }
    }
    write_summary(inputs, &ImageDescription::read(dir, images)?)
}

/// The file is named after the image's directory, because links can make Packer see another path to it.
fn write_summary(inputs: &Path, description: &ImageDescription) -> Result<(), ImageError> {
    let resolved = absolute(&description.dir)?;
    let mut file_name = (description.dir.file_name().or(resolved.file_name()))
        .unwrap_or_default()
        .to_owned();
    file_name.push(".json");

    let summary = Summary {
        name: &description.name,
        system: &description.system.name,
    };
    let dir = inputs.join("summaries");
    create_dir_for_caller(&dir)?;
    let path = dir.join(file_name);
    let text = serde_json::to_string_pretty(&summary).expect("it has only plain values");
    fs::write(&path, text).map_err(file_error("write", &path))
}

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

/// Whether this version of Packer needs `packer init`. One that is not installed yet counts as a current one.
pub(super) fn needs_init(packer: Option<(u32, u32)>) -> bool {
    packer.is_none_or(|version| version >= FIRST_WITHOUT_QEMU)
}

/// Declares the QEMU plugin in the template if this version of Packer needs it, and removes the declaration otherwise.
pub(super) fn fit_to_packer(template: &Path, packer: Option<(u32, u32)>) -> Result<(), ImageError> {
    // Packer refuses a second declaration of a plugin.
    let generated = template.join(GENERATED_FILE);
    if !needs_init(packer) || text(template)?.contains("/qemu\"") {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::description::built_in;

    #[test]
    fn plugin_is_declared_once_unless_packer_has_the_builder() {
        let dir = tempfile::tempdir().unwrap();
        built_in::export(dir.path(), Path::new("packer/image")).unwrap();
        let template = dir.path().join("packer/image");
        let is_generated = |packer| {
            fit_to_packer(&template, packer).unwrap();
            template.join(GENERATED_FILE).exists()
        };
        assert_eq!(
            [None, Some((1, 6)), Some((1, 10)), Some((1, 9)), Some((1, 15))].map(is_generated),
            [true, false, true, false, true]
        );

        fs::write(template.join("own.pkr.hcl"), PLUGIN_BLOCK).unwrap();
        assert!(!is_generated(Some((1, 15))));
    }
}
