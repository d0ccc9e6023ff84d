//! Describes the JSON form of the public API (`src/json.rs`) in OpenAPI 3.1, for `build.rs`.

use std::collections::BTreeMap;

use protox::prost_reflect::{
    EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor, ServiceDescriptor,
};
use serde_json::{Map, Value, json};

const PACKAGE: &str = "atm.admin.v1.";

/// The comments of the `.proto` file, by the path of what they describe.
struct Comments(BTreeMap<Vec<i32>, String>);

pub fn document(service: &ServiceDescriptor, version: &str) -> Value {
    let (file, pool) = (service.parent_file(), service.parent_pool());
    let source = file.file_descriptor_proto().source_code_info.iter();
    let comments = source.flat_map(|it| &it.location).map(|it| {
        let text = [it.leading_comments(), it.trailing_comments()].concat();
        let lines = Vec::from_iter(text.lines().map(|it| it.strip_prefix(' ').unwrap_or(it)));
        (it.path.clone(), lines.join("\n"))
    });
    let comments = Comments(comments.collect());
    let messages = pool.all_messages().filter(|it| !it.is_map_entry());
    let messages = messages.map(|it| (short(it.full_name()), comments.message(&it)));
    let enums = pool.all_enums();
    let enums = enums.map(|it| (short(it.full_name()), comments.enumeration(&it)));
    let mut schemas = Map::from_iter(messages.chain(enums));
    let text = json!({ "type": "string" });
    let violation = object(json!({ "field": text, "reason": text, "description": text }));
    let violations = json!({ "type": "array", "items": violation });
    let error = object(json!({ "code": text, "message": text, "violations": violations }));
    schemas.insert("Error".to_owned(), error);
    let paths = service.methods();
    let paths = paths.map(|it| (format!("/api/v1/{}", it.name()), comments.path(&it)));
    json!({
        "openapi": "3.1.0",
        "info": { "title": "ATM", "version": version },
        "security": [{ "certificate": [] }, { "token": [] }],
        "paths": Map::from_iter(paths),
        "components": {
            "schemas": schemas,
            "securitySchemes": {
                "certificate": { "type": "mutualTLS" },
                "token": { "type": "http", "scheme": "bearer" },
            },
        },
    })
}

impl Comments {
    fn describe(&self, path: &[i32], mut schema: Value) -> Value {
        if let Some(text) = self.0.get(path).filter(|it| !it.is_empty()) {
            schema["description"] = text.as_str().into();
        }
        schema
    }

    fn path(&self, method: &MethodDescriptor) -> Value {
        let body = |kind: &str, name: &str| json!({ kind: { "schema": reference(name) } });
        let (kind, what) = match method.is_server_streaming() {
            true => ("application/x-ndjson", "One object on each line."),
            false => ("application/json", "The result."),
        };
        let request = body("application/json", method.input().full_name());
        let operation = json!({
            "operationId": method.name(),
            "requestBody": { "required": true, "content": request },
            "responses": {
                "200": { "description": what, "content": body(kind, method.output().full_name()) },
                "default": { "description": "An error.", "content": body("application/json", "Error") },
            },
        });
        json!({ "post": self.describe(method.path(), operation) })
    }

    fn message(&self, message: &MessageDescriptor) -> Value {
        let field =
            |it: &FieldDescriptor, schema| (it.name().to_owned(), self.describe(it.path(), schema));
        let mut properties = Map::new();
        let mut choices = BTreeMap::<String, Vec<Value>>::new();
        for it in message.fields() {
            match it.containing_oneof().filter(|it| !it.is_synthetic()) {
                // serde writes a `oneof` as an object with the chosen field, in kebab-case.
                Some(oneof) => {
                    let (name, schema) = field(&it, single(&it.kind()));
                    let name = name.replace('_', "-");
                    let mut choice = object(json!({ name.as_str(): schema }));
                    choice["required"] = json!([name]);
                    let known = choices.entry(oneof.name().to_owned()).or_default();
                    known.push(choice);
                }
                None => properties.extend([field(&it, value(&it))]),
            }
        }
        let choices = choices.into_iter();
        properties.extend(choices.map(|(name, choices)| (name, or_null(choices))));
        self.describe(message.path(), object(properties.into()))
    }

    fn enumeration(&self, kind: &EnumDescriptor) -> Value {
        let unspecified = kind.default_value();
        let prefix = unspecified.name().trim_end_matches("UNSPECIFIED");
        let (mut names, mut text) = (Vec::new(), Vec::new());
        for value in kind.values() {
            let name = match value.name().strip_prefix(prefix) {
                Some("UNSPECIFIED") | None => "unknown".to_owned(),
                Some(name) => name.to_lowercase().replace('_', "-"),
            };
            let comment = self.0.get(value.path()).filter(|it| !it.is_empty());
            text.extend(comment.map(|it| format!("- `{name}`: {it}")));
            names.push(name);
        }
        json!({ "type": "string", "enum": names, "description": text.join("\n") })
    }
}

/// Returns the schema of a field that belongs to no `oneof`.
fn value(field: &FieldDescriptor) -> Value {
    match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let values = single(&entry.map_entry_value_field().kind());
            json!({ "type": "object", "additionalProperties": values })
        }
        kind if field.is_list() => json!({ "type": "array", "items": single(&kind) }),
        kind if field.supports_presence() => or_null(vec![single(&kind)]),
        kind => single(&kind),
    }
}

fn single(kind: &Kind) -> Value {
    match kind {
        Kind::Message(message) => reference(message.full_name()),
        Kind::Enum(kind) => reference(kind.full_name()),
        Kind::Bool => json!({ "type": "boolean" }),
        Kind::String | Kind::Bytes => json!({ "type": "string" }),
        Kind::Double | Kind::Float => json!({ "type": "number", "format": "double" }),
        Kind::Uint32 | Kind::Uint64 | Kind::Fixed32 | Kind::Fixed64 => {
            json!({ "type": "integer", "format": "int64", "minimum": 0 })
        }
        _ => json!({ "type": "integer", "format": "int64" }),
    }
}

fn object(properties: Value) -> Value {
    json!({ "type": "object", "properties": properties })
}

fn or_null(mut choices: Vec<Value>) -> Value {
    choices.push(json!({ "type": "null" }));
    json!({ "oneOf": choices })
}

fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{}", short(name)) })
}

/// Names a type for generated clients: `atm.admin.v1.AtmStatus.Role` is `AtmStatusRole`.
fn short(name: &str) -> String {
    name.trim_start_matches(PACKAGE).replace('.', "")
}
