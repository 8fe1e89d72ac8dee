//! The release's image descriptions and Packer files, embedded in the binary so that it works without a source
//! checkout.

use std::fs;
use std::path::{Path, PathBuf};

use include_dir::{Dir, DirEntry, include_dir};

use crate::support::error::{ImageError, file_error};
use crate::support::remove::remove;

static IMAGES: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/../../../images");
static PACKER: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/../../../packer");

/// The declaration of Packer's plugin. It depends on the installed Packer, so the copy in a checkout is never exported.
pub(crate) const GENERATED_FILE: &str = "plugins.generated.pkr.hcl";

/// Returns `named` if it exists. Otherwise extracts the built-in directory of that name below `store` and returns its
/// path.
pub(crate) fn resolve_dir(named: &Path, store: &Path) -> Result<PathBuf, ImageError> {
    if named.exists() || !is_built_in(named) {
        return Ok(named.to_owned());
    }
    remove_leftovers(store, Path::new(""))?;
    // Extract everything, because descriptions refer to their siblings.
    for (path, content) in files() {
        write(&store.join(path), content)?;
    }
    Ok(store.join(named))
}

/// Removes the files that another release has extracted below `dir` of the store. Packer reads every file of a template,
/// and a `provision.toml` beside an `image.toml` would add to its settings.
fn remove_leftovers(store: &Path, dir: &Path) -> Result<(), ImageError> {
    let stored = store.join(dir);
    if !stored.is_dir() {
        return Ok(());
    }
    for entry in fs::read_dir(&stored).map_err(file_error("list", &stored))? {
        let path = dir.join(entry.map_err(file_error("list", &stored))?.file_name());
        if is_built_in(&path) {
            remove_leftovers(store, &path)?;
        } else if !path.ends_with(GENERATED_FILE) {
            remove(&store.join(path))?;
        }
    }
    Ok(())
}

fn is_built_in(file_or_dir: &Path) -> bool {
    files().any(|(path, _)| path.starts_with(file_or_dir))
}

/// Exports the built-in files whose paths start with `below`, for customisation. Returns the number of new files.
///
/// # Errors
/// If a file already exists with different content. Nothing is written in that case.
pub(crate) fn export(into: &Path, below: &Path) -> Result<usize, ImageError> {
    let mut missing = Vec::new();
    for (path, content) in files().filter(|(path, _)| path.starts_with(below)) {
        let path = into.join(path);
        match fs::read(&path) {
            Ok(found) if found == content => {}
            Ok(_) => {
                let message = "exists with other content; choose another directory";
                return Err(ImageError::invalid(&path, message));
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                missing.push((path, content));
            }
            Err(error) => return Err(file_error("read", &path)(error)),
        }
    }
    for (path, content) in &missing {
        write(path, content)?;
    }
    Ok(missing.len())
}

/// All built-in files, with their paths relative to the repository root.
fn files() -> impl Iterator<Item = (PathBuf, &'static [u8])> {
    let of = |name: &'static str, dir: &'static Dir<'static>| {
        files_below(dir)
            .into_iter()
            .map(move |(path, content)| (Path::new(name).join(path), content))
    };
    of("images", &IMAGES)
        .chain(of("packer", &PACKER))
        .filter(|(path, _)| !path.ends_with(GENERATED_FILE))
}

fn files_below(dir: &'static Dir<'static>) -> Vec<(&'static Path, &'static [u8])> {
    dir.entries()
        .iter()
        .flat_map(|entry| match entry {
            DirEntry::Dir(inner) => files_below(inner),
            DirEntry::File(file) => vec![(file.path(), file.contents())],
        })
        .collect()
}

fn write(path: &Path, content: &[u8]) -> Result<(), ImageError> {
    let dir = path.parent().unwrap_or(Path::new(""));
    fs::create_dir_all(dir).map_err(file_error("create", dir))?;
    fs::write(path, content).map_err(file_error("write", path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::description::ImageDescription;

    #[test]
    fn built_in_description_works_without_a_checkout() {
        let store = tempfile::tempdir().expect("a temporary directory");
        let leftover = store.path().join("images/cluster/provision.toml");
        write(&leftover, b"").expect("it can be written");
        // Tests run in the directory of their crate, which has no `images` directory, so the built-in description is
        // used.
        let single = resolve_dir(Path::new("images/single"), store.path()).expect("it is built in");
        assert!(single.starts_with(store.path()) && !leftover.exists());
        let description = ImageDescription::read(&single, &single.join("..")).expect("it can be read");
        assert!(!description.system.overlay().expect("files").is_empty());
        let template = resolve_dir(Path::new("packer/image"), store.path()).expect("it is built in");
        assert!(template.join("build.pkr.hcl").is_file());
        let own = resolve_dir(store.path(), store.path()).expect("it exists");
        assert_eq!(own, store.path());
        let unknown = resolve_dir(Path::new("images/other"), store.path()).expect("the caller reports");
        assert_eq!(unknown, Path::new("images/other"));
    }

    #[test]
    fn export_writes_built_in_files_and_refuses_to_overwrite_edited_ones() {
        let into = tempfile::tempdir().expect("a temporary directory");
        let written = export(into.path(), Path::new("")).expect("an empty directory");
        assert!(written > 20, "{written}");
        let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
        for (path, _) in files() {
            let read = |dir: &Path| fs::read(dir.join(&path)).expect("it is there");
            assert_eq!(read(into.path()), read(&sources), "{}", path.display());
        }
        assert_eq!(export(into.path(), Path::new("")).expect("all is there"), 0);
        let changed = into.path().join("images/single/image.toml");
        fs::write(&changed, "mine").expect("it can be written");
        let missing = into.path().join("packer/image/build.pkr.hcl");
        fs::remove_file(&missing).expect("it is there");
        let refused = export(into.path(), Path::new(""))
            .expect_err("a changed file")
            .to_string();
        assert!(refused.contains("image.toml: exists with other content"), "{refused}");
        assert!(!missing.exists());
        assert_eq!(fs::read_to_string(&changed).expect("it stays"), "mine");
    }
}
