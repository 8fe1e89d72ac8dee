//! The committed schemas keep what releases have promised, and accept the manual's examples and the tools' own output.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::offline_tool::{CommandOutput, output};
use holdfast_tests::tools::{checkout, provision};
use prerequisites::{Need, require};
use serde_json::Value;

use crate::documents::pages;

/// Debian's, which has the package python3-jsonschema.
const PYTHON: &str = "/usr/bin/python3";
const VALIDATOR: &str = r##"
import json, pathlib, sys, tomllib
import jsonschema

directory = pathlib.Path(sys.argv[1])
schemas = {path.name: json.loads(path.read_text()) for path in directory.iterdir()}
failed = False
for name, place, text in json.loads(pathlib.Path(sys.argv[2]).read_text()):
    name, _, command = name.partition("#")
    schema = schemas[name]
    if command:
        schema = {**schema, "properties": {"result": {"$ref": "#/definitions/" + command}}}
    value = json.loads(text if command else json.dumps(tomllib.loads(text), default=str))
    for error in jsonschema.Draft7Validator(schema).iter_errors(value):
        print(f"{place}: {error.message}", file=sys.stderr)
        failed = True
sys.exit(failed)
"##;

/// The JSON types at each path, such as `cluster.json .hosts[].name`.
type KeyTypes = BTreeMap<String, BTreeSet<String>>;

fn schema_dir() -> PathBuf {
    checkout().join("templates/usr/share/holdfast/schemas")
}

fn collect_keys(root: &Value, schema: &Value, path: &str, keys: &mut KeyTypes) {
    if let Some(pointer) = schema["$ref"]
        .as_str()
        .and_then(|reference| reference.strip_prefix('#'))
    {
        collect_keys(root, root.pointer(pointer).expect("a definition"), path, keys);
    }
    for keyword in ["allOf", "anyOf", "oneOf"] {
        for choice in schema[keyword].as_array().into_iter().flatten() {
            collect_keys(root, choice, path, keys);
        }
    }

    let types = schema["type"]
        .as_array()
        .cloned()
        .unwrap_or_else(|| vec![schema["type"].clone()]);
    for name in types.iter().filter_map(Value::as_str) {
        keys.entry(path.to_owned()).or_default().insert(name.to_owned());
    }
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{name}");
        keys.entry(path.clone()).or_default();
        collect_keys(root, property, &path, keys);
    }
    for (keyword, suffix) in [("items", "[]"), ("additionalProperties", ".*")] {
        if schema[keyword].is_object() {
            collect_keys(root, &schema[keyword], &format!("{path}{suffix}"), keys);
        }
    }
}

/// A line for each key of each schema, with its types. The keys of results are listed by command.
fn current_keys() -> BTreeSet<String> {
    let mut keys = KeyTypes::new();
    for entry in fs::read_dir(schema_dir()).expect("the schemas") {
        let path = entry.expect("an entry").path();
        let root: Value = serde_json::from_slice(&fs::read(&path).expect("a schema")).expect("JSON");
        let name = path.file_name().expect("a name").display().to_string();
        let Some(commands) = root["properties"]["result"]["anyOf"].as_array() else {
            collect_keys(&root, &root, &format!("{name} "), &mut keys);
            continue;
        };
        for command in commands {
            let name = command["$ref"]
                .as_str()
                .and_then(|reference| reference.rsplit('/').next());
            collect_keys(
                &root,
                command,
                &format!("{} result", name.expect("a reference")),
                &mut keys,
            );
        }
    }

    let line = |(path, types): (String, BTreeSet<String>)| {
        let types = if types.is_empty() {
            "any".to_owned()
        } else {
            Vec::from_iter(types).join("|")
        };
        format!("{} {types}", path.trim_end())
    };
    keys.into_iter().map(line).collect()
}

/// `UPDATE_GOLDEN=1` adds new keys to the list, but never removes one.
#[test]
fn released_keys_keep_their_types() {
    let (path, current) = (checkout().join("tests/released-keys.txt"), current_keys());
    let released = fs::read_to_string(&path).expect("the list");
    let broken: Vec<&str> = released.lines().filter(|line| !current.contains(*line)).collect();
    assert!(
        broken.is_empty(),
        "these keys are gone or have another type:\n{}",
        broken.join("\n")
    );

    golden::check_file(&path, &(Vec::from_iter(current).join("\n") + "\n"));
}

