//! `quorate network check-succession`: checks a request to replace a member's stolen identity key.

use std::path::Path;

use anyhow::{Context as _, Result};
use quorate_ledger::network::KeySuccessionRequest;
use quorate_network_services::{Registry, key_successions};

use super::read_document;

pub(super) async fn check(registry: &Registry, file: &Path) -> Result<()> {
    let request = read_request(file)?;
    key_successions::check(registry, &request).await?;
    show!("The request is for {}.", describe_keys(&request));
    show!("Ask the member for its hash, and run `quorate network root replace-key`.");
    Ok(())
}

pub(super) fn read_request(file: &Path) -> Result<KeySuccessionRequest> {
    KeySuccessionRequest::decode(&read_document(file)?)
        .with_context(|| format!("cannot read {}", file.display()))
}

pub(super) fn describe_keys(request: &KeySuccessionRequest) -> String {
    let owning = request.party.owning_key.to_string_short();
    let signing = request.signing_key.to_string_short();
    format!("{} (owning key {owning}, new signing key {signing})", request.party)
}
