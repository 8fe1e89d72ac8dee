//! Makes sure that the files which a seed has for Holdfast are written before the configuration is read.

use std::collections::BTreeMap;

use super::cloud_config::{FileContent, SeedFile};
use super::cloud_init;
use crate::host::{HostError, file_error};
use crate::paths::{SEED_FILE, USER_DATA_LAYER};
use crate::setup::first_boot_state::write;

/// The combined effect of a seed's writes, by path.
pub(super) type SeedFiles = BTreeMap<String, SeedFile>;

pub(super) fn combine<'a>(writes: impl IntoIterator<Item = &'a SeedFile>) -> SeedFiles {
    let mut files = SeedFiles::new();
    for file in writes {
        match (files.get_mut(&file.path).map(|it| &mut it.content), &file.content) {
            (Some(FileContent::Text(text) | FileContent::Appended(text)), FileContent::Appended(more)) => {
                text.push_str(more);
            }
            // The earlier write still has to be verified.
            (Some(_), FileContent::Appended(_)) => {}
            _ => {
                files.insert(file.path.clone(), file.clone());
            }
        }
    }
    files
}

/// The configuration and the seed document, if the files are those of `provision seeds`.
pub(super) fn of_cluster_seed(files: &SeedFiles) -> Option<(&str, &str)> {
    let text = |path: &str| match &files.get(path)?.content {
        FileContent::Text(text) => Some(text.as_str()),
        _ => None,
    };
    text(USER_DATA_LAYER).zip(text(SEED_FILE))
}

/// Names the files that cloud-init has not written, and whose content the first boot does not know.
pub(super) fn refusals(files: &SeedFiles) -> Vec<String> {
    let refusal = |file: &SeedFile| match &file.content {
        FileContent::Unknown(why) if !cloud_init::has_written(file) => {
            Some(format!("{} was not written: {why}", file.path))
        }
        _ => None,
    };
    files.values().filter_map(refusal).collect()
}

/// Writes the files that cloud-init has not written. Requires that there are no [`refusals`].
pub(super) fn write_missing(files: &SeedFiles) -> Result<(), HostError> {
    let is_cluster_seed = of_cluster_seed(files).is_some();
    for (path, file) in files {
        // `cluster_seed` writes these two, and only once.
        if is_cluster_seed && [USER_DATA_LAYER, SEED_FILE].contains(&path.as_str()) {
            continue;
        }
        // The operator may have corrected the file since.
        if cloud_init::has_written(file) {
            continue;
        }

        let mode = if path == SEED_FILE { 0o600 } else { 0o640 };
        match &file.content {
            FileContent::Text(text) => write(path, text, mode)?,
            FileContent::Appended(text) => {
                let present = match std::fs::read_to_string(path) {
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
                    read => read.map_err(file_error("read", path))?,
                };
                // An earlier attempt may have appended it.
                if !present.contains(text) {
                    write(path, &format!("{present}{text}"), mode)?;
                }
            }
            FileContent::Unknown(_) | FileContent::Invalid(_) => {}
        }
    }
    Ok(())
}
