//! The `provision-image` binary. Each commit recompiles this file, so all code is in the library.

fn main() -> std::process::ExitCode {
    provision_image::run(build_version::version!())
}
