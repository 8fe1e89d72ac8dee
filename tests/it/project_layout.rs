//! Checks the rules of the workspace.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use holdfast_tests::tools::checkout;

/// A file larger than this is treated as data, not as text.
const TEXT_BYTES_MAX: u64 = 1024 * 1024;

#[test]
fn crate_dependencies_follow_the_layering() {
    let allowed: BTreeMap<&str, &[&str]> = BTreeMap::from([
        ("raft_types", &[][..]),
        ("etcd_types", &[]),
        ("build_version", &[]),
        ("consensus", &["raft_types"]),
        ("golden", &[]),
        ("prerequisites", &[]),
        ("s3s-test", &[]),
        ("proto", &[]),
        ("certificates", &[]),
        ("dialer", &["certificates"]),
        ("timespec", &[]),
        ("fast_commit", &[]),
        ("majority", &[]),
        ("sizing", &["proto"]),
        ("storage", &["etcd_types", "raft_types"]),
        ("transport", &[]),
        ("mvcc", &["storage"]),
        ("watchers", &["mvcc"]),
        ("state_machine", &["etcd_types", "mvcc", "storage", "proto"]),
        ("member", &["consensus", "mvcc", "state_machine", "storage"]),
        (
            "holdfast",
            &[
                "holdfast-server",
                "build_version",
                "certificates",
                "consensus",
                "dialer",
                "member",
                "timespec",
                "mvcc",
                "proto",
                "state_machine",
                "storage",
            ],
        ),
        (
            "holdfast-server",
            &[
                "etcd_types",
                "fast_commit",
                "majority",
                "sizing",
                "certificates",
                "consensus",
                "dialer",
                "member",
                "timespec",
                "mvcc",
                "proto",
                "state_machine",
                "storage",
                "transport",
                "watchers",
            ],
        ),
        ("provision-base", &[]),
        ("provision-image", &["build_version", "provision-base", "timespec"]),
        (
            "provision",
            &[
                "build_version",
                "certificates",
                "dialer",
                "etcd_types",
                "fast_commit",
                "majority",
                "sizing",
                "provision-base",
                "timespec",
                "proto",
            ],
        ),
        (
            "holdfast-tests",
            &["certificates", "dialer", "prerequisites", "proto", "storage"],
        ),
        ("test-drivers", &["holdfast-tests", "proto"]),
        ("test-runner", &[]),
        ("simulator", &[]),
    ]);
    // The core crates never block and have no side effects, so they must not depend on a runtime or on the network.
    let pure = [
        "etcd_types",
        "raft_types",
        "consensus",
        "member",
        "mvcc",
        "state_machine",
        "storage",
        "transport",
        "watchers",
    ];
    let manifests = files(|path| path.ends_with("Cargo.toml"));
    let mut seen = 0;
    for manifest in manifests {
        let text = read(&manifest);
        let Some(name) = text.lines().find_map(|line| line.strip_prefix("name = \"")) else {
            continue;
        };
        let name = name.trim_end_matches('"');
        let permitted = allowed
            .get(name)
            .unwrap_or_else(|| panic!("{} is missing from the list of crates", name));
        seen += 1;
        for dependency in dependencies(&text) {
            let ours = allowed.contains_key(&dependency[..]);
            assert!(
                !ours || permitted.contains(&&dependency[..]),
                "{name} must not use {dependency}"
            );
            let is_async_runtime = ["tokio", "tonic", "hyper"].contains(&&dependency[..]);
            assert!(
                !is_async_runtime || !pure.contains(&name),
                "{name} must not use {dependency}"
            );
        }
    }
    assert_eq!(seen, allowed.len(), "a crate of the list does not exist");
}

/// The names under `[dependencies]`; dependencies of tests and build scripts are not restricted.
fn dependencies(manifest: &str) -> Vec<String> {
    let names = manifest
        .lines()
        .skip_while(|line| *line != "[dependencies]")
        .skip(1)
        .take_while(|line| !line.starts_with('['))
        .filter_map(|line| line.split(['.', ' ', '=']).next());
    names
        .filter(|name| !name.is_empty() && !name.starts_with('#'))
        .map(str::to_owned)
        .collect()
}

#[test]
fn every_test_file_is_declared() {
    let sources = files(|path| path.extension().is_some_and(|extension| extension == "rs"));
    let test_crates: Vec<&Path> = sources
        .iter()
        .filter(|path| path.ends_with("main.rs") && !path.starts_with("provision/src"))
        .filter_map(|main| main.parent())
        .filter(|dir| dir.parent().is_some_and(|above| above.ends_with("tests")))
        .collect();
    let mut declared = 0;
    for file in &sources {
        let is_in_test_crate = test_crates.iter().any(|dir| file.starts_with(dir));
        if !is_in_test_crate || file.ends_with("main.rs") {
            continue;
        }
        // `a/b.rs` and `a/b/mod.rs` are both the module `a/b`.
        let mut module = file.with_extension("");
        if module.ends_with("mod") {
            module.pop();
        }
        let dir = module.parent().expect("a module has a directory");
        let name = module.file_name().expect("a module has a name");
        let declaration = format!("mod {};", name.display());
        let found = [dir.join("main.rs"), dir.join("mod.rs"), dir.with_extension("rs")]
            .iter()
            .filter(|parent| sources.contains(parent))
            .any(|parent| read(parent).lines().any(|line| code(line).ends_with(&declaration)));
        assert!(found, "{} is not declared in its parent module", file.display());
        declared += 1;
    }
    assert!(declared > 5, "the test files were not found");
}

