//! The list of an image's additions, with their digests. It is stored in the image, and copied into its manifest.

use std::io;
use std::path::Path;

use provision_base::hint::Hint;
use provision_base::progress::Step;
use provision_base::shell_command;
use provision_base::subprocess::Subprocess;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::artifacts::offline_image::OfflineImage;
use crate::description::ImageDescription;
use crate::description::customization::Customization;
use crate::description::mirror::Mirror;
use crate::support::digest;
use crate::support::error::{ImageError, file_error};

/// Where the record is in the image.
pub(crate) const RECORD_PATH: &str = "/usr/lib/holdfast/customization.json";
/// Files in this directory are inputs of the script, and do not stay in the image.
const TEMPORARY_DIR: &str = "/tmp";

#[derive(Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct CustomizationRecord {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) mirror: Option<Mirror>,
    /// The packages that were requested from Debian. The manifest's list of all packages has their versions.
    pub(crate) packages: Vec<String>,
    pub(crate) package_files: Vec<PackageFileRecord>,
    pub(crate) files: Vec<FileRecord>,
    pub(crate) scripts: Vec<ScriptRecord>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct PackageFileRecord {
    pub(crate) name: String,
    /// The name of the package in the file.
    pub(crate) package: String,
    pub(crate) sha256: String,
}

#[derive(Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct FileRecord {
    pub(crate) path: String,
    /// In octal.
    pub(crate) mode: String,
    pub(crate) sha256: String,
}

#[derive(Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct ScriptRecord {
    pub(crate) name: String,
    pub(crate) sha256: String,
}

impl CustomizationRecord {
    /// Describes the inputs on the build host.
    pub(crate) fn of_inputs(customization: &Customization) -> Result<Self, ImageError> {
        let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let mut record = Self {
            mirror: customization.mirror.clone(),
            packages: customization.packages.clone(),
            package_files: Vec::new(),
            files: Vec::new(),
            scripts: Vec::new(),
        };
        for path in &customization.package_files {
            let field = Subprocess::new("dpkg-deb").arg("--field").arg(path).arg("Package");
            record.package_files.push(PackageFileRecord {
                name: name(path),
                package: field.run()?.text(),
                sha256: digest::of_file(path)?,
            });
        }
        for (path, file) in &customization.files {
            record.files.push(FileRecord {
                path: path.clone(),
                mode: format!("{:04o}", file.mode),
                sha256: digest::of_file(&file.source)?,
            });
        }
        for path in &customization.scripts {
            record.scripts.push(ScriptRecord {
                name: name(path),
                sha256: digest::of_file(path)?,
            });
        }
        Ok(record)
    }

    /// The record of a customized image, with each file as it is in the image: a script may have changed it.
    ///
    /// # Errors
    /// If an added file is no longer in the image.
    pub(crate) fn of_image(image: &OfflineImage) -> Result<Option<Self>, ImageError> {
        let Some(mut record) = Self::stored_in(image)? else {
            return Ok(None);
        };
        let root = image.file_system()?;
        let is_kept = |file: &&mut FileRecord| !Path::new(&file.path).starts_with(TEMPORARY_DIR);
        for file in record.files.iter_mut().filter(is_kept) {
            let path = Path::new(&file.path);
            let content = root.open(file.path.as_str()).map_err(|error| {
                let message = format!(
                    "is not in the finished image ({error}). The build removes logs, SSH keys and other state of a \
                     single host; pass those in a seed. If only the script needs the file, put it below {TEMPORARY_DIR}"
                );
                ImageError::invalid(path, message)
            })?;
            file.mode = format!("{:04o}", content.metadata().mode());
            file.sha256 = digest::of_reader(content).map_err(file_error("read from the image", path))?;
        }
        Ok(Some(record))
    }

    fn stored_in(image: &OfflineImage) -> Result<Option<Self>, ImageError> {
        let text = image.read_text(RECORD_PATH)?;
        if text.is_empty() {
            return Ok(None);
        }
        let record = serde_json::from_str(&text).map_err(io::Error::from);
        record
            .map(Some)
            .map_err(file_error("read from the image", Path::new(RECORD_PATH)))
    }

    pub(crate) fn json(&self) -> String {
        serde_json::to_string_pretty(self).expect("a record has only plain values") + "\n"
    }
}

/// Fails unless the baked `disk` has all that its description adds.
pub(crate) fn verify(description: &ImageDescription, disk: &Path, work: &Path) -> Result<(), ImageError> {
    if description.customization.is_empty() {
        return Ok(());
    }
    Step::run("bake", "Verifying the added files", || {
        let image = OfflineImage::open(disk, work)?;
        let invalid = |message: &str| Err(ImageError::invalid(&description.dir, message));
        let Some(stored) = CustomizationRecord::stored_in(&image)? else {
            let cause = "the Packer template has not installed its packages, files and script";
            let hint = Hint::run(
                "replace the template with the one that this writes",
                shell_command!["provision", "image", "export", "DIR"],
            );
            return Err(ImageError::invalid(&description.dir, cause).hint(hint));
        };
        if stored != CustomizationRecord::of_inputs(&description.customization)? {
            return invalid("it has changed during the build; build the image again");
        }
        CustomizationRecord::of_image(&image).map(drop)
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::artifacts::offline_image::make_test_image;

    #[test]
    #[ignore = "needs mke2fs, debugfs and other programs"]
    fn image_without_its_additions_is_refused() {
        prerequisites::require!("mke2fs", "debugfs", "sfdisk", "qemu-img");
        let dir = tempfile::tempdir().expect("a directory can be made");
        let write = |name: &str, text: &str| {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().expect("it has one")).expect("it can be made");
            fs::write(path, text).expect("it can be written");
        };
        let files = "files = [{ source = 'a', destination = '/etc/a' }, { source = 'a', destination = '/tmp/a' }]";
        write("image.toml", &format!("name = 'own'\nlike = 'single'\n{files}"));
        write("a", "original");
        write("tree/etc/passwd", "");
        let images = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../images");
        let description = ImageDescription::read(dir.path(), &images).expect("it is right");
        let disk = dir.path().join("disk.raw");
        let check_refused = |expected: &str| {
            make_test_image(&dir.path().join("tree"), &disk);
            let error = verify(&description, &disk, dir.path()).expect_err(expected);
            assert!(error.to_string().contains(expected), "{error}");
        };

        check_refused("has not installed its packages");
        let inputs = CustomizationRecord::of_inputs(&description.customization).expect("they can be read");
        write(&format!("tree{RECORD_PATH}"), &inputs.json());
        check_refused("/etc/a: is not in the finished image");
        write("tree/etc/a", "changed by the script");
        write("a", "edited");
        check_refused("has changed during the build");
        write("a", "original");
        verify(&description, &disk, dir.path()).expect("all is there");

        let image = OfflineImage::open(&disk, dir.path()).expect("it is an image");
        let record = CustomizationRecord::of_image(&image).expect("it can be read");
        let digests: Vec<_> = record
            .expect("it is there")
            .files
            .into_iter()
            .map(|file| file.sha256)
            .collect();
        let digest_of = |text: &str| digest::of_reader(text.as_bytes()).expect("it is in memory");
        assert_eq!(digests, [digest_of("changed by the script"), digest_of("original")]);
    }
}
