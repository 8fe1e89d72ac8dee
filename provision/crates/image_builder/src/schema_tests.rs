//! Generates the schemas that the builder's package installs. `make manual` rewrites them.

use std::path::Path;

use provision_base::schema;
use serde_json::Value;

use crate::description::RawDescription;

#[test]
fn schemas_of_the_builder_are_current() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../../templates{}", schema::INSTALLED_DIR));

    // Taplo follows no relative reference, so the schema of the settings is copied.
    let text = std::fs::read_to_string(dir.join("provision.json")).expect("a schema");
    let mut settings: Value = serde_json::from_str(&text).expect("JSON");
    settings.as_object_mut().expect("an object").remove("$schema");
    let mut image = schema::of_toml::<RawDescription>("The description of a Holdfast image");
    settings["description"] = image["properties"]["settings"]["description"].take();
    image["properties"]["settings"] = settings;

    let results = schema::of_results("The results of the image builder", &[crate::RESULT_TYPES]);
    for (name, schema) in [("image.json", image), ("image-results.json", results)] {
        golden::check_file(&dir.join(name), &format!("{schema:#}\n"));
    }
}
