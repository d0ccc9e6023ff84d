//! Compiles the contracts without a protoc on the machine.

use std::error::Error;
use std::path::Path;
use std::{env, fs};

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
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        // The console and `atmctl report` have the public messages as JSON.
        .type_attribute(
            ".atm.admin.v1",
            "#[derive(serde::Serialize, serde::Deserialize)]",
        )
        .message_attribute(".atm.admin.v1", "#[serde(default, deny_unknown_fields)]")
        .field_attribute("GetDigestResponse.sha256", "#[serde(skip)]")
        // Ten times as large as its siblings.
        .boxed(".atm.admin.v1.TraceResponse.event.frame")
        .compile_fds(files)?;
    describe_public_api()
}

/// Writes what the public API tells clients of itself (gRPC server reflection).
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
