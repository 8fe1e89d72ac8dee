//! Assembles what `provision package` requests: Debian packages, tarballs, a container image, or all of them.
//!
//! Everything is built in a scratch directory, and moved to its final name only when all has succeeded.

mod container;
mod control;
mod deb;
mod release;
mod tarball;
mod tree;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use provision_base::clock;
use provision_base::output::Output;
use provision_base::package::{PackageFormat, PackageRequest};
use provision_base::version;
use schemars::JsonSchema;
use serde::Serialize;

use self::tree::Program;
use crate::support::binary::Binary;
use crate::support::error::{ImageError, file_error};
use crate::support::remove::remove;

/// The paths of the files that were built. `--format` selects them.
#[derive(Default, Serialize, JsonSchema)]
pub(crate) struct BuiltPackages {
    /// The Debian package for hosts.
    #[serde(skip_serializing_if = "Option::is_none")]
    package: Option<String>,
    /// The Debian package of the image builder; null if it was not built.
    image_package: Option<String>,
    /// The tarball for hosts.
    #[serde(skip_serializing_if = "Option::is_none")]
    tarball: Option<String>,
    /// The tarball in the layout of etcd's releases.
    #[serde(skip_serializing_if = "Option::is_none")]
    etcd_tarball: Option<String>,
    /// Always null.
    former_etcd_tarball: Option<String>,
    /// The archive with the container image.
    #[serde(skip_serializing_if = "Option::is_none")]
    container: Option<String>,
    /// The software bill of materials of the container image.
    #[serde(skip_serializing_if = "Option::is_none")]
    sbom: Option<String>,
    /// The checksums of the other files.
    #[serde(skip_serializing_if = "Option::is_none")]
    checksums: Option<String>,
}

/// The place of a file's path in the result.
type ResultField = fn(&mut BuiltPackages) -> &mut Option<String>;

/// A finished file.
struct Artifact {
    field: ResultField,
    path: PathBuf,
    /// Follows "is ready" in the output. `FILE` stands for the name.
    advice: &'static str,
}

/// Builds the packages that the request on standard input describes.
pub(super) fn run(output: &Output) -> Result<(), ImageError> {
    let request: PackageRequest = serde_json::from_reader(io::stdin().lock())
        .map_err(|error| ImageError::description("the request of `provision package`", error.to_string()))?;
    let bar = output.bar("package");
    bar.message("compressing the binaries");
    let artifacts = build(&request)?;
    bar.clear();
    let mut result = BuiltPackages::default();
    for Artifact { field, path, .. } in &artifacts {
        *field(&mut result) = Some(path.display().to_string());
    }
    output.result(result);
    for Artifact { path, advice, .. } in &artifacts {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        output.line(&format!("{} is ready{}", path.display(), advice.replace("FILE", &name)));
    }
    Ok(())
}

fn build(request: &PackageRequest) -> Result<Vec<Artifact>, ImageError> {
    let out = &request.out;
    fs::create_dir_all(out).map_err(file_error("create", out))?;
    // The directory itself is locked, so that no lock file remains among the results.
    let lock = File::open(out).map_err(file_error("open", out))?;
    lock.try_lock().map_err(|_| ImageError::Busy { path: out.clone() })?;
    let work = out.join(".unfinished");
    remove(&work)?;
    let artifacts = assemble(request, &work).and_then(|artifacts| publish(artifacts, out));
    remove(&work)?;
    artifacts
}

fn assemble(request: &PackageRequest, work: &Path) -> Result<Vec<Artifact>, ImageError> {
    let wants = |format| [format, PackageFormat::Release].contains(&request.format);
    let mut others = vec![request.provision.as_path()];
    others.extend(request.builder.as_deref().filter(|_| wants(PackageFormat::Deb)));
    let version = &match request.format {
        // These have only the server.
        PackageFormat::Container | PackageFormat::Etcd => common_version(&request.holdfast, &[])?,
        _ => common_version(&request.holdfast, &others)?,
    };

    let mut artifacts = Vec::new();
    let mut add = |field: ResultField, path, advice| artifacts.push(Artifact { field, path, advice });
    if wants(PackageFormat::Tar) {
        let advice = ". Next, on a host: tar -C /usr --no-overwrite-dir --strip-components=1 -xf FILE";
        add(
            |result| &mut result.tarball,
            tarball::build(request, version, work)?,
            advice,
        );
    }
    if wants(PackageFormat::Etcd) {
        let advice = ", for installers that download etcd";
        add(
            |result| &mut result.etcd_tarball,
            tarball::build_in_etcd_layout(request, &etcd_version(&request.holdfast)?, work)?,
            advice,
        );
    }
    let mut image = None;
    if wants(PackageFormat::Container) {
        let built = image.insert(container::build(request, version, work)?);
        add(
            |result| &mut result.container,
            built.archive.clone(),
            ". Next: podman pull docker-archive:FILE",
        );
    }
    if wants(PackageFormat::Deb) {
        let packages = deb::build(request, version, work)?;
        let advice = ". Next, on a host: apt install ./FILE, then provision bootstrap";
        add(|result| &mut result.package, packages.hosts, advice);
        if let Some(builder) = packages.builder {
            add(
                |result| &mut result.image_package,
                builder,
                ", for machines that bake images",
            );
        }
    }

    // These describe the other files, so they come last.
    if let (Some(image), PackageFormat::Release) = (image, request.format) {
        add(
            |result| &mut result.sbom,
            release::write_sbom(&image, version, work)?,
            "",
        );
        let sums = release::write_sums(artifacts.iter().map(|it| it.path.as_path()), work)?;
        artifacts.push(Artifact {
            field: |result| &mut result.checksums,
            path: sums,
            advice: "",
        });
    }
    Ok(artifacts)
}

