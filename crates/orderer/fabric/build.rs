//! Generates Rust types from `proto/`. Uses protox for parsing, so `protoc` is not needed.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(
        [
            "common.proto",
            "msp.proto",
            "msp_config.proto",
            "orderer.proto",
            "etcdraft.proto",
            "peer.proto",
        ],
        ["proto"],
    )?;
    // Ordered maps make the encoding deterministic. `Bytes` fields avoid copying payloads.
    prost_build::Config::new()
        .btree_map(["."])
        .bytes([
            ".common.Envelope",
            ".common.BlockData",
            ".common.BlockHeader",
            ".common.BlockMetadata",
            ".orderer.ConsensusRequest",
        ])
        .compile_fds(descriptors)?;
    Ok(())
}