#[test]
fn unsafe_code_is_confined_to_one_file() {
    // The second file is the counting allocator of a test; no released program contains it.
    let allowed_files = [
        "server/crates/storage/src/disk/map.rs",
        "server/cli/tests/fuzz/monitor.rs",
    ]
    .map(Path::new);
    let forms: Vec<String> = ["{", "fn", "impl", "trait", "extern"]
        .map(|what| ["unsafe", what].join(" "))
        .into();
    for (path, number, line) in rust_lines() {
        if !allowed_files.contains(&&*path) && forms.iter().any(|form| code(&line).contains(form)) {
            panic!("{}:{number}: {line}", path.display());
        }
    }
}

#[test]
fn one_module_runs_systemctl() {
    let runs_it = |(path, _, line): &(PathBuf, usize, String)| {
        path.starts_with("provision/src") && line.contains("::new(\"systemctl\")")
    };
    let found: Vec<PathBuf> = rust_lines()
        .into_iter()
        .filter(runs_it)
        .map(|(path, ..)| path)
        .collect();
    assert_eq!(found, [Path::new("provision/src/host/systemd/mod.rs")]);
}

/// A string has no kind and no hints. Parsers may return one, because clap and serde take only its text.
#[test]
fn provision_has_few_strings_as_errors() {
    const STRING_ERRORS_MAX: usize = 50;
    let has_string_error = |line: &str| {
        let result = code(line).split_once("Result<");
        result.is_some_and(|(_, arguments)| arguments.contains(", String>") && !arguments.contains("Map<"))
    };
    let found: Vec<String> = rust_lines()
        .into_iter()
        .filter(|(path, _, line)| path.starts_with("provision") && has_string_error(line))
        .map(|(path, number, _)| format!("{}:{number}", path.display()))
        .collect();
    assert!((1..=STRING_ERRORS_MAX).contains(&found.len()), "{found:#?}");
}

#[test]
fn every_chain_of_container_scenarios_has_a_job() {
    let jobs = read(Path::new("tests/jobs.toml"));
    for path in ["provision/tests/clusters/chains", "provision/tests/deploy/chains"] {
        let entries: String = jobs.split("[[job]]").filter(|entry| entry.contains(path)).collect();
        let scripts = files(|file| file.parent() == Path::new(path).parent());
        let scripts: String = scripts.iter().map(|file| read(file)).collect();
        let chains: Vec<&str> = scripts
            .lines()
            .filter_map(|line| line.strip_prefix("chain ")?.split(' ').next())
            .collect();
        assert!(chains.len() > 1, "the chains were not found");
        for chain in chains {
            let variable = format!("CHAIN={chain}\"");
            assert!(entries.contains(&variable), "no job runs the chain {chain} of {path}");
        }
    }
}

#[test]
fn every_command_block_of_the_readme_has_a_job() {
    // These files name a block by the start of its first command, in quotes.
    let files = ["tests/jobs.toml", "provision/tests/deploy/readme.bash", ".ci/run"];
    let callers = files.map(|file| read(Path::new(file))).concat().replace('"', "'");
    let readme = read(Path::new("README.md")).replace("```console\n$ ", "```sh\n");
    for block in readme.split("```sh\n").skip(1) {
        let first = block.lines().next().expect("a command");
        let words: Vec<&str> = first.split(' ').collect();
        let mut starts = (1..=words.len()).map(|count| format!("'{}'", words[..count].join(" ")));
        assert!(starts.any(|start| callers.contains(&start)), "no job runs {first}");
    }
}

/// The line without its comment. This is accurate enough for formatted code.
fn code(line: &str) -> &str {
    line.split("//").next().unwrap_or_default()
}

fn rust_lines() -> Vec<(PathBuf, usize, String)> {
    let sources = files(|path| path.extension().is_some_and(|extension| extension == "rs"));
    assert!(sources.len() > 20, "the sources were not found");
    let lines = sources.into_iter().flat_map(|path| {
        let text = read(&path);
        let numbered: Vec<(usize, String)> = text
            .lines()
            .map(str::to_owned)
            .enumerate()
            .map(|(n, line)| (n + 1, line))
            .collect();
        numbered
            .into_iter()
            .map(move |(number, line)| (path.clone(), number, line))
    });
    lines.collect()
}

pub(crate) fn read(path: &Path) -> String {
    let text = fs::read_to_string(checkout().join(path));
    text.unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The files of the checkout that `wanted` accepts, relative to its root, without build output and hidden files.
pub(crate) fn files(wanted: impl Fn(&Path) -> bool) -> Vec<PathBuf> {
    let top = checkout();
    let mut found = Vec::new();
    let mut dirs = vec![top.clone()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).expect("a directory").flatten() {
            let path = entry.path();
            let name = entry.file_name();
            if name == "target" || (name.to_string_lossy().starts_with('.') && name != ".ci") {
                continue;
            }
            let kind = entry.file_type().expect("a file has a type");
            if kind.is_dir() {
                dirs.push(path);
            } else if kind.is_file() && entry.metadata().is_ok_and(|data| data.len() <= TEXT_BYTES_MAX) {
                let relative = path.strip_prefix(&top).expect("below the top").to_path_buf();
                if wanted(&relative) {
                    found.push(relative);
                }
            }
        }
    }
    found.sort();
    found
}
