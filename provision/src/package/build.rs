//! Builds the `.deb` files from the programs and the file trees.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use provision_base::{builder, elf};

use super::control::{self, ControlFields};
use super::tree::{self, PackagedFile};
use crate::host::{ChildCommand, ChildError, HostError, file_error};
use crate::render::RenderError;

/// The maintainer scripts of the package for hosts, by the names that dpkg expects.
const SCRIPTS: [(&str, &str); 3] = [
    (
        "postinst",
        include_str!("../../../packaging/debian/postinst"),
    ),
    ("prerm", include_str!("../../../packaging/debian/prerm")),
    ("postrm", include_str!("../../../packaging/debian/postrm")),
];

/// The inputs of the packages.
#[derive(Clone, Debug)]
pub(crate) struct PackageInputs {
    pub(crate) holdfast: PathBuf,
    pub(crate) provision: PathBuf,
    /// The image builder, which has a package of its own.
    pub(crate) builder: Option<PathBuf>,
    /// The output directory.
    pub(crate) out: PathBuf,
}

/// Why the package could not be built.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PackageError {
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Render(#[from] RenderError),
    #[error(transparent)]
    Child(#[from] ChildError),
    #[error(
        "{0} is not a program for amd64 or arm64; name one with --holdfast, --provision or --provision-image"
    )]
    NotAProgram(String),
    #[error(
        "{left} is for {left_architecture}, {right} for {right_architecture}; build all for the same architecture"
    )]
    ArchitectureMismatch {
        left: String,
        left_architecture: &'static str,
        right: String,
        right_architecture: &'static str,
    },
}

/// The finished packages.
#[derive(Debug)]
pub(crate) struct Packages {
    pub(crate) hosts: PathBuf,
    pub(crate) builder: Option<PathBuf>,
}

/// Builds the packages. `program` is the clap definition of the `provision` command line.
///
/// # Errors
/// When a program is missing or was built for another architecture, or a file cannot be written.
pub(crate) fn build(
    sources: &PackageInputs,
    program: &clap::Command,
) -> Result<Packages, PackageError> {
    let host_programs = vec![
        Program::read("usr/bin/holdfast", &sources.holdfast)?,
        Program::read("usr/bin/provision", &sources.provision)?,
    ];
    let builder = match &sources.builder {
        Some(path) => Some(Program::read("usr/bin/provision-image", path)?),
        None => None,
    };
    let architecture = common_architecture(host_programs.iter().chain(&builder))?;
    let changelog = control::changelog();
    let hosts = Package {
        name: "holdfast",
        programs: host_programs,
        files: tree::files(program, &changelog)?,
        scripts: &SCRIPTS,
        control: control::host_control,
    };
    let builder = builder.map(|builder| Package {
        name: builder::PACKAGE,
        programs: vec![builder],
        files: tree::builder_files(program, &changelog),
        scripts: &[],
        control: control::builder_control,
    });
    Ok(Packages {
        hosts: hosts.build(architecture, &sources.out)?,
        builder: builder
            .map(|builder| builder.build(architecture, &sources.out))
            .transpose()?,
    })
}

/// A program to be packaged.
struct Program<'a> {
    /// The path at which the program is installed on the host.
    path: &'static str,
    source: &'a Path,
    content: Vec<u8>,
    architecture: &'static str,
}

impl<'a> Program<'a> {
    fn read(path: &'static str, source: &'a Path) -> Result<Program<'a>, PackageError> {
        let content = std::fs::read(source).map_err(file_error("read", source.display()))?;
        let architecture = elf::architecture(&content)
            .ok_or_else(|| PackageError::NotAProgram(source.display().to_string()))?;
        Ok(Program {
            path,
            source,
            content,
            architecture,
        })
    }
}

/// What a package is made of.
struct Package<'a> {
    name: &'static str,
    programs: Vec<Program<'a>>,
    files: Vec<PackagedFile>,
    scripts: &'static [(&'static str, &'static str)],
    control: fn(&ControlFields<'_>) -> String,
}

