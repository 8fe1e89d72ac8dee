//! Builds the `.deb` files from the programs and the file trees.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use provision_base::package::{PackageRequest, PackagedFile};
use provision_base::{builder, elf};

use super::control::{self, ControlFields};
use crate::error::{ImageError, file_error};
use crate::subprocess::Subprocess;

/// Compressing debug builds on a slow machine takes several minutes.
const DPKG_TIMEOUT: Duration = Duration::from_secs(3600);

/// The maintainer scripts of the package for hosts, by the names that dpkg expects.
const SCRIPTS: [(&str, &str); 3] = [
    (
        "postinst",
        include_str!("../../../../../packaging/debian/postinst"),
    ),
    (
        "prerm",
        include_str!("../../../../../packaging/debian/prerm"),
    ),
    (
        "postrm",
        include_str!("../../../../../packaging/debian/postrm"),
    ),
];

/// The finished packages.
#[derive(Debug)]
pub(super) struct Packages {
    pub(super) hosts: PathBuf,
    pub(super) builder: Option<PathBuf>,
}

/// Builds the packages.
///
/// # Errors
/// When a program is missing or was built for another architecture, or a file cannot be written.
pub(super) fn build(request: PackageRequest) -> Result<Packages, ImageError> {
    let host_programs = vec![
        Program::read("usr/bin/holdfast", &request.holdfast)?,
        Program::read("usr/bin/provision", &request.provision)?,
    ];
    let builder = match &request.builder {
        Some(path) => Some(Program::read("usr/bin/provision-image", path)?),
        None => None,
    };
    let architecture = common_architecture(host_programs.iter().chain(&builder))?;
    let hosts = Package {
        name: "holdfast",
        programs: host_programs,
        files: request.host_files,
        scripts: &SCRIPTS,
        control: control::host_control,
    };
    let builder = builder.map(|builder| Package {
        name: builder::PACKAGE,
        programs: vec![builder],
        files: request.builder_files,
        scripts: &[],
        control: control::builder_control,
    });
    Ok(Packages {
        hosts: hosts.build(architecture, &request.out)?,
        builder: builder
            .map(|builder| builder.build(architecture, &request.out))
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
    fn read(path: &'static str, source: &'a Path) -> Result<Program<'a>, ImageError> {
        let content = std::fs::read(source).map_err(file_error("read", source))?;
        let architecture = elf::architecture(&content)
            .ok_or_else(|| ImageError::invalid(source, "not a program for amd64 or arm64; name one with --holdfast, --provision or --provision-image"))?;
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
    fn build(self, architecture: &str, out: &Path) -> Result<PathBuf, ImageError> {
        let version = env!("CARGO_PKG_VERSION");
        let name = format!("{}_{version}_{architecture}", self.name);
        let staging = out.join(format!("{name}.staging"));
        remove_staging(&staging)?;
        let root = staging.join("root");
        for program in &self.programs {
            install_program(&root, program)?;
        }
        let changelog = PackagedFile {
            path: format!("/usr/share/doc/{}/changelog", self.name),
            content: control::changelog(),
            is_compressed: true,
        };
        for file in self.files.into_iter().chain([changelog]) {
            let path = file.path.trim_start_matches('/');
            let path = write_file(&root, path, file.content.as_bytes(), 0o644)?;
            if file.is_compressed {
                let gzip = Subprocess::new("gzip").arg("-9n");
                gzip.arg(path).run()?;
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
        Subprocess::new("dpkg-deb")
            .args(["--root-owner-group", "--build"])
            .arg(&root)
            .arg(&package)
            .timeout(DPKG_TIMEOUT)
            .run()?;
        remove_staging(&staging)?;
        Ok(package)
    }
}

/// The architecture that all the programs share.
fn common_architecture<'a>(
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

fn remove_staging(staging: &Path) -> Result<(), ImageError> {
    match std::fs::remove_dir_all(staging) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(file_error("remove", staging)(error))
        }
        _ => Ok(()),
    }
}

/// Copies a program without its debug information.
fn install_program(root: &Path, program: &Program<'_>) -> Result<(), ImageError> {
    let target = root.join(program.path);
    make_parent(&target)?;
    Subprocess::new("strip")
        .args(["--strip-unneeded", "--remove-section=.comment", "-o"])
        .arg(&target)
        .arg(program.source)
        .run()?;
    set_mode(&target, 0o755)?;
    Ok(())
}

fn write_file(root: &Path, path: &str, content: &[u8], mode: u32) -> Result<PathBuf, ImageError> {
    let target = root.join(path);
    make_parent(&target)?;
    std::fs::write(&target, content).map_err(file_error("write", &target))?;
    set_mode(&target, mode)?;
    Ok(target)
}

/// Creates the parent directories with mode 0755, regardless of the umask.
fn make_parent(path: &Path) -> Result<(), ImageError> {
    let parent = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    let Some(parent) = parent.filter(|parent| !parent.is_dir()) else {
        return Ok(());
    };
    make_parent(parent)?;
    std::fs::create_dir(parent).map_err(file_error("create", parent))?;
    set_mode(parent, 0o755)
}

fn set_mode(path: &Path, mode: u32) -> Result<(), ImageError> {
    std::fs::set_permissions(path, PermissionsExt::from_mode(mode))
        .map_err(file_error("set the mode of", path))
}

/// The checksums for `dpkg --verify`, and the installed size.
struct Checksums {
    md5sums: String,
    kibibytes: u64,
}

impl Checksums {
    fn compute(root: &Path) -> Result<Checksums, ImageError> {
        let mut files = Vec::new();
        walk(root, &mut files)?;
        files.sort();
        let mut bytes = 0;
        let mut sum = Subprocess::new("md5sum").arg("--");
        for file in &files {
            let found = std::fs::metadata(file).map_err(file_error("access", file))?;
            bytes += found.len().next_multiple_of(1024);
            sum = sum.arg(file);
        }
        let prefix = format!("{}/", root.display());
        Ok(Checksums {
            md5sums: sum.run()?.text().replace(&prefix, "") + "\n",
            kibibytes: bytes / 1024,
        })
    }
}

fn walk(dir: &Path, files: &mut Vec<PathBuf>) -> Result<(), ImageError> {
    let entries = std::fs::read_dir(dir).map_err(file_error("read", dir))?;
    for entry in entries {
        let path = entry.map_err(file_error("read", dir))?.path();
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
        let command = Subprocess::new("dpkg-deb").arg(what).arg(package);
        command.run().expect("a package").text() + "\n"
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
        let request = PackageRequest {
            holdfast: program("/bin/true"),
            provision: program("/bin/false"),
            builder: builder.then(|| program("/bin/echo")),
            host_files: vec![PackagedFile {
                path: "/usr/share/man/man8/provision.8".to_owned(),
                content: String::new(),
                is_compressed: true,
            }],
            builder_files: Vec::new(),
            out: out.to_owned(),
        };
        build(request).expect("packages")
    }

    #[test]
    fn host_package_has_binaries_and_dependencies() {
        prerequisites::require!("dpkg-deb", "strip");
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
        prerequisites::require!("dpkg-deb", "strip");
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
            "./usr/share/doc/holdfast-image/changelog.gz",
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
        let request = PackageRequest {
            holdfast: text,
            provision: PathBuf::from("/proc/self/exe"),
            builder: None,
            host_files: Vec::new(),
            builder_files: Vec::new(),
            out: dir.path().to_owned(),
        };
        let error = build(request).expect_err("refused").to_string();
        assert!(error.contains("text: not a program"), "{error}");
    }
}
