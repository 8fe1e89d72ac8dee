//! Assembles the Debian packages for `provision package`: one for hosts, and one with the image builder.

mod build;
mod control;

use std::io;

use provision_base::output::Output;
use provision_base::package::PackageRequest;
use serde_json::json;

use crate::error::{ImageError, file_error};

/// Builds the packages that the request on standard input describes.
pub(super) fn run(output: &Output) -> Result<(), ImageError> {
    let request: PackageRequest = serde_json::from_reader(io::stdin().lock()).map_err(|error| {
        ImageError::description("the request of `provision package`", error.to_string())
    })?;
    std::fs::create_dir_all(&request.out).map_err(file_error("create", &request.out))?;
    let bar = output.bar("package");
    bar.message("dpkg-deb compresses the binaries");
    let packages = build::build(request)?;
    bar.clear();
    let hosts = packages.hosts.display().to_string();
    let builder = packages.builder.map(|path| path.display().to_string());
    output.result(json!({ "package": hosts, "image_package": builder }));
    output.line(&format!(
        "{hosts} is ready. Next, on a host: apt install ./NAME.deb, then provision check"
    ));
    if let Some(builder) = builder {
        output.line(&format!(
            "{builder} is ready, for machines that bake images"
        ));
    }
    Ok(())
}
