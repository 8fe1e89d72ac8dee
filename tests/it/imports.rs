//! Checks that the modules of each binary have no import cycles.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::project_layout::{files, read};

/// Without cycles, a change to a module affects only the modules above it.
#[test]
fn server_has_no_import_cycles() {
    let imports = acyclic_imports("server/src");
    assert!(imports.len() > 10, "the modules were not found");
    assert!(imports["node"].contains("threads"), "{imports:?}");
}

/// The modules of a source directory, as ARCHITECTURE.md lists them.
fn listed_modules(dir: &str) -> Vec<String> {
    read(Path::new("ARCHITECTURE.md"))
        .lines()
        .skip_while(|line| !line.starts_with(&format!("| `{dir}` |")))
        .skip(2)
        .map_while(|row| row.split('`').nth(1).map(str::to_owned))
        .collect()
}

/// Asserts that each module uses only those that are listed before it, and returns the import graph.
fn ordered_imports(dir: &str) -> BTreeMap<String, BTreeSet<String>> {
    let (modules, imports) = (listed_modules(dir), acyclic_imports(dir));
    assert_eq!(BTreeSet::from_iter(&modules), imports.keys().collect());
    for (position, module) in modules.iter().enumerate() {
        for later in &modules[position + 1..] {
            assert!(!imports[module].contains(later), "{module} must not use {later}");
        }
    }
    imports
}

#[test]
fn provisioner_features_use_only_those_listed_before_them() {
    assert!(ordered_imports("provision/src")["setup"].contains("host"));
}

#[test]
fn backup_imports_point_one_way_and_its_decisions_do_no_io() {
    assert!(ordered_imports("provision/src/backup")["pruning"].contains("retention"));

    let is_decision = |path: &Path| {
        ["ownership", "retention"]
            .iter()
            .any(|name| path.starts_with(format!("provision/src/backup/{name}")))
    };
    for path in files(|path| is_decision(path) && is_production_code(path)) {
        let code = read(&path);
        for io in [
            "::now()",
            "crate::clock",
            "crate::client",
            "std::fs",
            "std::thread",
            "state_file",
            "Repository",
        ] {
            assert!(!code.contains(io), "{} uses {io}", path.display());
        }
    }
}

#[test]
fn image_builder_imports_point_one_way() {
    assert!(ordered_imports("provision/crates/image_builder/src")["bake"].contains("base"));
    assert!(acyclic_imports("provision/crates/image_builder/src/bake")["build"].contains("finish"));
}

#[test]
fn provisioner_logic_does_not_use_the_commands_of_its_feature() {
    for feature in listed_modules("provision/src") {
        for (module, used) in imports(&format!("provision/src/{feature}")) {
            assert!(!used.contains("commands"), "{feature}/{module} uses a command");
        }
    }
}

#[test]
fn provisioner_commands_have_no_import_cycles() {
    for feature in listed_modules("provision/src") {
        acyclic_imports(&format!("provision/src/{feature}/commands"));
    }
    let backup = imports("provision/src/backup/commands");
    assert!(backup["archiver"].contains("create"), "{backup:?}");
}

fn is_production_code(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str());
    !name.is_some_and(|name| name.ends_with("tests.rs") || ["fake.rs", "test_server.rs"].contains(&name))
}

/// Returns the import graph of the modules in a directory.
fn imports(dir: &str) -> BTreeMap<String, BTreeSet<String>> {
    let mut imports: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for path in files(|path| path.starts_with(dir) && is_production_code(path)) {
        let below = path.strip_prefix(dir).expect("it is below");
        let module = below
            .iter()
            .next()
            .expect("not the directory itself")
            .to_string_lossy()
            .trim_end_matches(".rs")
            .to_owned();
        if module == "lib" || module == "main" || module == "mod" {
            continue;
        }
        let text = read(&path);
        let code = text.split("#[cfg(test)]\nmod tests {").next();
        let prefixes = import_prefixes(dir, below);
        let others = prefixes
            .iter()
            .flat_map(|prefix| imported_modules(code.unwrap_or_default(), prefix))
            .filter(|other| *other != module);
        imports.entry(module.clone()).or_default().extend(others);
    }
    imports
}

/// Returns the same graph, and asserts that it is acyclic.
#[track_caller]
fn acyclic_imports(dir: &str) -> BTreeMap<String, BTreeSet<String>> {
    let mut imports = imports(dir);
    let found = imports.clone();
    // Topological sort: a module that imports only modules already removed is not part of a cycle.
    loop {
        let free = imports
            .iter()
            .find(|(_, others)| others.iter().all(|other| !imports.contains_key(other)));
        let Some(free) = free.map(|(module, _)| module.clone()) else {
            break;
        };
        imports.remove(&free);
    }
    assert!(imports.is_empty(), "these import each other: {imports:#?}");
    found
}

/// The absolute and the relative path by which the file `below` names the module of `dir`.
fn import_prefixes(dir: &str, below: &Path) -> [String; 2] {
    let (_, module) = dir.split_once("/src").expect("a source directory");
    let depth = below.iter().count() - usize::from(below.ends_with("mod.rs"));
    [format!("crate{}::", module.replace('/', "::")), "super::".repeat(depth)]
}

/// The modules that follow `prefix` in code.
fn imported_modules(code: &str, prefix: &str) -> Vec<String> {
    let code: String = code.lines().filter_map(|line| line.split("//").next()).collect();
    let mut found = Vec::new();
    for part in code.split(prefix).skip(1) {
        let names = match part.strip_prefix('{') {
            None => part,
            Some(group) => group.split('}').next().unwrap_or_default(),
        };
        let is_group = part.starts_with('{');
        for name in names.split(',').take(if is_group { usize::MAX } else { 1 }) {
            let end = name.trim().find(|c: char| !c.is_alphanumeric() && c != '_');
            let name = name.trim();
            found.push(name[..end.unwrap_or(name.len())].to_owned());
        }
    }
    found
}

#[test]
fn import_parser_recognizes_every_use_syntax() {
    let code = "use crate::clock;\nuse crate::{api, watch};\n// crate::no\nlet a = crate::wire::put();";
    assert_eq!(imported_modules(code, "crate::"), ["clock", "api", "watch", "wire"]);
}

#[test]
fn import_prefix_has_one_super_per_level_of_module_nesting() {
    let prefixes = |below: &str| import_prefixes("provision/src/commands", Path::new(below));
    assert_eq!(prefixes("pki/mod.rs"), ["crate::commands::", "super::"]);
    assert_eq!(prefixes("pki/token.rs"), ["crate::commands::", "super::super::"]);
}
