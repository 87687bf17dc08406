//! Decodes the `notary.ordering` section, which makes a node a worker of a notary cluster.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use quorate_identity::SecureHash;
use quorate_ledger::network::NetworkHostAndPort;
use quorate_runtime::config::Section;

/// How a notary worker reaches the ordering channel that is its request log. Paths are absolute.
#[derive(Debug, Clone)]
pub struct OrderingConfiguration {
    /// The name of the channel.
    pub channel: String,
    /// The orderers' Broadcast and Deliver endpoints, as `host:port`. There is at least one.
    pub orderers: Vec<String>,
    /// The channel's genesis block, which is the trust anchor for all later blocks.
    pub genesis_block: PathBuf,
    /// The MSP ID under which all workers sign their envelopes.
    pub msp_id: String,
    /// The MSP directory with this worker's signing certificate and key.
    pub msp_directory: PathBuf,
    /// The PEM file with the CAs of the orderers' TLS certificates.
    pub tls_root_certificates: PathBuf,
    /// The PEM file with this worker's TLS client certificate.
    pub tls_certificate: PathBuf,
    /// The PEM file with the private key of that certificate.
    pub tls_private_key: PathBuf,
    /// The file with the keys that encrypt records, one per line. The first key encrypts.
    pub record_keys: PathBuf,
    /// The digest of the spent states that were migrated from the database provider.
    pub initial_digest: Option<SecureHash>,
    /// The blocks whose unreadable records the worker skips instead of halting.
    pub skip_unreadable_blocks: BTreeSet<u64>,
}

/// Returns `None` if the section is absent.
pub(super) fn decode(notary: &Section<'_>, base: &Path) -> Option<OrderingConfiguration> {
    let section = notary.section("ordering");
    if !section.is_present() {
        return None;
    }
    let path = |section: &Section<'_>, key: &str, default: &str| {
        let path = base.join(section.text_or(key, default));
        std::path::absolute(&path).unwrap_or(path)
    };
    let name = |key: &str, default: &str| {
        let name = section.text_or(key, default);
        if name.is_empty() {
            section.report_problem(key, format!("is empty; the default is \"{default}\""));
        }
        name
    };
    let orderers = section.parsed_list::<NetworkHostAndPort>("orderers");
    if orderers.is_empty() {
        let reason = "names no orderer; list the orderers of the channel as [\"host:port\", …]";
        section.report_problem("orderers", reason);
    }
    let tls = section.section("tls");
    let skipped = section.parsed_list::<u64>("skipUnreadableBlocks");
    let ordering = OrderingConfiguration {
        channel: name("channel", "notary"),
        orderers: orderers.iter().map(ToString::to_string).collect(),
        genesis_block: path(&section, "genesisBlock", "ordering/genesis.block"),
        msp_id: name("mspId", "NotaryWorkers"),
        msp_directory: path(&section, "mspDirectory", "ordering/msp"),
        tls_root_certificates: path(&tls, "rootCertificates", "ordering/tls/ca.crt"),
        tls_certificate: path(&tls, "certificate", "ordering/tls/client.crt"),
        tls_private_key: path(&tls, "privateKey", "ordering/tls/client.key"),
        record_keys: path(&section, "recordKeys", "ordering/record-keys"),
        initial_digest: section.parsed::<SecureHash>("initialDigest"),
        skip_unreadable_blocks: skipped.into_iter().collect(),
    };
    tls.finish();
    section.finish();
    Some(ordering)
}
