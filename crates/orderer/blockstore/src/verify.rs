//! Verification of hashes and signatures.
//!
//! [`ChainVerifier`] accepts or rejects blocks that arrive from another orderer, with as few
//! signature checks as possible. [`verify_chain`] examines the block files of a chain, checks every
//! block, and reports all damage that it finds.

mod blocks;
mod files;

pub use blocks::{
    ChainVerifier, VerifyError, verify_block_signatures, verify_config_block, verify_hashes,
};
pub use files::{Finding, MAX_FINDINGS, Report, Severity, verify_chain};
