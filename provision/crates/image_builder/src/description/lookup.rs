//! Finds a description by its name or directory, in a checkout or among the built-in ones.

use std::path::{Path, PathBuf};

use provision_base::builder::{DEFAULT_IMAGE, OutputDirs};

use crate::description::built_in;
use crate::description::{self, ImageDescription};
use crate::support::error::ImageError;
use crate::support::paths::absolute;

pub(crate) fn read_description(dir: &Path, store: &Path) -> Result<ImageDescription, ImageError> {
    ImageDescription::read(&find_description(dir, store)?, &released_images(store)?)
}

/// The directory of an image or a base system, which may be named as in an `image.toml`.
pub(crate) fn find_description(named: &Path, store: &Path) -> Result<PathBuf, ImageError> {
    let dir = description::resolve(named, Path::new(""), Path::new("images"));
    built_in::resolve_dir(&dir, store)
}

/// The directory with the descriptions `single` and `cluster`.
pub(crate) fn released_images(store: &Path) -> Result<PathBuf, ImageError> {
    Ok(built_in::resolve_dir(Path::new(DEFAULT_IMAGE), store)?.join(".."))
}

/// The file whose creation would make [`released_images`] choose the user's own copy, unless it already does.
pub(crate) fn missing_own_copy() -> Result<Option<PathBuf>, ImageError> {
    let own = absolute(Path::new("."))?.join(DEFAULT_IMAGE);
    Ok((!own.exists()).then(|| own.join("image.toml")))
}

/// The directory into which built-in descriptions are extracted.
pub(crate) fn built_in_store(dirs: &OutputDirs) -> PathBuf {
    dirs.cache.join("built-in")
}
