//! Downloads packages, and the dependencies that the base system lacks, on the build host. It needs no root.

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use provision_base::subprocess::{Subprocess, SubprocessError};

use crate::artifacts::offline_image::OfflineImage;
use crate::base::AptSources;
use crate::description::ImageDescription;
use crate::description::customization::Customization;
use crate::support::error::{ImageError, file_error};
use crate::support::lock::DirLock;
use crate::support::paths::absolute;

const APT_TIMEOUT: Duration = Duration::from_secs(1200);
const ARCHIVES: &str = "var/cache/apt/archives";

/// Fails if apt could not install the image's packages on `base`. apt's lists stay among the `inputs`, because a bake
/// checks several times.
pub(crate) fn check_packages(description: &ImageDescription, base: &Path, inputs: &Path) -> Result<(), ImageError> {
    if !description.customization.has_packages() {
        return Ok(());
    }
    let root = inputs.join("apt");
    fs::create_dir_all(&root).map_err(file_error("create", &root))?;
    let _lock = DirLock::wait(&root, "bake")?;
    match install("--simulate", &description.customization, base, &root) {
        Err(ImageError::Subprocess(SubprocessError::Failed { command, message, .. }))
            if command.contains("--simulate") =>
        {
            let message = format!("apt cannot install its packages: {message}");
            Err(ImageError::invalid(&description.dir.join("image.toml"), message))
        }
        result => result.map(drop),
    }
}

/// Runs `apt-get install` with `mode`, and returns the description's own package files. `root` is a directory that
/// takes the place of `/` for apt, so that apt sees the packages of the base system, and changes nothing on the host.
fn install(mode: &str, customization: &Customization, base: &Path, root: &Path) -> Result<Vec<PathBuf>, ImageError> {
    let config = prepare_root(customization, base, root)?;
    let apt = || {
        let apt = Subprocess::new("apt-get").env("APT_CONFIG", &config);
        apt.arg("--quiet").timeout(APT_TIMEOUT)
    };
    let files = (customization.package_files.iter())
        .map(|file| absolute(file))
        .collect::<Result<Vec<_>, _>>()?;
    apt().args(["update", "--error-on=any"]).run()?;
    apt()
        .args(["install", mode, "--yes", "--no-remove"])
        .args(&customization.packages)
        .args(&files)
        .run()?;
    Ok(files)
}

/// Returns the package files to install on `base`, which are downloaded below the new directory `root`.
pub(crate) fn packages(customization: &Customization, base: &Path, root: &Path) -> Result<Vec<PathBuf>, ImageError> {
    let mut files = install("--download-only", customization, base, root)?;
    let archives = root.join(ARCHIVES);
    for entry in fs::read_dir(&archives).map_err(file_error("list", &archives))? {
        let path = entry.map_err(file_error("list", &archives))?.path();
        if path.extension().is_some_and(|extension| extension == "deb") {
            files.push(path);
        }
    }
    Ok(files)
}

/// Returns the configuration file for apt.
fn prepare_root(customization: &Customization, base: &Path, root: &Path) -> Result<PathBuf, ImageError> {
    let archives = format!("{ARCHIVES}/partial");
    for dir in [
        "etc/apt/apt.conf.d",
        "etc/apt/preferences.d",
        "var/lib/apt/lists/partial",
        "var/lib/dpkg",
        &archives,
    ] {
        fs::create_dir_all(root.join(dir)).map_err(file_error("create", root))?;
    }
    let root = absolute(root)?;
    let system = OfflineImage::open(base, &root)?;
    let suite = system.suite()?;
    let sources = AptSources::new(&suite, customization.mirror.as_ref())?;
    let settings = [
        format!("Dir \"{}\"", root.display()),
        format!("Dir::State::status \"{}/var/lib/dpkg/status\"", root.display()),
        "APT::Install-Recommends \"false\"".to_owned(),
        // Otherwise an unknown name with a dot is taken for a regular expression.
        "APT::Cmd::Pattern-Only \"true\"".to_owned(),
        "Acquire::Languages \"none\"".to_owned(),
        "Acquire::Retries \"3\"".to_owned(),
    ];
    let mut config = String::new();
    for setting in settings.iter().chain(&sources.apt_options) {
        writeln!(config, "{setting};").expect("a string takes everything");
    }
    for (name, text) in [
        ("apt.conf", config),
        ("etc/apt/sources.list", sources.lines(&suite).join("\n")),
        ("var/lib/dpkg/status", system.read_text("/var/lib/dpkg/status")?),
    ] {
        let path = root.join(name);
        fs::write(&path, text).map_err(file_error("write", &path))?;
    }
    Ok(root.join("apt.conf"))
}
