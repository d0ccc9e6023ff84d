//! Compiles the `.proto` files with protox, so the build needs no `protoc`.

mod openapi;

use std::error::Error;
use std::path::Path;
use std::{env, fs};

use protox::prost_reflect::{DescriptorPool, Kind};

const ADMIN: &str = ".atm.admin.v1";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=atm");
    let files = protox::compile(
        [
            "atm/admin/v1/admin.proto",
            "atm/join/v1/join.proto",
            "atm/peer/v1/peer.proto",
            "atm/server/v1/server.proto",
        ],
        ["."],
    )?;
    let mut builder = tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        // Box this variant because it is ten times as large as the others.
        .boxed(".atm.admin.v1.TraceResponse.event.frame")
        // Derive the JSON form of the public API; see src/json.rs.
        .type_attribute(ADMIN, "#[derive(serde::Serialize, serde::Deserialize)]")
        .message_attribute(ADMIN, "#[serde(default, deny_unknown_fields)]")
        .enum_attribute(ADMIN, r#"#[serde(rename_all = "kebab-case")]"#)
        .field_attribute(
            format!("{ADMIN}.GetDigestResponse.sha256"),
            r#"#[serde(serialize_with = "crate::json::hex", skip_deserializing)]"#,
        );
    let admin = describe_public_api()?;
    // prost stores an enum as an `i32`, so serde would write the number instead of the name.
    for message in admin.all_messages() {
        for field in message.fields() {
            let Kind::Enum(kind) = field.kind() else {
                continue;
            };
            let (field_name, kind) = (field.full_name(), rust_path(kind.full_name()));
            if field.is_list() || field.supports_presence() || message.is_map_entry() {
                println!("cargo::warning={field_name} is not a plain enum field: JSON has numbers");
                continue;
            }
            let attribute = format!(r#"#[serde(with = "crate::json::ByName::<{kind}>")]"#);
            builder = builder.field_attribute(format!(".{field_name}"), attribute);
        }
    }
    for kind in admin.all_enums() {
        let unspecified = format!(".{}.{}", kind.full_name(), kind.default_value().name());
        builder = builder.field_attribute(unspecified, r#"#[serde(rename = "unknown")]"#);
    }
    builder.compile_fds(files)?;
    write_openapi()?;
    list_json_methods(&admin)
}

fn write_openapi() -> Result<(), Box<dyn Error>> {
    let mut compiler = protox::Compiler::new(["."])?;
    compiler
        .include_source_info(true)
        .open_file("atm/admin/v1/admin.proto")?;
    let service = compiler.descriptor_pool().services().next();
    let service = service.ok_or("admin.proto has no service")?;
    let document = openapi::document(&service, &env::var("CARGO_PKG_VERSION")?);
    let path = Path::new(&env::var("OUT_DIR")?).join("openapi.json");
    Ok(fs::write(path, format!("{document}\n"))?)
}

/// Writes the table from which `atmd` serves every method as JSON (ADR-0039).
fn list_json_methods(admin: &DescriptorPool) -> Result<(), Box<dyn Error>> {
    /// The value of `NO_SIDE_EFFECTS` in google/protobuf/descriptor.proto.
    const NO_SIDE_EFFECTS: i32 = 1;
    let service = admin.get_service_by_name("atm.admin.v1.AdminService");
    let mut table = String::new();
    for method in service.ok_or("admin.proto has no AdminService")?.methods() {
        let (name, is_stream) = (method.name(), method.is_server_streaming());
        if method.is_client_streaming() {
            return Err(format!("{name}: a request stream has no JSON form").into());
        }
        let options = method.method_descriptor_proto().options.as_ref();
        let is_read_only = options.and_then(|it| it.idempotency_level) == Some(NO_SIDE_EFFECTS);
        let [request, response] =
            [method.input(), method.output()].map(|it| rust_path(it.full_name()));
        table += &format!(
            "JsonMethod {{ name: {name:?}, is_stream: {is_stream}, is_read_only: {is_read_only}, \
             parse_request: crate::json::parse::<{request}>, \
             print_response: crate::json::print::<{response}> }},\n"
        );
    }
    let path = Path::new(&env::var("OUT_DIR")?).join("json_methods.rs");
    Ok(fs::write(path, format!("&[\n{table}]\n"))?)
}

/// Returns prost's path for a type: `atm.admin.v1.AtmStatus.Role` is in the module `atm_status`.
fn rust_path(full_name: &str) -> String {
    let (parents, name) = full_name.rsplit_once('.').unwrap_or_default();
    let mut path = "crate".to_owned();
    for parent in parents.split('.').skip(1) {
        path += "::";
        for (at, letter) in parent.char_indices() {
            path.extend((at > 0 && letter.is_ascii_uppercase()).then_some('_'));
            path.push(letter.to_ascii_lowercase());
        }
    }
    format!("{path}::{name}")
}

/// Writes the descriptor set of the public API, for gRPC server reflection, and returns it.
fn describe_public_api() -> Result<DescriptorPool, Box<dyn Error>> {
    let mut compiler = protox::Compiler::new(["."])?;
    compiler
        .include_imports(true)
        .open_file("atm/admin/v1/admin.proto")?;
    if compiler.files().count() > 1 {
        return Err("the public API must not depend on another contract".into());
    }
    let path = Path::new(&env::var("OUT_DIR")?).join("admin.bin");
    fs::write(path, compiler.encode_file_descriptor_set())?;
    Ok(compiler.descriptor_pool())
}
