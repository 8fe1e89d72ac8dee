//! Finds the files beside an `image.toml` that look like a part of the image, but that the bake does not use.

use std::fs;
use std::path::{Path, PathBuf};

use provision_base::hint::Hint;
use provision_base::nearest::nearest;

use crate::description::ImageDescription;
use crate::support::error::{ImageError, file_error};

/// The files that count because of their name.
const KNOWN_NAMES: [&str; 2] = ["provision.toml", "checks.toml"];
/// People give these endings to the files that they have set aside.
const BACKUP_ENDINGS: [&str; 9] = ["~", ".bak", ".old", ".orig", ".swp", ".off", ".example", ".in", ".j2"];
/// The endings of files that are of use only in an image.
const CONTENT_ENDINGS: [&str; 6] = [".service", ".timer", ".mount", ".conf", ".d", ".deb"];

/// Returns a warning for each unused file.
///
/// # Errors
/// If a file has a misspelt name. The image would silently lack its settings or its checks.
pub(crate) fn check(description: &ImageDescription) -> Result<Vec<String>, ImageError> {
    let used = used_paths(description);
    let mut warnings = Vec::new();
    for dir in &description.dirs {
        let entries = fs::read_dir(dir).map_err(file_error("list", dir))?;
        let paths: Result<Vec<PathBuf>, _> = entries.map(|entry| entry.map(|entry| entry.path())).collect();
        let mut paths = paths.map_err(file_error("list", dir))?;
        paths.sort();

        for path in paths {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let is_used = path
                .canonicalize()
                .is_ok_and(|path| used.iter().any(|source| source.starts_with(&path)));
            let is_set_aside = name.starts_with('.') || BACKUP_ENDINGS.iter().any(|end| name.ends_with(end));
            if is_used || is_set_aside || name == "image.toml" || KNOWN_NAMES.contains(&&*name) {
                continue;
            }

            if let Some(meant) = misspelling_of(&name).filter(|meant| path.is_file() && !dir.join(meant).exists()) {
                let hint = Hint::text(format!("rename it to {meant}, or move it out of this directory"));
                return Err(ImageError::invalid(&path, format!("is not baked; did you mean {meant}?")).hint(hint));
            }
            warnings.extend(advice(&name).map(|advice| format!("{} is not baked; {advice}", path.display())));
        }
    }
    Ok(warnings)
}

fn used_paths(description: &ImageDescription) -> Vec<PathBuf> {
    let customization = &description.customization;
    let settings = description.configuration.sources.iter().map(|source| source.path());
    let files = customization.files.values().map(|file| file.source.as_path());
    let others = customization.package_files.iter().chain(&customization.scripts);
    let all = settings.chain(files).chain(others.map(PathBuf::as_path));

    // A file counts where it is named, even if it is a link.
    let resolve = |path: &Path| {
        [
            path.canonicalize().ok(),
            path.parent().and_then(|dir| dir.canonicalize().ok()),
        ]
    };
    all.flat_map(resolve).flatten().collect()
}

fn misspelling_of(name: &str) -> Option<&'static str> {
    // Names such as `provision-b.toml` are variants, for the variable `provision_file`.
    if name.contains(|letter: char| letter.is_ascii_digit() || "-_".contains(letter)) {
        return None;
    }
    let name = name.to_lowercase();
    let stem = name.split('.').next().unwrap_or_default();
    let has_format = [".toml", ".tml", ".tmol", ".yaml", ".yml", ".txt"]
        .iter()
        .any(|end| name.ends_with(end));
    let is_meant = |known: &&str| nearest(stem, [known.trim_end_matches(".toml")]).is_some();
    KNOWN_NAMES
        .into_iter()
        .find(is_meant)
        .filter(|_| has_format || stem == name)
}

fn advice(name: &str) -> Option<&'static str> {
    if name == "templates" {
        Some("the templates cannot be replaced. Change [settings], or add a drop-in with [[files]]")
    } else if name == "files" || CONTENT_ENDINGS.iter().any(|end| name.ends_with(end)) {
        Some("to add it, name it in image.toml")
    } else if name.ends_with(".toml") && (name.starts_with("provision") || name.starts_with("setting")) {
        Some("the settings of an image go under [settings] in image.toml")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks an image with the further `keys`, beside empty files with these `names`.
    fn check_beside(keys: &str, names: &[&str]) -> Result<usize, ImageError> {
        let dir = tempfile::tempdir().expect("a directory can be made");
        let write = |name: &str, text: &str| {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().expect("a directory")).expect("it can be made");
            fs::write(path, text).expect("it can be written");
        };
        write("image.toml", &format!("name = 'own'\nlike = 'cluster'\n{keys}"));
        for name in names {
            write(name, "");
        }
        let images = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../images");
        let description = ImageDescription::read(dir.path(), &images).expect("it is right");
        check(&description).map(|warnings| warnings.len())
    }

    #[test]
    fn misspelt_name_is_refused_unless_the_file_is_used_or_the_right_one_exists() {
        for name in [
            "provison.toml",
            "Provision.toml",
            "provision.toml.txt",
            "provision.yaml",
            "check.toml",
        ] {
            let error = check_beside("", &[name]).expect_err(name).to_string();
            assert!(
                error.contains(&format!("{name}: is not baked; did you mean")),
                "{error}"
            );
        }

        let added = "files = [{ source = 'provison.toml', destination = '/opt/' }]";
        assert_eq!(check_beside(added, &["provison.toml"]).expect("accepted"), 0);
        assert_eq!(
            check_beside("", &["provison.toml", "provision.toml"]).expect("accepted"),
            0
        );
    }

    #[test]
    fn only_files_that_look_like_content_cause_a_warning() {
        let others = [
            "README.md",
            "provision.toml.bak",
            "provision.sh",
            "cluster.toml",
            ".git/a",
            "target/a",
        ];
        assert_eq!(check_beside("", &others).expect("accepted"), 0);
        let content = ["templates/a", "own.timer", "provision.d/a.toml", "provision-b.toml"];
        assert_eq!(check_beside("", &content).expect("accepted"), 4);
        let added = "files = [{ source = 'files', destination = '/' }]";
        assert_eq!(check_beside(added, &["files/etc/a.conf"]).expect("accepted"), 0);
    }
}
