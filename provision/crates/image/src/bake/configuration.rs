//! Validates the configuration of an image on the build host.

use std::fs;
use std::path::{Path, PathBuf};

use provision_base::builder::CLOSED_CLIENT_PORT;
use provision_base::paths::{CONFIG_FILE, CONFIG_LAYERS, ENVIRONMENT_FILE, IMAGE_LAYERS};
use provision_base::progress::warn;
use provision_base::subprocess::Subprocess;

use crate::description::ImageDescription;
use crate::support::error::{ImageError, file_error};
use crate::support::remove::remove;

/// Lets `provisioner` validate `config` together with the other configuration files that the image gets.
pub(crate) fn check_configuration(
    description: &ImageDescription,
    config: &Path,
    provisioner: &Path,
) -> Result<(), ImageError> {
    let overlay = description.system.overlay()?;
    let of_system = overlay.keys().map(|target| {
        let source = description.system.file(&target.to_string_lossy());
        (Path::new("/").join(target), source)
    });

    // In the order in which the guest installs them, so an added file can replace `config`.
    let mut files: Vec<(PathBuf, PathBuf)> = of_system.collect();
    files.push((CONFIG_FILE.into(), config.to_owned()));
    files.extend(description.customization.files());
    let places = [IMAGE_LAYERS, CONFIG_FILE, CONFIG_LAYERS];
    files.retain(|(target, _)| places.iter().any(|place| target.starts_with(place)));

    in_scratch_dir(|dir| {
        let copy_of = |target: &Path| dir.join("root").join(target.strip_prefix("/").unwrap_or(target));
        for (target, source) in &files {
            let copy = copy_of(target);
            fs::create_dir_all(copy.parent().unwrap_or(dir)).map_err(file_error("create", dir))?;
            fs::copy(source, &copy).map_err(file_error("read", source))?;
        }
        let render = Subprocess::new(provisioner)
            .args(["render", "--root"])
            .arg(dir.join("root"));
        let rendered = render.arg("--out").arg(dir.join("out")).run_unchecked()?;
        if rendered.status.success() {
            let environment = dir.join("out").join(ENVIRONMENT_FILE.trim_start_matches('/'));
            if listens_only_on_loopback(&fs::read_to_string(&environment).map_err(file_error("read", &environment))?) {
                warn("bake", format!("{}: {CLOSED_CLIENT_PORT}", config.display()));
            }
            return Ok(());
        }
        let mut message = rendered.message();
        for (target, source) in files.iter().rev() {
            message = message.replace(&*copy_of(target).to_string_lossy(), &source.to_string_lossy());
        }
        let message = message.strip_prefix("error: ").unwrap_or(&message);
        Err(ImageError::description("invalid configuration", message))
    })
}

/// `environment` is the server's rendered environment file.
fn listens_only_on_loopback(environment: &str) -> bool {
    let is_loopback = |url: &str| {
        ["//127.", "//[::1]:", "//localhost:"]
            .iter()
            .any(|host| url.contains(host))
    };
    let urls = environment
        .lines()
        .find_map(|line| line.strip_prefix("ETCD_LISTEN_CLIENT_URLS="));
    urls.is_some_and(|urls| urls.split(',').all(is_loopback))
}

fn in_scratch_dir(work: impl FnOnce(&Path) -> Result<(), ImageError>) -> Result<(), ImageError> {
    let mktemp = Subprocess::new("mktemp").arg("--directory");
    let dir = PathBuf::from(mktemp.run()?.text());
    work(&dir).and(remove(&dir))
}