/// Each document has the name of its schema, with `#COMMAND` for a result, its place for messages, and its text.
fn validate(documents: &[(&str, String, String)]) -> CommandOutput {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    serde_json::to_writer(&file, documents).expect("written");
    output(
        Command::new(PYTHON)
            .args(["-c", VALIDATOR])
            .arg(schema_dir())
            .arg(file.path()),
    )
}

fn stdout_of(arguments: &[&str]) -> String {
    output(Command::new(provision()).args(arguments)).success().to_owned()
}

#[test]
#[ignore = "needs python3-jsonschema"]
fn examples_and_generated_files_match_their_schemas() {
    require!(Need::File("/usr/lib/python3/dist-packages/jsonschema/__init__.py"));
    let mut documents = Vec::new();
    for page in pages() {
        for block in page.blocks.iter().filter(|block| block.language == "toml") {
            let schema = match block.text.lines().next() {
                Some(line) if line.ends_with("/image.toml") => "image.json",
                _ if block.text.contains("[[hosts]]") => "cluster.json",
                _ if block.text.contains("\nlike = ") || block.text.contains("\ndeploy.") => "cluster.json",
                _ => "provision.json",
            };
            documents.push((
                schema,
                format!("{}:{}", page.path.display(), block.line),
                block.text.clone(),
            ));
        }
    }
    for image in ["single", "cluster"] {
        let path = format!("images/{image}/image.toml");
        let text = fs::read_to_string(checkout().join(&path)).expect("a description");
        documents.push(("image.json", path, text));
    }
    for (schema, arguments) in [
        ("provision.json", &["init-config"][..]),
        (
            "cluster.json",
            &["init-config", "--hosts", "10.0.0.1", "10.0.0.2", "10.0.0.3"],
        ),
    ] {
        let text = stdout_of(arguments);
        assert!(
            text.starts_with(&format!("#:schema file:///usr/share/holdfast/schemas/{schema}\n")),
            "{text}"
        );
        documents.push((schema, arguments.join(" "), text));
    }
    validate(&documents).success();
}

#[test]
#[ignore = "needs python3-jsonschema"]
fn schemas_reject_what_provision_rejects() {
    require!(Need::File("/usr/lib/python3/dist-packages/jsonschema/__init__.py"));
    for (schema, text, cause) in [
        ("provision.json", "storage.qouta = '2GiB'", "qouta"),
        ("provision.json", "backup.enabled = 'yes'", "boolean"),
        ("provision.json", "profile = 'production'", "['dev', 'prod']"),
        ("cluster.json", "cluster.mode = 'static'", "mode"),
        ("cluster.json", "[[hosts]]\nname = 'db-1'", "address"),
        ("image.json", "name = 'own'\nsettings.storage.quota = 2", "string"),
    ] {
        assert_contains(
            &validate(&[(schema, "example".to_owned(), text.to_owned())]).failure(1),
            cause,
        );
    }
}

#[test]
#[ignore = "needs python3-jsonschema"]
fn printed_results_match_the_definitions_of_their_commands() {
    require!(Need::File("/usr/lib/python3/dist-packages/jsonschema/__init__.py"));
    let tree = tempfile::tempdir().expect("a temporary directory");
    let settings = tree.path().join("etc/holdfast");
    fs::create_dir_all(&settings).expect("created");
    fs::write(settings.join("provision.toml"), "schema = 1\n").expect("written");
    let root = format!("--root={}", tree.path().display());
    let mut documents = Vec::new();
    for (schema, arguments) in [
        ("results.json#explain", &["explain", "storage.quota"][..]),
        ("results.json#init-config", &["init-config"]),
        ("results.json#plan", &["plan", &root]),
        ("results.json#apply", &["apply", &root, "--plan"]),
        ("results.json#render", &["render", "--show-origin", &root]),
    ] {
        let printed = Command::new(provision()).arg("--json").args(arguments).output();
        let text = String::from_utf8(printed.expect("it can be run").stdout).expect("text");
        let last = text.lines().last().expect("a line").to_owned();
        documents.push((schema, arguments.join(" "), last));
    }
    validate(&documents).success();

    let wrong = [(
        "results.json#reload",
        "example".to_owned(),
        r#"{"v":1,"result":{"changed":"1"}}"#.to_owned(),
    )];
    assert_contains(&validate(&wrong).failure(1), "example");
}
