//! JSON Schemas of the results of commands and of the configuration files, generated from their types.
//!
//! Tests write them to `templates/usr/share/holdfast/schemas`, and the packages install those files.

use std::collections::BTreeMap;

use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Serialize;
use serde_json::{Value, json};

/// Where the packages install the schemas.
pub const INSTALLED_DIR: &str = "/usr/share/holdfast/schemas";

/// The first line of a TOML file, from which editors learn its schema.
#[must_use]
pub fn directive(name: &str) -> String {
    format!("#:schema file://{INSTALLED_DIR}/{name}\n")
}

/// The value of the key `result` in a command's last line. Only [`command_results!`](crate::command_results) implements this
/// trait, so every result is in a schema.
pub trait CommandResult: Serialize {}

impl<T: CommandResult> CommandResult for &T {}

/// One type of result.
pub struct ResultType {
    /// The commands that print it, as the words after `provision`.
    pub commands: &'static [&'static str],
    pub schema: fn(&mut SchemaGenerator) -> Schema,
}

/// Declares the results of a feature, each with the commands that print it, and lists them in `RESULT_TYPES`.
#[macro_export]
macro_rules! command_results {
    ($($result:ty => [$($command:literal),+ $(,)?]),* $(,)?) => {
        $(impl $crate::schema::CommandResult for $result {})*

        #[cfg(test)]
        pub(crate) const RESULT_TYPES: &[$crate::schema::ResultType] = &[$($crate::schema::ResultType {
            commands: &[$($command),+],
            schema: schemars::SchemaGenerator::subschema_for::<$result>,
        }),*];
    };
}

/// Implements `JsonSchema` for a type that is written as a string.
#[macro_export]
macro_rules! string_schema {
    ($name:ident, $description:literal) => {
        impl schemars::JsonSchema for $name {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                schemars::json_schema!({ "type": "string", "description": $description })
            }
        }
    };
}

/// The schema of a command's last line. Its definitions have an entry for each command, such as `backup-list`.
#[must_use]
pub fn of_results(title: &str, features: &[&[ResultType]]) -> Value {
    let mut generator = SchemaSettings::draft07().for_serialize().into_generator();
    let mut by_command: BTreeMap<String, Vec<Schema>> = BTreeMap::new();
    for result in features.iter().copied().flatten() {
        let schema = (result.schema)(&mut generator);
        for command in result.commands {
            by_command
                .entry(command.replace(' ', "-"))
                .or_default()
                .push(schema.clone());
        }
    }

    let references: Vec<Value> = by_command
        .keys()
        .map(|command| json!({ "$ref": format!("#/definitions/{command}") }))
        .collect();
    let mut definitions = generator.take_definitions(true);
    for (command, results) in by_command {
        definitions.insert(command, json!({ "anyOf": results }));
    }
    json!({
        "$schema": generator.settings().meta_schema,
        "title": title,
        "description": "The last line of the output with --json. Later releases may add keys and values.",
        "type": "object",
        "properties": { "v": { "type": "integer" }, "result": { "anyOf": references } },
        "required": ["v", "result"],
        "definitions": definitions,
    })
}

/// The schema of a TOML file or table, without references, in the draft that editors support.
#[must_use]
pub fn of_toml<T: JsonSchema>(title: &str) -> Value {
    let settings = SchemaSettings::draft07().with(|settings| settings.inline_subschemas = true);
    let generator = settings
        .with_transform(RecursiveTransform(|schema: &mut Schema| {
            remove_null(schema);
            list_choices(schema);
        }))
        .into_generator();
    let mut schema = generator.into_root_schema_for::<T>().to_value();
    schema["title"] = title.into();
    schema
}

/// TOML has no null: an optional key is left out.
fn remove_null(schema: &mut Schema) {
    for keyword in ["type", "enum", "anyOf"] {
        if let Some(Value::Array(choices)) = schema.get_mut(keyword) {
            choices.retain(|choice| !(choice.is_null() || choice == "null" || choice["type"] == "null"));
        }
    }
    if let Some(Value::Array(types)) = schema.get("type")
        && let [only] = &types[..]
    {
        schema.insert("type".to_owned(), only.clone());
    }
    if schema.get("default") == Some(&Value::Null) {
        schema.remove("default");
    }
}

/// An editor names the allowed values in its error only if they are in `enum`.
fn list_choices(schema: &mut Schema) {
    if let Some(Value::Array(choices)) = schema.get("anyOf")
        && let [Value::Object(only)] = &choices[..]
    {
        let only = only.clone();
        schema.remove("anyOf");
        for (keyword, value) in only {
            schema.ensure_object().entry(keyword).or_insert(value);
        }
    }

    if let Some(Value::Array(choices)) = schema.get("oneOf")
        && choices.iter().all(|choice| choice["const"].is_string())
    {
        let all = |keyword| Value::from_iter(choices.iter().map(|choice: &Value| choice[keyword].clone()));
        let (values, descriptions) = (all("const"), all("description"));
        schema.remove("oneOf");
        schema.insert("type".to_owned(), "string".into());
        schema.insert("enum".to_owned(), values);
        schema.insert("x-taplo".to_owned(), json!({ "docs": { "enumValues": descriptions } }));
    }
}
