//! The crates that are linked into the binaries of this release. They come from `crates.txt`, which a test keeps equal to
//! what `cargo metadata` resolves. Build scripts, proc macros and dev-dependencies are excluded.

#[cfg(test)]
mod cargo_metadata;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use provision_base::progress::warn;
use provision_base::subprocess::Subprocess;
use provision_base::version;
use serde::Deserialize;

use crate::support::binary::Binary;
use crate::support::error::ImageError;

/// The packages whose binaries are in an image.
const PROGRAMS: [&str; 2] = ["holdfast", "provision"];
const CRATE_LIST: &str = include_str!("../../crates.txt");
const LOCK_FILE: &str = include_str!("../../../../../Cargo.lock");

/// The name and version of a crate, which identify it in a registry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CrateId {
    pub(crate) name: String,
    pub(crate) version: String,
}

/// A crate from a registry.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Crate {
    /// The licence, as an SPDX expression.
    pub(crate) licence: Option<String>,
    /// The checksum of the registry's archive.
    pub(crate) sha256: Option<String>,
    pub(crate) dependencies: BTreeSet<CrateId>,
}

/// The registry crates that are linked into a binary.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct LinkedCrates {
    /// The version of the binary itself.
    pub(crate) version: String,
    /// Whether `crates` has all of them.
    pub(crate) is_complete: bool,
    /// The direct registry dependencies of the binary and of the workspace crates that it uses.
    pub(crate) dependencies: BTreeSet<CrateId>,
    pub(crate) crates: BTreeMap<CrateId, Crate>,
}

/// The crates of `holdfast` and `provision`.
///
/// If a binary visibly has other sources, this warns, and lists only the crates that the binary itself names.
pub(crate) fn of_binaries(binaries: &[PathBuf; 2]) -> Result<[LinkedCrates; 2], ImageError> {
    let [server, provisioner] = PROGRAMS.map(built_in);
    Ok([verify(&binaries[0], server)?, verify(&binaries[1], provisioner)?])
}

fn verify(binary: &Path, expected: LinkedCrates) -> Result<LinkedCrates, ImageError> {
    let printed = Binary::open(binary)?.version_output()?;
    let version = version::from_output(&printed);
    let release = version::release(version);
    let visible = visible_crates(binary)?;
    let difference = if release != expected.version {
        format!("is release {release}, not {}", expected.version)
    } else if let Some(id) = visible.iter().find(|id| !expected.crates.contains_key(id)) {
        format!("contains {} {}, unlike the expected sources", id.name, id.version)
    } else {
        return Ok(LinkedCrates {
            version: version.to_owned(),
            ..expected
        });
    };
    warn(
        "sbom",
        format!(
            "{} {difference}. The SBOM lists only the {} crates that the binary names, and is marked incomplete. \
         For a complete one, build with `--locked`, and use the image builder of the same release.",
            binary.display(),
            visible.len()
        ),
    );
    Ok(LinkedCrates {
        version: version.to_owned(),
        is_complete: false,
        dependencies: visible.clone(),
        crates: visible.into_iter().map(|id| (id, Crate::default())).collect(),
    })
}

/// The crates in the source paths of a binary's panic messages, which survive stripping. Most crates have one.
fn visible_crates(binary: &Path) -> Result<BTreeSet<CrateId>, ImageError> {
    const SOURCE_PATH: &str = r"/registry/src/[[:alnum:]._-]+/[[:alnum:]_-]+-[0-9]+\.[0-9]+\.[[:alnum:].+-]+/";
    let grep = Subprocess::new("grep").env("LC_ALL", "C");
    let mut found = grep.args(["-aoE", SOURCE_PATH]).arg(binary).run_unchecked()?;
    // Exit code 1 means no match.
    if found.status.code() != Some(1) {
        found = found.success()?;
    }
    let parse = |path: &str| {
        let dir = path.rsplit('/').nth(1)?;
        // A name has no dot, so the version starts at the last dash before the first one.
        let dash = dir[..dir.find('.')?].rfind('-')?;
        Some(CrateId {
            name: dir[..dash].to_owned(),
            version: dir[dash + 1..].to_owned(),
        })
    };
    Ok(found.text().lines().filter_map(parse).collect())
}

/// The crates of one of this release's [`PROGRAMS`].
fn built_in(program: &str) -> LinkedCrates {
    let lock: LockFile = toml::from_str(LOCK_FILE).expect("cargo has read it");
    let mut entries = BTreeMap::new();
    for line in CRATE_LIST.lines().filter(|line| !line.starts_with('#')) {
        let fields: Vec<&str> = line.split('|').map(str::trim).collect();
        if let [key, licence, dependencies] = fields[..] {
            let dependencies = dependencies
                .split(' ')
                .filter_map(|id| id.split_once('@'))
                .map(|(name, version)| CrateId {
                    name: name.to_owned(),
                    version: version.to_owned(),
                });
            entries.insert(key, (licence, dependencies.collect::<BTreeSet<_>>()));
        }
    }
    let entry = |key: &str| entries.get(key).expect("a test checks the list").clone();
    let (_, dependencies) = entry(program);
    let mut pending: Vec<CrateId> = dependencies.iter().cloned().collect();
    let mut crates = BTreeMap::new();
    while let Some(id) = pending.pop() {
        if crates.contains_key(&id) {
            continue;
        }
        let (licence, dependencies) = entry(&format!("{}@{}", id.name, id.version));
        pending.extend(dependencies.iter().cloned());
        let mut locked = lock.package.iter();
        let locked = locked.find(|locked| locked.name == id.name && locked.version == id.version);
        let found = Crate {
            licence: (!licence.is_empty()).then(|| licence.to_owned()),
            sha256: locked.and_then(|locked| locked.checksum.clone()),
            dependencies,
        };
        crates.insert(id, found);
    }
    LinkedCrates {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        is_complete: true,
        dependencies,
        crates,
    }
}

