//! Determines the crates linked into a binary: the versions pinned in Cargo.lock, as `cargo metadata` resolves them for
//! the binary's target.
//!
//! Build-time dependencies are excluded: build scripts, proc macros and dev-dependencies.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use serde::Deserialize;

use super::error::{ImageError, file_error};
use super::subprocess::Subprocess;

/// The name and version of a crate, which identify it in a registry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CrateId {
    pub(super) name: String,
    pub(super) version: String,
}

/// A crate from a registry.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Crate {
    /// The licence, as an SPDX expression.
    pub(super) licence: Option<String>,
    /// The checksum of the registry's archive.
    pub(super) sha256: Option<String>,
    pub(super) dependencies: BTreeSet<CrateId>,
}

/// The registry crates that are linked into a binary.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct LinkedCrates {
    /// The version of the binary itself.
    pub(super) version: String,
    /// The direct registry dependencies of the binary and of the workspace crates that it uses.
    pub(super) dependencies: BTreeSet<CrateId>,
    pub(super) crates: BTreeMap<CrateId, Crate>,
}

impl LinkedCrates {
    /// A placeholder for a binary of this release whose crates are unknown.
    pub(super) fn unknown() -> LinkedCrates {
        LinkedCrates {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            dependencies: BTreeSet::new(),
            crates: BTreeMap::new(),
        }
    }
}

/// Resolves the crates of each of `programs` in `workspace`, for a target such as x86_64-unknown-linux-gnu.
pub(super) fn resolve_linked(
    workspace: &Path,
    target: &str,
    programs: &[&str],
) -> Result<Vec<LinkedCrates>, ImageError> {
    let manifest = workspace.join("Cargo.toml");
    let lock = workspace.join("Cargo.lock");
    if !lock.is_file() {
        let remedy = "name the directory that the programs were built in with --workspace";
        return Err(ImageError::missing("lock file", &lock, remedy));
    }
    let outcome = Subprocess::new("cargo")
        .args(["metadata", "--format-version=1", "--locked"])
        .arg(format!("--filter-platform={target}"))
        .arg("--manifest-path")
        .arg(&manifest)
        .run()?;
    let metadata: Metadata = serde_json::from_slice(&outcome.stdout).map_err(|error| {
        ImageError::description("cargo metadata", format!("cannot be read: {error}"))
    })?;
    let text = fs::read_to_string(&lock).map_err(file_error("read", &lock))?;
    let lock: LockFile =
        toml::from_str(&text).map_err(|error| ImageError::invalid(&lock, error.to_string()))?;
    let graph = DependencyGraph::new(&metadata, &lock);
    let found = programs.iter().map(|program| {
        graph.linked(program).ok_or_else(|| {
            let message = format!("has no package {program}");
            ImageError::invalid(&manifest, message)
        })
    });
    found.collect()
}

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
    resolve: Resolve,
}

#[derive(Deserialize)]
struct Package {
    id: String,
    name: String,
    version: String,
    license: Option<String>,
    /// The registry or other source; `None` for crates of the workspace.
    source: Option<String>,
    targets: Vec<Target>,
}

#[derive(Deserialize)]
struct Target {
    kind: Vec<String>,
}

#[derive(Deserialize)]
struct Resolve {
    nodes: Vec<Node>,
}

#[derive(Deserialize)]
struct Node {
    id: String,
    deps: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    pkg: String,
    dep_kinds: Vec<DependencyKind>,
}

#[derive(Deserialize)]
struct DependencyKind {
    /// "dev", "build", or `None` for a normal dependency.
    kind: Option<String>,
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

impl Package {
    fn crate_id(&self) -> CrateId {
        CrateId {
            name: self.name.clone(),
            version: self.version.clone(),
        }
    }

    fn is_macro(&self) -> bool {
        let mut kinds = self.targets.iter().flat_map(|target| &target.kind);
        kinds.any(|kind| kind == "proc-macro")
    }
}

struct DependencyGraph<'a> {
    packages: BTreeMap<&'a str, &'a Package>,
    /// The dependencies of each package, limited to those that are linked into a binary.
    dependencies: BTreeMap<&'a str, Vec<&'a Package>>,
    checksums: BTreeMap<(&'a str, &'a str), &'a str>,
}

