//! Generates the schemas that the packages install. `make manual` rewrites them.

use std::path::Path;

use provision_base::schema;
use serde_json::Value;

use super::explain;
use crate::appliance::seed::settings::RawSettings;
use crate::config::RawSpec;

#[test]
fn generated_schemas_are_current() {
    let settings = settings_schema();
    let mut seed = schema::of_toml::<RawSettings>("seed");
    seed.as_object_mut().expect("an object").remove("$schema");
    let cluster = crate::deploy::cluster_file_schema(&settings, &seed);

    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../templates{}", schema::INSTALLED_DIR));
    for (name, schema) in [("provision.json", settings), ("cluster.json", cluster)] {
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