#[derive(Deserialize)]
struct LockFile {
    package: Vec<LockedPackage>,
}

#[derive(Deserialize)]
struct LockedPackage {
    name: String,
    version: String,
    checksum: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::cargo_metadata::resolve_linked;
    use super::*;
    use crate::support::architecture::Architecture;

    fn workspace() -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
    }

    fn crate_list(linked: &[LinkedCrates; 2]) -> String {
        let key = |id: &CrateId| format!("{}@{}", id.name, id.version);
        let line = |name: &str, licence: &str, dependencies: &BTreeSet<CrateId>| {
            let dependencies: Vec<String> = dependencies.iter().map(key).collect();
            let line = format!("{name} | {licence} | {}", dependencies.join(" "));
            format!("{}\n", line.trim_end())
        };
        let mut text = "# The crates of this release, for the SBOM: crate | licence | dependencies\n\
            # Generated by `UPDATE_GOLDEN=1 cargo test -p provision-image crate_list`.\n"
            .to_owned();
        for (program, linked) in PROGRAMS.iter().zip(linked) {
            text += &line(program, env!("CARGO_PKG_LICENSE"), &linked.dependencies);
        }
        let crates: BTreeMap<_, _> = linked.iter().flat_map(|linked| &linked.crates).collect();
        for (id, found) in crates {
            let licence = found.licence.as_deref().unwrap_or_default();
            text += &line(&key(id), licence, &found.dependencies);
        }
        text
    }

    #[test]
    fn built_in_crate_list_matches_cargo_metadata() {
        let resolve = |architecture: Architecture| resolve_linked(&workspace(), architecture.rust_target(), PROGRAMS);
        let resolved = resolve(Architecture::Amd64);
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("crates.txt");
        golden::check_file(&path, &crate_list(&resolved));
        if golden::is_updating() {
            // This binary still contains the former list.
            return;
        }

        assert_eq!(PROGRAMS.map(built_in), resolved);
        // One list serves both architectures.
        for (arm, amd) in resolve(Architecture::Arm64).iter().zip(&resolved) {
            let missing = arm.crates.keys().find(|id| !amd.crates.contains_key(id));
            assert_eq!(missing, None);
        }
    }

    #[test]
    fn binary_from_other_sources_gets_only_its_visible_crates() {
        let dir = tempfile::tempdir().expect("a directory can be made");
        let expected = built_in("provision");
        let own = &*format!("{}+20261229124106.g98a1276d", expected.version);
        let known = expected.crates.keys().next().expect("there are some");
        let known = format!("{}-{}", known.name, known.version);
        let other = "md-5-0.0.1-rc.1+spec-1.1";
        for (version, source, is_complete) in [(own, &*known, true), ("0.0.0", &known, false), (own, other, false)] {
            let binary = dir.path().join(format!("{version}-{source}"));
            let script = format!("#!/bin/sh\necho provision {version} # /registry/src/index-1/{source}/src/lib.rs\n");
            // Another process writes the script, so that no forked test thread holds it open.
            let write = Subprocess::new("sh").args(["-c", "cat >$0 && chmod +x $0"]);
            write.arg(&binary).input(script).run().expect("sh runs");
            let found = verify(&binary, expected.clone()).expect("it runs");
            if is_complete {
                assert_eq!((&*found.version, &found.crates), (own, &expected.crates));
                assert!(found.is_complete);
                continue;
            }
            assert_eq!((found.is_complete, &*found.version), (false, version));
            let listed: Vec<_> = found.crates.keys().map(|id| (&*id.name, &*id.version)).collect();
            assert_eq!(listed.len(), 1);
            assert_eq!(source == other, listed == [("md-5", "0.0.1-rc.1+spec-1.1")]);
        }
    }

    /// Runs on the Holdfast workspace itself, because some of its dependencies are known.
    #[test]
    fn build_and_dev_dependencies_are_excluded() {
        let [provision, server] = &resolve_linked(&workspace(), "x86_64-unknown-linux-gnu", ["provision", "holdfast"]);
        assert_eq!(provision.version, env!("CARGO_PKG_VERSION"));
        let has = |linked: &LinkedCrates, name: &str| linked.crates.keys().any(|id| id.name == name);
        for name in ["serde", "toml", "sha2", "prost"] {
            assert!(has(provision, name), "{name}");
        }
        // Dev-dependencies, proc macros and server-only crates must not be listed for `provision`.
        for name in ["proptest", "serde_derive", "raft", "windows-sys"] {
            assert!(!has(provision, name), "{name}");
        }
        assert!(has(server, "raft"));
        for (id, found) in &provision.crates {
            let sum = found.sha256.as_deref().unwrap_or_default();
            assert_eq!(sum.len(), 64, "{id:?}");
            assert!(found.licence.is_some(), "{id:?}");
            for needed in &found.dependencies {
                assert!(provision.crates.contains_key(needed), "{id:?} {needed:?}");
            }
        }
        // The server depends on `raft` through a workspace crate, which still counts as a direct dependency.
        assert!(server.dependencies.iter().any(|id| id.name == "raft"));
        assert!(!server.dependencies.iter().any(|id| id.name == "storage"));
    }
}
