//! Runs and inspects a binary, also one that was built for the other architecture than this machine's.
//!
//! Such a binary runs under qemu-user, which takes its libraries from the directory that `QEMU_LD_PREFIX` names.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use provision_base::elf;
use provision_base::subprocess::Subprocess;

use crate::support::architecture::Architecture;
use crate::support::error::{ImageError, file_error};

const ELF_HEADER_BYTES: u64 = 64;

pub(crate) struct Binary {
    path: PathBuf,
    /// The name of its CPU in QEMU and binutils, unless it is this machine's.
    foreign_cpu: Option<&'static str>,
}

impl Binary {
    pub(crate) fn open(path: &Path) -> Result<Self, ImageError> {
        let mut header = Vec::new();
        File::open(path)
            .and_then(|file| file.take(ELF_HEADER_BYTES).read_to_end(&mut header))
            .map_err(file_error("read", path))?;
        let foreign_cpu = match (Architecture::HOST, elf::architecture(&header)) {
            (Architecture::Amd64, Some("arm64")) => Some("aarch64"),
            (Architecture::Arm64, Some("amd64")) => Some("x86_64"),
            _ => None,
        };
        let path = std::path::absolute(path).map_err(file_error("find", path))?;
        Ok(Self { path, foreign_cpu })
    }

    /// The output of `--version`.
    pub(crate) fn version_output(&self) -> Result<String, ImageError> {
        let command = match self.foreign_cpu {
            Some(cpu) => Subprocess::new(format!("qemu-{cpu}")).arg(&self.path),
            None => Subprocess::new(&self.path),
        };
        Ok(command.without_variables("ETCD").arg("--version").run()?.text())
    }

    /// Writes a copy without symbols and debug information.
    pub(crate) fn strip_to(&self, target: &Path) -> Result<(), ImageError> {
        let strip = match self.foreign_cpu {
            Some(cpu) => Subprocess::new(format!("{cpu}-linux-gnu-strip")),
            None => Subprocess::new("strip"),
        };
        strip
            .args(["--strip-unneeded", "--remove-section=.comment", "-o"])
            .args([target, &self.path])
            .run()?;
        Ok(())
    }

    /// The root of the system whose libraries the binary loads on this machine.
    pub(crate) fn system_root(&self) -> PathBuf {
        match (self.foreign_cpu, std::env::var_os("QEMU_LD_PREFIX")) {
            (Some(_), Some(prefix)) => prefix.into(),
            _ => "/".into(),
        }
    }

    /// The loader and the shared libraries, relative to [`Self::system_root`]. They are those in the loader's own
    /// directories, because a container image has neither this machine's `ld.so.cache` nor its `LD_LIBRARY_PATH`.
    pub(crate) fn libraries(&self) -> Result<Vec<String>, ImageError> {
        let command = match self.foreign_cpu {
            Some(cpu) => Subprocess::new(format!("qemu-{cpu}")).args(["-E", "LD_TRACE_LOADED_OBJECTS=1"]),
            None => Subprocess::new(Architecture::HOST.loader()).args(["--inhibit-cache", "--list"]),
        };
        let listing = command.without_variables("LD_").arg(&self.path).run()?.text();
        if let Some(line) = listing.lines().find(|line| line.contains("not found")) {
            let message = format!("does not run on this machine: {}", line.trim());
            return Err(ImageError::invalid(&self.path, message));
        }
        let paths = listing.split_whitespace().filter_map(|word| word.strip_prefix('/'));
        Ok(paths.map(str::to_owned).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A compiler outside the distribution registers its own libgcc, for example in `/opt`.
    #[test]
    fn libraries_are_in_the_default_directories_of_the_loader() {
        let own = Binary::open(&std::env::current_exe().expect("the test's path")).expect("a binary");
        let libraries = own.libraries().expect("the libraries");

        assert!(
            libraries.iter().any(|path| path.ends_with("/libc.so.6")),
            "{libraries:?}"
        );
        for path in &libraries {
            assert!(path.trim_start_matches("usr/").starts_with("lib"), "{path}");
        }
    }
}