/// The version of the server, which the `others` must have too.
fn common_version(server: &Path, others: &[&Path]) -> Result<String, ImageError> {
    let version_of = |binary: &Path| -> Result<String, ImageError> {
        // Gives a missing file, or one that is not a binary, a better error than running it would.
        Program::read("", binary)?;
        let output = Binary::open(binary)?.version_output()?;
        Ok(version::from_output(&output).to_owned())
    };
    let version = version_of(server)?;
    for binary in others {
        let other = version_of(binary)?;
        if other != version {
            let server = server.display();
            let message = format!("is version {other}, but {server} is version {version}; build all from one commit");
            return Err(ImageError::invalid(binary, message));
        }
    }
    Ok(version)
}

/// The release of etcd that the server reports. Installers and operators compare it with the one that they requested.
fn etcd_version(server: &Path) -> Result<String, ImageError> {
    let output = Binary::open(server)?.version_output()?;
    let version = output.lines().find_map(|line| line.strip_prefix("etcd Version: "));
    match version {
        Some(version) if output.starts_with("holdfast Version") => Ok(version.to_owned()),
        _ => Err(ImageError::invalid(
            server,
            "is not the server; name it with --holdfast",
        )),
    }
}

/// Moves the files into `out`. The checksums are last, and the old ones are removed first, so that they never describe
/// a mixture of two builds.
fn publish(mut artifacts: Vec<Artifact>, out: &Path) -> Result<Vec<Artifact>, ImageError> {
    if artifacts.iter().any(|it| it.path.ends_with(release::SUMS)) {
        remove(&out.join(release::SUMS))?;
    }
    for Artifact { path, .. } in &mut artifacts {
        let target = out.join(path.file_name().unwrap_or_default());
        File::open(&path)
            .and_then(|file| file.sync_all())
            .and_then(|()| fs::rename(&path, &target))
            .map_err(file_error("write", &target))?;
        *path = target;
    }
    Ok(artifacts)
}

/// `SOURCE_DATE_EPOCH`, or now.
fn build_time() -> u64 {
    std::env::var("SOURCE_DATE_EPOCH")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or_else(clock::unix_seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binaries_of_different_versions_are_refused() {
        let out = tempfile::tempdir().expect("temporary directory");
        for (provision, builder) in [("/bin/bash", "/bin/true"), ("/bin/true", "/bin/bash")] {
            let request = PackageRequest {
                holdfast: "/bin/true".into(),
                provision: provision.into(),
                builder: Some(builder.into()),
                out: out.path().to_owned(),
                ..PackageRequest::default()
            };
            let error = build(&request).err().expect("refused").to_string();
            assert!(error.contains("/bin/bash: is version"), "{error}");
        }
    }

    #[test]
    #[ignore = "needs strip"]
    fn failed_release_leaves_no_file_and_keeps_the_earlier_ones() {
        prerequisites::require!("strip");
        let out = tempfile::tempdir().expect("temporary directory");
        let earlier = out.path().join(release::SUMS);
        fs::write(&earlier, "earlier").expect("file");
        // The first tarball is complete by the time that the second one fails.
        let request = PackageRequest {
            format: PackageFormat::Release,
            holdfast: "/bin/true".into(),
            provision: "/bin/true".into(),
            out: out.path().to_owned(),
            ..PackageRequest::default()
        };
        let error = build(&request).err().expect("refused").to_string();
        assert!(error.contains("is not the server"), "{error}");
        assert_eq!(fs::read_dir(out.path()).expect("directory").count(), 1);
        assert_eq!(fs::read_to_string(earlier).expect("file"), "earlier");
    }
}
