//! The application package: one file with a manifest, its signatures and two WebAssembly modules.
//!
//! This module validates structure, hashes and signatures. It compiles nothing and does not decide
//! which signers to trust, so it is safe for bytes from a peer. Start with [`Package::decode`].
//! `docs/reference/app-package.md` specifies the format.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{KeyPair, PublicKey, SecureHash, Signature, SignatureError};
use quorate_ledger::canonical::encode;
use quorate_ledger::contract_abi::ContractDescription;
use quorate_ledger::contract_policy::{MAX_APP_NAME_BYTES, is_valid_app_name};
use quorate_ledger::limits::MAX_TYPE_NAME_BYTES;

use crate::sandbox::{ABI_VERSION, ModuleKind};

/// The file name extension of a package, without the dot.
pub const EXTENSION: &str = "qapp";

/// The maximum size of a package file, in bytes.
pub const MAX_PACKAGE_BYTES: usize = MAX_HEADER_BYTES
    + ModuleKind::Contract.max_module_bytes()
    + ModuleKind::Flow.max_module_bytes();

/// The maximum size of the manifest and the signatures. It bounds the number of keys to parse.
const MAX_HEADER_BYTES: usize = 4096;
const MAX_SECTION_BYTES: usize = 256 * 1024;
const MAX_SIGNERS: usize = 16;

/// The start of a package file. The last byte is the format version.
const MAGIC: &[u8] = b"QAPP\x01";
/// Separates package signatures from all other uses of the same key.
const SIGNATURE_CONTEXT: &[u8] = b"quorate application package v1\0";

const WASM_HEADER: &[u8] = b"\0asm\x01\0\0\0";
/// The name of the contract module's custom section, after its length.
const SECTION_NAME: &[u8] = b"\x11quorate.contracts";

/// The reason why a package is invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PackageError {
    /// The file cannot be read.
    #[error("cannot read the file")]
    Read(#[source] io::Error),
    /// The data does not start like a package of a known format version.
    #[error("not an application package of format version 1; create one with `quorate app build`")]
    UnknownFormat,
    /// The named part is truncated or wrongly encoded.
    #[error("the package's {0} is truncated or malformed; copy or build the package again")]
    Malformed(&'static str),
    /// The named part exceeds its limit, in bytes.
    #[error("the {0} is larger than the limit of {1} bytes")]
    TooLarge(&'static str, usize),
    /// The modules use an unknown ABI version.
    #[error(
        "the package needs ABI version {0}, but this release supports version {ABI_VERSION}; \
         upgrade Quorate"
    )]
    UnsupportedAbi(u32),
    /// The application's name is invalid or reserved.
    #[error(
        "{0:?} is not a valid application name; use 1 to {MAX_APP_NAME_BYTES} lower-case letters and \
         digits, starting with a letter (`quorate` is reserved)"
    )]
    InvalidName(String),
    /// The package has no signature, or too many.
    #[error("a package needs 1 to {MAX_SIGNERS} signatures, but this package has {0}")]
    SignatureCount(usize),
    /// A signature does not match the manifest.
    #[error("the package has an invalid signature; get a new copy from its vendor")]
    InvalidSignature(#[source] SignatureError),
    /// The named module is not the module that was signed.
    #[error("the {0} does not match the signed manifest; get a new copy from the package's vendor")]
    HashMismatch(&'static str),
    /// The contract module was built for another application or ABI version.
    #[error("the contract module was not built for application {0} and ABI version {ABI_VERSION}")]
    ForeignModule(String),
    /// A contract's name is invalid, repeated or outside the application's namespace.
    #[error(
        "invalid contract name {contract:?}: it must start with \"{app}.\", be unique, and have at \
         most {MAX_TYPE_NAME_BYTES} printable ASCII characters"
    )]
    InvalidContractName {
        /// The application's name.
        app: String,
        /// The rejected name, shortened if it is too long.
        contract: String,
    },
}

/// The signed part of a package.
#[derive(Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
struct Manifest {
    abi: u32,
    name: String,
    version: u32,
    contract_code: Option<SecureHash>,
    flow_code: SecureHash,
}

impl Manifest {
    fn signed_bytes(&self) -> Vec<u8> {
        [SIGNATURE_CONTEXT, &encode(self)].concat()
    }
}

/// One version of an application, with valid names, module hashes and signatures.
#[derive(Clone, PartialEq, Eq)]
pub struct Package {
    manifest: Manifest,
    signatures: BTreeMap<PublicKey, Signature>,
    contracts: Vec<ContractDescription>,
    contract_module: Option<Vec<u8>>,
    flow_module: Option<Vec<u8>>,
}

impl Package {
    /// Creates a package signed by `key`. The contract module comes from [`declare_contracts`].
    ///
    /// # Errors
    /// Returns an error if a name is invalid or a module is too large.
    pub fn new(
        name: &str,
        version: u32,
        contract_module: Option<Vec<u8>>,
        flow_module: Vec<u8>,
        key: &KeyPair,
    ) -> Result<Self, PackageError> {
        let manifest = Manifest {
            abi: ABI_VERSION,
            name: name.to_owned(),
            version,
            contract_code: contract_module.as_deref().map(SecureHash::sha256),
            flow_code: SecureHash::sha256(&flow_module),
        };
        let signatures = [(key.public().clone(), key.sign(&manifest.signed_bytes()))].into();
        Self::validate(manifest, signatures, contract_module, Some(flow_module))
    }

