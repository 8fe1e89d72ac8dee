//! Finds the programs that tests run.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use prerequisites::{Need, Prerequisite, available, etcd_dir};

/// The releases of etcd to compare with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EtcdVersion {
    /// From Debian 12; it has no etcdutl.
    V3_4,
    /// Built from its published modules, like all later ones.
    V3_5,
    /// The previous release.
    V3_6,
    /// The newest release.
    V3_7,
    /// The first version of the next release. It can share a cluster with Holdfast up to cluster version 3.7.
    V3_8,
}

impl EtcdVersion {
    /// The releases that can permanently share a cluster with Holdfast.
    pub const MIXED_CLUSTER_VERSIONS: [EtcdVersion; 3] = [EtcdVersion::V3_5, EtcdVersion::V3_6, EtcdVersion::V3_7];

    /// All releases.
    const ALL: [EtcdVersion; 5] = [
        EtcdVersion::V3_4,
        EtcdVersion::V3_5,
        EtcdVersion::V3_6,
        EtcdVersion::V3_7,
        EtcdVersion::V3_8,
    ];

    /// The release for a test that is not about a particular one: the first in `TEST_ETCD`, or else the newest.
    ///
    /// # Panics
    /// If the variable has an unknown value.
    pub fn reference() -> EtcdVersion {
        EtcdVersion::requested()[0]
    }

    /// Like [`EtcdVersion::reference`], for a test that can repeat itself for each release in `TEST_ETCD`, such as
    /// `3.6,3.7`. Releases that are not installed are left out.
    ///
    /// # Panics
    /// If the variable has an unknown value, or a selected release is not installed in CI.
    pub fn selected() -> Vec<EtcdVersion> {
        available(EtcdVersion::requested())
    }

    fn requested() -> Vec<EtcdVersion> {
        match env::var("TEST_ETCD") {
            Ok(list) => list.split(',').map(EtcdVersion::named).collect(),
            Err(_) => vec![EtcdVersion::V3_7],
        }
    }

    fn named(name: &str) -> EtcdVersion {
        EtcdVersion::ALL
            .into_iter()
            .find(|version| version.name() == name.trim())
            .unwrap_or_else(|| panic!("TEST_ETCD names releases from 3.4 to 3.8, not {name:?}"))
    }

    /// A flag as this release spells it. The tests use the flag names of 3.5, which Holdfast accepts too, but which 3.7
    /// has removed.
    #[must_use]
    pub fn translate_flag(self, flag: &str) -> String {
        let Some(name) = flag.strip_prefix("--experimental-") else {
            return flag.to_owned();
        };
        match (self, name) {
            (EtcdVersion::V3_4 | EtcdVersion::V3_5, _) => flag.to_owned(),
            (_, "initial-corrupt-check" | "initial-corrupt-check=true") => {
                "--feature-gates=InitialCorruptCheck=true".to_owned()
            }
            _ => format!("--{name}"),
        }
    }

    /// The major and minor version number of the release.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            EtcdVersion::V3_4 => "3.4",
            EtcdVersion::V3_5 => "3.5",
            EtcdVersion::V3_6 => "3.6",
            EtcdVersion::V3_7 => "3.7",
            EtcdVersion::V3_8 => "3.8",
        }
    }
}

impl Prerequisite for EtcdVersion {
    fn check(self) -> bool {
        Need::Etcd(self.name()).check()
    }
}

/// The path of one of etcd's programs (`etcd`, `etcdctl`, `etcdutl`).
///
/// # Panics
/// If the program is missing. The panic message names the command that installs it.
pub fn etcd_program(version: EtcdVersion, name: &str) -> PathBuf {
    let program = etcd_dir(version.name()).join(name);
    let fetch = format!("run `tests/tools/install-etcd {}` first", version.name());
    assert!(program.is_file(), "{} is missing: {fetch}", program.display());
    program
}

