//! Generates Rust code from `proto/quorate/rpc/v1/node.proto`. The file is parsed with protox, so
//! `protoc` is not needed.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    const PROTO: &str = "proto/quorate/rpc/v1/node.proto";
    println!("cargo:rerun-if-changed={PROTO}");
    let descriptors = protox::compile([PROTO], ["proto"])?;
    tonic_prost_build::configure()
        .build_transport(false)
        // The node builds its gRPC routes from the method table.
        .build_server(false)
        .btree_map(".")
        .compile_fds(descriptors)?;
    Ok(())
}