impl<'a> DependencyGraph<'a> {
    fn new(metadata: &'a Metadata, lock: &'a LockFile) -> Self {
        let packages: BTreeMap<&str, &Package> = metadata
            .packages
            .iter()
            .map(|package| (package.id.as_str(), package))
            .collect();
        let is_linked = |dependency: &&Dependency| {
            let mut kinds = dependency.dep_kinds.iter();
            kinds.any(|dependency| dependency.kind.is_none())
        };
        let mut dependencies = BTreeMap::new();
        for node in &metadata.resolve.nodes {
            let linked = node.deps.iter().filter(is_linked);
            let linked = linked.filter_map(|dependency| packages.get(dependency.pkg.as_str()));
            let linked = linked.filter(|package| !package.is_macro()).copied();
            dependencies.insert(node.id.as_str(), linked.collect());
        }
        let checksums = lock.package.iter().filter_map(|locked| {
            let key = (locked.name.as_str(), locked.version.as_str());
            Some((key, locked.checksum.as_deref()?))
        });
        Self {
            packages,
            dependencies,
            checksums: checksums.collect(),
        }
    }

    fn linked(&self, program: &str) -> Option<LinkedCrates> {
        let root = self
            .packages
            .values()
            .find(|package| package.name == program && package.source.is_none())?;
        let mut crates = BTreeMap::new();
        let mut own = BTreeSet::new();
        let mut pending = vec![*root];
        while let Some(package) = pending.pop() {
            let is_new = if package.source.is_none() {
                own.insert(package.id.as_str())
            } else {
                let new = crates.insert(package.crate_id(), self.crate_info(package));
                new.is_none()
            };
            if is_new {
                pending.extend(self.dependencies_of(&package.id));
            }
        }
        let dependencies = own.iter().flat_map(|id| self.registry_dependencies_of(id));
        Some(LinkedCrates {
            version: root.version.clone(),
            dependencies: dependencies.collect(),
            crates,
        })
    }

    fn crate_info(&self, package: &Package) -> Crate {
        let key = (package.name.as_str(), package.version.as_str());
        Crate {
            // "A/B" is the legacy spelling of "A OR B".
            licence: package
                .license
                .as_ref()
                .map(|licence| licence.replace('/', " OR ")),
            sha256: self.checksums.get(&key).map(|&sum| sum.to_owned()),
            dependencies: self.registry_dependencies_of(&package.id).collect(),
        }
    }

    fn dependencies_of(&self, id: &str) -> &[&'a Package] {
        self.dependencies.get(id).map_or(&[], Vec::as_slice)
    }

    fn registry_dependencies_of(&self, id: &str) -> impl Iterator<Item = CrateId> {
        let dependencies = self.dependencies_of(id).iter();
        dependencies
            .filter(|package| package.source.is_some())
            .map(|package| package.crate_id())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn workspace() -> std::path::PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
    }

    /// Runs on the Holdfast workspace itself, because some of its dependencies are known.
    #[test]
    fn build_and_dev_dependencies_are_excluded() {
        let found = resolve_linked(
            &workspace(),
            "x86_64-unknown-linux-gnu",
            &["provision", "holdfast"],
        )
        .expect("this workspace has both");
        let [provision, server] = &found[..] else {
            panic!("two were asked for");
        };
        assert_eq!(provision.version, env!("CARGO_PKG_VERSION"));
        let has =
            |linked: &LinkedCrates, name: &str| linked.crates.keys().any(|id| id.name == name);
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

    #[test]
    fn missing_package_or_workspace_is_reported() {
        let target = "x86_64-unknown-linux-gnu";
        let error = resolve_linked(&workspace(), target, &["nobody"]).expect_err("there is none");
        assert!(
            error.to_string().contains("has no package nobody"),
            "{error}"
        );
        let error = resolve_linked(Path::new("/nowhere"), target, &["provision"])
            .expect_err("no directory");
        assert!(error.to_string().contains("--workspace"), "{error}");
    }
}
