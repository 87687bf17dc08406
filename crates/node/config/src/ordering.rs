//! Decodes the `notary.ordering` section, which makes a node a worker of a notary cluster.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use quorate_identity::{Party, SealingKey, SecureHash, X500Name};
use quorate_ledger::network::NetworkHostAndPort;
use quorate_notary::cluster::{NoRecordKey, RecordKeys};
use quorate_runtime::config::Section;
use zeroize::Zeroizing;

/// The maximum size in bytes of a file that the section names. The genesis block is the largest.
const MAX_FILE_BYTES: u64 = 128 * 1024 * 1024;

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
    /// The digest of the spent states that were migrated from the database provider, or zero if
    /// the notary's key is new. A worker does not start without it.
    pub initial_digest: Option<SecureHash>,
    /// The members without whose response the worker assumes that the notary's key is new.
    pub skip_silent_members: BTreeSet<X500Name>,
    /// The blocks whose unreadable records the worker skips instead of halting.
    pub skip_unreadable_blocks: BTreeSet<u64>,
    /// The length of the longest history whose loss the operator has accepted, in pages. Later
    /// witnesses count from there.
    pub accept_loss_up_to_page: u64,
}

/// Reads a file that a setting of `notary.ordering` names.
///
/// # Errors
/// Returns an error if the file cannot be read, is not a regular file, or is too large.
pub fn read_ordering_file(path: &Path) -> io::Result<Vec<u8>> {
    // A pipe would block the start of the node, and a device could have no end.
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    if metadata.len() > MAX_FILE_BYTES {
        let reason = format!("it is larger than {MAX_FILE_BYTES} bytes");
        return Err(io::Error::other(reason));
    }
    fs::read(path)
}

/// Reads a file with one record key per line, in which `#` starts a comment.
///
/// # Errors
/// Returns an error if the file cannot be read, has an invalid line, or has no key.
pub fn read_record_keys(path: &Path) -> io::Result<Vec<SealingKey>> {
    let bytes = Zeroizing::new(read_ordering_file(path)?);
    let text = str::from_utf8(&bytes).map_err(|_| io::Error::other("it is not a text file"))?;
    let mut keys = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default().trim();
        if !line.is_empty() {
            let invalid = |cause| io::Error::other(format!("line {}: {cause}", index + 1));
            keys.push(line.parse::<SealingKey>().map_err(invalid)?);
        }
    }
    if keys.is_empty() {
        return Err(io::Error::other(NoRecordKey));
    }
    Ok(keys)
}

/// Returns `None` if the section is absent.
pub(crate) fn decode(notary: &Section<'_>, base: &Path) -> Option<OrderingConfiguration> {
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
    let silent = section.parsed_list::<X500Name>("skipSilentMembers");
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
        skip_silent_members: silent.into_iter().collect(),
        skip_unreadable_blocks: skipped.into_iter().collect(),
        accept_loss_up_to_page: section.parsed_or("acceptLossUpToPage", 0),
    };
    tls.finish();
    section.finish();
    Some(ordering)
}

/// The keys that encrypt a notary cluster's records cannot be loaded.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot load the record keys in {} (notary.ordering.recordKeys): {reason}; copy the file \
     from another worker",
    .path.display()
)]
pub struct RecordKeysError {
    path: PathBuf,
    reason: String,
}

impl OrderingConfiguration {
    /// Reads the record keys of the cluster that provides `notary`.
    ///
    /// # Errors
    /// Returns an error if [`read_record_keys`] fails.
    pub fn load_record_keys(&self, notary: &Party) -> Result<RecordKeys, RecordKeysError> {
        let bind = |keys| RecordKeys::new(&self.channel, notary, keys).map_err(io::Error::other);
        let keys = read_record_keys(&self.record_keys).and_then(bind);
        keys.map_err(|cause| RecordKeysError {
            path: self.record_keys.clone(),
            reason: cause.to_string(),
        })
    }
}
