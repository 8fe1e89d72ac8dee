//! The `provision` binary. Each commit recompiles this file, so all code is in the library.

fn main() -> std::process::ExitCode {
    provision::run(build_version::version!())
}