    /// Reads and [decodes](Self::decode) a package file. Blocks.
    ///
    /// # Errors
    /// Returns an error if `path` is not a readable regular file with a valid package.
    pub fn read(path: &Path) -> Result<Self, PackageError> {
        let read = || {
            // Opening a named pipe would block.
            if !path.metadata()?.is_file() {
                return Err(io::Error::other("it is not a regular file"));
            }
            let mut bytes = Vec::new();
            File::open(path)?.take(MAX_PACKAGE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
            Ok(bytes)
        };
        Self::decode(&read().map_err(PackageError::Read)?)
    }

    /// Decodes a package, with or without its flow module. A package has exactly one encoding.
    ///
    /// # Errors
    /// Returns an error if the package is malformed, too large, unsigned or modified after signing.
    pub fn decode(bytes: &[u8]) -> Result<Self, PackageError> {
        check_size("package", bytes, MAX_PACKAGE_BYTES)?;
        let bytes = bytes.strip_prefix(MAGIC).ok_or(PackageError::UnknownFormat)?;
        let malformed = || PackageError::Malformed("header");
        let header = decode_start(bytes, MAX_HEADER_BYTES).ok_or_else(malformed)?;
        // Encoding the header again detects unsorted and repeated signers.
        let modules = bytes.strip_prefix(encode(&header).as_slice()).ok_or_else(malformed)?;
        let (manifest, signatures) = header;
        let (contract_module, flow_module) =
            borsh::from_slice(modules).map_err(|_| PackageError::Malformed("code"))?;
        Self::validate(manifest, signatures, contract_module, flow_module)
    }

    fn validate(
        manifest: Manifest,
        signatures: BTreeMap<PublicKey, Signature>,
        contract_module: Option<Vec<u8>>,
        flow_module: Option<Vec<u8>>,
    ) -> Result<Self, PackageError> {
        if manifest.abi != ABI_VERSION {
            return Err(PackageError::UnsupportedAbi(manifest.abi));
        }
        check_name(&manifest.name)?;
        if !(1..=MAX_SIGNERS).contains(&signatures.len()) {
            return Err(PackageError::SignatureCount(signatures.len()));
        }
        let message = manifest.signed_bytes();
        for (key, signature) in &signatures {
            key.verify(&message, signature).map_err(PackageError::InvalidSignature)?;
        }
        if let Some(module) = &flow_module {
            check_size("flow module", module, ModuleKind::Flow.max_module_bytes())?;
            if SecureHash::sha256(module) != manifest.flow_code {
                return Err(PackageError::HashMismatch("flow module"));
            }
        }
        if contract_module.as_deref().map(SecureHash::sha256) != manifest.contract_code {
            return Err(PackageError::HashMismatch("contract module"));
        }
        let contracts = match &contract_module {
            Some(module) => declared_contracts(module, &manifest.name)?,
            None => Vec::new(),
        };
        Ok(Self { manifest, signatures, contracts, contract_module, flow_module })
    }

    /// Returns the content of the package file.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.encode_with(self.flow_module())
    }

    /// Returns the package for a peer, which needs only the contracts. It has the same hash and
    /// signatures.
    #[must_use]
    pub fn encode_without_flows(&self) -> Vec<u8> {
        self.encode_with(None)
    }

    fn encode_with(&self, flows: Option<&[u8]>) -> Vec<u8> {
        let header = (&self.manifest, &self.signatures);
        [MAGIC, &encode(&(header, &self.contract_module, flows))].concat()
    }

    /// Signs the package with `key` and keeps the signatures of other keys.
    ///
    /// # Errors
    /// Returns an error if the package already has the maximum number of signers.
    pub fn add_signature(&mut self, key: &KeyPair) -> Result<(), PackageError> {
        if self.signatures.len() == MAX_SIGNERS && !self.signatures.contains_key(key.public()) {
            return Err(PackageError::SignatureCount(MAX_SIGNERS + 1));
        }
        let signature = key.sign(&self.manifest.signed_bytes());
        self.signatures.insert(key.public().clone(), signature);
        Ok(())
    }

    /// Makes `key` the only signer.
    pub fn replace_signatures(&mut self, key: &KeyPair) {
        let signature = key.sign(&self.manifest.signed_bytes());
        self.signatures = [(key.public().clone(), signature)].into();
    }

    /// Returns the application's name, which satisfies [`check_name`].
    #[must_use]
    pub fn name(&self) -> &str {
        &self.manifest.name
    }

    /// Returns the application's version. A later release has a higher number.
    #[must_use]
    pub fn version(&self) -> u32 {
        self.manifest.version
    }

