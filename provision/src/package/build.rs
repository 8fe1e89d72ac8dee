//! Builds the `.deb` files from the programs and the file trees.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use ground::{builder, elf};

use super::control::{self, Facts};
use super::tree::{self, PackagedFile};
use crate::host::{Child, ChildError, HostError, file_error};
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
pub(crate) struct Sources {
    pub(crate) holdfast: PathBuf,
    pub(crate) provision: PathBuf,
    /// The image builder, which has a package of its own.
    pub(crate) builder: Option<PathBuf>,
    /// The output folder.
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
    TwoArchitectures {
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

/// Builds the packages; `program` is the command line of `provision`.
///
/// # Errors
/// When a program is missing or of another architecture, or a file cannot be written.
pub(crate) fn build(sources: &Sources, program: &clap::Command) -> Result<Packages, PackageError> {
    let of_hosts = vec![
        Program::read("usr/bin/holdfast", &sources.holdfast)?,
        Program::read("usr/bin/provision", &sources.provision)?,
    ];
    let builder = match &sources.builder {
        Some(path) => Some(Program::read("usr/bin/provision-image", path)?),
        None => None,
    };
    let architecture = common_architecture(of_hosts.iter().chain(&builder))?;
    let changelog = control::changelog();
    let hosts = Package {
        name: "holdfast",
        programs: of_hosts,
        files: tree::files(program, &changelog)?,
        scripts: &SCRIPTS,
        control: control::of_hosts,
    };
    let builder = builder.map(|builder| Package {
        name: builder::PACKAGE,
        programs: vec![builder],
        files: tree::files_of_builder(program, &changelog),
        scripts: &[],
        control: control::of_builder,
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
    /// Its path on the host.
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
    control: fn(&Facts<'_>) -> String,
}

impl Package<'_> {
    /// Builds the package in the folder `out` and returns its path.
    fn build(self, architecture: &str, out: &Path) -> Result<PathBuf, PackageError> {
        let version = env!("CARGO_PKG_VERSION");
        let name = format!("{}_{version}_{architecture}", self.name);
        let staging = out.join(format!("{name}.staging"));
        remove_staging(&staging)?;
        let root = staging.join("root");
        for program in &self.programs {
            put_program(&root, program)?;
        }
        for file in self.files {
            let path = file.path.trim_start_matches('/');
            let path = put(&root, path, file.content.as_bytes(), 0o644)?;
            if file.is_compressed {
                let gzip = Child::new("gzip").arg("-9n");
                gzip.arg(path).succeed()?;
            }
        }
        let sums = Sums::of(&root)?;
        put(&root, "DEBIAN/md5sums", sums.md5sums.as_bytes(), 0o644)?;
        let contents = self.programs.iter().map(|program| &program.content[..]);
        let control = (self.control)(&Facts {
            architecture,
            libraries: control::libraries(&contents.collect::<Vec<_>>()),
            kibibytes: sums.kibibytes,
        });
        put(&root, "DEBIAN/control", control.as_bytes(), 0o644)?;
        for (name, text) in self.scripts {
            put(&root, &format!("DEBIAN/{name}"), text.as_bytes(), 0o755)?;
        }
        let package = out.join(format!("{name}.deb"));
        Child::new("dpkg-deb")
            .args(["--root-owner-group", "--build"])
            .arg(&root)
            .arg(&package)
            .succeed()?;
        remove_staging(&staging)?;
        Ok(package)
    }
}

/// The architecture of all programs.
fn common_architecture<'a>(
    programs: impl Iterator<Item = &'a Program<'a>>,
) -> Result<&'static str, PackageError> {
    let mut programs = programs.peekable();
    let first = *programs.peek().expect("a package has programs");
    match programs.find(|program| program.architecture != first.architecture) {
        None => Ok(first.architecture),
        Some(other) => Err(PackageError::TwoArchitectures {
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
fn put_program(root: &Path, program: &Program<'_>) -> Result<(), PackageError> {
    let target = root.join(program.path);
    make_parent(&target)?;
    Child::new("strip")
        .args(["--strip-unneeded", "--remove-section=.comment", "-o"])
        .arg(&target)
        .arg(program.source)
        .succeed()?;
    set_mode(&target, 0o755)?;
    Ok(())
}

fn put(root: &Path, path: &str, content: &[u8], mode: u32) -> Result<PathBuf, HostError> {
    let target = root.join(path);
    make_parent(&target)?;
    std::fs::write(&target, content).map_err(file_error("write", target.display()))?;
    set_mode(&target, mode)?;
    Ok(target)
}

/// Creates the parent folders with mode 0755, regardless of the umask.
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
struct Sums {
    md5sums: String,
    kibibytes: u64,
}

impl Sums {
    fn of(root: &Path) -> Result<Sums, PackageError> {
        let mut files = Vec::new();
        walk(root, &mut files)?;
        files.sort();
        let mut bytes = 0;
        let mut sum = Child::new("md5sum").arg("--");
        for file in &files {
            let found = std::fs::metadata(file).map_err(file_error("access", file.display()))?;
            bytes += found.len().next_multiple_of(1024);
            sum = sum.arg(file);
        }
        let prefix = format!("{}/", root.display());
        Ok(Sums {
            md5sums: sum.succeed()?.output.replace(&prefix, ""),
            kibibytes: bytes / 1024,
        })
    }
}

fn walk(folder: &Path, files: &mut Vec<PathBuf>) -> Result<(), HostError> {
    let entries = std::fs::read_dir(folder).map_err(file_error("read", folder.display()))?;
    for entry in entries {
        let path = entry.map_err(file_error("read", folder.display()))?.path();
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
    fn ask(package: &Path, what: &str) -> String {
        let asked = Child::new("dpkg-deb").arg(what).arg(package);
        asked.succeed().expect("a package").output
    }

    #[track_caller]
    fn has(text: &str, parts: &[&str]) {
        for part in parts {
            assert!(text.contains(part), "{part} is not in {text}");
        }
    }

    /// Packages of small programs, so that the test is fast.
    fn built(builder: bool, out: &Path) -> Packages {
        let program = |path: &str| Path::new(path).canonicalize().expect("a program");
        let sources = Sources {
            holdfast: program("/bin/true"),
            provision: program("/bin/false"),
            builder: builder.then(|| program("/bin/echo")),
            out: out.to_owned(),
        };
        build(&sources, &crate::cli::definition()).expect("packages")
    }

    #[test]
    fn a_package_is_made_of_two_programs_and_says_what_it_needs() {
        let folder = tempfile::tempdir().expect("temporary folder");
        let packages = built(false, folder.path());
        assert_eq!(packages.builder, None);
        let control = ask(&packages.hosts, "--field");
        has(
            &control,
            &[
                "Package: holdfast\n",
                "libc6 (>= 2.",
                "systemd (>= 249)",
                "holdfast-image,",
            ],
        );
        let contents = ask(&packages.hosts, "--contents");
        has(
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
        let left: Vec<_> = std::fs::read_dir(folder.path()).expect("folder").collect();
        assert_eq!(left.len(), 1, "{left:?}");
    }

    #[test]
    fn the_image_builder_has_a_package_of_its_own_that_shares_no_file() {
        let folder = tempfile::tempdir().expect("temporary folder");
        let packages = built(true, folder.path());
        let builder = packages.builder.expect("a second package");
        let name = builder.file_name().and_then(|name| name.to_str());
        assert!(
            name.is_some_and(|name| name.starts_with("holdfast-image_")),
            "{name:?}"
        );
        let version = env!("CARGO_PKG_VERSION");
        has(
            &ask(&builder, "--field"),
            &[
                "Package: holdfast-image\n",
                &format!("Depends: holdfast (= {version}), libc6 (>= 2."),
                "qemu-utils",
            ],
        );
        let files = |package: &Path| -> Vec<String> {
            let contents = ask(package, "--contents");
            let paths = contents
                .lines()
                .filter_map(|line| line.split(' ').next_back());
            let files = paths.filter(|path| !path.ends_with('/'));
            files.map(str::to_owned).collect()
        };
        let of_builder = files(&builder);
        for file in [
            "./usr/bin/provision-image",
            "./usr/share/man/man8/provision-image.8.gz",
            "./usr/share/man/man8/provision-image-build.8.gz",
        ] {
            assert!(
                of_builder.iter().any(|found| found == file),
                "{of_builder:?}"
            );
        }
        for file in files(&packages.hosts) {
            assert!(!of_builder.contains(&file), "{file} is in both packages");
        }
    }

    #[test]
    fn what_is_no_program_is_refused() {
        let folder = tempfile::tempdir().expect("temporary folder");
        let text = folder.path().join("text");
        std::fs::write(&text, "#!/bin/sh\n").expect("file");
        let sources = Sources {
            holdfast: text,
            provision: PathBuf::from("/proc/self/exe"),
            builder: None,
            out: folder.path().to_owned(),
        };
        let error = build(&sources, &crate::cli::definition())
            .expect_err("refused")
            .to_string();
        assert!(error.contains("text is not a program"), "{error}");
    }
}
