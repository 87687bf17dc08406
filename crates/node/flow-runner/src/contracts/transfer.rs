//! Transfers a contract module between members, as a package without its flow module.
//!
//! Any member that knows a code hash can fetch the module. Checking it is left to the caller.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::{SecureHash, X500Name};
use quorate_node_network::module_query::{CHUNK_BYTES, ModuleChunk};
use quorate_node_network::peer_queries::{PeerClient, QueryError, QueryFailure, QueryRouter};
use quorate_storage::CoveredStore;
use quorate_wasm::sandbox::ModuleKind;

use crate::applications::{Applications, LiveApplications};

/// The number of chunks for the largest module, with its manifest and signatures.
const MAX_CHUNKS: usize = ModuleKind::Contract.max_module_bytes() / CHUNK_BYTES + 1;

/// The maximum number of preferred signers in a query.
const MAX_SIGNERS: usize = 64;

/// Serves the installed and the fetched modules.
pub fn serve(router: &mut QueryRouter, applications: LiveApplications, store: &CoveredStore) {
    let store = store.clone();
    router.register(move |_, query| {
        respond(Arc::clone(&applications.borrow()), store.clone(), query)
    });
}

async fn respond(
    applications: Arc<Applications>,
    store: CoveredStore,
    ModuleChunk { code, signers, index }: ModuleChunk,
) -> Result<Vec<u8>, QueryFailure> {
    let installed = applications
        .packages()
        .filter(|package| package.contract_code() == Some(code))
        .max_by_key(|package| package.signers().any(|key| signers.contains(&key.hash())));
    let bytes = match installed {
        Some(package) => package.encode_without_flows(),
        None => store.contract_module(&code).await?.ok_or_else(|| {
            QueryFailure::refused(
                "it has no such module; the contract may be built into its binary",
            )
        })?,
    };
    let chunk = bytes.chunks(CHUNK_BYTES).nth(index as usize);
    Ok(chunk.unwrap_or_default().to_vec())
}

/// Downloads what `peer` claims to be the package of `code`. `timeout` applies to each chunk.
pub(super) async fn download(
    peers: &PeerClient,
    peer: &X500Name,
    code: SecureHash,
    signers: &BTreeSet<SecureHash>,
    timeout: Duration,
) -> Result<Vec<u8>, QueryError> {
    let mut bytes = Vec::new();
    for index in 0..MAX_CHUNKS as u32 {
        let signers = signers.iter().take(MAX_SIGNERS).copied().collect();
        let chunk = peers.ask(peer, ModuleChunk { code, signers, index }, timeout).await?;
        bytes.extend(&chunk);
        if chunk.len() < CHUNK_BYTES {
            return Ok(bytes);
        }
    }
    Err(io::Error::other("the package is larger than any contract module").into())
}