    /// Returns the hash of the manifest. It covers both modules, but not the signatures.
    #[must_use]
    pub fn hash(&self) -> SecureHash {
        SecureHash::sha256(&encode(&self.manifest))
    }

    /// Returns the conventional file name, such as `cash-2.qapp`.
    #[must_use]
    pub fn file_name(&self) -> String {
        format!("{}-{}.{EXTENSION}", self.name(), self.version())
    }

    /// Returns the keys with a verified signature, in order. Any holder of a package can add one.
    pub fn signers(&self) -> impl Iterator<Item = &PublicKey> {
        self.signatures.keys()
    }

    /// Returns the hash of the contract module, by which states refer to its contracts.
    #[must_use]
    pub fn contract_code(&self) -> Option<SecureHash> {
        self.manifest.contract_code
    }

    /// Returns the contracts that the contract module declares, sorted by name.
    #[must_use]
    pub fn contracts(&self) -> &[ContractDescription] {
        &self.contracts
    }

    /// Returns the contract module, or `None` if the application has no contracts.
    #[must_use]
    pub fn contract_module(&self) -> Option<&[u8]> {
        self.contract_module.as_deref()
    }

    /// Returns the flow module, or `None` in a [copy for a peer](Self::encode_without_flows).
    #[must_use]
    pub fn flow_module(&self) -> Option<&[u8]> {
        self.flow_module.as_deref()
    }
}

impl fmt::Debug for Package {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.file_name(), self.hash())
    }
}

/// Validates an application's name. It has no punctuation, so that the prefixes `name.` of flows
/// and contracts and `name_` of schemas each belong to one application.
///
/// # Errors
/// Returns [`PackageError::InvalidName`], which states the rules.
pub fn check_name(name: &str) -> Result<(), PackageError> {
    if !is_valid_app_name(name) {
        return Err(PackageError::InvalidName(shorten(name)));
    }
    Ok(())
}

/// Inserts the custom section that lists `contracts` at the start of a compiled module. The
/// module's hash then covers the application's name, the contract names and their predecessors.
///
/// # Errors
/// Returns an error if `wasm` lacks the WebAssembly header or the list is too large.
pub fn declare_contracts(
    wasm: &[u8],
    app: &str,
    contracts: &[ContractDescription],
) -> Result<Vec<u8>, PackageError> {
    let sections =
        wasm.strip_prefix(WASM_HEADER).ok_or(PackageError::Malformed("contract module"))?;
    let mut contracts = contracts.to_vec();
    contracts.sort_by(|a, b| a.name.cmp(&b.name));
    for contract in &mut contracts {
        contract.predecessors.sort();
        contract.predecessors.dedup();
    }
    let payload = encode(&(ABI_VERSION, app, contracts));
    check_size("contract list", &payload, MAX_SECTION_BYTES)?;
    Ok([&module_start(&payload), sections].concat())
}

/// Returns the WebAssembly header followed by the custom section. The section's LEB128 size is
/// padded to three bytes, so that the payload has a fixed offset.
fn module_start(payload: &[u8]) -> Vec<u8> {
    let size = SECTION_NAME.len() + payload.len();
    let id_and_size = [0, size | 0x80, size >> 7 | 0x80, size >> 14].map(|byte| byte as u8);
    [WASM_HEADER, &id_and_size, SECTION_NAME, payload].concat()
}

fn declared_contracts(module: &[u8], app: &str) -> Result<Vec<ContractDescription>, PackageError> {
    check_size("contract module", module, ModuleKind::Contract.max_module_bytes())?;
    let (abi, owner, contracts): (u32, String, Vec<ContractDescription>) = module
        .get(module_start(&[]).len()..)
        .and_then(|payload| decode_start(payload, MAX_SECTION_BYTES))
        .filter(|section| module.starts_with(&module_start(&encode(section))))
        .ok_or(PackageError::Malformed("contract list"))?;
    if abi != ABI_VERSION || owner != app {
        return Err(PackageError::ForeignModule(app.to_owned()));
    }
    let prefix = format!("{app}.");
    let mut previous = &prefix;
    for ContractDescription { name, .. } in &contracts {
        let is_valid = name.starts_with(&prefix)
            && name > previous
            && name.len() <= MAX_TYPE_NAME_BYTES
            && name.bytes().all(|c| c.is_ascii_graphic());
        if !is_valid {
            return Err(PackageError::InvalidContractName { app: owner, contract: shorten(name) });
        }
        previous = name;
    }
    Ok(contracts)
}

/// Decodes a value from at most the first `limit` bytes.
fn decode_start<T: BorshDeserialize>(bytes: &[u8], limit: usize) -> Option<T> {
    T::deserialize(&mut bytes.get(..limit).unwrap_or(bytes)).ok()
}

fn check_size(part: &'static str, bytes: &[u8], limit: usize) -> Result<(), PackageError> {
    if bytes.len() > limit {
        return Err(PackageError::TooLarge(part, limit));
    }
    Ok(())
}

fn shorten(name: &str) -> String {
    name.chars().take(MAX_TYPE_NAME_BYTES).collect()
}
