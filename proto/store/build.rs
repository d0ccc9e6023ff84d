//! Compiles the `.proto` files of the storage format with protox, so the build needs no `protoc`.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=../atm/store");
    let files = protox::compile(["atm/store/v1/store.proto"], [".."])?;
    prost_build::Config::new().compile_fds(files)?;
    Ok(())
}