/// A file or directory that `make grpc-clients` builds.
///
/// # Panics
/// If the file or directory is missing.
pub fn grpc_client(name: &str) -> PathBuf {
    let path = checkout().join("target/grpc-clients").join(name);
    assert!(
        path.exists(),
        "{} is missing: run `make grpc-clients` first",
        path.display()
    );
    path
}

/// The server under test: `HOLDFAST_BIN`, or the binary built next to this test.
///
/// # Panics
/// If the binary is missing. The panic message names the command that builds it.
pub fn holdfast() -> PathBuf {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| built_binary("holdfast", "HOLDFAST_BIN"));
    PATH.clone()
}

/// The provisioner: `PROVISION_BIN`, or the binary built next to this test.
///
/// # Panics
/// If the binary is missing. The panic message names the command that builds it.
pub fn provision() -> PathBuf {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| built_binary("provision", "PROVISION_BIN"));
    PATH.clone()
}

/// The image builder: `PROVISION_IMAGE_BIN`, or the binary built next to this test.
///
/// # Panics
/// If the binary is missing. The panic message names the command that builds it.
pub fn image_builder() -> PathBuf {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| built_binary("provision-image", "PROVISION_IMAGE_BIN"));
    PATH.clone()
}

fn built_binary(name: &str, variable: &str) -> PathBuf {
    if let Some(program) = env::var_os(variable) {
        let program = PathBuf::from(program);
        assert!(
            program.is_file(),
            "{variable} names {}, which is missing",
            program.display()
        );
        return program;
    }

    let own = env::current_exe().expect("this program has a path");
    let profile_dir = profile_dir(&own);
    if let Some(cargo) = env::var_os("CARGO")
        && env::var_os("CARGO_MANIFEST_DIR").is_some()
    {
        build(Command::new(cargo), name, profile_dir);
    }

    let program = profile_dir.join(name);
    let release = if profile_dir.ends_with("release") {
        " --release"
    } else {
        ""
    };
    assert!(
        program.is_file(),
        "{} is missing: run `cargo build{release} -p {name}` first, or set {variable}",
        program.display()
    );
    program
}

/// The directory `<target>/<profile>` of a test, `<target>/<profile>/build/<package>/<hash>/out/it-<hash>`, or of a
/// binary, `<target>/<profile>/bench`.
fn profile_dir(executable: &Path) -> &Path {
    let dir = executable.parent().expect("a directory");
    match dir.ancestors().nth(3) {
        Some(build) if dir.ends_with("out") && build.ends_with("build") => build.parent().expect("a directory"),
        _ => dir,
    }
}

/// Brings a binary up to date. `cargo test` builds only the binaries of the packages whose tests it runs, so with `-p` or
/// `--test`, it would leave an old one. The make targets build everything beforehand.
fn build(mut cargo: Command, name: &str, profile_dir: &Path) {
    // The example selects the same features as the tests, so that nothing is compiled twice.
    cargo.args(["build", "--quiet", "--example=test_features", "--bin", name]);
    cargo
        .arg("--target-dir")
        .arg(profile_dir.parent().expect("the target directory"));
    if !profile_dir.ends_with("debug") {
        cargo.arg("--profile").args(profile_dir.file_name());
    }

    // Build scripts would run again if they saw the variables that Cargo has set for this test.
    for (variable, _) in env::vars_os() {
        let prefixes = ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"];
        if prefixes
            .iter()
            .any(|prefix| variable.to_string_lossy().starts_with(prefix))
        {
            cargo.env_remove(variable);
        }
    }
    let status = cargo.current_dir(checkout()).stdin(Stdio::null()).status();
    assert!(status.expect("Cargo runs").success(), "{name} cannot be built");
}

/// The root of the checkout that contains the current directory.
///
/// # Panics
/// If the current directory is not inside a checkout.
pub fn checkout() -> PathBuf {
    let here = env::current_dir().expect("there is a current directory");
    let is_top = |dir: &&Path| dir.join("tests/tools/install-etcd").is_file();
    let top = here.ancestors().find(is_top);
    top.expect("tests run inside the project's checkout").to_path_buf()
}