impl Package<'_> {
    /// Builds the package in the directory `out` and returns its path.
    fn build(self, architecture: &str, out: &Path) -> Result<PathBuf, PackageError> {
        let version = env!("CARGO_PKG_VERSION");
        let name = format!("{}_{version}_{architecture}", self.name);
        let staging = out.join(format!("{name}.staging"));
        remove_staging(&staging)?;
        let root = staging.join("root");
        for program in &self.programs {
            install_program(&root, program)?;
        }
        for file in self.files {
            let path = file.path.trim_start_matches('/');
            let path = write_file(&root, path, file.content.as_bytes(), 0o644)?;
            if file.is_compressed {
                let gzip = ChildCommand::new("gzip").arg("-9n");
                gzip.arg(path).run_checked()?;
            }
        }
        let sums = Checksums::compute(&root)?;
        write_file(&root, "DEBIAN/md5sums", sums.md5sums.as_bytes(), 0o644)?;
        let contents = self.programs.iter().map(|program| &program.content[..]);
        let control = (self.control)(&ControlFields {
            architecture,
            libraries: control::libraries(&contents.collect::<Vec<_>>()),
            kibibytes: sums.kibibytes,
        });
        write_file(&root, "DEBIAN/control", control.as_bytes(), 0o644)?;
        for (name, text) in self.scripts {
            write_file(&root, &format!("DEBIAN/{name}"), text.as_bytes(), 0o755)?;
        }
        let package = out.join(format!("{name}.deb"));
        ChildCommand::new("dpkg-deb")
            .args(["--root-owner-group", "--build"])
            .arg(&root)
            .arg(&package)
            .run_checked()?;
        remove_staging(&staging)?;
        Ok(package)
    }
}

/// The architecture that all the programs share.
fn common_architecture<'a>(
    programs: impl Iterator<Item = &'a Program<'a>>,
) -> Result<&'static str, PackageError> {
    let mut programs = programs.peekable();
    let first = *programs.peek().expect("a package has programs");
    match programs.find(|program| program.architecture != first.architecture) {
        None => Ok(first.architecture),
        Some(other) => Err(PackageError::ArchitectureMismatch {
            left: first.source.display().to_string(),
            left_architecture: first.architecture,
            right: other.source.display().to_string(),
            right_architecture: other.architecture,
        }),
    }
}

fn remove_staging(staging: &Path) -> Result<(), HostError> {
    match std::fs::remove_dir_all(staging) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(file_error("remove", staging.display())(error))
        }
        _ => Ok(()),
    }
}

/// Copies a program without its debug information.
fn install_program(root: &Path, program: &Program<'_>) -> Result<(), PackageError> {
    let target = root.join(program.path);
    make_parent(&target)?;
    ChildCommand::new("strip")
        .args(["--strip-unneeded", "--remove-section=.comment", "-o"])
        .arg(&target)
        .arg(program.source)
        .run_checked()?;
    set_mode(&target, 0o755)?;
    Ok(())
}

fn write_file(root: &Path, path: &str, content: &[u8], mode: u32) -> Result<PathBuf, HostError> {
    let target = root.join(path);
    make_parent(&target)?;
    std::fs::write(&target, content).map_err(file_error("write", target.display()))?;
    set_mode(&target, mode)?;
    Ok(target)
}

/// Creates the parent directories with mode 0755, regardless of the umask.
fn make_parent(path: &Path) -> Result<(), HostError> {
    let parent = crate::host::parent_dir(path);
    if parent.is_dir() {
        return Ok(());
    }
    make_parent(parent)?;
    std::fs::create_dir(parent).map_err(file_error("create", parent.display()))?;
    set_mode(parent, 0o755)
}

fn set_mode(path: &Path, mode: u32) -> Result<(), HostError> {
    std::fs::set_permissions(path, PermissionsExt::from_mode(mode))
        .map_err(file_error("set the mode of", path.display()))
}

/// The checksums for `dpkg --verify`, and the installed size.
struct Checksums {
    md5sums: String,
    kibibytes: u64,
}

impl Checksums {
    fn compute(root: &Path) -> Result<Checksums, PackageError> {
        let mut files = Vec::new();
        walk(root, &mut files)?;
        files.sort();
        let mut bytes = 0;
        let mut sum = ChildCommand::new("md5sum").arg("--");
        for file in &files {
            let found = std::fs::metadata(file).map_err(file_error("access", file.display()))?;
            bytes += found.len().next_multiple_of(1024);
            sum = sum.arg(file);
        }
        let prefix = format!("{}/", root.display());
        Ok(Checksums {
            md5sums: sum.run_checked()?.stdout.replace(&prefix, ""),
            kibibytes: bytes / 1024,
        })
    }
}

