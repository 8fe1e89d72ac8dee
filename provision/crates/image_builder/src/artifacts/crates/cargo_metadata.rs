//! Resolves the linked crates with `cargo metadata`. The test that generates and checks `crates.txt` uses this.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use provision_base::subprocess::Subprocess;
use serde::Deserialize;

use super::{Crate, CrateId, LOCK_FILE, LinkedCrates, LockFile};

/// Resolves the crates of each of `programs` in `workspace`, for a target such as x86_64-unknown-linux-gnu.
pub(super) fn resolve_linked(workspace: &Path, target: &str, programs: [&str; 2]) -> [LinkedCrates; 2] {
    let cargo = Subprocess::new("cargo")
        .args(["metadata", "--format-version=1", "--locked"])
        .arg(format!("--filter-platform={target}"));
    let outcome = cargo.dir(workspace).run().expect("cargo runs");
    let metadata: Metadata = serde_json::from_slice(&outcome.stdout).expect("cargo prints JSON");
    let lock: LockFile = toml::from_str(LOCK_FILE).expect("cargo has read it");
    let graph = DependencyGraph::new(&metadata, &lock);
    programs.map(|program| graph.linked(program).expect("the workspace has it"))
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

impl Package {
    fn crate_id(&self) -> CrateId {
        CrateId {
            name: self.name.clone(),
            version: self.version.clone(),
        }
    }

    fn is_macro(&self) -> bool {
        self.targets
            .iter()
            .flat_map(|target| &target.kind)
            .any(|kind| kind == "proc-macro")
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
        let is_linked =
            |dependency: &&Dependency| dependency.dep_kinds.iter().any(|dependency| dependency.kind.is_none());
        let mut dependencies = BTreeMap::new();
        for node in &metadata.resolve.nodes {
            let linked = node
                .deps
                .iter()
                .filter(is_linked)
                .filter_map(|dependency| packages.get(dependency.pkg.as_str()))
                .filter(|package| !package.is_macro())
                .copied();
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
            is_complete: true,
            dependencies: dependencies.collect(),
            crates,
        })
    }

    fn crate_info(&self, package: &Package) -> Crate {
        let key = (package.name.as_str(), package.version.as_str());
        Crate {
            // "A/B" is the legacy spelling of "A OR B".
            licence: package.license.as_ref().map(|licence| licence.replace('/', " OR ")),
            sha256: self.checksums.get(&key).map(|&sum| sum.to_owned()),
            dependencies: self.registry_dependencies_of(&package.id).collect(),
        }
    }

    fn dependencies_of(&self, id: &str) -> &[&'a Package] {
        self.dependencies.get(id).map_or(&[], Vec::as_slice)
    }

    fn registry_dependencies_of(&self, id: &str) -> impl Iterator<Item = CrateId> {
        self.dependencies_of(id)
            .iter()
            .filter(|package| package.source.is_some())
            .map(|package| package.crate_id())
    }
}
