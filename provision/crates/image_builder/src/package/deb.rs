//! Builds the `.deb` files from the programs and the file trees.

use std::path::{Path, PathBuf};

use provision_base::builder;
use provision_base::package::{PackageRequest, PackagedFile};
use provision_base::subprocess::Subprocess;

use super::control::{self, ControlFields};
use super::tree::{COMPRESS_TIMEOUT, Program, common_architecture, install_file, install_program, write_file};
use crate::support::error::{ImageError, file_error};
use crate::support::remove::remove;

/// The maintainer scripts of the package for hosts, by the names that dpkg expects.
const SCRIPTS: [(&str, &str); 4] = [
    ("preinst", include_str!("../../../../../packaging/debian/preinst")),
    ("postinst", include_str!("../../../../../packaging/debian/postinst")),
    ("prerm", include_str!("../../../../../packaging/debian/prerm")),
    ("postrm", include_str!("../../../../../packaging/debian/postrm")),
];

/// The finished packages.
#[derive(Debug)]
pub(super) struct Packages {
    pub(super) hosts: PathBuf,
    pub(super) builder: Option<PathBuf>,
}

/// Builds the packages in the directory `out`.
///
/// # Errors
/// When a program is missing or was built for another architecture, or a file cannot be written.
pub(super) fn build(request: &PackageRequest, version: &str, out: &Path) -> Result<Packages, ImageError> {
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
        files: &request.host_files,
        scripts: &SCRIPTS,
        control: control::host_control,
    };
    let builder = builder.map(|builder| Package {
        name: builder::PACKAGE,
        programs: vec![builder],
        files: &request.builder_files,
        scripts: &[],
        control: control::builder_control,
    });
    Ok(Packages {
        hosts: hosts.build(version, architecture, out)?,
        builder: builder
            .map(|builder| builder.build(version, architecture, out))
            .transpose()?,
    })
}

/// What a package is made of.
struct Package<'a> {
    name: &'static str,
    programs: Vec<Program<'a>>,
    files: &'a [PackagedFile],
    scripts: &'static [(&'static str, &'static str)],
    control: fn(&ControlFields<'_>) -> String,
}

impl Package<'_> {
    /// Builds the package in the directory `out` and returns its path.
    fn build(self, version: &str, architecture: &str, out: &Path) -> Result<PathBuf, ImageError> {
        let name = format!("{}_{version}_{architecture}", self.name);
        let staging = out.join(format!("{name}.staging"));
        let root = staging.join("root");
        for program in &self.programs {
            install_program(&root, program)?;
        }
        let changelog = PackagedFile {
            path: format!("/usr/share/doc/{}/changelog", self.name),
            content: control::changelog(version),
            is_compressed: true,
        };
        for file in self.files.iter().chain([&changelog]) {
            install_file(&root, file.path.trim_start_matches('/'), file)?;
        }
        let sums = Checksums::compute(&root)?;
        write_file(&root, "DEBIAN/md5sums", sums.md5sums.as_bytes(), 0o644)?;
        let contents = self.programs.iter().map(|program| &program.content[..]);
        let control = (self.control)(&ControlFields {
            version,
            architecture,
            libraries: control::libraries(&contents.collect::<Vec<_>>()),
            kibibytes: sums.kibibytes,
        });
        write_file(&root, "DEBIAN/control", control.as_bytes(), 0o644)?;
        let in_etc = self.files.iter().filter(|file| file.path.starts_with("/etc/"));
        let conffiles: String = in_etc.map(|file| format!("{}\n", file.path)).collect();
        if !conffiles.is_empty() {
            write_file(&root, "DEBIAN/conffiles", conffiles.as_bytes(), 0o644)?;
        }
        for (name, text) in self.scripts {
            write_file(&root, &format!("DEBIAN/{name}"), text.as_bytes(), 0o755)?;
        }
        let package = out.join(format!("{name}.deb"));
        Subprocess::new("dpkg-deb")
            .args(["--root-owner-group", "--build"])
            .arg(&root)
            .arg(&package)
            .timeout(COMPRESS_TIMEOUT)
            .run()?;
        remove(&staging)?;
        Ok(package)
    }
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

    const VERSION: &str = "0.2.0+20261229124106.g98a1276d";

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
            ..PackageRequest::default()
        };
        build(&request, VERSION, out).expect("packages")
    }

    #[test]
    #[ignore = "needs dpkg-deb and strip"]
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
                &format!("Version: {VERSION}\n"),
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
        assert!(contents.lines().all(|line| line.contains(" root/root ")), "{contents}");
        let left: Vec<_> = std::fs::read_dir(dir.path()).expect("directory").collect();
        assert_eq!(left.len(), 1, "{left:?}");
    }

    #[test]
    #[ignore = "needs dpkg-deb and strip"]
    fn builder_package_shares_no_file_with_host_package() {
        prerequisites::require!("dpkg-deb", "strip");
        let dir = tempfile::tempdir().expect("temporary directory");
        let packages = build_test_packages(true, dir.path());
        let builder = packages.builder.expect("a second package");
        let name = builder.file_name().and_then(|name| name.to_str());
        assert!(name.is_some_and(|name| name.starts_with("holdfast-image_")), "{name:?}");
        assert_contains(
            &dpkg_deb(&builder, "--field"),
            &[
                "Package: holdfast-image\n",
                &format!("Depends: holdfast (= {VERSION}), libc6 (>= 2."),
                "qemu-utils",
            ],
        );
        let files = |package: &Path| -> Vec<String> {
            let contents = dpkg_deb(package, "--contents");
            contents
                .lines()
                .filter_map(|line| line.split(' ').next_back())
                .filter(|path| !path.ends_with('/'))
                .map(str::to_owned)
                .collect()
        };
        let builder_files = files(&builder);
        for file in [
            "./usr/bin/provision-image",
            "./usr/share/doc/holdfast-image/changelog.gz",
        ] {
            assert!(builder_files.iter().any(|found| found == file), "{builder_files:?}");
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
            ..PackageRequest::default()
        };
        let error = build(&request, VERSION, dir.path()).expect_err("refused").to_string();
        assert!(error.contains("text: not a program"), "{error}");
    }
}