fn walk(dir: &Path, files: &mut Vec<PathBuf>) -> Result<(), HostError> {
    let entries = std::fs::read_dir(dir).map_err(file_error("read", dir.display()))?;
    for entry in entries {
        let path = entry.map_err(file_error("read", dir.display()))?.path();
        if path.is_dir() {
            walk(&path, files)?;
        } else {
            files.push(path);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The output of `dpkg-deb` for a package.
    fn dpkg_deb(package: &Path, what: &str) -> String {
        let command = ChildCommand::new("dpkg-deb").arg(what).arg(package);
        command.run_checked().expect("a package").stdout
    }

    #[track_caller]
    fn assert_contains(text: &str, parts: &[&str]) {
        for part in parts {
            assert!(text.contains(part), "{part} is not in {text}");
        }
    }

    /// Builds packages that contain small stand-in programs, so that the test is fast.
    fn build_test_packages(builder: bool, out: &Path) -> Packages {
        let program = |path: &str| Path::new(path).canonicalize().expect("a program");
        let sources = PackageInputs {
            holdfast: program("/bin/true"),
            provision: program("/bin/false"),
            builder: builder.then(|| program("/bin/echo")),
            out: out.to_owned(),
        };
        build(&sources, &crate::cli::definition()).expect("packages")
    }

    #[test]
    fn host_package_has_binaries_and_dependencies() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let packages = build_test_packages(false, dir.path());
        assert_eq!(packages.builder, None);
        let control = dpkg_deb(&packages.hosts, "--field");
        assert_contains(
            &control,
            &[
                "Package: holdfast\n",
                "libc6 (>= 2.",
                "systemd (>= 249)",
                "holdfast-image,",
            ],
        );
        let contents = dpkg_deb(&packages.hosts, "--contents");
        assert_contains(
            &contents,
            &[
                "-rwxr-xr-x root/root",
                "./usr/bin/provision\n",
                "./usr/share/man/man8/provision.8.gz\n",
                "./usr/share/doc/holdfast/changelog.gz\n",
            ],
        );
        assert!(
            contents.lines().all(|line| line.contains(" root/root ")),
            "{contents}"
        );
        let left: Vec<_> = std::fs::read_dir(dir.path()).expect("directory").collect();
        assert_eq!(left.len(), 1, "{left:?}");
    }

    #[test]
    fn builder_package_shares_no_file_with_host_package() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let packages = build_test_packages(true, dir.path());
        let builder = packages.builder.expect("a second package");
        let name = builder.file_name().and_then(|name| name.to_str());
        assert!(
            name.is_some_and(|name| name.starts_with("holdfast-image_")),
            "{name:?}"
        );
        let version = env!("CARGO_PKG_VERSION");
        assert_contains(
            &dpkg_deb(&builder, "--field"),
            &[
                "Package: holdfast-image\n",
                &format!("Depends: holdfast (= {version}), libc6 (>= 2."),
                "qemu-utils",
            ],
        );
        let files = |package: &Path| -> Vec<String> {
            let contents = dpkg_deb(package, "--contents");
            let paths = contents
                .lines()
                .filter_map(|line| line.split(' ').next_back());
            let files = paths.filter(|path| !path.ends_with('/'));
            files.map(str::to_owned).collect()
        };
        let builder_files = files(&builder);
        for file in [
            "./usr/bin/provision-image",
            "./usr/share/man/man8/provision-image.8.gz",
            "./usr/share/man/man8/provision-image-build.8.gz",
        ] {
            assert!(
                builder_files.iter().any(|found| found == file),
                "{builder_files:?}"
            );
        }
        for file in files(&packages.hosts) {
            assert!(!builder_files.contains(&file), "{file} is in both packages");
        }
    }

    #[test]
    fn non_elf_input_is_rejected() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let text = dir.path().join("text");
        std::fs::write(&text, "#!/bin/sh\n").expect("file");
        let sources = PackageInputs {
            holdfast: text,
            provision: PathBuf::from("/proc/self/exe"),
            builder: None,
            out: dir.path().to_owned(),
        };
        let error = build(&sources, &crate::cli::definition())
            .expect_err("refused")
            .to_string();
        assert!(error.contains("text is not a program"), "{error}");
    }
}
