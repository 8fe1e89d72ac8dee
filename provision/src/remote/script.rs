//! The operations on a host that do not need its `provision`, and so work before its installation and with every release.

use std::path::Path;

use super::Format;
use super::ssh::{Call, Input};
use crate::backup::making::first_backup;
use crate::host::records::state::Sha256Hex;
use crate::paths;

/// The text of a script that uses the record of an installed tarball.
macro_rules! with_tarball_record {
    ($path:literal) => {
        concat!(include_str!("scripts/tarball-record.sh"), include_str!($path))
    };
}

pub(crate) const PROBE: &str = with_tarball_record!("scripts/probe.sh");
pub(super) const LOCK_STEP: &str = include_str!("scripts/lock-step.sh");
pub(super) const LOCK_RUN: &str = include_str!("scripts/lock-run.sh");
pub(super) const REPACK: &str = include_str!("scripts/repack.sh");
pub(super) const REPACK_TARBALL: &str = with_tarball_record!("scripts/repack-tarball.sh");
const STAGE_PACKAGE: &str = include_str!("scripts/stage-package.sh");
const INSTALL_PACKAGE: &str = with_tarball_record!("scripts/install-package.sh");
const INSTALL_TARBALL: &str = with_tarball_record!("scripts/install-tarball.sh");
const WRITE_FILE: &str = include_str!("scripts/write-file.sh");
const READ_FILE: &str = include_str!("scripts/read-file.sh");
const READ_LAYERS: &str = include_str!("scripts/read-layers.sh");
const SET_ASIDE: &str = include_str!("scripts/set-aside.sh");
const UNITS: &str = include_str!("scripts/units.sh");
const FENCED_MEMBER: &str = include_str!("scripts/fenced-member.sh");

/// The tarball is installed and removed with the maintainer scripts of the Debian package, so that the two cannot diverge.
pub(super) const POSTINST: &str = include_str!("../../../packaging/debian/postinst");
pub(super) const UNINSTALL: &str = concat!(
    "#!/bin/sh\nset -e\n\nprerm() (\n",
    include_str!("../../../packaging/debian/prerm"),
    ")\n\npostrm() (\n",
    include_str!("../../../packaging/debian/postrm"),
    ")\n\n",
    with_tarball_record!("scripts/uninstall.sh"),
);

/// Who besides root may read a file.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Readers {
    None,
    Service,
    Everyone,
}

#[derive(Debug)]
pub(crate) enum Script<'a> {
    /// Only waits for the lock.
    Nothing,
    /// Prints the path if it is a directory.
    FindDir(&'a str),
    CreateDir {
        path: &'a str,
        mode: &'a str,
    },
    /// Prints nothing if the file is missing.
    ReadFile(&'a str),
    /// Prints an empty line and the content, or nothing if the file is missing.
    ReadIfPresent(&'a str),
    /// Prints the path and the content of each configuration file in the directory, each followed by a NUL byte.
    ReadLayers(&'a str),
    /// Prints the SHA-256 and further text, or nothing if the file is missing.
    HashFile(&'a str),
    /// The content goes through standard input, so that no process list shows it.
    WriteFile {
        path: &'a str,
        content: Input<'a>,
        hash: &'a Sha256Hex,
        readers: Readers,
    },
    Remove(&'a [String]),
    SyncFileSystem(&'a str),
    MoveAside(&'a str),
    KeepCopy(&'a str),
    MoveDropInsAside,
    StagePackage {
        dir: &'a str,
        file: &'a Path,
        format: Format,
        hash: &'a Sha256Hex,
    },
    InstallPackage {
        dir: &'a str,
    },
    /// `dir` must also have [`POSTINST`].
    InstallTarball {
        dir: &'a str,
    },
    StopMember,
    DisableUnits,
    RestartArchiver,
    StartSigner,
    RunBackupUnit,
    RetryBackupUnit,
    /// Starts the stopped member with `url` as its only client listener, and waits for its quorum. The member stops when
    /// the run ends, which must have taken the locks.
    StartFencedMember {
        url: &'a str,
        seconds: u64,
    },
    StopFencedMember,
    /// Runs `holdfast` as a client of the host's member.
    Client(&'a [&'a str]),
}

impl<'a> Script<'a> {
    pub(super) fn call(&self) -> Call<'a> {
        match *self {
            Script::Nothing => Call::program(["true"]),
            Script::FindDir(path) => Call::script(r#"if [ -d "$1" ]; then echo "$1"; fi"#, [path]),
            Script::CreateDir { path, mode } => Call::program(["mkdir", "-p", "-m", mode, path]),
            Script::ReadFile(path) => Call::script(READ_FILE, ["cat", path]),
            Script::ReadIfPresent(path) => Call::script(r#"if [ -f "$1" ]; then echo && cat <"$1"; fi"#, [path]),
            Script::ReadLayers(dir) => Call::script(READ_LAYERS, [dir]),
            Script::HashFile(path) => Call::script(READ_FILE, ["sha256sum", path]),
            Script::WriteFile {
                path,
                content,
                hash,
                readers,
            } => {
                let (group, mode) = match readers {
                    Readers::None => ("root", "0600"),
                    Readers::Everyone => (paths::SERVICE_ACCOUNT, "0644"),
                    Readers::Service => (paths::SERVICE_ACCOUNT, "0640"),
                };
                Call::script(WRITE_FILE, [path, hash.as_str(), group, mode]).with_input(content)
            }
            Script::Remove(paths) => Call::program(["rm", "-rf", "--"]).with_arguments(paths),
            Script::SyncFileSystem(path) => Call::program(["sync", "-f", path]),
            Script::MoveAside(path) => Call::script(SET_ASIDE, ["move", path]),
            Script::KeepCopy(path) => Call::script(SET_ASIDE, ["copy", path]),
            Script::MoveDropInsAside => Call::script(SET_ASIDE, ["drop-ins", paths::CONFIG_LAYERS]),
            Script::StagePackage {
                dir,
                file,
                format,
                hash,
            } => Call::script(STAGE_PACKAGE, [dir, hash.as_str(), format.extension()]).with_input(Input::File(file)),
            Script::InstallPackage { dir } => Call::script(INSTALL_PACKAGE, [dir]),
            Script::InstallTarball { dir } => Call::script(INSTALL_TARBALL, [dir]),
            Script::StopMember => Call::script(UNITS, ["stop-member"]),
            Script::DisableUnits => Call::script(UNITS, ["disable-all"]),
            Script::RestartArchiver => Call::script(UNITS, ["restart-archiver"]),
            Script::StartSigner => Call::script(UNITS, ["start-signer"]),
            Script::RunBackupUnit => Call::program(["systemctl", "start", "holdfast-backup.service"]),
            Script::RetryBackupUnit => Call::program(first_backup::retry_command().iter().map(String::as_str)),
            Script::StartFencedMember { url, seconds } => {
                Call::script(FENCED_MEMBER, ["start", url, &seconds.to_string()])
            }
            Script::StopFencedMember => Call::script(FENCED_MEMBER, ["stop"]),
            Script::Client(arguments) => Call::program(["holdfast"]).with_arguments(arguments),
        }
    }
}
