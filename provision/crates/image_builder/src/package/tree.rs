//! Assembles the file trees of packages.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use provision_base::elf;
use provision_base::package::PackagedFile;
use provision_base::subprocess::Subprocess;

use crate::support::binary::Binary;
use crate::support::error::{ImageError, file_error};

/// Compressing debug builds on a slow machine takes several minutes.
pub(super) const COMPRESS_TIMEOUT: Duration = Duration::from_secs(3600);

/// A program to be packaged.
pub(super) struct Program<'a> {
    /// The path at which the program is installed on the host.
    pub(super) path: &'static str,
    pub(super) source: &'a Path,
    pub(super) content: Vec<u8>,
    pub(super) architecture: &'static str,
}

impl<'a> Program<'a> {
    pub(super) fn read(path: &'static str, source: &'a Path) -> Result<Program<'a>, ImageError> {
        let content = std::fs::read(source).map_err(file_error("read", source))?;
        let architecture = elf::architecture(&content).ok_or_else(|| {
            ImageError::invalid(
                source,
                "not a program for amd64 or arm64; name one with --holdfast, --provision or --provision-image",
            )
        })?;
        Ok(Program {
            path,
            source,
            content,
            architecture,
        })
    }
}

/// The architecture that all the programs share.
pub(super) fn common_architecture<'a>(
    programs: impl Iterator<Item = &'a Program<'a>>,
) -> Result<&'static str, ImageError> {
    let mut programs = programs.peekable();
    let first = *programs.peek().expect("a package has programs");
    match programs.find(|program| program.architecture != first.architecture) {
        None => Ok(first.architecture),
        Some(other) => Err(ImageError::invalid(
            other.source,
            format!(
                "built for {}, but {} is for {}; build all for the same architecture",
                other.architecture,
                first.source.display(),
                first.architecture
            ),
        )),
    }
}

/// Copies a program without its debug information.
pub(super) fn install_program(root: &Path, program: &Program<'_>) -> Result<(), ImageError> {
    let target = root.join(program.path);
    make_parent(&target)?;
    Binary::open(program.source)?.strip_to(&target)?;
    set_mode(&target, 0o755)?;
    Ok(())
}

/// Creates symbolic links to `file` beside it.
pub(super) fn link_as(file: &Path, names: &[&str]) -> Result<(), ImageError> {
    for name in names {
        let link = file.with_file_name(name);
        std::os::unix::fs::symlink(file.file_name().unwrap_or_default(), &link).map_err(file_error("link", &link))?;
    }
    Ok(())
}

pub(super) fn write_file(root: &Path, path: &str, content: &[u8], mode: u32) -> Result<PathBuf, ImageError> {
    let target = root.join(path);
    make_parent(&target)?;
    std::fs::write(&target, content).map_err(file_error("write", &target))?;
    set_mode(&target, mode)?;
    Ok(target)
}

/// Creates the parent directories with mode 0755, regardless of the umask.
pub(super) fn make_parent(path: &Path) -> Result<(), ImageError> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let Some(parent) = parent.filter(|parent| !parent.is_dir()) else {
        return Ok(());
    };
    make_parent(parent)?;
    std::fs::create_dir(parent).map_err(file_error("create", parent))?;
    set_mode(parent, 0o755)
}

pub(super) fn set_mode(path: &Path, mode: u32) -> Result<(), ImageError> {
    std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).map_err(file_error("set the mode of", path))
}

/// Writes `file` at `path` below `root`.
pub(super) fn install_file(root: &Path, path: &str, file: &PackagedFile) -> Result<(), ImageError> {
    let path = write_file(root, path, file.content.as_bytes(), 0o644)?;
    if file.is_compressed {
        Subprocess::new("gzip").arg("-9n").arg(path).run()?;
    }
    Ok(())
}

/// Writes the `members` of `dir` into a tar file that depends only on their names, modes and contents.
pub(super) fn archive(dir: &Path, members: &[&str], file: &Path) -> Result<(), ImageError> {
    Subprocess::new("tar")
        .args(["--create", "--format=gnu", "--sort=name"])
        .args(["--owner=0", "--group=0", "--numeric-owner"])
        .arg(format!("--mtime=@{}", super::build_time()))
        .args(["--file".as_ref(), file.as_os_str()])
        .args(["--directory".as_ref(), dir.as_os_str()])
        .args(members)
        .timeout(COMPRESS_TIMEOUT)
        .run()?;
    Ok(())
}

/// Replaces `file` with a compressed one, and returns that.
pub(super) fn gzip(file: &Path) -> Result<PathBuf, ImageError> {
    let gzip = Subprocess::new("gzip").arg("-n").arg(file);
    gzip.timeout(COMPRESS_TIMEOUT).run()?;
    Ok(file.with_added_extension("gz"))
}
