//! Generates the schemas that the packages install. `make manual` rewrites them.

use std::path::Path;

use provision_base::schema::{self, ResultType};
use serde_json::Value;

use super::explain;
use super::table::COMMANDS;
use crate::cluster_file::seed::RawSettings;
use crate::config::RawSpec;

/// The compiler warns about a feature's list that is missing here.
const RESULT_TYPES: [&[ResultType]; 15] = [
    crate::adoption::RESULT_TYPES,
    crate::appliance::RESULT_TYPES,
    crate::backup::RESULT_TYPES,
    crate::checks::RESULT_TYPES,
    crate::cli::RESULT_TYPES,
    crate::command::RESULT_TYPES,
    crate::deploy::RESULT_TYPES,
    crate::host::RESULT_TYPES,
    crate::maintenance::RESULT_TYPES,
    crate::membership::RESULT_TYPES,
    crate::pki::RESULT_TYPES,
    crate::recovery::RESULT_TYPES,
    crate::setup::RESULT_TYPES,
    crate::size::RESULT_TYPES,
    crate::status::RESULT_TYPES,
];

#[test]
fn results_name_only_existing_commands() {
    let results = RESULT_TYPES.into_iter().flatten();
    for command in results.flat_map(|result| result.commands) {
        assert!(COMMANDS.iter().any(|row| row.name == *command), "{command}");
    }
}

#[test]
fn generated_schemas_are_current() {
    let settings = settings_schema();
    let mut seed = schema::of_toml::<RawSettings>("seed");
    seed.as_object_mut().expect("an object").remove("$schema");
    let cluster = crate::cluster_file::schema(&settings, &seed);

    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../templates{}", schema::INSTALLED_DIR));
    let results = schema::of_results("The results of provision", &RESULT_TYPES);
    for (name, schema) in [
        ("provision.json", settings),
        ("cluster.json", cluster),
        ("results.json", results),
    ] {
        golden::check_file(&dir.join(name), &format!("{schema:#}\n"));
    }
}

/// With the texts of `provision explain`.
fn settings_schema() -> Value {
    let mut schema = schema::of_toml::<RawSpec>("The settings of a Holdfast host");
    for setting in explain::settings::all().expect("rendered") {
        let pointer = format!("/properties/{}", setting.name.replace('.', "/properties/"));
        let heading = if setting.is_example { "Example" } else { "Default" };
        let text = format!("{}\n\n{heading}: {}", setting.comment, setting.value);
        schema.pointer_mut(&pointer).expect(&setting.name)["description"] = text.trim_start().into();
    }
    schema
}
