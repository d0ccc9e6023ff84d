//! Compiles the `.proto` files with protox, so the build needs no `protoc`.

use std::error::Error;
use std::path::Path;
use std::{env, fs};

const ADMIN: &str = ".atm.admin.v1";

/// The enum fields of the public API, as (message, field, Rust module of the message, enum type).
/// prost stores an enum as an `i32`, so serde would otherwise write the number instead of the name.
const ENUM_FIELDS: [(&str, &str, &str, &str); 7] = [
    ("Assessment", "level", "assessment", "Level"),
    ("Problem", "kind", "problem", "Kind"),
    ("Problem", "level", "assessment", "Level"),
    ("AtmStatus", "role", "atm_status", "Role"),
    ("Conflict", "claimant", "conflict", "Claimant"),
    ("ServerFact", "effect", "server_fact", "Effect"),
    (
        "SetServerStateRequest",
        "action",
        "set_server_state_request",
        "Action",
    ),
];

/// The fields that only a cluster with node leases sets. Other clusters omit them from JSON.
const NODE_LEASE_FIELDS: [&str; 12] = [
    "AtmStatus.node_lease",
    "Connection.atms",
    "GetCountersResponse.shares",
    "GetStatusResponse.addresses",
    "GetStatusResponse.forwarders_unchanged_ms",
    "GetStatusResponse.shares",
    "GetTrafficResponse.shares",
    "HomesStatus.unconfirmed_ms",
    "ListConnectionsResponse.silent_atms",
    "SetAtmStateResponse.forwards",
    "SetServerStateResponse.silent_atms",
    "TracedFrame.atm",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=atm");
    let files = protox::compile(
        [
            "atm/admin/v1/admin.proto",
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
            format!("{ADMIN}.AtmStatus.bgp"),
            r#"#[serde(skip_serializing_if = "Option::is_none")]"#,
        )
        .field_attribute(
            format!("{ADMIN}.GetDigestResponse.sha256"),
            r#"#[serde(serialize_with = "crate::json::hex", skip_deserializing)]"#,
        );
    for (message, field, module, name) in ENUM_FIELDS {
        let unspecified = format!("{}_UNSPECIFIED", field.to_uppercase());
        builder = builder
            .field_attribute(
                format!("{ADMIN}.{message}.{field}"),
                format!(r#"#[serde(with = "crate::json::ByName::<{module}::{name}>")]"#),
            )
            .field_attribute(
                format!("{ADMIN}.{message}.{name}.{unspecified}"),
                r#"#[serde(rename = "unknown")]"#,
            );
    }
    for field in NODE_LEASE_FIELDS {
        builder = builder.field_attribute(
            format!("{ADMIN}.{field}"),
            r#"#[serde(skip_serializing_if = "crate::json::is_default")]"#,
        );
    }
    builder.compile_fds(files)?;
    describe_public_api()
}

/// Writes the descriptor set of the public API, for gRPC server reflection.
fn describe_public_api() -> Result<(), Box<dyn Error>> {
    let mut compiler = protox::Compiler::new(["."])?;
    compiler
        .include_imports(true)
        .open_file("atm/admin/v1/admin.proto")?;
    if compiler.files().count() > 1 {
        return Err("the public API must not depend on another contract".into());
    }
    let path = Path::new(&env::var("OUT_DIR")?).join("admin.bin");
    fs::write(path, compiler.encode_file_descriptor_set())?;
    Ok(())
}
