//! The warning at startup about a kernel that may lose synced data on ext4 with `fast_commit`.

use crate::startup::data_dir::DataDirPaths;

/// Warns once if the member writes to an affected file system. This function must run after the syncs at startup,
/// because those syncs increment the fast commit counter that it reads.
pub(crate) fn warn_if_affected(paths: &DataDirPaths) {
    for path in [&paths.data, &paths.wal] {
        if let Some(affected) = fast_commit::affected(path) {
            tracing::warn!(
                "{} is on ext4 with the feature fast_commit (device {}), and kernel {} may lose synced data on it in \
                 a power failure; {}",
                path.display(),
                affected.device,
                affected.kernel,
                affected.remedy()
            );
            return;
        }
    }
}
